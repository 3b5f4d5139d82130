"""Keep one worker's NaN from reaching the others, and report it."""

import collections
import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import remainders, warning
from bagua_jax._internal.workarounds import fusion
from bagua_jax._internal.workarounds.tracing import traced_once
from bagua_jax.compressors import numerics
from bagua_jax.training._local.analysis.ties import Ties
from bagua_jax.training._local.arrays import placing, trees
from bagua_jax.training._local.endings import Ending, Tape
from bagua_jax.training._local.state.layout import Layout

# Copying smaller parameters costs less than compiling the end of their step twice.
_LARGE_SIZE = 2**14
# Between exchanges, a step looks at a few small arrays, only to name the call.
_SAMPLED_ARRAYS = 4
_SAMPLED_SIZE = 2**12
_UNDONE = (
    "It keeps their old values, so the other workers are not affected. If this "
    "repeats, check its data and the learning rate."
)
_REPORTED = "Its next exchange raises an error, unless step.replace repairs them first."


class Group(NamedTuple):
    """The leaves of the state in which an element of a parameter is restored."""

    leaves: list[int]  # the parameter, its moments, and its followers
    moments: int  # their number


def _weights(layout: Layout) -> Iterator[tuple[int, Ties, int]]:
    """Yield each weight that workers train, its ties, and its place in them."""
    for place, k in enumerate(layout.params.indices):
        yield k, layout.ties, place
    if layout.ties.personal:
        personal, ties = layout.ties.personal
        for place, k in enumerate(personal):
            if layout.stacked[k] and k in ties.changed:
                yield k, ties, place


def masters(layout: Layout) -> list[int]:
    """Return the most exact array of each parameter, and of each personal weight."""
    return [ties.masters[place] for _, ties, place in _weights(layout)]


def groups(layout: Layout) -> list[Group]:
    """Return the group of each such weight, without leaves that all workers share."""
    found = []
    for weight, ties, place in _weights(layout):
        moments = [k for k in ties.moments[place] if layout.stacked[k]]
        followers = [k for k in ties.followers[place] if layout.stacked[k]]
        found.append(Group([weight, *moments, *followers], len(moments)))
    return found


def tape_for(old: Sequence[jax.Array], groups: Sequence[Group]) -> Tape:
    """Return a tape for the large parameters that share no leaf with another one."""
    owners = collections.Counter(k for group in groups for k in group.leaves)
    return Tape(
        [
            [old[k] for k in group.leaves]
            for group in groups
            if old[group.leaves[0]].size >= _LARGE_SIZE
            if all(owners[k] == 1 for k in group.leaves)
        ]
    )


def undo(
    old: Sequence[jax.Array],
    new: Sequence[jax.Array],
    stacked: Sequence[bool],
    groups: Sequence[Group],
    tape: Tape,
) -> tuple[list[jax.Array], jax.Array]:
    """Give elements that a step has ruined their old values again.

    An element is ruined if it is not finite in a parameter, or has ceased to be in one
    of its moments. It is then restored in all leaves that are tied to the parameter,
    because a first moment without its second one would make the next update huge.

    Other leaves may hold NaN and infinities on purpose. They are restored only if a
    parameter of their worker is, except for NaN in leaves with a parameter's shape.

    Args:
        old: the arrays of one worker's state before the step.
        new: the arrays after it.
        stacked: for each array, whether it can differ between workers.
        groups: the leaves that belong to each parameter.
        tape: from :func:`tape_for`, after the step has run on it.

    Returns:
        The arrays, and [] bool: whether an element was ruined.
    """
    kept = list(new)
    flags = []
    for group in groups:
        before = [old[k] for k in group.leaves]
        after = [new[k] for k in group.leaves]
        current = [kept[k] for k in group.leaves]
        if found := tape.ending(before, after):
            ending, inputs = found
            inputs = list(map(jnp.asarray, inputs))
            restored, flag = _undo_ending(before, after, inputs, ending, group.moments)
        else:
            restored, flag = _undo_afterwards(before, after, current, group.moments)
        for k, x in zip(group.leaves, restored, strict=True):
            kept[k] = x
        flags.append(flag)
    failed = functools.reduce(jnp.logical_or, flags)
    tied = {k for group in groups for k in group.leaves}
    shapes = {new[group.leaves[0]].shape for group in groups}
    for k, x in enumerate(new):
        if k not in tied and stacked[k] and trees.is_float(x):
            is_bad = failed & ~numerics.is_finite(x)
            is_bad |= (x != x) if x.shape in shapes else False
            kept[k] = jnp.where(is_bad, old[k], x)
    return kept, failed


