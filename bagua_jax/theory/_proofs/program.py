"""Trace a step whose compressor and gradients are unknown, and prove it linear.

``predict`` tests linearity with inputs, which can miss a threshold. A proof must not,
so here every operation on *data*, in every branch, must be of a linear kind. Data is
what depends on parameters or gradients; the rest of the state is the *clock*.
"""

import collections
import functools
import itertools
import math
import operator
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Primitive
from jax.interpreters import ad, batching

from bagua_jax import compressors, primitives
from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.jaxprs import flow, forms, running
from bagua_jax.theory._by_name import AXIS, update
from bagua_jax.theory._derived.step import NoPredictionError, equations, prune

MOVES = frozenset(
    "broadcast_in_dim copy copy_p device_put name reshape rev slice split squeeze "
    "stop_gradient tile transpose unstack".split()
)
"""Operations that only rearrange one array."""

# These are linear in all of their float inputs together. Data is always float.
_SUMS = MOVES | frozenset(
    "add add_any concatenate cumsum dynamic_slice dynamic_update_slice gather neg pad "
    "psum reduce_sum scatter scatter-add scatter_add select_n stack sub".split()
)

_OF_BUCKETS: set[Any] = {*MOVES, 0.0, "optimization_barrier", "select_n"} - {"rev"}
_OF_BUCKETS |= {"concatenate", "dynamic_slice", "gather"}

ORACLE = Primitive("oracle")
"""``vectors [..., d], tags [..., k] -> [..., d]``: a gradient or a compression.

The tag of a gradient is its worker, and that of a compression is its key.
"""


def _batched(axis, args, dims, **params):
    if all(dim is None for dim in dims):
        return ORACLE.bind(*args, **params), None
    args = [
        jnp.stack([x] * axis.size) if dim is None else jnp.moveaxis(x, dim, 0)
        for x, dim in zip(args, dims, strict=True)
    ]
    return ORACLE.bind(*args, **params), 0


def _differentiated(*_, **__):
    raise NoPredictionError("it differentiates a gradient or a compressor")


ORACLE.def_abstract_eval(lambda x, tag, is_gradient: x)
batching.fancy_primitive_batchers[ORACLE] = _batched
ad.primitive_jvps[ORACLE] = _differentiated


def _ask(x: jax.Array, tag: Any, is_gradient: bool) -> jax.Array:
    flat = ORACLE.bind(x.ravel(), jnp.ravel(tag), is_gradient=is_gradient)
    return flat.reshape(x.shape)


def any_compressor(delta: float | None, omega: float | None) -> compressors.Compressor:
    """Return a compressor of which only this constant is known."""

    def compress(key, x, state):
        return _ask(x, 0 if key is None else jax.random.key_data(key), False), state

    exact = compressors.identity()
    facts = exact.facts._replace(
        name="the worst compressor",
        linear=False,
        unbiased=delta is None,
        omega=None if omega is None else lambda _: omega,
        delta=None if delta is None else lambda _: delta,
    )
    return exact._replace(compress=compress, facts=facts)


