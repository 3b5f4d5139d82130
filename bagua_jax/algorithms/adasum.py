"""Adasum: gradients that agree are averaged, orthogonal ones are added."""

import math
from typing import Any, Literal

import jax
import jax.numpy as jnp
import optax
from jax import lax

from bagua_jax import buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import gradients, precision
from bagua_jax.compressors.numerics import exponent, largest_magnitude, power_of_two
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["adasum"]


@algorithm("gradient", by_leaf=True, takes_updates=True)
def adasum(
    *,
    axis_name: AxisName,
    scope: Literal["leaf", "whole"] = "leaf",
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Combine gradients: add orthogonal ones, and average parallel ones (Adasum).

    .. math::
        a \oplus b = \Big(1 - \frac{a \cdot b}{2 |a|^2}\Big) a
                   + \Big(1 - \frac{a \cdot b}{2 |b|^2}\Big) b

        u_t = \big((g^1 \oplus g^2) \oplus (g^3 \oplus g^4)\big) \oplus \cdots

    The workers' gradients g^i are combined in pairs, along a binary tree, into the
    update u_t. The number of workers n, or of nodes in a hierarchy, must therefore be a
    power of two. The rule is not associative: the tree is part of the method. If it is
    placed after the optimizer, last in the chain, it combines updates instead of
    gradients. This works because the rule commutes with a change of sign.

    Args:
        scope: defines a and b. With ``"leaf"`` every leaf is combined separately, by
            its own angle. With ``"whole"`` the gradient is one vector. Static.
        bucket_bytes: target message size in bytes, without effect on results; static.

    Raises:
        ValueError: if there are not 2^k workers.

    Communication:
        It sends as many bytes as an all-reduce. Every worker owns 1/n of each leaf, and
        combines all workers' versions of that part. Each bucket of N elements needs one
        all-to-all and one all-gather of N/n elements (each leaf is padded to a multiple
        of n, and has one more element for its largest magnitude). Each of the log2 n
        levels needs one all-reduce of three dot products per pair and leaf: 3 (n-1)
        numbers per leaf in total.

    State:
        None.
        If a worker fails (``gone=`` in ``resize``), nothing is lost.

    Theory:
        Parallel vectors are averaged, and orthogonal ones are added, both exactly. For
        others, with rho the cosine of the angle,

        .. math::
            |a \oplus b|^2 = \big(1 - \tfrac34 \rho^2\big) (|a|^2 + |b|^2)
                           + \tfrac12 \rho^3 |a| |b| \le |a|^2 + |b|^2

        With n workers, a step is up to n times as long as a step on the mean gradient.
        Keep the learning rate that was tuned for one worker, and do not scale it by n.
        If the workers' objectives differ, a point with a mean gradient of 0 need not be
        a fixed point.

    Differences from the paper:
        Products and sums are computed in float32, on vectors divided by a power of two
        near their largest element. They are therefore right at every magnitude.
        Messages have the gradients' dtype. Each worker has all workers' versions of the
        part that it owns, so the dot products of a tree level need only one all-reduce.
        The paper's recursive halving exchanges halves, quarters, ..., with the same
        number of bytes. A vector of zeros does not change its partner.

    References:
        Maleki et al., `Scaling Distributed Training with Adaptive Summation`, 2020
        (arXiv 2006.02924). The formula for the norm is derived from the rule.

    Example:
        >>> tx = adasum(axis_name="workers")
        >>> grads = jnp.array([[1.0, 0.0], [3.0, 0.0], [0.0, 2.0], [0.0, 2.0]])
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads)[0].tolist()
        [2.0, 2.0]
    """
    caller = "adasum"
    checks.require_choice(caller, "scope", scope, ("leaf", "whole"))

    def init(params):
        return optax.EmptyState()

    def step(grads, state, params, plan):
        if scope == "whole":
            what, cure = "the angle of all leaves", "Use scope='leaf'."
            checks.require_one_type(grads, axis_name, caller, what, cure)
        devices = primitives.axis_size(axis_name, caller)
        peers = primitives.peer_axis(axis_name)
        n = _require_power_of_two(primitives.num_peers(axis_name, caller))

        # Split every leaf into one row per device, so that each device owns a slice of
        # each leaf.
        rows = jax.tree.map(lambda g: _split_into_rows(g, devices), grads)
        one_row = jax.tree.map(lambda x: x[0], rows)
        plan = buckets.plan(one_row, max(1, bucket_bytes // devices), axis_name)
        shards = [
            primitives.node_shard(x.reshape(-1), axis_name, caller, "zero")
            for x in jax.vmap(plan.pack)(rows)
        ]
        owned = [
            primitives.scatter_rows(shard.value.reshape(n, -1), axis_name=peers)
            for shard in shards
        ]

        # All workers' versions of this worker's part, each divided by a power of two.
        versions = precision.wide(jax.vmap(plan.unpack)(owned))
        dtype = precision.wide_dtype(versions)
        largest = jax.tree.map(lambda x: x[:, -1].astype(dtype), versions)
        by_type = buckets.plan(largest, math.inf, axis_name)
        exponents = [exponent(x).reshape(-1, n) for x in by_type.pack(largest)]
        if n == 1:  # no pairs to combine, so no scaling
            exponents = [0 * x for x in exponents]
        scales = by_type.unpack([power_of_two(-x).reshape(-1) for x in exponents])
        versions = jax.tree.map(lambda x, s: x[:, :-1] * s[:, None], versions, scales)

        while n > 1:
            versions, exponents = _combine_pairs(versions, exponents, scope, axis_name)
            n //= 2

        combined = jax.tree.map(
            lambda x, like: jnp.pad(x[0], (0, 1)).astype(like.dtype), versions, rows
        )
        gathered = [
            shard.gather(primitives.gather_rows(x, axis_name=peers).reshape(-1))
            for shard, x in zip(shards, plan.pack(combined), strict=True)
        ]
        full = jax.vmap(plan.unpack)([x.reshape(devices, -1) for x in gathered])
        return jax.tree.map(_join_rows, full, grads), state

    return gradients.transform(caller, init, step, axis_name, bucket_bytes)


def _combine_pairs(
    versions: Any, exponents: list[jax.Array], scope: str, axis_name: AxisName
) -> tuple[Any, list[jax.Array]]:
    """Combine k gradients in pairs: 0 with 1, 2 with 3, and so on.

    Each leaf holds k versions of the m elements that this worker owns. Leaves [k, m]
    become [k/2, m].

    Args:
        versions: the workers' versions, each divided by a power of two.
        exponents: the exponents of these powers, [L, k] for the L leaves of each
            varying type.
        scope: as in :func:`adasum`.
        axis_name: the workers' axis.
    """
    count = jax.tree.leaves(versions)[0].shape[0] // 2
    dtype = precision.wide_dtype(versions)
    pairs = jax.tree.map(lambda x: x.reshape(count, 2, x.shape[1]), versions)
    products = jax.tree.map(lambda x: _pair_dot_products(x).astype(dtype), pairs)
    weights = jax.tree.map(lambda x: x[..., 0], products)  # only the shapes are used

    def to_weights(products, leaf_exp):
        """Turn the 4 dot products of each pair and leaf into its 2 weights."""
        leaf_exp = leaf_exp.reshape(-1, count, 2)
        # Exponents of a and b: the leaf's own, or the largest over all leaves if the
        # scope is "whole".
        vector_exp = (
            leaf_exp if scope == "leaf" else jnp.max(leaf_exp, axis=0, keepdims=True)
        )
        leaf_scale = power_of_two(leaf_exp - vector_exp)
        aa, ab, _, bb = jnp.moveaxis(products.reshape(-1, count, 4), -1, 0)
        a, b = leaf_scale[..., 0], leaf_scale[..., 1]
        sent = jnp.stack([aa * a * a, ab * a * b, bb * b * b])
        if scope == "whole":
            sent = jnp.sum(sent, axis=1, keepdims=True)
        # Each worker has the dot products of its own slice. Only their ratios are
        # needed, so the mean over the workers can replace the sum.
        mean = primitives.c_fp_s(sent.reshape(-1), axis_name=axis_name)
        aa, ab, bb = mean.reshape(sent.shape)
        shares = [ab / (2 * jnp.where(x == 0, 1, x)) for x in (aa, bb)]

        # Compute the coefficients of (1 - share of a) a + (1 - share of b) b, divided
        # by the larger of the two scales.
        top = jnp.max(vector_exp, axis=-1, keepdims=True)
        scale = power_of_two(vector_exp - top)
        coeffs = scale - jnp.stack(shares, axis=-1) * scale[..., ::-1]
        larger = jnp.max(leaf_exp - vector_exp, axis=-1, keepdims=True)
        coeffs = coeffs * power_of_two(leaf_exp - vector_exp - larger)
        new_exp = top + larger
        if count == 1:  # the last pair: restore the gradients' own scale
            coeffs, new_exp = coeffs * power_of_two(new_exp), 0 * new_exp
        return coeffs.reshape(-1), new_exp[..., 0]

    sent, returned = (buckets.plan(x, math.inf, axis_name) for x in (products, weights))
    both = [to_weights(*x) for x in zip(sent.pack(products), exponents, strict=True)]

    def combine(pair, weight):
        weight = weight.astype(pair.dtype)
        return weight[:, :1] * pair[:, 0] + weight[:, 1:] * pair[:, 1]

    combined = jax.tree.map(combine, pairs, returned.unpack([x for x, _ in both]))
    return combined, [x for _, x in both]


def _pair_dot_products(pairs: jax.Array) -> jax.Array:
    """Return a.a, a.b, b.a and b.b for p pairs (a, b): [p, 2, m] to [p, 2, 2]."""
    return jnp.einsum("pim,pjm->pij", pairs, pairs, precision=lax.Precision.HIGHEST)


def _split_into_rows(x: jax.Array, count: int) -> jax.Array:
    """Cut a leaf into rows of equal length, padded with zeros: [count, m + 1].

    The last element of each row is the leaf's largest magnitude.
    """
    rows = jnp.pad(x.reshape(-1), (0, -x.size % count)).reshape(count, -1)
    largest = largest_magnitude(x, axis=None).astype(x.dtype)
    return jnp.concatenate([rows, jnp.broadcast_to(largest, (count, 1))], axis=1)


def _join_rows(rows: jax.Array, like: jax.Array) -> jax.Array:
    return rows[:, :-1].reshape(-1)[: like.size].reshape(like.shape)


def _require_power_of_two(n: int) -> int:
    if n & (n - 1):
        raise ValueError(
            f"adasum: the number of workers must be a power of two, got n={n}: "
            "otherwise a worker has no partner in the tree of pairs. Use a power of "
            "two, or 'gradient_allreduce'."
        )
    return n
