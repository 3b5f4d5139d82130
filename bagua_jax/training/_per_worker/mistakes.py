"""Warnings about per-worker steps that run, but do not train as intended.

A loss that was written for a global batch may mean something else on a part of it.
:func:`mark_loss` marks the loss of a step, and :func:`find` looks at the operations
that compute it.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Literal
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import jaxprs, replication, warning
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._per_worker.specs import batch_axis, leaf_names, spec_leaves

_LOSS_MARK = "bagua_jax.loss"
_PASS_THROUGH = kinds.RESHAPES | {"neg"}

_GLOBAL_FIX = (
    "or keep the loss of the global batch under your own jax.jit, with "
    "bagua_jax.value_and_grad(loss_fn, workers, exchange=...)."
)


def warn(
    workers: Any,
    args: tuple,
    flat_specs: list,
    traced: Any,
    promoted: Sequence[str],
    caller: str,
    out: Any,
) -> None:
    """Warn about the mistakes in a step on global batches.

    Args:
        workers: the workers that run the step.
        args: arguments of the step, the state first.
        flat_specs: specs of their leaves.
        traced: the step, as :func:`.mapping.trace` returns it.
        promoted: state leaves that start equal on all workers and differ after a step.
        caller: named in the warnings.
        out: the argument ``out`` of :func:`bagua_jax.data_parallel`.
    """
    if promoted and not jaxprs.exchanges(traced.jaxpr, workers.axes):
        warning.warn(
            f"{caller}: the step communicates nothing, so each worker trains on its "
            f"own part of the batch, and state leaf {promoted[0]} differs between "
            "workers. Chain a transform before the optimizer, such as "
            f"bagua_jax.algorithms.gradient_allreduce(axis_name={workers.axis_name!r})."
        )
    rows = {
        np.shape(x)[axis] // workers.num_workers
        for x, spec in zip(jax.tree.leaves(args), flat_specs, strict=True)
        if (axis := batch_axis(workers, spec)) is not None
    }
    for mistake in find(traced.jaxpr, workers.axes, rows):
        warning.warn(f"{caller}: {mistake}")
    is_state = jax.tree.structure(args[0]) == jax.tree.structure(traced.types)
    if caller != "data_parallel" or is_state:
        return
    if out is None:
        first = len(jax.tree.leaves(args[0]))
        flags = sums(traced.jaxpr, workers.axes)
        for name, is_sum in [*zip(leaf_names(traced.specs), flags, strict=True)][
            first:
        ]:
            if is_sum:
                warning.warn(
                    f"data_parallel: output {name} is a sum over a worker's rows, and "
                    "is averaged over the workers, as numbers are by default. Pass "
                    "out='sum' to sum it over the workers, or a tuple with 'mean' or "
                    "'sum' for each output after the state. If it is the loss, return "
                    "a mean over rows: the gradient is that of the workers' mean. "
                    "bagua_jax.value_and_grad(loss_fn, workers, exchange=...), under "
                    "your own jax.jit, accepts any loss."
                )
    for k in _returned_inputs(args, traced):
        warning.warn(
            f"data_parallel: argument {k} comes back from the step with different "
            "values on each worker, so it belongs to the state, the first argument: "
            "step((params, opt_state), batch). Or keep the step's arguments and "
            "jax.jit, and use bagua_jax.value_and_grad(loss_fn, workers, exchange=...)."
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


def mark_loss(loss: jax.Array) -> jax.Array:
    """Mark a loss for :func:`find`; the compiled program stays the same."""
    return checkpoint_name(loss, _LOSS_MARK)


def has_marked_loss(jaxpr: Any) -> bool:
    """Return whether a step takes a gradient with :func:`bagua_jax.value_and_grad`."""
    return any(forms.label(eqn) == _LOSS_MARK for eqn in forms.all_equations(jaxpr))


def find(jaxpr: Any, axes: Sequence[str], rows: set[int]) -> list[str]:
    """List the mistakes in a step, each with its fix.

    Args:
        jaxpr: the jaxpr of the ``shard_map`` of the step.
        axes: names of the workers' axes.
        rows: a worker's number of rows in each batch; empty if no input is a batch.

    Returns:
        Sentences for warnings: all workers compute the same gradient, draw the same
        noise for different rows, or divide the loss by their own counts.
    """
    step, found = _step_in(jaxpr), []
    losses = _LossFinder(rows)
    losses.walk(step, [Source(_varies(v, axes), False) for v in step.invars])
    if not losses.found:
        return []
    sources = [source for _, _, source in losses.found.values()]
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
    if any(_divisor_varies(where, v, axes) for where, v, _ in losses.found.values()):
        found.append(
            "each worker divides its loss by its own count, such as the number of its "
            "tokens. Unless all counts are equal, the mean over the workers is not the "
            "mean over the batch. Pass value_and_grad(..., weight=count), a function "
            f"of the arguments of the loss, {_GLOBAL_FIX}"
        )
    return found


def sums(jaxpr: Any, axes: Sequence[str]) -> list[bool]:
    """Return for each output of a step whether it is a per-worker scalar sum."""
    step = _step_in(jaxpr)

    def is_sum(v):
        _, origin, eqn = _find_producer(step, v)
        is_number = v.aval.shape == (1,) and jnp.issubdtype(v.aval.dtype, jnp.inexact)
        is_reduced = eqn is not None and eqn.primitive.name == "reduce_sum"
        return is_number and is_reduced and _varies(origin, axes)

    return [is_sum(v) for v in step.outvars]


def _step_in(jaxpr: Any) -> Any:
    """Return the body of a jaxpr's only ``shard_map``."""
    (step,) = (
        f for f in map(forms.nested, jaxpr.eqns) if isinstance(f, forms.ShardMap)
    )
    return step.body.jaxpr


