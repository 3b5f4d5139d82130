"""Signum: workers vote with the signs of their momenta, one bit per element."""

import math
from typing import Any, Literal, NamedTuple, get_args

import jax
import jax.numpy as jnp
import optax
from jax import lax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import gradients, precision
from bagua_jax.algorithms.moments import decayed, descend
from bagua_jax.compressors import Compressor, CompressorFacts
from bagua_jax.compressors.numerics import all_finite
from bagua_jax.compressors.packing import pack, packed_bytes, unpack
from bagua_jax.entries import Sampling, algorithm
from bagua_jax.primitives import AxisName

__all__ = ["SignumState", "Ties", "lean", "signs", "signum"]

Ties = Literal["alternate", "positive", "negative"]
"""The result of a tied vote."""


class SignumState(NamedTuple):
    """State of :func:`signum`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    momentum: optax.Updates  # like params, float32; worker-local


@algorithm("optimizer", sampling=Sampling(), _rate_is_last=True)
def signum(
    learning_rate: optax.ScalarOrSchedule,
    *,
    axis_name: AxisName,
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    ties: Ties = "alternate",
) -> optax.GradientTransformationExtraArgs:
    r"""Step along the majority vote of the signs of the workers' momenta.

    .. math::
        m_t^i = \beta m_{t-1}^i + (1 - \beta) g_t^i,\quad
        V_t = \mathrm{sign}\Big(\sum_i \mathrm{sign}(m_t^i)\Big),\quad
        u_t = -\gamma_t (V_t + \lambda x_t)

    where g^i is the gradient of worker i, m^i is its momentum, x is the model, and u is
    the returned update. sign(0) alternates between +1 and -1, equally on all workers.
    With ``momentum=0`` the method is signSGD with majority vote.

    Args:
        momentum: beta, in [0, 1); 0 is signSGD.
        ties: sign(0), which also decides tied votes of an even number of workers.
            ``"alternate"`` changes it from element to element and from step to step, so
            that ties cancel out. With ``"positive"`` or ``"negative"`` it is always +1
            or -1, and parameters drift if gradients are only noise.

    Communication:
        For each bucket one all-to-all of packed signs to the owner of each part, which
        counts them, and one all-gather of packed votes: about 2(n-1)/n bits per element
        and worker, 1/32 of a float32 all-reduce. One more byte per part flags whether
        all of it was finite; if not, the vote is NaN on all workers.

    State:
        One tree like params, worker-local; ``bagua_jax.resize`` keeps its mean.
        If a worker fails (``gone=`` in ``resize``), its momentum is lost; the model is
        not affected.

    Theory:
        Every element moves by exactly gamma in every step, and oscillates if all its
        gradients are zero. Exclude unused parameters with ``optax.masked``. The vote is
        biased. It descends if the noise is symmetric, and may not otherwise. If workers
        have different data, it converges to a median of their gradients, not the mean.

    References:
        Bernstein et al., `signSGD: Compressed Optimisation for Non-Convex Problems`,
        2018 (arXiv 1802.04434), and `signSGD with Majority Vote is Communication
        Efficient and Fault Tolerant`, 2019 (arXiv 1810.05291).

    Example:
        >>> tx = signum(0.5, axis_name="workers")
        >>> grads = jnp.array([[1.0, -9.0], [2.0, 1.0], [-6.0, -1.0], [1.0, 2.0]])
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads)[0].tolist()
        [-0.5, 0.5]
    """
    caller = "signum"
    checks.require_options(caller, momentum=momentum, weight_decay=weight_decay)
    checks.require_choice(caller, "ties", ties, get_args(Ties))
    code = signs()

    def init(params):
        zeros = primitives.worker_local(precision.zeros(params), axis_name)
        return SignumState(jnp.zeros([], jnp.int32), zeros)

    def step(grads, state, params, plan):
        def vote(m):  # the mean of signs has the sign of their sum
            return primitives.c_lp_s(m, code, axis_name=axis_name)[:1]

        own = optax.tree.update_moment(
            precision.wide(grads), state.momentum, momentum, 1
        )
        tie_signs = lean(grads, state.count, ties)
        (direction,) = plan.map(vote, optax.tree.mul(tie_signs, own), batched=True)
        direction = optax.tree.mul(tie_signs, direction)
        direction = decayed(direction, params, weight_decay, caller)
        updates = descend(direction, learning_rate, state.count, grads)
        return updates, SignumState(branches.increment(state.count), own)

    return gradients.transform(caller, init, step, axis_name, bucket_bytes)


def lean(like: Any, count: jax.Array, ties: Ties) -> Any:
    """Return sign(0) for every element of a tree: +1 or -1, equal on all workers.

    One bit cannot represent zero, and :func:`signs` sends 0 as +1. Multiply x by the
    returned signs before a vote, and multiply the result by them afterwards. Then a 0
    counts as the returned sign. Over time, the signs of an element follow the
    Thue-Morse sequence. It has no period, so it cannot coincide with a period in the
    data.

    Args:
        like: a tree.
        count: [] int, steps taken.
        ties: as in :func:`signum`.
    """
    step_offset = lax.population_count(count) if ties == "alternate" else 0

    def leaf_signs(x):
        index_sum = jnp.zeros(x.shape, jnp.int32)
        if ties == "alternate":
            for axis in range(x.ndim):
                index_sum += lax.broadcasted_iota(jnp.int32, x.shape, axis)
        is_negative = (index_sum + step_offset) % 2 == (0 if ties == "negative" else 1)
        return jnp.where(is_negative, -1.0, 1.0).astype(precision.wide_dtype(x))

    return jax.tree.map(leaf_signs, like)


class _SignsPayload(NamedTuple):
    signs: jax.Array  # [ceil(d/8)] uint8, a bit for each element that is not negative
    finite: jax.Array  # [1] uint8, 1 if every element is finite


def signs() -> Compressor:
    """Send each element as +1 or -1, without a scale.

    If any element is not finite, all elements decode to NaN.
    """

    def compress(key, x, state):
        finite = all_finite(x)[None].astype(jnp.uint8)
        return _SignsPayload(pack(x >= 0, 2), finite), state

    def decompress(payload, like):
        positive = unpack(payload.signs, 2, math.prod(like.shape)) > 0
        size = jnp.where(payload.finite > 0, 1.0, jnp.nan).astype(like.dtype)
        return jnp.where(positive, size, -size)

    facts = CompressorFacts(
        name="signs",
        unbiased=False,
        payload_bytes=lambda like: packed_bytes(2, math.prod(like.shape)) + 1,
        source="exact; not homogeneous, hence of no class",
    )
    return Compressor(lambda x: (), compress, decompress, facts)