def _ruined(old: list, new: list, moments: int) -> jax.Array:
    """Return for each element of a group whether the step has ruined it."""
    is_bad = ~numerics.is_finite(new[0])
    for k in range(1, 1 + moments):
        is_bad |= ~numerics.is_finite(new[k]) & numerics.is_finite(old[k])
    return is_bad


def _any(mask: jax.Array) -> jax.Array:
    """Return ``jnp.any(mask)``, for which CPUs need four times as long."""
    if mask.size < _LARGE_SIZE:
        return jnp.any(mask)
    return lax.platform_dependent(
        mask, cpu=lambda mask: mask.astype(jnp.uint8).max() != 0, default=jnp.any
    )


@traced_once
def _undo_afterwards(
    old: list, new: list, current: list, moments: int
) -> tuple[list, jax.Array]:
    """Restore the ruined elements in ``current``; also return whether there were any.

    On CPUs the old and the new arrays are then in memory together.
    """
    is_bad = fusion.stored(_ruined(old, new, moments), on="cpu")
    kept = [jnp.where(is_bad, a, b) for a, b in zip(old, current, strict=True)]
    # Without the barrier, XLA's GPU compiler moves the choice into the kernel of the
    # reduction, which is one more pass over the model.
    kept, is_bad = lax.optimization_barrier((kept, is_bad))
    return kept, _any(is_bad)


@traced_once
def _undo_ending(
    old: list, new: list, inputs: list, ending: Ending, moments: int
) -> tuple[list, jax.Array]:
    """Do :func:`_undo_afterwards`, but on CPUs in place.

    A kernel has only one output there. So a first pass computes the end of the step
    only to find the ruined elements, and further passes overwrite the other elements.
    Each reads the arrays that are written already, and needs no copy of their old ones.
    """

    def ruined(old, inputs):
        return _ruined(old, ending.run(inputs), moments)

    def in_place():
        is_bad = fusion.compile_separately_on_cpu(ruined, old, inputs)
        kept = ending.run(inputs, lambda k, x: jnp.where(is_bad, old[k], x))
        return kept, _any(is_bad)

    def computed_once():
        stored = fusion.stored(new, on="cpu", is_private=True)
        return _undo_afterwards(old, stored, stored, moments)

    # CPUs round after each narrow operation, which takes longer than a copy.
    is_mostly_narrow = 2 * sum(map(remainders.is_narrow, old)) > len(old)
    return lax.platform_dependent(
        cpu=computed_once if is_mostly_narrow else in_place,
        default=lambda: _undo_afterwards(old, new, new, moments),
    )


def in_sample(params: Sequence[jax.Array]) -> jax.Array:
    """Return [] bool: whether a sample of one worker's parameters is not finite.

    A NaN in the loss reaches nearly all elements, so the sample usually shows it.
    """
    smallest = sorted(params, key=lambda x: x.size)[:_SAMPLED_ARRAYS]
    # Behind the barrier, XLA reads the new arrays, and needs no copy of the old ones.
    parts = [
        x if x.size <= _SAMPLED_SIZE else x[(0,) * x.ndim]
        for x in lax.optimization_barrier(smallest)
    ]
    return _is_in(parts)


