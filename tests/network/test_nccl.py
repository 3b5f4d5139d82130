"""Presets predict what NCCL does on GPUs; stated links keep the alpha-beta model."""

import dataclasses

import numpy as np
import pytest

from bagua_jax import network
from bagua_jax.network import Link, Network
from benchmarks.network import published

pytestmark = [pytest.mark.quick, pytest.mark.fast]

COLLECTIVES = ("all_reduce", "all_gather", "reduce_scatter", "all_to_all", "broadcast")


@pytest.mark.parametrize("collective", ["", *COLLECTIVES[:4]])
def test_predictions_are_close_to_published_times(collective):
    rows = [row for row in published.read() if collective in row["collective"]]
    ratios = np.array([published.ratio(row) for row in rows])
    assert len(rows) >= 18
    assert np.mean(abs(ratios - 1) <= 0.25) >= 0.75
    assert np.mean(abs(np.log2(ratios)) <= 1) >= 0.95


def test_the_manual_states_the_current_accuracy():
    page = published.FILE.parents[2] / "docs" / "planning.md"
    assert published.table(published.read()) in page.read_text("utf-8")


def test_small_collectives_in_a_node_take_a_launch_and_their_hops():
    """NCCL's src/graph/tuning.cc has 6.6 us for a launch, and 0.6 us per hop."""
    net = network.preset("ib400", 1, 8)
    assert network.all_reduce(net, 0).seconds == pytest.approx(15.0e-6)
    assert network.all_gather(net, 0).seconds == pytest.approx(10.8e-6)


def test_latency_grows_with_the_depth_of_a_tree_and_the_length_of_a_ring():
    nets = [network.preset("ib400", k, 4, ports=4) for k in (8, 16, 32, 64)]
    auto, ring = (
        np.diff([network.all_reduce(n, 0, algorithm=a).seconds for n in nets])
        for a in ("auto", "ring")
    )
    np.testing.assert_allclose(auto, auto[0])
    np.testing.assert_allclose(ring, ring[0] * np.array([1, 2, 4]))


def test_a_tree_between_two_nodes_sends_the_operand_once():
    net = network.preset("10gbit", 2, 8)
    once = 1e10 / net.bandwidth[0, 8]
    assert once < network.all_reduce(net, 1e10).seconds < 1.15 * once
    ring = network.all_reduce(net, 1e10, algorithm="ring")
    assert ring.transfer == pytest.approx(2 * 15 / 16 * once)


@pytest.mark.parametrize("collective", COLLECTIVES)
def test_a_gpu_uses_several_ports_if_there_are_more_ports_than_gpus(collective):
    many, few = (
        getattr(network, collective)(network.preset(name, 4, 8, ports=ports), 1e9)
        for name, ports in (("efa100", 32), ("efa400", 8))
    )
    assert many.seconds == pytest.approx(few.seconds)


@pytest.mark.parametrize("name", ["10gbit", "ib200", "efa100", "slingshot200"])
@pytest.mark.parametrize("shape", [(1, 1), (1, 2), (3, 1), (2, 3), (5, 8)])
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_time_grows_with_size_and_is_above_that_of_the_bytes(name, shape, collective):
    net, predict = network.preset(name, *shape), getattr(network, collective)
    times = [predict(net, 8.0**k).seconds for k in range(12)]
    assert times == sorted(times) and (times[0] > 0) == (net.num_devices > 1)
    # Trees between two nodes, and sums in the switch, at most halve the bytes.
    plain = predict(dataclasses.replace(net, nccl=None), 8.0**11)
    assert times[-1] >= plain.transfer / 2


def test_rings_follow_the_nodes_in_any_order_of_a_group():
    net = network.preset("25gbit", 2, 4)
    mixed = [[0, 4, 1, 5, 2, 6, 3, 7]]
    assert network.all_gather(net, 1e7, mixed) == network.all_gather(net, 1e7)


def test_a_saved_preset_predicts_the_same(tmp_path):
    net = network.preset("efa100", 3, 4, ports=4, gpu="a100")
    network.save(net, tmp_path / "net.yaml")
    again = network.load(tmp_path / "net.yaml")
    assert again.nccl == net.nccl
    assert network.all_reduce(again, 1e6) == network.all_reduce(net, 1e6)
    (tmp_path / "net.yaml").write_text(
        "inside: {latency: 1 us, bandwidth: 1 GB/s}\nnccl: 1"
    )
    with pytest.raises(ValueError, match="line 2: nccl must be a mapping of pcie"):
        network.load(tmp_path / "net.yaml", 2)


def test_a_preset_that_an_earlier_version_saved_keeps_its_numbers(tmp_path):
    (tmp_path / "old.yaml").write_text(
        "name: 10gbit\nports: 1\nnum_nodes: 2\nper_node: 2\n"
        "inside: {latency_seconds: 3.0e-06, bytes_per_second: 370800000000.0}\n"
        "between: {latency_seconds: 2.0e-05, bytes_per_second: 1176853055.916775}\n"
    )
    cost = network.all_reduce(network.load(tmp_path / "old.yaml"), 1e6)
    assert cost == pytest.approx((69e-6, 1274.6e-6), rel=1e-4)
    link = Link(1e-3, 1e6)
    assert Network.from_levels(2, 2, inside=link, between=link).nccl is None
