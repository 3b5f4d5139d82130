"""Find the mistakes of per-worker steps that would run, but not train as intended.

A loss that was written for a global batch may mean something else on a part of it.
:func:`mark_loss` marks the loss of a step, and :func:`check` looks at the operations
that compute it.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Literal
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import jaxprs, replication, warning
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._per_worker import mapping, reductions
from bagua_jax.training._per_worker.specs import (
    batch_axis,
    leaf_names,
    shape_of,
    spec_leaves,
)

_LOSS_MARKS = reductions.LOSS, reductions.WEIGHTED_LOSS

_GLOBAL_FIX = (
    "or keep the loss of the global batch under your own jax.jit, with "
    "bagua_jax.value_and_grad(loss_fn, workers, exchange=...)."
)


def check(
    workers: Any,
    step: Callable[..., Any],
    args: tuple,
    flat_specs: list,
    traced: Any,
    promoted: Sequence[str],
    caller: str,
    out: Any,
) -> None:
    """Refuse a step on global batches that gives wrong numbers; warn of a wasteful one.

    Args:
        workers: the workers that run the step.
        step: the per-worker function.
        args: arguments of the step, the state first.
        flat_specs: specs of their leaves.
        traced: the step, as :func:`.mapping.trace` returns it.
        promoted: state leaves that start equal on all workers and differ after a step.
        caller: named in the messages.
        out: the argument ``out`` of :func:`bagua_jax.data_parallel`.
    """
    if promoted and not jaxprs.exchanges(traced.jaxpr, workers.axes):
        _require_no_training(workers, traced.jaxpr, promoted[0], caller)
    rows = [
        None if axis is None else np.shape(x)[axis] // workers.num_workers
        for x, spec in zip(jax.tree.leaves(args), flat_specs, strict=True)
        for axis in [batch_axis(workers, spec)]
    ]
    state_leaves = len(jax.tree.leaves(args[0]))
    found = reductions.find(traced.jaxpr, workers.axes, rows, state_leaves)
    if found.divides_by_own_count:
        raise ValueError(
            f"{caller}: each worker divides its loss by its own count, such as the "
            "number of its tokens, so the mean over the workers is not the mean over "
            "the batch. Pass value_and_grad(..., weight=count), a function of the "
            "arguments of the loss, or weight=1 if all workers should count the same; "
            + _GLOBAL_FIX
        )
    is_state = jax.tree.structure(args[0]) == jax.tree.structure(traced.types)
    if caller == "data_parallel" and not is_state:
        if out is None and _returned_sums(traced, found.sums, state_leaves):
            longer = _with_more_rows(workers, step, args, flat_specs)
            sizes = reductions.numbers_that_differ(traced.jaxpr, longer)
            found = reductions.find(
                traced.jaxpr, workers.axes, rows, state_leaves, sizes
            )
            _require_no_sum(_returned_sums(traced, found.sums, state_leaves))
        for k in _returned_inputs(args, traced):
            raise ValueError(
                f"data_parallel: argument {k} comes back from the step with different "
                "values on each worker, so it belongs to the state, the first "
                "argument: step((params, opt_state), batch). If that result is no "
                f"state, return its leaves as a list; {_GLOBAL_FIX}"
            )
    for doubt in _doubts(traced.jaxpr, workers.axes, {x for x in rows if x}):
        warning.warn(f"{caller}: {doubt}")


def _require_no_training(workers: Any, jaxpr: Any, leaf: str, caller: str) -> None:
    """Refuse a step without communication, unless it only gathers metrics."""
    if has_marked_loss(jaxpr):
        axis = workers.axis_name
        raise ValueError(
            f"{caller}: the step communicates nothing, so each worker trains on its "
            f"own part of the batch, and state leaf {leaf} differs between workers. "
            "Chain a transform before the optimizer, such as "
            f"bagua_jax.algorithms.gradient_allreduce(axis_name={axis!r}). To train "
            "separate models on purpose, let init return "
            f"bagua_jax.worker_local(state, {axis!r})."
        )


def _with_more_rows(
    workers: Any, step: Callable[..., Any], args: tuple, flat_specs: list
) -> Any | None:
    """Return the step's jaxpr for twice the rows, or ``None`` if it refuses them."""

    def doubled(x, spec):
        x, axis = shape_of(x), batch_axis(workers, spec)
        shape = [2 * n if d == axis else n for d, n in enumerate(x.shape)]
        return jax.ShapeDtypeStruct(shape, x.dtype)

    leaves, structure = jax.tree.flatten(args)
    longer = structure.unflatten(map(doubled, leaves, flat_specs))
    try:
        return mapping.trace(workers, step, longer, flat_specs).jaxpr
    except Exception:  # a size is built in
        return None


def _returned_sums(traced: Any, sums: Sequence[bool], state_leaves: int) -> list[str]:
    """Name the outputs that are sums over rows, and would be averaged."""
    outputs = zip(
        leaf_names(traced.specs), jax.tree.leaves(traced.types), sums, strict=True
    )
    return [
        name
        for name, x, is_sum in [*outputs][state_leaves:]
        if is_sum and not x.ndim and jnp.issubdtype(x.dtype, jnp.inexact)
    ]


def _require_no_sum(names: Sequence[str]) -> None:
    for name in names:
        raise ValueError(
            f"data_parallel: output {name} is a sum over a worker's rows, and "
            "numbers are averaged over the workers by default. Pass out='sum' to "
            "sum it over the workers, out='mean' to average it, or a tuple with "
            "one of them for each output after the state. If it is the loss, "
            "return a mean over rows, because the gradient is that of the workers' "
            f"mean; {_GLOBAL_FIX}"
        )