def _is_in(arrays: Sequence[jax.Array]) -> jax.Array:
    return ~functools.reduce(jnp.logical_and, map(numerics.all_finite, arrays))


def of_workers(layout: Layout, each: Sequence[jax.Array]) -> jax.Array:
    """Return [n] bool: whether any trained weight of each worker is not finite.

    Nothing is sent between workers.
    """
    arrays = [placing.put(each[k], layout.shardings.each[k]) for k in masters(layout)]
    mesh = layout.workers.mesh
    with placing.context(mesh):
        return _checker(placing.named(mesh, P(layout.workers.axes[0])))(arrays)


@functools.cache
def _checker(sharding: Any) -> Any:
    def find_not_finite(arrays):  # the name of the program in profiles
        return jax.vmap(_is_in)(arrays)

    return jax.jit(find_not_finite, out_shardings=sharding)


def before_undoing(results: tuple[Any, Any, jax.Array]) -> tuple[Any, Any, jax.Array]:
    """Show ``jax_debug_nans`` a NaN for each worker whose step has failed."""
    arrays, others, failed = results
    return arrays, others, jnp.where(failed, jnp.nan, 0)


class Watch:
    """Warns about the workers' flags from a step, without waiting for them."""

    def __init__(self, undoes: bool):
        self.has_stopped = False  # whether the last check has raised
        self._outcome = _UNDONE if undoes else _REPORTED
        self._calls = 0
        self._checked = 0  # the last call in which all parameters were finite
        self._first: dict[int, int] = {}  # each worker's first known failure since then
        self._pending: collections.deque[tuple[int, Any]] = collections.deque()
        self._failures: collections.Counter[int] = collections.Counter()

    def add(self, failed: jax.Array) -> None:
        """Take the flags of a step, and report those of the steps that have ended."""
        self._calls += 1
        self._pending.append((self._calls, failed))
        self.report(wait=False)

    def require_finite(self, failed: np.ndarray, call: int) -> None:
        """Raise ``FloatingPointError`` if a call's check has found such workers."""
        self.has_stopped = bool(failed.any())
        if not self.has_stopped:
            self._checked = call
            self._first = {w: first for w, first in self._first.items() if first > call}
            return
        self.report(wait=True)
        workers = np.flatnonzero(failed).tolist()
        first = min(self._first.get(worker, math.inf) for worker in workers)
        when = f"in call {min(first, call)}"
        if first > call > self._checked + 1:
            when = f"between call {self._checked + 1} and call {call}"
        rest = "step.average(state) now returns the mean of the other workers."
        if failed.all():
            rest = "Start again from a checkpoint."
        raise FloatingPointError(
            f"local_training: {when}, worker {', '.join(map(str, workers))} computed "
            "parameters that are not finite. They were not sent. Let the step skip "
            'such updates with optax.apply_if_finite, or pass not_finite="undo". '
            + rest
        )

    def report(self, wait: bool) -> None:
        """Warn at the 1st, 2nd, 4th, ... failure of each worker of this process."""
        while self._pending and (wait or self._pending[0][1].is_ready()):
            call, failed = self._pending.popleft()
            for worker in sorted(_true_at(failed)):
                self._failures[worker] += 1
                self._first.setdefault(worker, call)
                if (count := self._failures[worker]).bit_count() == 1:
                    warning.warn(
                        f"local_training: in call {call}, worker {worker} computed "
                        f"parameters that are not finite (in {count} of its steps so "
                        f"far). {self._outcome}",
                        RuntimeWarning,
                    )


def _true_at(flags: jax.Array) -> set[int]:
    """Return the indices of true flags on the devices of this process."""
    if flags.is_fully_addressable:
        return set(np.asarray(flags).nonzero()[0].tolist())
    shards = [(s.index[0].start or 0, s.data) for s in flags.addressable_shards]
    return {first + k for first, data in shards for k in np.flatnonzero(data).tolist()}