class Program:
    """The traced ``init`` and step of all workers, for parameters [n, ...].

    Attributes:
        params: the types of the parameters' leaves, which come first among ``leaves``.
        leaves: the types of the leaves of ``(params, state)``.
        names: their paths.
        live: the indices of those that can influence the parameters.
        data: those of them that are data.
        init: ``*params -> leaves``.
        step: ``*leaves, *gradients ->`` the live leaves.
    """

    def __init__(self, make: Callable[[], Any], like: Any):
        def gradient(x):
            worker = primitives.axis_index(AXIS, "worst_case")
            return jax.tree.map(lambda leaf: _ask(leaf, worker, True), x)

        def step(both, gradients):
            x, state = both
            moves, state = update(make(), gradients, state, x, extra_args(gradient))
            return jax.tree.map(jnp.add, x, moves), state

        def trace(function, *args):
            mapped = jax.vmap(function, axis_name=AXIS)
            return jax.make_jaxpr(mapped, return_shape=True)(*args)

        init, both = trace(lambda x: (x, make().init(x)), like)
        closed, _ = trace(step, both, like)
        if [a.shape for a in closed.out_avals] != [a.shape for a in init.out_avals]:
            raise NoPredictionError("a step changes the shapes of its state")
        self.params, self.leaves = jax.tree.leaves(like), jax.tree.leaves(both)
        self.names = [
            ("params", "state")[path[0].idx] + jax.tree_util.keystr(path[1:])
            for path, _ in jax.tree.leaves_with_path(both)
        ]
        given = [True] * len(self.params)
        self.init = forms.Body.of(init)
        self.live, self.step = prune(closed, len(given))
        first = flow.propagate(init, given, any, _require_linear)
        self.data, grown = [], [i for i in self.live if first[i]]
        while grown != self.data:
            self.data = grown
            marks = [i in self.data for i in range(len(self.leaves))]
            new = flow.propagate(self.step.jaxpr, marks + given, any, _require_linear)
            grown = sorted({*self.data, *itertools.compress(self.live, new)})

    @functools.cached_property
    def constants(self) -> set[float]:
        """The floats that the step has as literals or in small arrays."""
        values = list(self.step.consts)
        for eqn in equations(self.step.jaxpr):
            values += [v.val for v in eqn.invars if hasattr(v, "val")]
        small = (x for x in values if is_float(x) and np.size(x) <= 256)
        return {x for array in small for x in np.ravel(array).tolist() if x == x}

    @property
    def arithmetic(self) -> set[Any]:
        """The step's floats and its kinds of operations, but for those of buckets."""
        eqns = (e for e in equations(self.step.jaxpr) if not forms.nested(e))
        names = {
            e.primitive.name for e in eqns if any(is_float(v.aval) for v in e.outvars)
        }
        return (self.constants | names) - _OF_BUCKETS

    @functools.cached_property
    def outline(self) -> collections.Counter[Any]:
        """How often each operation occurs with which literals, but for mere layout."""
        found: collections.Counter[Any] = collections.Counter()
        for eqn in self._equations():
            name = eqn.primitive.name
            literals = (v.val for v in eqn.invars if hasattr(v, "val"))
            numbers = frozenset(str(x) for a in literals for x in np.ravel(a) if x)
            if name == "add":  # JAX adds the length to a negative index
                shape = self.params[0].shape[1:]
                numbers -= {str(k) for k in (*shape, math.prod(shape)) if k > 32}
            is_layout = name in _OF_BUCKETS or name in ("iota", "platform_index")
            if numbers or not (is_layout or forms.nested(eqn)):
                found[name, numbers] += 1
        return found

    def resembles(self, small: "Program") -> bool:
        """Return whether the two have the same operations and constants."""
        if self.constants - {0} != small.constants - {0}:
            return False
        joins = (
            sum(eqn.primitive.name == "concatenate" for eqn in program._equations())
            for program in (self, small)
        )
        if operator.lt(*joins):  # what shared a bucket now has one each
            return self.outline.keys() == small.outline.keys()
        return self.outline == small.outline

    def keeps_coordinates_together(self) -> bool:
        """Return whether a large leaf is never cut, numbered, or met by a table."""
        shape = self.params[0].shape[1:]
        bodies, least = [self.init, self.step], min(shape)
        for eqn in self._equations():
            bodies += getattr(forms.nested(eqn), "bodies", ())
            for aval in (v.aval for v in eqn.outvars):
                if aval.size > 2**16 and aval.size % math.prod(shape):
                    return False
                if (
                    eqn.primitive.name == "iota"
                    and aval.shape[eqn.params["dimension"]] >= least
                ):
                    return False
        consts = (x for body in bodies for x in body.consts)
        tables = (np.ravel(x) for x in consts if max(np.shape(x), default=0) >= least)
        return all((x == x[0]).all() for x in tables)

    def _equations(self) -> list[Any]:
        return [*equations(self.init.jaxpr), *equations(self.step.jaxpr)]


def is_float(x: Any) -> bool:
    """Return whether a number, an array or a type has real floats."""
    return jnp.issubdtype(getattr(x, "dtype", type(x)), jnp.floating)


def _require_linear(eqn: Any, is_data: list[bool]) -> list[bool]:
    """Return which results of an operation are data."""
    name, where = eqn.primitive.name, running.describe(eqn)
    if name == "optimization_barrier":
        return is_data
    if eqn.primitive is ORACLE or not eqn.outvars:
        return [True] * len(eqn.outvars)
    if forms.label(eqn) is not None:
        return is_data
    if forms.is_generator(eqn):
        raise NoPredictionError(
            f"its steps are random ({where()}). Only the compressor that omega= or "
            "delta= stands for may draw; replace a coin by a fixed period"
        )
    if forms.nested(eqn) or "callback" in name or forms.has_effects(eqn):
        raise NoPredictionError(f"the code of {where()} cannot be read")
    if any(is_data):
        is_linear = (
            name in _SUMS
            or name == "convert_element_type"
            or (name in ("mul", "dot_general") and not all(is_data))
            or (name == "integer_pow" and eqn.params["y"] == 1)
            or (name == "div" and not is_data[1])
        )
        if not is_linear or eqn.outvars[0].aval.dtype not in (np.float32, np.float64):
            raise NoPredictionError(
                f"it is not linear. It applies {where()} to an array that depends on "
                "the gradients or parameters. Only the compressor that delta= or "
                "omega= stands for may be nonlinear"
            )
    return [any(is_data)] * len(eqn.outvars)
