"""The usual all-reduce, against which gains are stated, and the messages of FSDP.

Mixed-precision JAX sums bfloat16 gradients, and NCCL uses the links inside a node
before those between nodes.
"""

from collections.abc import Sequence

import jax
import numpy as np

from bagua_jax import network, wire
from bagua_jax.compressors import Compressor
from bagua_jax.network import Network
from bagua_jax.planning._audit import MIN_GAIN as MIN_GAIN

NAME = "bfloat16 all-reduce"
LAYERS = 24  # an exchange overlaps with a pass over the model in as many parts
FSDP = ("all-gather", "reduce-scatter")


def count(parameters: int, there: Network) -> wire.WireCount:
    """Return the faster of a flat and a hierarchical all-reduce of bfloat16 values."""
    forms = [[_record("all-reduce", parameters, [range(there.num_devices)])]]
    sizes = np.bincount(there.nodes)
    if len(sizes) > 1 and sizes.min() == sizes.max() > 1:
        forms.append(hierarchical(parameters, there))
    return min(
        map(wire.WireCount.from_records, forms),
        key=lambda sent: network.communication_time(sent, there).seconds,
    )


def hierarchical(parameters: int, there: Network) -> list[dict]:
    """Return a reduce-scatter in nodes, an all-reduce between them, and a gather."""
    inside = np.argsort(there.nodes, kind="stable").reshape(there.num_nodes, -1)
    shard = -(-parameters // inside.shape[1])
    return [
        _record("reduce-scatter", parameters, inside.tolist()),
        _record("all-reduce", shard, inside.T.tolist()),
        _record("all-gather", shard, inside.tolist()),
    ]


def inside_nodes(parameters: int, there: Network) -> wire.WireCount:
    """Return the all-reduce of bfloat16 values that each node runs by itself."""
    nodes = [np.flatnonzero(there.nodes == k).tolist() for k in range(there.num_nodes)]
    return wire.WireCount.from_records([_record("all-reduce", parameters, nodes)])


def sharded(
    kind: str, parameters: int, there: Network, codec: Compressor | None = None
) -> list[dict]:
    """Return the records of an all-gather or reduce-scatter of the model over all GPUs.

    Plain JAX runs one ring. With a compressor, bfloat16 travels inside the nodes, and
    payloads between them; a single node's GPUs exchange payloads.
    """
    n, gathers = there.num_devices, kind == "all-gather"
    shard = -(-parameters // n)
    if codec is None:
        return [_record(kind, shard if gathers else parameters, [range(n)])]
    inside = np.arange(n).reshape(there.num_nodes if there.num_nodes > 1 else n, -1)
    block = jax.ShapeDtypeStruct((2**16,), np.float32)
    payload = round(shard * codec.facts.payload_bytes(block) / block.size)
    nodes, between = len(inside), inside.T.tolist()
    if gathers:
        far = _record(kind, payload, between, "u8")
    else:
        far = _record("all-to-all", nodes * payload, between, "u8")
    near = _record(kind, nodes * shard if gathers else parameters, inside.tolist())
    return [far, near] if nodes < n else [far]


def _record(
    kind: str, elements: int, groups: Sequence[Sequence[int]], dtype: str = "bf16"
) -> dict:
    return {
        "kind": kind,
        "arrays": [[dtype, elements]],
        "groups": groups,
        "devices": len(groups[0]),
        "weight": 1.0,
    }
