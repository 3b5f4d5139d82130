"""Test the dtypes, the number of messages and the bytes that compiled steps send.

test_contracts checks that each algorithm sends the bytes that it declares.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from table import CODES, ROWS, Row, targets, training

from bagua_jax import Workers, buckets, wire
from bagua_jax.traffic import payload

N = 8
START = {"w": jnp.zeros((301, 7)), "b": jnp.zeros(13), "s": jnp.zeros(())}
D = 301 * 7 + 13 + 1


def quadratic(tree, target):
    return sum(jnp.sum((leaf - target) ** 2) for leaf in jax.tree.leaves(tree))


def compiled(row, workers):
    loop = training(workers, row, start=START, loss=quadratic)
    return loop.step.lower(loop.init(), targets(workers.num_workers)).compile()


@pytest.mark.release_except("low_precision_decentralized-local_steps=2")
@pytest.mark.parametrize(
    "row",
    [r for r in ROWS if r.algorithm in ("bytegrad", "low_precision_decentralized")],
    ids=lambda r: r.id,
)
def test_quantized_values_are_sent_as_uint8(row):
    counted = wire.count(compiled(row, Workers.devices(N)))
    assert {c.dtype for c in counted.collectives} == {"u8"}


def test_each_bucket_is_at_most_one_message():
    row = Row("gradient_allreduce", {"bucket_bytes": 64}, 0)
    counted = wire.count(compiled(row, Workers.devices(N)))
    plan = buckets.plan(START, 64)
    assert len(plan.buckets) == 2
    # XLA may combine the all-reduces of several buckets, which does not change the
    # bytes.
    assert 1 <= counted.messages_per_worker <= len(plan.buckets)
    assert counted.bytes_per_worker == pytest.approx(2 * (N - 1) / N * 4 * D)


def test_hierarchy_sends_shards_between_nodes():
    """With two nodes of four, each device sends a quantized quarter between nodes.

    Inside a node, gradients are summed in float32 and the quantized results are
    gathered.
    """
    row = Row("bytegrad", {"block": None}, 0)
    counted = wire.count(compiled(row, Workers.devices((2, 4))))
    shard = math.ceil(D / 4)
    kinds = {(c.kind, c.dtype, c.group_size): c.bytes_sent for c in counted.collectives}
    part = payload(CODES, math.ceil(shard / 2))
    assert kinds["all-to-all", "u8", 2] == pytest.approx(part)
    assert kinds["all-gather", "u8", 2] == pytest.approx(part)
    assert kinds["reduce-scatter", "f32", 4] == pytest.approx(3 * 4 * shard)
    assert kinds["all-gather", "u8", 4] == pytest.approx(3 * 2 * part)
    assert len(kinds) == 4


def test_quantization_sends_a_quarter_of_the_bytes_between_nodes():
    workers, nodes = Workers.devices((2, 4)), np.arange(8) // 4
    between = {
        name: wire.count(compiled(Row(name, given, 0), workers)).bytes_between(nodes)
        for name, given in (("gradient_allreduce", {}), ("bytegrad", {"block": None}))
    }
    ranges = 2 * 8  # 8 bytes for the min and max of one part, in each direction
    assert between["bytegrad"] - ranges == pytest.approx(
        between["gradient_allreduce"] / 4,
        abs=2,  # the last part of the shard is padded
    )
