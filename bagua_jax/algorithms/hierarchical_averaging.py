"""Hierarchical averaging: small groups average often, larger ones less often."""

import functools
import itertools
import math
from collections.abc import Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import weights
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["HierarchicalAveragingState", "hierarchical_averaging"]


class HierarchicalAveragingState(NamedTuple):
    """State of :func:`hierarchical_averaging`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers


@algorithm("weight", "local steps", round_steps=lambda o: min(o["periods"]))
def hierarchical_averaging(
    *,
    axis_name: AxisName,
    periods: Mapping[int, int | None],
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Average models in nested groups, each group size with its own period.

    Every step :math:`x_i \leftarrow x_i + u_i`. After step t, with G the largest group
    of i whose period divides t, if there is one:

    .. math:: x_i \leftarrow \frac{1}{|G|} \sum_{j \in G} x_j

    x_i is the model of worker i, and u_i is the update from its optimizer.

    Args:
        periods: maps each period, in steps, to the number of consecutive workers that
            average then: ``{2: 4, 16: None}`` averages groups of four every second step
            and all workers (``None``) every 16th. A longer period has a larger group,
            which consists of whole smaller ones. The longest period is for all workers,
            given as ``None`` or by their number. Static.

    Communication:
        When a group of size g averages, for each bucket one reduce-scatter and one
        all-gather within it, in which each worker sends 2(g-1)/g times the bucket in
        float32, as in an all-reduce. One all-reduce when all workers average.

    State:
        A counter, equal on all workers.
        If a worker fails (``gone=`` in ``resize``), its steps since the last exchange
        are lost.

    Theory:
        The mean of the workers' models changes only by the mean of their updates.
        ``{H: None}`` is ``local_sgd(local_steps=H)``; ``{1: g, H: None}`` is local SGD
        with workers that are g times as large.

    References:
        Lin et al., `Don't Use Large Mini-Batches, Use Local SGD`, 2020 (arXiv
        1808.07217), hierarchical local SGD. PyTorch's ``HierarchicalModelAverager``,
        which takes such periods and a warm-up. It averages after steps 1, p + 1,
        2p + 1, ..., because its counter starts at 0. Ours averages after p, 2p, ....
        With ``averager.step = 1`` at the start both average on the same steps.

    Example:
        Here pairs average after odd steps, and all workers after even ones.

        >>> tx = hierarchical_averaging(axis_name="workers", periods={1: 2, 2: None})
        >>> def two_steps(x):
        ...     state, seen = tx.init(x), []
        ...     for _ in range(2):
        ...         updates, state = tx.update(jnp.zeros_like(x), state, x)
        ...         x = x + updates
        ...         seen.append(x)
        ...     return seen
        >>> x = jnp.array([0.0, 2.0, 4.0, 10.0])
        >>> [x.tolist() for x in jax.vmap(two_steps, axis_name="workers")(x)]
        [[1.0, 1.0, 7.0, 7.0], [4.0, 4.0, 4.0, 4.0]]
    """
    caller = "hierarchical_averaging"
    if not isinstance(periods, Mapping) or not periods:
        raise ValueError(
            f"{caller}: periods must map periods in steps to sizes of groups, got "
            f"{periods!r}. {{16: None}} averages all workers after every 16th step."
        )
    for period, size in periods.items():
        checks.require_at_least(caller, "a period", period, 1, "It is in steps.")
        if size is not None:
            why = "It is a number of workers; None means all."
            checks.require_at_least(caller, "the size of a group", size, 1, why)
    sorted_periods, sizes = zip(*sorted(periods.items()), strict=True)
    if None in sizes[:-1]:
        raise ValueError(
            f"{caller}: only the longest period may average all workers, got "
            f"{periods}. Remove the longer periods."
        )
    _require_nested(sizes if sizes[-1] else sizes[:-1], periods, caller)

    def init(params):
        return HierarchicalAveragingState(count=jnp.zeros([], jnp.int32))

    def step(x, state, plan):
        n = primitives.num_peers(axis_name, caller)
        groups = [n if size is None else size for size in sizes]
        _require_nested(groups, periods, caller)
        if groups[-1] != n:
            raise ValueError(
                f"{caller}: the largest group must be all {n} workers of the axis, or "
                f"groups never exchange anything; got {periods}. Set the size of the "
                "longest period to None."
            )

        def average(x, size: int):
            mean = functools.partial(
                primitives.group_mean, size=size, axis_name=axis_name
            )
            return plan.map(lambda v: (mean(v),), x)[0]

        count = branches.increment(state.count)
        levels = jnp.arange(len(sorted_periods))
        x = branches.update_one_of(
            jnp.max(jnp.where(count % jnp.array(sorted_periods) == 0, levels, -1)),
            [functools.partial(average, size=size) for size in groups],
            x,
            shares=_shares(sorted_periods),
        )
        return x, HierarchicalAveragingState(count)

    return weights.transform(caller, init, step, axis_name, bucket_bytes, warmup_steps)


def _shares(periods: tuple[int, ...]) -> tuple[float, ...]:
    """Return, for each level, the fraction of steps on which it averages.

    A level averages if its period divides the step and no longer period does.
    """

    def share_idle(periods: tuple[int, ...]) -> float:
        """Return the fraction of steps that no period divides (inclusion-exclusion)."""
        return math.fsum(
            (-1) ** k / math.lcm(*chosen)
            for k in range(len(periods) + 1)
            for chosen in itertools.combinations(periods, k)
        )

    idle = [share_idle(periods[level:]) for level in range(len(periods) + 1)]
    return tuple(b - a for a, b in itertools.pairwise(idle))


def _require_nested(sizes, periods: Mapping[int, int | None], caller: str) -> None:
    for smaller, larger in itertools.pairwise(sizes):
        if larger % smaller:
            raise ValueError(
                f"{caller}: groups must nest: the group size of a longer period must "
                f"be a multiple of that of a shorter period; got {larger} workers over "
                f"{smaller} in {dict(sorted(periods.items()))}. Use divisors of the "
                "number of workers, such as {2: 2, 8: None}."
            )
