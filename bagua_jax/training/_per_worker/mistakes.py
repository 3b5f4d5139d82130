"""Find the mistakes of per-worker steps that would run, but not train as intended.

A loss that was written for a global batch may mean something else on a part of it.
:func:`mark_loss` marks the loss of a step, and :func:`check` looks at the operations
that compute it.
"""

import contextlib
import warnings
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
from bagua_jax.training._per_worker import growth, mapping, reductions
from bagua_jax.training._per_worker.specs import (
    batch_axis,
    leaf_names,
    shape_of,
    spec_leaves,
)
from bagua_jax.training._rows import totals
from bagua_jax.training._rows.pairs import Unpaired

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
    is_batch = list(map(bool, rows))
    if reductions.divides_by_own_count(
        traced.jaxpr, workers.axes, is_batch, state_leaves
    ):
        raise ValueError(
            f"{caller}: each worker divides its loss by its own count, such as the "
            "number of its tokens, so the mean over the workers is not the mean over "
            "the batch. Pass value_and_grad(..., weight=count), a function of the "
            "arguments of the loss, or weight=1 if all workers should count the same; "
            + _GLOBAL_FIX
        )
    counts = {x for x in rows if x}
    found = _growth(workers, step, args, flat_specs, traced.jaxpr, counts)
    if found.is_loss_a_share:
        n = workers.num_workers
        raise ValueError(
            f"{caller}: each worker divides its loss by the size of the whole batch, "
            f"and the gradients are then averaged, so they would be {n} times too "
            "small. Return the mean over the worker's own rows. For a count of tokens, "
            f"also pass value_and_grad(..., weight=count); {_GLOBAL_FIX}"
        )
    is_state = jax.tree.structure(args[0]) == jax.tree.structure(traced.types)
    if caller == "data_parallel" and not is_state:
        if out is None:
            _require_only_means(traced, found.kinds, state_leaves)
        for k in _returned_inputs(args, traced):
            raise ValueError(
                f"data_parallel: argument {k} comes back from the step with different "
                "values on each worker, so it belongs to the state, the first "
                "argument: step((params, opt_state), batch). If that result is no "
                f"state, return its leaves as a list; {_GLOBAL_FIX}"
            )
    for doubt in _doubts(traced.jaxpr, workers.axes, counts):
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


def _growth(
    workers: Any,
    step: Callable[..., Any],
    args: tuple,
    flat_specs: list,
    jaxpr: Any,
    rows: set[int],
) -> growth.Found:
    """Trace the step with more rows, to find what grows with them."""

    def trace(times: int) -> Any:
        def longer(x, spec):
            x, axis = shape_of(x), batch_axis(workers, spec)
            shape = [times * n if d == axis else n for d, n in enumerate(x.shape)]
            return jax.ShapeDtypeStruct(shape, x.dtype)

        leaves, structure = jax.tree.flatten(args)
        given = structure.unflatten(map(longer, leaves, flat_specs))
        with warnings.catch_warnings(action="ignore"):  # the first trace gave them
            return mapping.trace(workers, step, given, flat_specs).jaxpr

    n = workers.num_workers
    if not rows:
        return growth.Found([""] * len(jaxpr.outvars), is_loss_a_share=False)
    few = jaxpr
    for scale in 1, 2:  # JAX traces one row in another way
        try:
            more = trace(2 * scale)
        except Exception:  # a size is built in
            break
        with contextlib.suppress(Unpaired):
            return growth.find(few, totals.of_traces(few, more), rows, n, scale)
        few = more
    return growth.find(jaxpr, totals.of_lengths(jaxpr, rows), rows, n)


def _require_only_means(traced: Any, kinds: Sequence[str], state_leaves: int) -> None:
    """Refuse a sum or an extreme of a worker's rows that would be averaged."""
    names = leaf_names(traced.specs)
    types = jax.tree.leaves(traced.types)
    outputs = zip(names, types, spec_leaves(traced.specs), kinds, strict=True)
    for name, x, spec, kind in [*outputs][state_leaves:]:
        if spec == P() or x.ndim or not jnp.issubdtype(x.dtype, jnp.inexact):
            continue
        if kind == "sum":
            raise ValueError(
                f"data_parallel: output {name} is a sum over a worker's rows, and "
                "numbers are averaged over the workers by default. Pass out='sum' to "
                "sum it over the workers, out='mean' to average it, or a tuple with "
                "one of them for each output after the state. If it is the loss, "
                "return a mean over rows, because the gradient is that of the workers' "
                f"mean; {_GLOBAL_FIX}"
            )
        if kind == "extreme":
            raise ValueError(
                f"data_parallel: output {name} is computed from a maximum or a minimum "
                "of a worker's rows, and numbers are averaged over the workers by "
                "default. Reduce it over the workers in the step, with jax.lax.pmax or "
                "pmin, or pass out='mean' to average it."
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
    return any(
        forms.label(eqn) in reductions.LOSSES for eqn in forms.all_equations(jaxpr)
    )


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
            if forms.label(eqn) in reductions.LOSSES:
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
