"""Keep one worker's NaN from reaching the others, and report it."""

import collections
import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal import warning
from bagua_jax._internal.tracing import traced_once
from bagua_jax.compressors import numerics
from bagua_jax.training._local import trees


def undo(
    old: Sequence[jax.Array],
    new: Sequence[jax.Array],
    stacked: Sequence[bool],
    params: Sequence[int],
) -> tuple[list[jax.Array], jax.Array]:
    """Give elements that a step has ruined their old values again.

    A parameter keeps its value if the new one is not finite. Other leaves keep theirs
    if the new one is NaN; infinities stay, because some optimizers use them. For leaves
    with the shape of a parameter this is decided element by element, so that XLA can
    update them in place. The remaining leaves may hold NaN on purpose, so they are
    restored only if a parameter of their worker is.

    Args:
        old: the arrays of one worker's state before the step.
        new: the arrays after it.
        stacked: for each array, whether it can differ between workers.
        params: the indices of the parameters.

    Returns:
        The arrays, and [] bool: whether the new parameters were not all finite.
    """
    new, flags = list(new), []
    for k in params:
        new[k], flag = _finite_or_old(new[k], old[k])
        flags.append(flag)
    failed = functools.reduce(jnp.logical_or, flags)
    shapes, others = {new[k].shape for k in params}, set(range(len(new))) - set(params)
    for k in [k for k in sorted(others) if stacked[k] and trees.is_float(new[k])]:
        is_bad = new[k] != new[k]
        new[k] = jnp.where(
            is_bad if new[k].shape in shapes else is_bad & failed, old[k], new[k]
        )
    return new, failed


@traced_once
def _finite_or_old(new: jax.Array, old: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Replace elements that are not finite; also return whether there were any."""

    def on_cpu(new, old):  # `any` would write all flags to memory first
        return jnp.where(numerics.is_finite(new), new, old), ~numerics.all_finite(new)

    def elsewhere(new, old):
        is_bad = ~numerics.is_finite(new)
        # Without the barrier, XLA's GPU compiler moves the choice into the kernel of
        # the reduction, which is one more pass over the model.
        kept, is_bad = lax.optimization_barrier((jnp.where(is_bad, old, new), is_bad))
        return kept, jnp.any(is_bad)

    return lax.platform_dependent(new, old, cpu=on_cpu, default=elsewhere)


class Watch:
    """Warns about the workers' flags from :func:`undo`, without waiting for them."""

    def __init__(self):
        self._calls = 0
        self._pending: collections.deque[tuple[int, Any]] = collections.deque()
        self._failures: collections.Counter[int] = collections.Counter()

    def add(self, failed: jax.Array) -> None:
        """Take the flags of a step, and report those of the steps that have ended."""
        self._calls += 1
        self._pending.append((self._calls, failed))
        self.report(wait=False)

    def report(self, wait: bool) -> None:
        """Warn at the 1st, 2nd, 4th, ... failure of each worker of this process."""
        while self._pending and (wait or self._pending[0][1].is_ready()):
            call, failed = self._pending.popleft()
            for worker in sorted(_true_at(failed)):
                self._failures[worker] += 1
                if (count := self._failures[worker]).bit_count() == 1:
                    warning.warn(
                        f"local_training: in call {call}, worker {worker} computed "
                        f"parameters that are not finite (in {count} of its steps so "
                        "far). It keeps their old values, so the other workers are "
                        "not affected. If this repeats, check its data and the "
                        "learning rate.",
                        RuntimeWarning,
                    )


def _true_at(flags: jax.Array) -> set[int]:
    """Return the indices of true flags on the devices of this process."""
    if flags.is_fully_addressable:
        return set(np.flatnonzero(flags).tolist())
    shards = [(s.index[0].start or 0, s.data) for s in flags.addressable_shards]
    return {first + k for first, data in shards for k in np.flatnonzero(data).tolist()}
