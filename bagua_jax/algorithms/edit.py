"""EDiT: local steps, then a mean of the model changes that leaves out outliers."""

import math
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import buckets, primitives
from bagua_jax._internal import checks, outer_sgd
from bagua_jax.algorithms import weights
from bagua_jax.algorithms.diloco import outer_steps
from bagua_jax.averaging import Averaging, averaging
from bagua_jax.compressors import numerics
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["edit"]

_EMA_RATE = 0.02  # update rate of the moving averages
_LARGEST_EXPONENT = 80.0  # exp(80) is still finite in float32


def _check_config(options: Mapping[str, Any], optimizer: Mapping[str, Any]) -> None:
    outer_sgd.check_config(edit, options)


@algorithm(
    "weight",
    "local steps",
    by_leaf=True,
    check=_check_config,
    _replaces=outer_sgd.REPLACES,
)
@outer_sgd.refuses_ignored
def edit(
    *,
    axis_name: AxisName,
    local_steps: int,
    threshold: float = 3.0,
    watch_rounds: int = 120,
    outer_learning_rate: float = 0.7,
    outer_momentum: float = 0.9,
    outer_optimizer: optax.GradientTransformation | None = None,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    warmup_steps: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""DiLoCo with a weighted mean of model changes that excludes outliers (EDiT).

    Each step sets :math:`x_i \leftarrow x_i + u_i`. After every H-th step, for each
    leaf, with the move :math:`D_i = \theta - x_i`, and the mean :math:`\mu_i` and
    standard deviation :math:`\sigma_i` of the norms of this worker's earlier moves:

    .. math::
        w_i = \frac{[\,\|D_i\| \le \mu_i + z \sigma_i\,]\; e^{-\|D_i\|}}
        {\sum_j [\,\|D_j\| \le \mu_j + z \sigma_j\,]\; e^{-\|D_j\|}}; \qquad
        x_i, \theta \leftarrow \theta + \mathrm{outer}\Big(\sum_j w_j D_j\Big)

    x_i is the model of worker i, and u_i is the update from its optimizer. theta is the
    shared outer model. A square bracket is 1 if its condition holds, and 0 otherwise. A
    worker that is left out continues from the leaf that the others computed. If all are
    left out, all return to the last outer leaf, and its outer momentum does not change.
    The same holds for a leaf that no worker has moved. The paper's inner optimizer is
    AdamW.

    Args:
        threshold: z > 0, in standard deviations; ``math.inf`` leaves no move out.
            Moves that are left out do not enter the statistics. After a sharp rise of
            the inner learning rate, such as a warm restart, all moves may therefore be
            left out permanently: use ``math.inf`` with such schedules.
        watch_rounds: number of initial exchanges that only collect statistics and leave
            no move out, at least 2.
        outer_optimizer: any optax transform, instead of SGD with eta and beta. The
            paper clips by ``optax.clip_by_global_norm(10.0)`` in a chain before it.

    Communication:
        Every H steps one all-reduce of float32 for each bucket, preceded by two
        all-reduces of one number per leaf.

    State:
        The state of :func:`diloco`, and two numbers per leaf; ``bagua_jax.resize``
        keeps their means.
        If a worker fails (``gone=`` in ``resize``), its unsent steps are lost; the
        outer model is not affected.

    Theory:
        It tolerates workers that fail by accident, one after the other. A malicious
        worker can send anything with a small norm: see :mod:`bagua_jax.aggregators`. A
        move that is not finite reaches all workers.

    Differences from the original:
        In the original, the threshold grows with the spread of recent scores.

    References:
        Cheng et al., `EDiT: A Local-SGD-Based Efficient Distributed Training Method for
        Large Language Models`, 2024 (arXiv 2412.07210).

    Example:
        >>> tx = edit(axis_name="workers", local_steps=1, outer_learning_rate=1.0,
        ...           outer_momentum=0.0)
        >>> params, updates = jnp.array([[0.0], [0.0]]), jnp.array([[1.0], [3.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> moved = jax.vmap(step, axis_name="workers")(updates, params)
        >>> [f"{x:.3f}" for x in moved.ravel()]  # (1 e^-1 + 3 e^-3)/(e^-1 + e^-3)
        ['1.238', '1.238']
    """
    caller = "edit"
    checks.require_within(
        caller, "threshold", threshold, 0, open_below=True, closed_above=True
    )
    why = "A standard deviation needs two moves."
    checks.require_at_least(caller, "watch_rounds", watch_rounds, 2, why)
    outer = weights.outer_optimizer(
        caller, outer_learning_rate, outer_momentum, outer_optimizer, axis_name
    )
    exchange = averaging(caller, None, axis_name, bucket_bytes=bucket_bytes)

    def init(tree):
        # Each leaf has moving averages of its moves' norms and of their squared
        # deviations. They are one array [2], because that compiles faster than two
        # scalars.
        return (), jax.tree.map(lambda x: jnp.zeros_like(x, jnp.float32, shape=2), tree)

    def average(moves, errors, statistics, key, exchanges):
        def weigh(norms, statistics):  # shapes [L] and [2 L], for L leaves
            may_leave_out = exchanges >= watch_rounds
            rate = jnp.maximum(_EMA_RATE, 1 / (exchanges + 1))  # plain mean at first
            return _weigh_moves(
                norms, statistics, may_leave_out, threshold, rate, axis_name
            )

        norms = jax.tree.map(lambda x: numerics.length(x).astype(jnp.float32), moves)
        norms = weights.whole_norms(norms)
        weight, statistics = _map_packed(weigh, (norms, statistics), axis_name)
        weighted = jax.tree.map(lambda w, x: (w * x).astype(x.dtype), weight, moves)
        mean, _, _ = exchange.average(weighted, (), (), key, exchanges)
        return mean, errors, statistics

    weighted = Averaging(init, average)
    return outer_steps(
        caller,
        weighted,
        _skip_zero_leaves(outer),
        axis_name,
        local_steps,
        warmup_steps,
        follows=False,
    )


def _weigh_moves(norm, statistics, may_leave_out, threshold, rate, axis_name):
    """Return this worker's weight for each leaf, and the updated statistics.

    The weights are w_i of :func:`edit` times the number of workers, so that a mean over
    the workers gives the weighted sum.
    """
    mean, variance = before = statistics.reshape(-1, 2).T
    deviation = norm - mean
    is_outlier = deviation / threshold > jnp.sqrt(variance)
    is_outlier &= may_leave_out & numerics.is_finite(norm)

    # Compute exp(-norm) relative to the mean norm, so that not all weights underflow.
    mean_norm = primitives.c_fp_s(jnp.where(is_outlier, 0, norm), axis_name=axis_name)
    share = jnp.exp(jnp.minimum(mean_norm - norm, _LARGEST_EXPONENT))
    share = jnp.where(is_outlier, 0, share)
    total = primitives.c_fp_s(share, axis_name=axis_name)
    weight = jnp.where(total == 0, 0, share / jnp.where(total == 0, 1, total))

    mean = mean + rate * deviation
    variance = (1 - rate) * (variance + rate * deviation**2)
    after = jnp.where(is_outlier, before, jnp.stack([mean, variance]))
    return weight, after.T.ravel()


def _map_packed(fn, trees, axis_name):
    """Apply a function to the concatenated leaves of each tree; return trees."""
    plans = [buckets.plan(tree, math.inf, axis_name) for tree in trees]
    packed = (plan.pack(tree) for plan, tree in zip(plans, trees, strict=True))
    results = zip(*map(fn, *packed), strict=True)
    return [plan.unpack(vectors) for plan, vectors in zip(plans, results, strict=True)]


def _skip_zero_leaves(
    outer: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """Wrap an optimizer so that it skips leaves whose gradient is all zero.

    Such a leaf gets a zero update, and its optimizer state does not change.
    """

    def update_fn(updates, state, params=None, **extra_args):
        skips = jax.tree.map(lambda g: jnp.all(g == 0), updates)
        by_path = dict(jax.tree_util.tree_leaves_with_path(skips))

        def keep_if_skipped(path, old, new):
            # The path of a momentum's leaf ends with the path of its parameter.
            ends = (path[i:] for i in range(len(path) + 1))
            skip = next((by_path[end] for end in ends if end in by_path), None)
            return new if skip is None else jnp.where(skip, old, new)

        move, new = outer.update(updates, state, params, **extra_args)
        move = jax.tree.map(lambda skip, m: jnp.where(skip, 0, m), skips, move)
        return move, jax.tree_util.tree_map_with_path(keep_if_skipped, state, new)

    return optax.GradientTransformationExtraArgs(outer.init, update_fn)
