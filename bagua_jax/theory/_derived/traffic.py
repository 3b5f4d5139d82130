"""Count the bytes that a worker sends per step, with float32 parameters."""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import AbstractMesh, AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import branches, wire
from bagua_jax._internal import jaxprs
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.warning import warn
from bagua_jax.theory._by_name import AXIS, update

# (form, inputs, a function that runs a body, whether this code runs) -> outputs
_Choose = Callable[[forms.Cond, list[Any], Callable[..., Any], Any], list[Any]]


def bytes_per_step(make: Callable[[], Any], n: int, d: int, times: range) -> float:
    """Count the bytes in the traced program; NaN, with a warning, if that fails.

    A branch that does not state how often it is taken, such as a plain ``lax.cond``, is
    weighted by how often the steps at these times take it.
    """
    try:
        try:
            return _count(make, n, d, None)
        except ValueError:
            return _count(make, n, d, _shares(make(), n, d, times))
    except (ValueError, TypeError, NotImplementedError) as error:
        warn(f"predict: the bytes cannot be counted, so they are NaN. {error}")
        return math.nan


def _update(tx: Any) -> Callable[..., Any]:
    return lambda g, state, x: update(tx, g, state, x, extra_args(lambda y: g + y))


def _count(make: Callable[[], Any], n: int, d: int, shares: list[Any] | None) -> float:
    remaining = iter(shares or ())

    def weighted(form, inputs, run, _):
        index, operands = form.split(inputs)
        bodies = [functools.partial(run, body, True) for body in form.bodies]
        return branches.switch(index, bodies, operands, shares=next(remaining))

    def step(x):
        tx = make()
        run = _update(tx) if shares is None else _with_branches(_update(tx), weighted)
        return run(x, accepting(tx).init(x), x)

    mesh = AbstractMesh((n,), (AXIS,), (AxisType.Auto,))
    mapped = jax.shard_map(
        step, mesh=mesh, in_specs=P(), out_specs=P(), check_vma=False
    )
    x = jax.ShapeDtypeStruct((d,), jnp.float32, sharding=NamedSharding(mesh, P()))
    traced = jax.jit(mapped).trace(x)
    return wire.intended(traced.lower(lowering_platforms=("cpu",))).bytes_per_worker


def _shares(tx: Any, n: int, d: int, times: range) -> list[tuple[float, ...]]:
    """Return how often each branch is taken, in the order of the program."""

    def step(x, state, _):
        taken = []

        def select(form, inputs, run, is_active):
            index, operands = form.split(inputs)
            taken.append(own := is_active & (index == jnp.arange(len(form.bodies))))
            results = [run(b, own[k], operands) for k, b in enumerate(form.bodies)]
            return [jax.lax.select_n(index, *xs) for xs in zip(*results, strict=True)]

        return _with_branches(_update(tx), select)(x, state, x)[1], taken

    def run(x):
        state = accepting(tx).init(x)
        return jax.lax.scan(functools.partial(step, x), state, length=times.stop)[1]

    taken = jax.jit(jax.vmap(run, axis_name=AXIS))(jnp.zeros((n, d), jnp.float32))
    counts = [np.sum(np.asarray(t)[:, times.start :], (0, 1)) for t in taken]
    counts = [c if c.any() else np.ones(len(c)) for c in counts]  # in an unused branch
    return [tuple((c / c.sum()).tolist()) for c in counts]


def _with_branches(function: Callable[..., Any], choose: _Choose) -> Callable[..., Any]:
    """Give ``choose`` the branches that communicate, and that state no shares."""

    def run(body, is_active, args):
        def equation(eqn, inputs):
            form, path = forms.nested(eqn), f"{eqn.source_info.name_stack}/cond"
            if any(jaxprs.exchanges(inner, [AXIS]) for inner in forms.called(eqn)):
                if isinstance(form, forms.Call):
                    return run(form.body, is_active, inputs)
                is_open = isinstance(form, forms.Cond) and not form.platforms
                if is_open and not wire.scoped_shares(path):
                    return choose(form, inputs, run, is_active)  # type: ignore
            return jaxprs.apply(eqn, *inputs)

        return jaxprs.evaluate(body.jaxpr, body.consts, args, equation)

    def changed(*args):
        closed, like = jax.make_jaxpr(lambda *xs: function(*xs), return_shape=True)(
            *args
        )
        outputs = run(forms.Body.of(closed), True, jax.tree.leaves(args))
        return jax.tree.structure(like).unflatten(outputs)

    return changed
