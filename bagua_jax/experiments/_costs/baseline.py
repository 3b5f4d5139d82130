"""The usual all-reduce, against which gains are stated.

Mixed-precision JAX sums bfloat16 gradients, and NCCL uses the links inside a node
before those between nodes.
"""

from collections.abc import Sequence

import numpy as np

from bagua_jax import network, wire
from bagua_jax.network import Network

NAME = "bfloat16 all-reduce"
MIN_GAIN = 1.05
"""Smallest predicted gain for which a change is advised; predictions err by more."""


def count(parameters: int, there: Network) -> wire.WireCount:
    """Return the faster of a flat and a hierarchical all-reduce of bfloat16 values."""
    forms = [[_record("all-reduce", parameters, [range(there.num_devices)])]]
    sizes = np.bincount(there.nodes)
    if len(sizes) > 1 and sizes.min() == sizes.max() > 1:
        inside = np.argsort(there.nodes, kind="stable").reshape(len(sizes), -1)
        shard = -(-parameters // inside.shape[1])
        forms.append(
            [
                _record("reduce-scatter", parameters, inside.tolist()),
                _record("all-reduce", shard, inside.T.tolist()),
                _record("all-gather", shard, inside.tolist()),
            ]
        )
    return min(
        map(wire.WireCount.from_records, forms),
        key=lambda sent: network.communication_time(sent, there).seconds,
    )


def inside_nodes(parameters: int, there: Network) -> wire.WireCount:
    """Return the all-reduce of bfloat16 values that each node runs by itself."""
    nodes = [np.flatnonzero(there.nodes == k).tolist() for k in range(there.num_nodes)]
    return wire.WireCount.from_records([_record("all-reduce", parameters, nodes)])


def _record(kind: str, elements: int, groups: Sequence[Sequence[int]]) -> dict:
    return {
        "kind": kind,
        "arrays": [["bf16", elements]],
        "groups": groups,
        "devices": len(groups[0]),
        "weight": 1.0,
    }
