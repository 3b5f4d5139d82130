"""Bytes per link class: inside a node and between nodes."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import Workers, compressors, network, primitives, topologies, wire

CODEC = compressors.minmax_uint8()
D = 58_725_376  # number of float32 gradient elements (234.9 MB)
NODES, PER_NODE = 16, 8
AT = np.repeat(np.arange(NODES), PER_NODE)
MB = 1e6


def count(exchange, workers, d=D):
    """Count a per-worker function of a vector [d], over an axis or a pair of axes."""
    x = jax.ShapeDtypeStruct((workers.num_workers, d), jnp.float32)
    program = workers.spmd(
        lambda x: exchange(x, workers.axis_name), in_specs=workers.spec
    )
    (x,) = workers.placed((x,), workers.spec)
    return wire.intended(program.trace(x).lower(lowering_platforms=("cpu",)))


def exact(x, axis):
    return primitives.c_fp_s(x, axis_name=axis)


def quantized(x, axis):
    return primitives.c_lp_s(x, CODEC, axis_name=axis)[0]


FLAT, TWO_LEVELS = Workers.abstract(128), Workers.abstract((NODES, PER_NODE))
S = 4 * D  # bytes of the float32 gradients
U8 = D / 128 + 8  # bytes of one of 128 partitions: 8-bit values and their range

# Each row ends with the bytes that one GPU sends through its NIC, computed by hand, and
# the approximate value in MB.
ROWS = {
    # In a ring of 128, one edge leaves each node. That edge carries 2 S / 128 bytes in
    # each of 127 rounds, and the node's 8 GPUs share this traffic.
    "flat mean": (FLAT, exact, 2 * S * 127 / 128 / 8, 58.7),
    # In the all-to-all, 120 of 128 peers are on other nodes; a ring all-gather follows.
    "flat u8": (FLAT, quantized, 120 * U8 + 127 * U8 / 8, 62.4),
    # Each ring has 16 nodes, only edges between nodes, and an eighth of the vector.
    "two levels": (TWO_LEVELS, exact, 2 * S / 8 * 15 / 16, 55.1),
    "two levels u8": (TWO_LEVELS, quantized, 2 * 15 * (D / 8 / 16 + 8), 13.8),
}


@pytest.mark.parametrize("row", ROWS)
def test_intra_and_inter_node_bytes_match_the_formulas_for_nodes_of_eight(row):
    """Flat u8 sends no less between nodes than the exact mean; two levels send less."""
    workers, exchange, between, stated = ROWS[row]
    counted = count(exchange, workers)
    assert counted.bytes_between(AT) == pytest.approx(between)
    assert counted.bytes_between(AT) / MB == pytest.approx(stated, rel=0.01)
    inside = counted.bytes_per_worker - between
    assert counted.bytes_inside(AT) == pytest.approx(inside)
    # Inside a node, a reduce-scatter is followed by a gather of floats or 8-bit values.
    if workers is TWO_LEVELS:
        gathered = 7 * 16 * (D / 8 / 16 + 8) if exchange is quantized else S * 7 / 8
        assert inside == pytest.approx(S * 7 / 8 + gathered)


def test_total_and_inter_node_bytes_rank_the_exchanges_differently():
    """Flat u8 sends the fewest bytes in total, but not the fewest between nodes."""
    counts = {row: count(exchange, w) for row, (w, exchange, *_) in ROWS.items()}
    least = min(counts, key=lambda row: counts[row].bytes_per_worker)
    assert least == "flat u8"
    assert min(counts, key=lambda row: counts[row].bytes_between(AT)) == "two levels u8"


def test_flat_and_hierarchical_ring_gossip_send_equal_inter_node_bytes():
    ring = lambda x, axis: primitives.d_fp_s(  # noqa: E731
        x, topologies.ring(128 if axis == FLAT.axis_name else NODES), axis_name=axis
    )
    # On a ring of all workers, two workers per node have a neighbour on another node.
    assert count(ring, FLAT).bytes_between(AT) == pytest.approx(2 * S / 8)
    # On a ring of nodes, each device sends its eighth to both neighbours.
    assert count(ring, TWO_LEVELS).bytes_between(AT) == pytest.approx(2 * S / 8)


def test_compiled_and_intended_programs_send_the_same_inter_node_bytes():
    workers, at = Workers.devices((2, 4)), np.repeat([0, 1], 4)
    d = 8192
    program = workers.spmd(
        lambda x: quantized(x, workers.axis_name), in_specs=workers.spec
    )
    x = jax.ShapeDtypeStruct((8, d), jnp.float32)
    compiled = wire.count(program.lower(x).compile())
    between = 2 * (d / 8 + 8)
    assert compiled.bytes_between(at) == pytest.approx(between)
    assert compiled.bytes_inside(at) == pytest.approx(
        4 * d * 3 / 4 + 3 * 2 * (d / 4 / 2 + 8)
    )
    meant = count(quantized, Workers.abstract((2, 4)), d)
    assert meant.bytes_between(at) == pytest.approx(between)
    lines = [line.split() for line in compiled.table(at).splitlines()]
    assert lines[0][5:7] == ["inside", "between"]
    rows = {(row[0], row[1]): row[5:7] for row in lines[1:-1]}
    assert rows["reduce-scatter", "f32"] == ["24,576", "0"]
    assert rows["all-to-all", "u8"] == ["0", "1,032"]
    assert lines[-1][-3:] == ["2,064", "between", "nodes"]


@pytest.mark.parametrize("nodes", [[0, 0, 1], [[0, 0], [1, 1]], 3])
def test_nodes_must_be_given_for_every_device(nodes):
    counted = count(exact, Workers.abstract(4), 100)
    with pytest.raises(ValueError, match="node of each of the 4 or more devices"):
        counted.bytes_between(nodes)


def test_an_all_reduce_over_groups_of_unequal_size_is_counted_and_timed():
    groups, d = [[0, 1, 2], [3, 4, 5, 6], [7]], 8192
    lowered = jax.pmap(
        lambda x: jax.lax.psum(x, "workers", axis_index_groups=groups),
        axis_name="workers",
    ).lower(jax.ShapeDtypeStruct((8, d), jnp.float32))
    compiled, meant = wire.count(lowered.compile()), wire.intended(lowered)
    # Each group is a ring; a ring of n workers sends 2 (n - 1) vectors in total.
    sent = 2 * 4 * d * (2 + 3) / 8
    # The rings 0-1-2 and 3-4-5-6 each have two edges between the two nodes.
    at = [0, 0, 1, 1, 1, 0, 0, 1]
    between = 2 * 4 * d * (2 * 2 / 3 + 3 * 2 / 4) / 8
    for counted in (compiled, meant):
        assert counted.collectives[0].groups == tuple(map(tuple, groups))
        assert counted.bytes_per_worker == pytest.approx(sent)
        assert counted.bytes_between(at) == pytest.approx(between)
    net = network.preset("wan", 8)
    slowest = network.all_reduce(net, 4 * d, [groups[1]]).seconds
    predicted = network.communication_time(compiled, net).seconds
    assert predicted == pytest.approx(slowest)
    gather = "ROOT %s = f32[12] all-gather(%x), replica_groups={{0,1,2},{3}}"
    text = "HloModule m, replica_count=4\nENTRY %main (x: f32[4]) -> f32[12] {\n"
    text += f"  %x = f32[4]{{0}} parameter(0)\n  {gather}\n}}\n"
    with pytest.raises(ValueError, match="all-gather must be of equal size"):
        wire.count(text)