def _varies(v: Any, axes: Sequence[str]) -> bool:
    """Return whether a value may differ between workers."""
    return bool(replication.varying_axes(v.aval) & set(axes))


def _find_producer(jaxpr: Any, v: Any) -> tuple[Any, Any, Any]:
    """Return the jaxpr, variable and equation that produce v, skipping copies."""
    while not isinstance(v, Literal):
        eqn = next((eqn for eqn in jaxpr.eqns if v in eqn.outvars), None)
        if eqn is None:
            break
        if eqn.primitive.name in _PASS_THROUGH or kinds.is_copy(eqn):
            v = eqn.invars[eqn.outvars.index(v)]
        elif isinstance(form := forms.nested(eqn), forms.Call) and form.is_plain:
            jaxpr = form.body.jaxpr
            v = jaxpr.outvars[eqn.outvars.index(v)]
        else:
            return jaxpr, v, eqn
    return jaxpr, v, None


def _divisor_varies(jaxpr: Any, loss: Any, axes: Sequence[str]) -> bool:
    """Return whether a loss is divided by a number that differs between workers."""
    jaxpr, _, eqn = _find_producer(jaxpr, loss)
    if eqn is None or eqn.primitive.name != "div":
        return False
    _, divisor, _ = _find_producer(jaxpr, eqn.invars[1])
    return not isinstance(divisor, Literal) and _varies(divisor, axes)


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
        self.found: dict[int, tuple[Any, Any, Source]] = {}

    def walk(self, jaxpr: Any, inputs: Sequence[Source]) -> list[Source]:
        known = dict(zip(jaxpr.invars, inputs, strict=True))
        nothing = Source(False, False)
        read = lambda v: nothing if isinstance(v, Literal) else known.get(v, nothing)  # noqa: E731
        for eqn in jaxpr.eqns:
            reads = [read(v) for v in eqn.invars]
            source = _merge_sources(reads)
            if forms.label(eqn) == _LOSS_MARK:
                self.found[id(eqn)] = jaxpr, eqn.invars[0], source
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
