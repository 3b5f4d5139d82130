"""Notice the gradients that a step discards, such as those that its optimizer freezes.

XLA removes them from the plain step, but a packed message would keep them alive. Only
the whole step shows which they are. Before ``jit`` lowers it, JAX removes dead code,
and tells each primitive which of its results are used. The primitives here listen to
that, and compile to nothing.

A compressor encodes each array separately, so :func:`without_unused` can shrink its
message. An algorithm's buckets and state would change, so :class:`Watch` only warns.
"""

import functools
from collections.abc import Callable, Sequence
from itertools import compress
from typing import Any

import jax
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import (
    ClosedJaxpr,  # pyright: ignore[reportPrivateImportUsage]
    Primitive,
)
from jax.interpreters import ad, batching, mlir, partial_eval

from bagua_jax._internal import jaxprs, unused_arrays, warning
from bagua_jax._internal.jaxprs import forms, kinds

Communicate = Callable[[Sequence[int], list, list], tuple]
"""``(places, arrays, gates) -> (results, *tokens)``, with one result for each array.
``places`` says which arrays of the whole message these are."""

_Pruned = tuple[list[bool], Any]  # whether each input is read; the equation or None
_Smaller = Callable[[tuple[bool, ...]], Callable[[list, list], tuple]]


def marker(name: str) -> Primitive:
    """Make a primitive that returns its inputs, except for the first ``dropped``."""

    def passed(*xs, dropped=0, **_):
        return xs[dropped:]

    def pairs(xs, others, dropped=0, **_):
        return xs[dropped:], others[dropped:]

    primitive = kinds.OwnPrimitive(name)
    primitive.multiple_results = True
    primitive.def_impl(passed)
    primitive.def_abstract_eval(passed)
    mlir.register_lowering(primitive, lambda _, *xs, **params: passed(*xs, **params))
    batching.fancy_primitive_batchers[primitive] = lambda _, *xs, **kw: pairs(*xs, **kw)
    ad.primitive_jvps[primitive] = pairs
    _on_dead_code(primitive, _only_used)
    return primitive


def _on_dead_code(
    primitive: Primitive, rule: Callable[[list[bool], Any], _Pruned]
) -> None:
    """Let ``rule(used, eqn)`` prune the equations of which any result is used."""

    def prune(used, *rest):
        eqn = rest[-1]  # jax 0.12 passes another argument before it
        return rule(used, eqn) if any(used) else ([False] * len(eqn.invars), None)

    partial_eval.dce_rules[primitive] = prune


def _only_used(used: list[bool], eqn: Any, **params: Any) -> _Pruned:
    """Remove the unused results of a marker, and their inputs."""
    reads = [True] * (len(eqn.invars) - len(used)) + list(used)
    return reads, eqn.replace(
        invars=[*compress(eqn.invars, reads)],
        outvars=[*compress(eqn.outvars, used)],
        params=eqn.params | params,
    )


# --- a compressor's message ---

# Its inputs are those of a message, and then the message's outputs. The message itself
# stays ordinary equations, which every reader of the program understands.
_shrinks_p = marker("shrinks")


def without_unused(
    communicate: Communicate, places: Sequence[int], arrays: list, gates: list
) -> tuple:
    """Call ``communicate``, and trace it again if only some of its results are used."""

    def smaller(kept):
        return functools.partial(without_unused, communicate, [*compress(places, kept)])

    results, *tokens = communicate(places, arrays, gates)
    outputs = _mark([*arrays, *gates], [*results, *tokens], len(arrays), smaller)
    return outputs[: len(arrays)], *outputs[len(arrays) :]


def with_small_messages(closed: Any) -> Any:
    """Shrink the messages of a whole step, before it is moved to another mesh."""
    eqns = (e for eqn in closed.jaxpr.eqns for e in (eqn, *forms.equations_in(eqn)))
    if not any(eqn.primitive is _shrinks_p for eqn in eqns):
        return closed
    return ClosedJaxpr(*jaxprs.without_dead_code(closed))


def _mark(
    inputs: Sequence[Any], outputs: Sequence[Any], count: int, smaller: _Smaller
) -> list[Any]:
    """Mark a message of ``count`` arrays; ``smaller`` makes one of the kept arrays."""
    params = {
        "dropped": len(inputs),
        "types": tuple(map(jax.typeof, inputs[:count])),
        "smaller": functools.cache(lambda kept: jax.jit(smaller(kept))),
    }
    return list(_shrinks_p.bind(*inputs, *outputs, **params))


