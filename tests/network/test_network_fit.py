"""Fit networks to timings generated from known networks, with noise and outliers."""

import dataclasses

import numpy as np
import pytest

from bagua_jax import network
from bagua_jax.network import GBIT, Link, Network, Timing

pytestmark = [pytest.mark.quick, pytest.mark.fast]

SIZES = [4**k * 1024 for k in range(8)]
BETWEEN = Link(latency=2e-4, bandwidth=0.955 * GBIT)
INSIDE = Link(latency=1e-5, bandwidth=40 * GBIT)


def timed(net: Network, rng, kinds=("all-reduce", "all-gather", "all-to-all")):
    """Return predicted timings with 3 % noise; up to 2 of 11 repeats are outliers."""

    def repeats(cost) -> tuple[float, ...]:
        noise = rng.normal(1, 0.03, 11)
        noise[rng.integers(0, 11, 2)] *= rng.uniform(2, 20, 2)
        return tuple(cost.seconds * noise)

    n, m = net.num_devices, net.num_devices // net.num_nodes
    pairs = {"collective-permute": [(i, (i + 1) % n) for i in range(n)]}
    if 1 < m < n:
        pairs["inside"] = [(i, i // m * m + (i + 1) % m) for i in range(n)]
        pairs["between"] = [(i, (i + m) % n) for i in range(0, n, m)]
        pairs["nodes"] = [(i, (i + m) % n) for i in range(n)]
    rows = [
        Timing(kind, size, repeats(network.permute(net, size, edges)))
        for kind, edges in pairs.items()
        for size in SIZES
    ]
    for kind in kinds:
        formula = getattr(network, kind.replace("-", "_"))
        rows += [Timing(kind, b, repeats(formula(net, b))) for b in SIZES]
    return rows


@pytest.mark.parametrize("shape", [(4, 1), (1, 8), (2, 4)])
def test_fit_network_recovers_links_ports_and_collective_times(shape):
    true = Network.from_levels(*shape, inside=INSIDE, between=BETWEEN, ports=2)
    slow = {"all-to-all": {1e3: 1.0, 1e5: 1.5, 1e7: 3.0}}
    true = dataclasses.replace(true, exchanges=slow)
    rows = timed(true, np.random.default_rng(0))
    found = network.fit_network(rows, *shape)
    pairs = ~np.eye(true.num_devices, dtype=bool)
    np.testing.assert_allclose(found.latency[pairs], true.latency[pairs], rtol=0.15)
    np.testing.assert_allclose(found.bandwidth[pairs], true.bandwidth[pairs], rtol=0.05)
    assert found.ports == (2 if min(shape) > 1 else 1)
    for size in (3e4, 3e6):
        for formula in (network.all_reduce, network.all_to_all):
            off = formula(found, size).seconds / formula(true, size).seconds
            assert off == pytest.approx(1, abs=0.08), (formula, size)


def test_residuals_compare_each_timing_with_a_prediction_from_the_others():
    link = Link(1e-3, 1e6)
    true = Network.from_levels(4, 1, inside=link, between=link)
    rows = timed(true, np.random.default_rng(1))
    found = network.fit_network(rows, 4, 1)
    explained = network.residuals(found, rows)
    assert len(explained) == len(rows)
    for row in explained:
        assert row.links == pytest.approx(row.timing.median, rel=0.1)
        assert row.others == pytest.approx(row.timing.median, rel=0.1)
    odd = Timing("all-reduce", SIZES[3], (9.0,) * 3)
    rows = [odd if r[:2] == odd[:2] else r for r in rows]
    explained = network.residuals(network.fit_network(rows, 4, 1), rows)
    (off,) = (r for r in explained if r.timing == odd)
    assert off.others < 1, "what the others say of it"


def test_float16_timings_change_only_the_float16_prediction():
    rows = timed(network.preset("10gbit", 4), np.random.default_rng(2), ())
    net = network.fit_network(rows, 4, 1)
    plain = network.all_reduce(net, 1e6)
    rows += [Timing("all-reduce f16", 10**6, (3 * plain.seconds,))]
    net = network.fit_network(rows, 4, 1)
    assert network.all_reduce(net, 1e6).seconds == pytest.approx(plain.seconds)
    halves = network.all_reduce(net, 1e6, dtype="f16").seconds
    assert halves == pytest.approx(3 * plain.seconds, rel=1e-3)


def test_bidirectional_timings_change_only_the_bidirectional_prediction():
    rows = timed(network.preset("10gbit", 4), np.random.default_rng(2), ())
    one_way = [(i, (i + 1) % 4) for i in range(4)]
    swapped = [(0, 2), (2, 0), (1, 3), (3, 1)]
    plain = network.permute(network.fit_network(rows, 4, 1), 1e6, one_way)
    rows += [Timing("collective-permute both ways", 10**6, (2 * plain.seconds,))]
    net = network.fit_network(rows, 4, 1)
    assert network.permute(net, 1e6, one_way).seconds == pytest.approx(plain.seconds)
    both = network.permute(net, 1e6, swapped)
    assert both.seconds == pytest.approx(2 * plain.seconds, rel=1e-3)


def test_a_fitted_network_round_trips_through_a_file(tmp_path):
    rows = timed(network.preset("wan", 4), np.random.default_rng(3))
    net = network.fit_network(rows, 4, 1, codecs={"copy": 1e-9, "sign": 0.0})
    network.save(net, tmp_path / "net.yaml")
    again = network.load(tmp_path / "net.yaml")
    assert again.exchanges == net.exchanges and again.codecs == net.codecs
    np.testing.assert_array_equal(again.bandwidth, net.bandwidth)
    more = network.load(tmp_path / "net.yaml", 16)
    assert more.num_devices == 16 and more.exchanges == net.exchanges


def test_invalid_timings_factors_and_codec_costs_are_refused(tmp_path):
    one = Timing("collective-permute", 8, (1.0,))
    with pytest.raises(ValueError, match="must be timed with at least two sizes"):
        network.fit_network([one], 4, 1)
    with pytest.raises(ValueError, match="seconds must be finite and above 0"):
        network.fit_network([one._replace(seconds=(0.0,))], 4, 1)
    net = network.preset("wan", 2)
    for wrong in ({}, {0: 1.0}, {8: float("nan")}):
        with pytest.raises(ValueError, match=r"exchanges\['all-reduce'\] must map"):
            dataclasses.replace(net, exchanges={"all-reduce": wrong})
    with pytest.raises(ValueError, match="codecs must be finite"):
        dataclasses.replace(net, codecs={"sign": -1.0})
    path = tmp_path / "net.yaml"
    link = "between: {latency_seconds: 1, gbit_per_second: 1}\n"
    for wrong in ("factors_by_message_bytes: 3", "codec_seconds_per_element: {a: b}"):
        path.write_text(link + wrong)
        with pytest.raises(ValueError, match="must map names to numbers above 0"):
            network.load(path, 2)
