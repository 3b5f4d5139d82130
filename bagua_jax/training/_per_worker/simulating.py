"""Run workers that share a device: all at once, or their models in turn.

The law: a simulated worker computes what it would compute on its own device. So only
JAX's ordinary operations run under ``jax.vmap``, and a model with any other primitive
runs in a loop over the workers. So does a large model, because ``vmap`` would gain no
time and keep the activations of all workers. The rest of a step always runs at once.

No other module makes this choice. It changes no number beyond rounding.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.core import ShapedArray, eval_jaxpr
from jax.custom_batching import custom_vmap

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds, once, sizes
from bagua_jax._internal.system import target
from bagua_jax.training._per_worker import convolutions, phases

# One worker keeps a device busy if the results of its products have so many bytes;
# `python -m benchmarks.one_gpu --parts turns` measures both ways around these limits.
_LARGE_ON_CPUS = 16 * 2**20
_LARGE_ON_ACCELERATORS = 256 * 2**20
_SHARE_OF_MEMORY = 1 / 8  # for those results of all workers together

# Whole runs have their own optimizers and exchanges, so only tiny ones gain at once.
_MAX_PARAMETERS_ON_CPUS = 10_000
_STATE_BYTES = 16  # for a parameter, its gradient and two moments


def vmap(
    fn: Callable[..., Any],
    in_axes: Any,
    out_axes: Any,
    axes: Mapping[Any, int],
    *,
    scope: str = "",
) -> Callable[..., Any]:
    """Map a worker's function as ``jax.vmap`` does, for any model.

    Args:
        fn: a function of trees of arrays.
        in_axes: a tuple with 0 or ``None`` for each argument, or trees of them.
        out_axes: 0, ``None``, or a tree of them.
        axes: the names and the sizes of the leading axes, the outermost first. The name
            is ``None`` if no collective uses the axis.
        scope: a name for the operations, if the function has a collective.

    Example:
        A callback has no rule for ``vmap``:

        >>> root = lambda x: jax.pure_callback(np.sqrt, jax.typeof(x), x)
        >>> vmap(root, (0,), 0, {"workers": 2})(jnp.array([4.0, 9.0])).tolist()
        [2.0, 3.0]
    """
    mapped = _mapped(fn, in_axes, out_axes, axes, scope, are_workers=True)
    return convolutions.looped(mapped, math.prod(axes.values()))


def vmap_with_kernels(
    fn: Callable[..., Any], in_axes: Any, out_axes: Any, axes: Mapping[Any, int]
) -> Callable[..., Any]:
    """Map over parts of one worker's batch: only each kernel runs in a loop.

    The arguments are those of :func:`vmap`.
    """
    return _mapped(fn, in_axes, out_axes, axes, "", are_workers=False)


def why_runs_take_turns(gradient: Any, parameters: int, workers: int) -> str:
    """Say why a program for several runs is wrong or gains nothing; or return ``""``.

    Args:
        gradient: the jaxpr of a worker's gradient.
        parameters: the size of its model.
        workers: the most workers that all runs of the program have together.
    """
    equations = gradient.jaxpr.eqns
    if any(map(_has_kernel, equations)):
        return "the model has a kernel"
    if target.current().is_cpu:
        is_large = parameters > _MAX_PARAMETERS_ON_CPUS
    else:
        size = sizes.of_products(equations) + _STATE_BYTES * parameters
        is_large = _is_large(size, workers)
    if is_large:
        return f"a model of {parameters:,} parameters is no faster in a batch of runs"
    return ""


def _is_large(product_bytes: int, workers: int) -> bool:
    device = target.current()
    enough = _LARGE_ON_CPUS if device.is_cpu else _LARGE_ON_ACCELERATORS
    room = _SHARE_OF_MEMORY * device.memory_bytes
    return product_bytes >= enough or workers * product_bytes >= room


def _mapped(
    fn: Callable[..., Any],
    in_axes: Any,
    out_axes: Any,
    axes: Mapping[Any, int],
    scope: str,
    *,
    are_workers: bool,
) -> Callable[..., Any]:
    names = frozenset(name for name in axes if isinstance(name, str))
    shape = tuple(axes.values())

    def worker(marker, *args):
        with jax.disable_jit(False):
            traced, out = jax.make_jaxpr(fn, return_shape=True)(*args)
        turns = _Turns(names, shape, marker, are_workers)
        are_needed = turns.are_needed(traced.jaxpr.eqns)
        if jax.config.values["jax_disable_jit"] and not are_needed:
            return fn(*args)
        is_named = scope and jaxprs.exchanges(traced.jaxpr, [*names])
        with jax.named_scope(scope) if is_named else contextlib.nullcontext():
            leaves = jax.tree.leaves(args)
            if are_needed:
                results = turns.run(forms.Body.of(traced), leaves)
            else:
                try:
                    results = eval_jaxpr(traced.jaxpr, traced.consts, *leaves)
                except Exception:  # of a rule for vmap; the call shows the user's line
                    return fn(*args)
        return jax.tree.structure(out).unflatten(results)

    for name, size in reversed([*axes.items()]):
        worker = jax.vmap(worker, (0, *in_axes), out_axes, name, size)
    return functools.partial(worker, np.zeros(shape, bool))


@dataclass(frozen=True)
class _Turns:
    """Runs the jaxpr of one worker under the vmaps of all.

    Attributes:
        names: of the vmaps' axes.
        shape: their sizes.
        marker: an array that each of them maps, so that each calls our rule.
        are_workers: whether whole models run in turn, and not only their kernels.
    """

    names: frozenset[str]
    shape: tuple[int, ...]
    marker: jax.Array
    are_workers: bool

    def are_needed(self, equations: Sequence[Any]) -> bool:
        """Return whether some of the equations must run in turn, or gain from it."""
        if any(map(_has_kernel, equations)):
            return True
        n = math.prod(self.shape)
        return self.are_workers and n > 1 and _is_large(sizes.of_products(equations), n)

    def run(self, body: forms.Body, inputs: Sequence[Any]) -> list[Any]:
        """Return the outputs of a jaxpr."""
        jaxpr, consts = forms.Body.of(
            jax.make_jaxpr(functools.partial(self._inlined, body))(inputs)
        )
        values = dict(zip(jaxpr.constvars, consts, strict=True))
        values.update(zip(jaxpr.invars, inputs, strict=True))
        ordered = phases.split(jaxpr.eqns, self._needs_all, _is_model)
        for k, phase in enumerate(ordered):
            if k % 2 and self.are_workers and self.are_needed(phase):
                later = (eqn for others in ordered[k + 1 :] for eqn in others)
                wanted = phases.read_by(later) | {*phases.variables(jaxpr.outvars)}
                model, phase = phases.cut_out(phase, _is_model, wanted)
                values |= self._in_turn(model, values, wanted | phases.read_by(phase))
            jaxprs.run_equations(phase, values, self._at_once)
        return jaxprs.read(jaxpr.outvars, values)

    def _inlined(self, body: forms.Body, inputs: Sequence[Any]) -> list[Any]:
        """Run a jaxpr without its calls of ``jit``, so that it can be cut anywhere."""

        def equation(eqn, xs):
            form = forms.nested(eqn)
            if isinstance(form, forms.Call) and form.is_plain and _is_model(eqn):
                with jaxprs.in_scope_of(eqn):
                    return self._inlined(form.body, xs)
            return jaxprs.apply(eqn, *xs)

        return jaxprs.evaluate(*body, inputs, equation)

    def _needs_all(self, eqn: Any) -> bool:
        """Return whether an equation has no meaning for one worker in a loop."""
        has_reference = any(
            not isinstance(x.aval, ShapedArray) for x in (*eqn.invars, *eqn.outvars)
        )
        return has_reference or any(
            not self.names.isdisjoint(forms.axes_of(e))
            or (kinds.has_own_vmap_rule(e) and not _has_kernel(e))
            for e in (eqn, *forms.equations_in(eqn))
        )

    def _at_once(self, eqn: Any, xs: list[Any]) -> Sequence[Any]:
        """Run an equation that is not part of a worker's turn."""
        if not self.are_needed([eqn]):
            return jaxprs.apply(eqn, *xs)
        if not self._needs_all(eqn):
            pairs = zip(eqn.invars, xs, strict=True)
            values = {x: value for x, value in pairs if phases.variables([x])}
            return [*self._in_turn([eqn], values, {*eqn.outvars}).values()]
        form = forms.nested(eqn)
        if not isinstance(form, forms.Call | forms.Scan | forms.While | forms.Cond):
            return jaxprs.apply(eqn, *xs)
        with jaxprs.in_scope_of(eqn):
            return once.rebuild(form, self.run, xs)

    def _in_turn(
        self, equations: list[Any], values: Mapping[Any, Any], wanted: set[Any]
    ) -> dict[Any, Any]:
        """Run equations for one worker after the other; return the wanted values."""
        inputs = phases.inputs_of(equations)
        outputs = [x for eqn in equations for x in eqn.outvars if x in wanted]

        def model(xs):
            own = dict(zip(inputs, xs, strict=True))
            jaxprs.run_equations(equations, own, lambda e, xs: jaxprs.apply(e, *xs))
            return [own[x] for x in outputs]

        has_effects = any(map(forms.has_effects, equations))
        looped = _looped(model, len(self.shape), has_effects)
        results = looped(self.marker, [values[x] for x in inputs])
        return dict(zip(outputs, results, strict=True))