def _shrink(used: list[bool], eqn: Any) -> _Pruned:
    """Replace the marker by a smaller message, so that the whole one is dead code."""
    types = eqn.params["types"]
    kept = tuple(used[: len(types)])
    gates = eqn.invars[len(types) : eqn.params["dropped"]]
    outputs = [*compress(eqn.outvars, kept), *eqn.outvars[len(types) :]]
    if not any(kept):  # products wait for its tokens
        params = {"types": tuple(v.aval for v in outputs)}
        zeros = eqn.replace(
            primitive=_zeros_p, invars=[], outvars=outputs, params=params
        )
        return [False] * len(eqn.invars), zeros
    if all(kept) or _is_moved(types[0], eqn.invars[0].aval):
        return [True] * len(eqn.invars), eqn
    with eqn.ctx.manager:
        trace = jax.make_jaxpr(eqn.params["smaller"](kept))
        (call,) = trace([*compress(types, kept)], [v.aval for v in gates]).eqns
    reads = [*kept, *[True] * len(gates), *[False] * len(used)]
    inputs = [*compress(eqn.invars, reads)]
    return reads, call.replace(
        invars=inputs, outvars=outputs, source_info=eqn.source_info
    )


def _is_moved(traced: Any, now: Any) -> bool:
    """Return whether an input's type shows that the message cannot be traced again."""
    return traced.sharding.mesh != now.sharding.mesh


def _shrinks_batched(
    axis: Any, xs: Any, dims: Any, *, dropped: int, types: tuple, smaller: _Smaller
) -> tuple[list[Any], Any]:
    count = len(types)
    ins = dims[:dropped]
    outs = dims[dropped:]
    if _is_moved(types[0], jax.typeof(xs[0])):
        return xs[dropped:], outs

    def batched(kept):
        return jax.vmap(
            smaller(kept),
            in_axes=([*compress(ins, kept)], [*ins[count:]]),
            out_axes=([*compress(outs, kept)], *outs[count:]),
            axis_size=axis.size,
            spmd_axis_name=axis.spmd_name,
        )

    return _mark(xs[:dropped], xs[dropped:], count, batched), outs


_on_dead_code(_shrinks_p, _shrink)
batching.fancy_primitive_batchers[_shrinks_p] = _shrinks_batched


def _zeros(*, types: tuple) -> list[np.ndarray]:
    return [np.zeros(like.shape, like.dtype) for like in types]


_zeros_p = kinds.OwnPrimitive("tokens_of_nothing")
_zeros_p.multiple_results = True
_zeros_p.def_impl(_zeros)
_zeros_p.def_abstract_eval(
    lambda *, types: [ShapedArray(t.shape, t.dtype) for t in types]
)
mlir.register_lowering(_zeros_p, lambda _, **kw: [*map(mlir.ir_constant, _zeros(**kw))])


# --- an algorithm ---

# It reports when it is lowered, because JAX prunes a loop several times, and assumes at
# first that fewer results are used.
_report_p = marker("report_used")


def _lower_report(_: Any, *xs: Any, places: tuple, report: Callable) -> Sequence[Any]:
    report(places)
    return xs


def _prune_report(used: list[bool], eqn: Any) -> _Pruned:
    return _only_used(used, eqn, places=tuple(compress(eqn.params["places"], used)))


def _report_batched(_: Any, xs: Any, dims: Any, **params: Any) -> tuple[Any, Any]:
    return _report_p.bind(*xs, **params), dims


mlir.register_lowering(_report_p, _lower_report, cacheable=False)
_on_dead_code(_report_p, _prune_report)
batching.fancy_primitive_batchers[_report_p] = _report_batched


class Watch:
    """Warns, when a step is lowered, if its algorithm sends gradients in vain."""

    def __init__(self, names: Sequence[str], params: Sequence[Any], caller: str):
        """Take the name and the parameter of each gradient, and the warning's start."""
        self._leaves = list(map(unused_arrays.Leaf.of, names, params))
        self._caller = caller
        self._all = tuple(range(len(names)))
        self._sent: tuple[int, ...] = ()

    def inputs(self, gradients: Sequence[Any]) -> Sequence[Any]:
        """Mark the gradients that the algorithm gets."""
        return _report_p.bind(*gradients, places=self._all, report=self._note_sent)

    def results(self, means: Sequence[Any]) -> Sequence[Any]:
        """Mark the gradients that it returns."""
        return _report_p.bind(*means, places=self._all, report=self._check_used)

    def _note_sent(self, sent: tuple[int, ...]) -> None:
        self._sent = sent

    def _check_used(self, used: tuple[int, ...]) -> None:
        unused = [self._leaves[i] for i in sorted({*self._sent} - {*used})]
        listed = unused_arrays.describe(unused, [self._leaves[i] for i in used])
        if not listed:
            return
        warning.warn(
            f"{self._caller}: the step discards some gradients, as an optimizer does "
            "for frozen parameters, but the algorithm still sends them: "
            f"{listed}. The plain step does not even compute them. Apply "
            "jax.lax.stop_gradient to these parameters inside the loss. Or use a "
            "compressor, which leaves them out: exchange=blockwise(8, 128)."
        )
