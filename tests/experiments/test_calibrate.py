"""Test the measurements and output of ``bagua-jax calibrate`` on tiny vectors."""

import numpy as np
import pytest

from bagua_jax import Workers, network, wire
from bagua_jax.experiments import cli
from bagua_jax.experiments._advice import calibrated
from bagua_jax.experiments._cli import calibrate
from bagua_jax.experiments._jobs import supervise
from bagua_jax.network import measuring
from bagua_jax.primitives import bare_collective

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def tiny(monkeypatch):
    monkeypatch.setattr(calibrate, "_QUICK", (64, 4096))
    monkeypatch.setattr(calibrated, "CODECS", calibrated.CODECS[:1])


@pytest.mark.release
def test_calibrate_writes_a_network_file_for_local_devices(lab):
    path = lab.root / "here.yaml"
    flags = "--quick", "--workers", "4", "--output", str(path)
    status, out, err = lab.main("calibrate", *flags)
    assert (status, err) == (0, "")
    for kind in measuring.EXCHANGES:
        assert f"\n{kind} " in out
    found = network.load(path)
    assert (found.num_nodes, found.num_devices, found.name) == (1, 4, "here")
    assert "4 workers" in found.origin and found.exchanges.keys() == {
        *measuring.EXCHANGES
    }
    assert set(found.codecs) == {"copy", "minmax_uint8"}
    assert network.all_to_all(network.load(path, 8), 1e4).seconds > 0


def test_calibrate_with_one_worker_says_that_it_has_no_links_to_measure(lab):
    path = lab.root / "one.yaml"
    status, out, _ = lab.main("calibrate", "--workers", "1", "--output", str(path))
    assert status == 0 and not path.exists()
    assert "One worker has no links" in out and "launch -n 4 -- calibrate" in " ".join(
        out.split()
    )
    assert "minmax_uint8" in out


@pytest.mark.release
def test_links_inside_and_between_nodes_are_timed_separately():
    rows = measuring.time_exchanges(Workers.devices(4), (64, 4096), per_node=2)
    assert {row.kind for row in rows} == {
        *measuring.EXCHANGES, "inside", "between", "nodes",
    }  # fmt: skip
    assert all(len(row.seconds) == 7 for row in rows)
    found = network.fit_network(rows, 2, 2)
    assert found.num_nodes == 2 and found.ports in (1, 2)


@pytest.mark.release
def test_larger_sizes_are_skipped_once_an_exchange_is_too_slow(monkeypatch):
    monkeypatch.setattr(measuring, "LONGEST", 0.0)
    monkeypatch.setattr(measuring, "_MAX_CALLS", 1)
    rows = measuring.time_exchanges(Workers.devices(2), (64, 4096), repeats=1)
    assert len(rows) == len(measuring.EXCHANGES)


@pytest.mark.parametrize("kind", sorted({k for k, _ in measuring.EXCHANGES.values()}))
def test_each_bare_exchange_compiles_to_one_collective(kind):
    workers, n = Workers.devices(3), 3
    x = np.arange(18.0, dtype=np.float32).reshape(n, 6)
    pairs = tuple((i, (i + 1) % n) for i in range(n))

    def exchange(row):
        return bare_collective(row, kind, axis_name="workers", pairs=pairs)

    program = workers.spmd(exchange, in_specs=workers.spec)
    parts = x.reshape(n, n, 2)
    expected = {
        "all-reduce": x.sum(0),
        "all-gather": np.tile(x.ravel(), (n, 1)),
        "reduce-scatter": parts.sum(0),
        "all-to-all": parts.transpose(1, 0, 2).reshape(n, 6),
        "collective-permute": np.roll(x, 1, axis=0),
    }
    np.testing.assert_array_equal(program(x), expected[kind])
    (sent,) = wire.count(program.lower(x).compile()).collectives
    assert sent.kind == kind and sent.bytes_sent > 0


def test_launch_starts_calibrate_in_several_processes(lab, monkeypatch):
    seen = {}

    def supervised(teams, count, folder, *, workers, **rest):
        seen.update(words=teams[0](0)[0].words, count=count, workers=workers)
        return [0]

    monkeypatch.chdir(lab.root)
    monkeypatch.setattr(supervise, "supervise", supervised)
    assert cli.main(["launch", "-n", "3", "--", "calibrate", "--quick"]) == 0
    assert (seen["count"], seen["workers"]) == (3, 3)
    assert list(seen["words"][-2:]) == ["calibrate", "--quick"]
    _, _, err = lab.main("launch", "-n", "3", "--", "calibrate", "--workers", "4")
    assert "4 workers cannot be divided equally among 3 processes" in err
