"""Single collectives, typed so that JAX knows which results are replicated."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import ArrayLike

from bagua_jax import branches
from bagua_jax._internal import link_notes
from bagua_jax._internal.jaxprs.weighting import imposed_weights
from bagua_jax._internal.replication import (
    AxisName,
    axis_names,
    axis_size,
    inside_shard_map,
    is_invariant,
    is_simulated,
    varying_axes,
    worker_local,
)
from bagua_jax._internal.workarounds import rounding
from bagua_jax._internal.worker_weights import is_one, times_weight
from bagua_jax.compressors.numerics import all_finite, is_finite
from bagua_jax.primitives import _two_workers

__all__ = [
    "all_true",
    "bare_collective",
    "gather_rows",
    "sample_weight",
    "sample_weight_and_total",
    "scatter_rows",
    "total",
]


# --- arrays ---------------------------------------------------------------------------


def mean(x: jax.Array, axis: str, weight: ArrayLike = 1.0) -> jax.Array:
    """Average over one axis by an all-reduce; the result is replicated."""
    if is_simulated(axis) and x.dtype in (jnp.float32, jnp.float64):
        return _sum_on_device(x, axis, weight) / axis_size(axis)
    x = times_weight(x, weight)
    if has_small_range(x):
        return quotients_of_sums([x], axis, axis_size(axis))[0]
    return _summing(lambda x: lax.pmean(x, axis), x)


def has_small_range(x: jax.Array) -> bool:
    """Return whether ordinary values overflow in a sum, or vanish if divided before."""
    return jnp.issubdtype(x.dtype, jnp.floating) and jnp.finfo(x.dtype).nexp < 8


def quotients_of_sums(
    arrays: Sequence[jax.Array], axis: str, divisor: int
) -> list[jax.Array]:
    """Return ``psum(x) / divisor`` for arrays of a small range, without overflow.

    As in ``pmean``, the sum comes first, so that small values are kept. Only if a sum
    is not finite are the arrays sent again, divided first, to replace those elements.
    """

    def mended(terms, quotients):
        again = lax.psum([x / divisor for x in terms], axis)
        pairs = zip(quotients, again, strict=True)
        return [jnp.where(is_finite(first), first, second) for first, second in pairs]

    results = [lax.psum(x, axis) / divisor for x in arrays]
    types = list(map(varying_axes, results))
    for axes in dict.fromkeys(
        types
    ):  # a predicate varies like the arrays that it reads
        group = [k for k, each in enumerate(types) if each == axes]
        quotients = [results[k] for k in group]
        is_bad = ~functools.reduce(jnp.logical_and, map(all_finite, quotients))
        mend = functools.partial(mended, [arrays[k] for k in group])
        quotients = branches.update_if(is_bad, mend, quotients, shares=(1, 0))
        for k, x in zip(group, quotients, strict=True):
            results[k] = x
    return results


def scatter_mean(
    rows: jax.Array, axis: str, groups: Sequence[Sequence[int]] | None = None
) -> jax.Array:
    """Return the mean of row k on worker k of the axis, or of each of its groups."""
    if not has_small_range(rows):
        return scatter_sum(rows / len(rows), axis, axis_index_groups=groups)
    # As many bytes travel as in a reduce-scatter, and the sum is in float32.
    if groups is None:
        arrived = all_to_all(rows, axis)
    else:
        arrived = lax.all_to_all(rows, axis, 0, 0, axis_index_groups=groups, tiled=True)
    total = functools.reduce(jnp.add, arrived.astype(jnp.float32))
    return (total / len(rows)).astype(rows.dtype)


def scatter_sum(x: jax.Array, axis: AxisName, **options: Any) -> jax.Array:
    """Return this worker's part of the sum, with the options of ``psum_scatter``."""
    return _summing(lambda x: lax.psum_scatter(x, axis, **options), x)


