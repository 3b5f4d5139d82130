"""Moniqua: models are sent modulo a bound, and recovered with the receiver's model."""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import rates, weights
from bagua_jax.compressors import Compressor, CompressorFacts
from bagua_jax.compressors.base import stateless
from bagua_jax.compressors.numerics import all_finite
from bagua_jax.compressors.packing import pack, packed_bytes, unpack
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import MixingStep, Topology

__all__ = ["MoniquaState", "moniqua"]


class MoniquaState(NamedTuple):
    """State of :func:`moniqua`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers


@algorithm("weight", "gossip")
def moniqua(
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    theta: optax.ScalarOrSchedule,
    bits: int = 8,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Gossip with models taken modulo a bound and quantized to b bits (Moniqua).

    Neighbours have similar models. Therefore worker j sends its model x_j only modulo a
    number B, and the receiver takes the number nearest to its own x_i that has this
    residue. With Q the nearest of the :math:`2^b` points
    :math:`0, 2^{-b}, 2 \cdot 2^{-b}, \dots` on a circle of length 1:

    .. math::
        q_j &= Q(x_j / B \bmod 1),\qquad B = \frac{2 \theta}{1 - 2^{-b}}

        \hat x_j &= x_i + B \Big\langle q_j - \frac{x_i}{B} \Big\rangle,\qquad
        \langle d \rangle = d - \mathrm{round}(d)

        x_i' &= x_i + \sum_j W_{ij} (\hat x_j - \hat x_i) + u_i

    where :math:`\hat x_i` is the worker's own model as others recover it, and u_i is
    the update from its optimizer. Subtracting :math:`\hat x_i` ensures that the mean of
    the workers' models changes only by the mean of their updates.

    Args:
        topology: W, doubly stochastic; a name or a ``Topology``. With few bits use
            large self weights, such as ``topologies.ring(n, self_weight=0.9)``.
        theta: a bound > 0 on the difference between two neighbours' models, for every
            element and exchange; a number, or a schedule of the steps already taken,
            such as a multiple of the learning rate. A larger difference is recovered
            with an error of a multiple of B, **without any warning**.
        bits: b, the bits per element, 1 .. 16; static.

    Communication:
        For each bucket one collective-permute to each neighbour: b bits per element,
        and a byte that says whether the bucket is finite. A bucket that is not finite
        becomes NaN on all neighbours.

    State:
        A counter, equal on all workers.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        Within the bound a model is recovered up to

        .. math:: |\hat x_j - x_j| \le \frac{B}{2^{b+1}} = \frac{\theta}{2^b - 1}

        The workers agree up to this error, and with many bits it is
        ``decentralized(combine="before")``. Float32 represents x/B with an error of
        about :math:`|x|/B \cdot 2^{-24}`: theta must not be tiny compared to x.

    Differences from the paper:
        The paper allows several quantizers; ours rounds to the nearest point and draws
        no random numbers. For one bit, the paper mixes W with the identity (its slack
        matrix). Here, use a topology with a larger self weight instead.

    References:
        Lu, De Sa, `Moniqua: Modulo Quantized Communication in Decentralized SGD`, 2020
        (arXiv 2002.11787).

    Example:
        B = 2: the models are sent as 9.5 and 10, modulo 2, and their mean does not
        change.

        >>> tx = moniqua(axis_name="workers", theta=0.75, topology="complete", bits=2)
        >>> step = lambda x: x + tx.update(jnp.zeros_like(x), tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(jnp.array([9.375, 10.125])).tolist()
        [9.625, 9.875]
    """
    caller = "moniqua"
    graph = weights.graph_of(topology, axis_name, caller)
    if not callable(theta):
        checks.require_positive(caller, "theta", theta)
    checks.require_at_least(
        caller, "bits", bits, 1, "It is the number of bits per element."
    )
    if bits > 16:
        raise ValueError(
            f"{caller}: bits must be at most 16, got {bits}. For more bits use "
            "decentralized, which sends uncompressed values."
        )
    compressor = _residue_compressor(bits)

    def init(params):
        return MoniquaState(count=jnp.zeros([], jnp.int32))

    def step(updates, state, params, plan):
        peers = primitives.peer_axis(axis_name)
        modulus = 2 * rates.at(theta, state.count) / (1 - 2.0**-bits)

        def move(x, mixing: MixingStep):
            position = x / modulus
            sent = primitives.exchange_compressed(
                position, compressor, mixing, axis_name=peers
            )
            offsets = [row - position for row in sent]
            own, *theirs = [offset - jnp.rint(offset) for offset in offsets]
            mixed = primitives.mix(own, tuple(theirs), mixing, axis_name=peers)
            return modulus * (mixed - own)

        def gossip(x, topology):
            shard = primitives.node_shard(x, axis_name, caller)
            moves = branches.switch(
                state.count % topology.period,
                [functools.partial(move, mixing=mixing) for mixing in topology.steps],
                shard.value,
                shares=(1 / topology.period,) * topology.period,
            )
            return (shard.gather(shard.value + moves),)

        x = weights.worker_copy(params, axis_name)
        (mixed,) = plan.map(gossip, x, rotation=(graph(), state.count), batched=True)
        x = weights.adapt(mixed, updates, axis_name)
        return x, MoniquaState(branches.increment(state.count))

    return weights.transform_updates(caller, init, step, axis_name, bucket_bytes)


class _Residues(NamedTuple):
    """The payload of :func:`moniqua`."""

    codes: jax.Array  # packed uint8, or [d] uint16
    finite: jax.Array  # [1] uint8, 1 if all elements are finite


def _residue_compressor(bits: int) -> Compressor:
    """Round the fractional part of each element to the nearest of 2^bits points."""
    levels = 2**bits

    def compress(key, x, state):
        finite = all_finite(x)
        nearest = jnp.rint((x - jnp.floor(x)) * levels)
        codes = jnp.where(finite, nearest % levels, 0).astype(jnp.uint16)
        return _Residues(pack(codes, levels), finite.astype(jnp.uint8)[None]), state

    def decompress(payload, like):
        codes = unpack(payload.codes, levels, like.size).astype(like.dtype)
        return jnp.where(payload.finite == 1, codes / levels, jnp.nan)

    facts = CompressorFacts(
        name=f"points(bits={bits})",
        unbiased=False,
        payload_bytes=lambda like: packed_bytes(levels, like.size) + 1,
        source="exact up to 2^-(bits+1), on the circle",
    )
    return Compressor(stateless, compress, decompress, facts)
