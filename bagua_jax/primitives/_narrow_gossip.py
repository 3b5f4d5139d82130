"""Gossip of wide vectors in narrow messages, in which small moves are not lost."""

from typing import Any

import jax

from bagua_jax._internal import dither, remainders
from bagua_jax._internal.replication import AxisName, peer_axis, worker_local
from bagua_jax._internal.workarounds import rounding
from bagua_jax.primitives import collectives, gossip
from bagua_jax.primitives.shards import node_shard, pad
from bagua_jax.topologies import MixingStep, Topology


def mix_narrow(
    x: jax.Array, dtype: Any, topology: Topology, *, axis_name: AxisName, step: Any
) -> jax.Array:
    """Mix as :func:`d_fp_s` does, but send a dtype that is narrower than float32.

    Between neighbours, a worker keeps the rounding error of its message, so the mean of
    the vectors does not change. The mean of all workers is rounded with a dither
    instead, so it is equal on all of them. An all-reduce would round it to the nearest
    value, and lose a move of a few workers.

    Args:
        x: [N] this worker's vector, float32 or wider.
        dtype: of the messages between workers, or between the nodes of a hierarchy.
        topology: as in :func:`d_fp_s`.
        axis_name: as in :func:`d_fp_s`.
        step: [] int, equal on all workers; selects the graph and the dither.

    Returns:
        [N], dtype of x, varying.
    """
    gossip._check_topology_size(topology, axis_name, "d_fp_s")
    if x.size == 0:
        return worker_local(x, axis_name)
    shard, axis, n = (
        node_shard(x, axis_name, "d_fp_s"),
        peer_axis(axis_name),
        topology.n,
    )

    def mean(v):
        rows = pad(dither.rounded(v, dtype, step), n * -(-len(v) // n)).reshape(n, -1)
        parts = collectives.all_to_all(rows.astype(dtype), axis).astype(v.dtype)
        own = dither.rounded(parts.mean(0), dtype, step, stream=1).astype(dtype)
        return collectives.all_gather(own, axis, tiled=True)[: len(v)].astype(v.dtype)

    def mix_with(v, mixing: MixingStep):
        if mixing.is_mean:
            return worker_local(mean(v) if n > 1 else v, axis)
        sent = rounding.keep_range(remainders.rounded(v, dtype).astype(dtype))
        received = gossip.neighbours(sent, mixing, axis_name=axis)
        mixed = gossip.mix(sent, received, mixing, axis_name=axis)
        return worker_local(mixed + (v - sent.astype(v.dtype)), axis)

    mixed = gossip._mix_at_step(topology, step, mix_with, shard.value)
    return worker_local(shard.gather(mixed), axis_name)