def _summing(collective: Callable[[jax.Array], jax.Array], x: jax.Array) -> jax.Array:
    """Run a collective that adds; on CPUs it may add bfloat16 in float32.

    XLA:CPU aborts on bfloat16 if the compiler partitions other axes of the mesh.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if x.dtype != jnp.bfloat16 or set(mesh.axis_names) <= set(mesh.manual_axes):
        return collective(x)

    def widened(x):
        return collective(x.astype(jnp.float32)).astype(x.dtype)

    return lax.platform_dependent(x, cpu=widened, default=collective)


def _sum_on_device(x: jax.Array, axis: str, weight: ArrayLike = 1.0) -> jax.Array:
    """Sum over an axis of ``vmap``."""
    x = jnp.asarray(x)
    if not x.ndim or x.dtype not in (jnp.float32, jnp.float64):
        return lax.psum(times_weight(x, weight), axis)
    # Here psum is a reduction. Gradients end with a batched matrix product, and XLA:CPU
    # computes such a product element by element if a reduction follows it. So the sum
    # is written as a product instead.
    rows = lax.all_gather(x, axis)
    shares = times_weight(jnp.ones(len(rows), x.dtype), all_weights(weight, axis))
    return jnp.tensordot(shares, rows, 1, precision="highest")


def extrema(x: jax.Array, axis: str) -> tuple[jax.Array, jax.Array]:
    """Return the least and the largest value of each element; a NaN may be lost."""
    return lax.pmin(x, axis), lax.pmax(x, axis)


def all_weights(weight: ArrayLike, axis: str) -> ArrayLike:
    """Return the weights [n] of all workers, or the number 1 if there are none."""
    if is_one(weight):
        return imposed_weights()
    with link_notes.stands_for("reduce", times=0):  # a server knows them
        return all_gather(jnp.asarray(weight), axis)


def all_gather(x: jax.Array, axis: str, *, tiled: bool = False) -> jax.Array:
    """Gather from all workers; the result is replicated."""
    if inside_shard_map(axis):
        usual = functools.partial(
            lax.all_gather, axis_name=axis, tiled=tiled, to="invarying"
        )
        # jax 0.12 refuses an operand that is already replicated.
        x = worker_local(x, axis)
        return _two_workers.all_gather(usual, x, axis)(x)
    return lax.all_gather(x, axis, tiled=tiled)


def all_to_all(rows: jax.Array, axis: str) -> jax.Array:
    """Send row k to worker k: [n, ...] -> [n, ...], one row from each worker."""
    if not inside_shard_map(axis):
        # The vmap rule of all_to_all fails for rows that are equal on all workers, so
        # make them depend on the worker's index.
        rows = rows + (0 * lax.axis_index(axis)).astype(rows.dtype)
    usual = functools.partial(
        lax.all_to_all, axis_name=axis, split_axis=0, concat_axis=0, tiled=True
    )
    return _two_workers.all_to_all(usual, rows, axis)(rows)


def permute(x: jax.Array, axis: str, pairs: tuple[tuple[int, int], ...]) -> jax.Array:
    """Send along pairs (source, target); workers that receive nothing get zeros."""
    n = axis_size(axis)
    if sorted(map(tuple, pairs)) == [(0, 1), (1, 0)] and n == 2:
        return _two_workers.permute(lambda x: lax.ppermute(x, axis, pairs), x, axis)(x)
    if len(pairs) == n or not is_simulated(axis):
        return lax.ppermute(x, axis, list(pairs))
    # vmap supports only full permutations. So add pairs to complete the permutation,
    # and discard the messages of the added pairs.
    sources, targets = map(set, zip(*pairs, strict=True))
    idle = [i for i in range(n) if i not in sources]
    unreached = [i for i in range(n) if i not in targets]
    received = lax.ppermute(x, axis, [*pairs, *zip(idle, unreached, strict=True)])
    is_target = jnp.asarray(np.isin(range(n), [*targets]))[lax.axis_index(axis)]
    return jnp.where(is_target, received, jnp.zeros_like(received))


def scatter_rows(rows: jax.Array, *, axis_name: str) -> jax.Array:
    """Send row k to worker k, and receive one row from each worker.

    Use it for reductions other than a mean, such as a median, for which the owner of a
    part needs the values of every worker.

    Args:
        rows: [n, ...] of this worker, one for each worker.
        axis_name: the axis along which workers communicate. In a hierarchy, pass the
            first axis name, and rows of the shard that :func:`node_shard` returns.

    Returns:
        [n, ...], row j from worker j; dtype of rows, varying.

    Communication:
        One all-to-all: n-1 rows sent per worker.

    Raises:
        NameError: if the axis is not mapped here.
    """
    axis_size(axis_name, "scatter_rows")
    if rows.size == 0:
        return worker_local(rows, axis_name)
    return all_to_all(rows, axis_name)


def gather_rows(row: jax.Array, *, axis_name: str) -> jax.Array:
    """Gather one row from each worker, such as the results after :func:`scatter_rows`.

    Args:
        row: [...] of this worker.
        axis_name: as in ``scatter_rows``.

    Returns:
        [n, ...], row j of worker j; dtype of row, invariant.

    Communication:
        One all-gather: n-1 rows sent per worker.

    Raises:
        NameError: if the axis is not mapped here.
    """
    n = axis_size(axis_name, "gather_rows")
    if row.size == 0:
        return jnp.zeros((n, *row.shape), row.dtype)
    return all_gather(rounding.keep_rounding(row), axis_name)


def bare_collective(
    x: jax.Array,
    kind: str,
    *,
    axis_name: str,
    pairs: tuple[tuple[int, int], ...] = (),
) -> jax.Array:
    """Run one collective and nothing else, to measure how long it takes.

    Args:
        x: [d] of this worker; n must divide d, except for all-reduce and permute.
        kind: the name in XLA: ``"all-reduce"`` (a sum), ``"all-gather"``,
            ``"reduce-scatter"``, ``"all-to-all"`` or ``"collective-permute"``.
        axis_name: the axis of all workers.
        pairs: (source, target) of a permute.

    Returns:
        The result: [d]; [n d] for an all-gather, [d / n] for a reduce-scatter.

    Communication:
        The collective.
    """
    if kind == "collective-permute":
        return permute(x, axis_name, pairs)
    run = {
        "all-reduce": lambda: lax.psum(x, axis_name),
        "all-gather": lambda: lax.all_gather(x, axis_name, tiled=True),
        "reduce-scatter": lambda: lax.psum_scatter(x, axis_name, tiled=True),
        "all-to-all": lambda: lax.all_to_all(x, axis_name, 0, 0, tiled=True),
    }
    return run[kind]()


# --- scalars --------------------------------------------------------------------------


def total(x: jax.Array, axis_name: AxisName) -> jax.Array:
    """Sum a scalar over the workers by one all-reduce; the result is replicated."""
    return lax.psum(x, axis_names(axis_name))


def all_true(flags: Sequence[jax.Array], *, axis_name: AxisName) -> jax.Array:
    """Return whether all flags are true on all workers.

    Args:
        flags: this worker's flags, each a scalar bool.
        axis_name: the axis, or axes, of the workers.

    Returns:
        [] bool, invariant, so every worker may branch on it.

    Communication:
        One all-reduce of a float32, which XLA may combine with others of that dtype;
        none if JAX knows the flags to be equal on all workers.

    Raises:
        NameError: if the axis is not mapped here.
    """
    axis_size(axis_name, "all_true")
    equal = [flag for flag in flags if is_invariant(flag, axis_name)]
    varying = [flag for flag in flags if not is_invariant(flag, axis_name)]
    result = functools.reduce(jnp.logical_and, equal, jnp.asarray(True))
    if not varying:
        return result
    failed = 1.0 - functools.reduce(jnp.logical_and, varying).astype(jnp.float32)
    axes = tuple(a for a in axis_names(axis_name) if not is_invariant(failed, a))
    return result & (lax.psum(failed, axes) == 0)


def sample_weight(
    weight: Any, axis_name: AxisName, caller: str = "sample_weight"
) -> jax.Array:
    r"""Return this worker's weight for averaging over samples instead of over workers.

    .. math:: c_i = \frac{n w_i}{\sum_k w_k},\qquad c_i = 0 \text{ if all } w_k = 0

    Args:
        weight: w_i, the number of samples or tokens of this worker; a scalar >= 0.
        axis_name: the axis, or axes, of the workers.
        caller: function to name in errors.

    Returns:
        [] float32 (float64 if JAX has it enabled), varying; NaN if any weight is NaN.

    Communication:
        One all-reduce of a number.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if the weight is not a scalar.
    """
    return sample_weight_and_total(weight, axis_name, caller)[0]


def sample_weight_and_total(
    weight: Any, axis_name: AxisName, caller: str = "sample_weight_and_total"
) -> tuple[jax.Array, jax.Array]:
    """Return :func:`sample_weight` and the sum of all weights, which is replicated."""
    n = axis_size(axis_name, caller)
    weight = jnp.asarray(weight).astype(jnp.result_type(float))
    if weight.ndim:
        raise ValueError(
            f"{caller}: weight must be a scalar, this worker's number of samples or "
            f"tokens; got shape {weight.shape}. Return its sum."
        )
    weight = worker_local(weight, axis_name)
    whole = total(weight, axis_name)
    share = jnp.where(whole == 0, 0, n * weight / jnp.where(whole == 0, 1, whole))
    return share, whole