def _looped(
    model: Callable[[list], list], depth: int, has_effects: bool
) -> Callable[[Any, list], list]:
    """Return ``(marker, arrays) -> arrays``, which ``depth`` vmaps turn into loops.

    Unlike with ``sequential_vmap``, a result that is equal on all workers stays so, and
    no call without a reverse mode remains.
    """
    if not depth:
        return lambda _, xs: model(xs)
    inner = _looped(model, depth - 1, has_effects)
    call = custom_vmap(lambda _, xs: model(xs))

    @call.def_vmap
    def loop(size, is_mapped, markers, xs):
        are_own = is_mapped[1]
        if not any(are_own) and not has_effects:
            results = inner(markers[0], xs)
            return results, [False] * len(results)

        def turn(rows):
            marker, own = rows
            return inner(marker, [own.get(k, x) for k, x in enumerate(xs)])

        own = {k: x for k, x in enumerate(xs) if are_own[k]}
        rows = [jnp.zeros_like(x, shape=x.shape[k in own :]) for k, x in enumerate(xs)]
        differ = jaxprs.propagate(jax.make_jaxpr(model)(rows), are_own, any, _depends)
        stacks = lax.map(turn, (markers, own))
        pairs = zip(stacks, differ, strict=True)
        return [x if differs else x[0] for x, differs in pairs], differ

    return call


def _depends(eqn: Any, are_own: list[bool]) -> list[bool]:
    """Say which results of an operation differ between workers, as ``vmap`` would."""
    if kinds.is_identity(eqn):
        return are_own
    return [any(are_own) or forms.has_effects(eqn)] * len(eqn.outvars)


def _has_kernel(eqn: Any) -> bool:
    return not all(map(kinds.is_ordinary, (eqn, *forms.equations_in(eqn))))


def _is_model(eqn: Any) -> bool:
    return _has_kernel(eqn) or sizes.of_products([eqn]) > 0
