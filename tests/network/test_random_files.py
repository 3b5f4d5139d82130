"""Every file format for pairs of places gives back networks of 2 to 12 workers."""

import itertools

import numpy as np
import pytest

from bagua_jax import network

pytestmark = pytest.mark.quick


def matrix(delays):
    return [[f"{x}ms" for x in row] for row in delays]


def named_matrix(delays):
    rows = [[f"host{i}", *row] for i, row in enumerate(matrix(delays))]
    return [["name", *(row[0] for row in rows)], *rows]


def row_for_each_pair(delays):
    pairs = itertools.permutations(range(len(delays)), 2)
    rows = [[f"host{i}", f"host{j}", f"{delays[i, j]}ms"] for i, j in pairs]
    return [["source", "target", "latency"], *rows]


@pytest.mark.parametrize("separator", ",;\t|")
@pytest.mark.parametrize("table", [matrix, named_matrix, row_for_each_pair])
def test_a_table_gives_its_latencies(table, separator, tmp_path):
    path = tmp_path / "delays.csv"
    for n in range(2, 13):
        is_link = ~np.eye(n, dtype=bool)
        delays = np.random.default_rng(n).uniform(1, 300, (n, n)).round(2) * is_link
        path.write_text("\n".join(separator.join(row) for row in table(delays)))
        found = network.load(path, bandwidth="1 Gbit/s", round_trip=False)
        np.testing.assert_allclose(found.latency[is_link], delays[is_link] / 1000)


@pytest.mark.parametrize("n", range(2, 13))
def test_a_saved_network_is_restored_exactly(n, tmp_path):
    rng = np.random.default_rng(n)
    latency, speed = rng.uniform(0.001, 1, (2, n, n))
    inside, between = map(network.Link, latency[0, :2], 1e9 * speed[0, :2])
    per_node = np.gcd(n, 6).item()
    for saved in (
        network.Network(latency, 1e9 * speed, np.arange(n) // 2),
        network.Network.from_levels(
            n // per_node, per_node, inside=inside, between=between
        ),
    ):
        network.save(saved, tmp_path / "network.yaml")
        found = network.load(tmp_path / "network.yaml")
        for name in ("latency", "bandwidth", "nodes"):
            np.testing.assert_array_equal(getattr(found, name), getattr(saved, name))
