"""The change that gossip makes to a vector, for algorithms that add such changes up."""

import jax

from bagua_jax._internal.replication import (
    AxisName,
    axis_names,
    axis_size,
    peer_axis,
    worker_local,
)
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.primitives import _mixing, collectives, gossip
from bagua_jax.primitives.shards import pad
from bagua_jax.topologies import Topology


def pull(
    x: jax.Array, earlier: jax.Array, topology: Topology, *, axis_name: AxisName
) -> jax.Array:
    """Return ``d_fp_s(x) - x`` so that a running sum of it stays zero over the workers.

    Args:
        x: [N] this worker's vector, float32 or wider.
        earlier: [N] the sum of this worker's earlier results.
        topology: doubly stochastic, and the same on all steps.
        axis_name: as in :func:`d_fp_s`.

    Returns:
        [N], dtype of x, varying.

    Communication:
        The bytes of :func:`d_fp_s`. Inside the nodes of a hierarchy, two all-to-alls
        take the place of the reduce-scatter and the all-gather.
    """
    (mixing,) = topology.steps
    if mixing.is_mean or x.size == 0:
        # A mean is rounded at the size of x. The mean of `earlier` is only such errors,
        # so subtracting it removes them one step later.
        return gossip.d_fp_s(x - earlier, topology, axis_name=axis_name) - x
    gossip._check_topology_size(topology, axis_name, "d_fp_s")
    peers = peer_axis(axis_name)

    def between_peers(v: jax.Array) -> jax.Array:
        received = gossip.neighbours(v, mixing, axis_name=peers)
        return _mixing.weighted_differences(v, received, mixing, peers)

    if len(axis_names(axis_name)) == 1:
        return between_peers(x)
    local = axis_names(axis_name)[1]
    devices = axis_size(local)
    shards = pad(x, devices * -(-len(x) // devices)).reshape(devices, -1)
    rows = collectives.all_to_all(shards, local)  # one shard, from every device
    offsets = rows - rows[:1]
    mean_offset = offsets.mean(0)
    node_mean = stored(
        rows[0] + mean_offset, on="all"
    )  # the same bits here and in the message
    changes = (mean_offset + between_peers(node_mean))[None] - offsets
    returned = collectives.all_to_all(changes, local)
    return worker_local(returned.ravel()[: len(x)], axis_name)