def _returned_inputs(args: tuple, traced: Any) -> list[int]:
    """Find inputs that the step also returns, with values that differ by worker."""

    def kind(tree):
        return jax.tree.structure(tree), *map(np.shape, jax.tree.leaves(tree))

    returned = {
        kind(new)
        for specs, new in zip(traced.specs[1:], traced.types[1:], strict=True)
        if any(spec != P() for spec in spec_leaves(specs))
    }
    return [
        k
        for k, x in enumerate(args[1:], 1)
        # A single array may be a batch. A tree of several arrays is taken to be a
        # state, such as an optimizer state.
        if len(jax.tree.leaves(x)) > 1 and kind(x) in returned
    ]


def mark_loss(loss: jax.Array, is_weighted: bool) -> jax.Array:
    """Mark a loss for :func:`check`; the compiled program stays the same."""
    label = reductions.WEIGHTED_LOSS if is_weighted else reductions.LOSS
    return checkpoint_name(loss, label)


def has_marked_loss(jaxpr: Any) -> bool:
    """Return whether a step takes a gradient with :func:`bagua_jax.value_and_grad`."""
    return any(forms.label(eqn) in _LOSS_MARKS for eqn in forms.all_equations(jaxpr))


def _doubts(jaxpr: Any, axes: Sequence[str], rows: set[int]) -> list[str]:
    """Say if all workers compute the same gradient, or draw the same noise.

    The first wastes devices, and the second adds variance.

    Args:
        jaxpr: the jaxpr of the ``shard_map`` of the step.
        axes: names of the workers' axes.
        rows: a worker's number of rows in each batch; empty if no input is a batch.
    """
    step, found = _step_in(jaxpr), []
    losses = _LossFinder(rows)
    losses.walk(step, [Source(_varies(v, axes), False) for v in step.invars])
    if not losses.found:
        return []
    sources = losses.found.values()
    key = f"with the worker's own key, bagua_jax.worker_key(key, {axes[0]!r})"
    if not any(source.is_own for source in sources):
        found.append(
            "all workers compute the same gradient, because everything that the loss "
            f"reads is equal on all workers. Pass a batch, draw it {key}, {_GLOBAL_FIX}"
        )
    elif any(source.is_drawn for source in sources):
        found.append(
            "all workers draw the same random numbers in the loss (dropout, noise), "
            f"for different rows. Draw them {key}, {_GLOBAL_FIX}"
        )
    return found


def _step_in(jaxpr: Any) -> Any:
    """Return the body of a jaxpr's only ``shard_map``."""
    (step,) = (
        f for f in map(forms.nested, jaxpr.eqns) if isinstance(f, forms.ShardMap)
    )
    return step.body.jaxpr


def _varies(v: Any, axes: Sequence[str]) -> bool:
    """Return whether a value may differ between workers."""
    return bool(replication.varying_axes(v.aval) & set(axes))


class Source(NamedTuple):
    """Properties of the inputs that a value depends on.

    Attributes:
        is_own: whether any of them differs between workers.
        is_drawn: whether any of them is random noise that is drawn per row of a batch,
            with the same key on all workers.
    """

    is_own: bool
    is_drawn: bool


def _merge_sources(sources: Sequence[Source]) -> Source:
    return Source(*(any(flags) for flags in zip(*sources, (False, False), strict=True)))


class _LossFinder:
    """Find the marked losses of a program, and the source of each."""

    def __init__(self, rows: set[int]):
        self.rows = rows
        self.found: dict[int, Source] = {}

    def walk(self, jaxpr: Any, inputs: Sequence[Source]) -> list[Source]:
        known = dict(zip(jaxpr.invars, inputs, strict=True))
        nothing = Source(False, False)
        read = lambda v: nothing if isinstance(v, Literal) else known.get(v, nothing)  # noqa: E731
        for eqn in jaxpr.eqns:
            reads = [read(v) for v in eqn.invars]
            source = _merge_sources(reads)
            if forms.label(eqn) in _LOSS_MARKS:
                self.found[id(eqn)] = source
            if eqn.primitive.name == "axis_index":
                source = source._replace(is_own=True)
            if forms.is_generator(eqn) and not source.is_own:
                source = source._replace(is_drawn=self._draws_per_row(eqn))
            outs = reads if kinds.is_copy(eqn) else [source] * len(eqn.outvars)
            for inner in jaxprs.called(eqn):
                outs = self._walk_inner(eqn, inner, reads, outs)
            known.update(zip(eqn.outvars, outs, strict=True))
        return [read(v) for v in jaxpr.outvars]

    def _walk_inner(self, eqn, inner, reads, outs) -> list[Source]:
        count = len(inner.invars)
        given = list(reads) if len(reads) == count else [_merge_sources(reads)] * count
        new, form = self.walk(inner, given), forms.nested(eqn)
        while len(new) == len(outs) and isinstance(form, forms.Scan | forms.While):
            # If an iteration makes a carried value differ between workers, the next
            # iteration reads it. So walk the body again until nothing changes.
            first, carried = count - len(outs), len(outs)
            if isinstance(form, forms.Scan):
                first, carried = form.num_consts, form.num_carry
            before = list(given)
            for i, source in enumerate(new[:carried], first):
                is_own = given[i].is_own or source.is_own
                given[i] = given[i]._replace(is_own=is_own)
            if given == before:
                break
            new = self.walk(inner, given)
        if len(new) != len(outs):
            new = [_merge_sources(new)] * len(outs)
        return [_merge_sources(pair) for pair in zip(outs, new, strict=True)]

    def _draws_per_row(self, eqn: Any) -> bool:
        shape = eqn.outvars[-1].aval.shape
        return bool(self.rows & set(shape)) if self.rows else bool(shape)
