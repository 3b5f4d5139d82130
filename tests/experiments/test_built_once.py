"""A run builds its parts once, and another learning rate counts no bytes again."""

import collections
import json

import pytest

from bagua_jax import _version
from bagua_jax.experiments._costs import disk_cache, links
from bagua_jax.experiments._setup import building, catalog
from bagua_jax.experiments._step import counting, step

pytestmark = pytest.mark.quick

SMALL = {"where": "simulate", "steps": 20, "workers": 2}


@pytest.fixture
def calls(monkeypatch) -> collections.Counter:
    """Count the algorithm's builds, the step's traces, and the counts of bytes."""
    counter = collections.Counter()

    def count(name, module, attribute):
        function = getattr(module, attribute)

        def counted(*args, **keywords):
            counter[name] += 1
            return function(*args, **keywords)

        monkeypatch.setattr(module, attribute, counted)

    count("builds", building, "relaxation")
    count("builds", catalog, "relaxation")
    count("steps", step, "_update")
    count("programs for bytes", counting, "_lower")
    count("traces for links", links, "Trace")
    return counter


@pytest.mark.release
@pytest.mark.parametrize("optimizer", ["sgd(0.1)", "sgd(0.1, momentum=0.9)"])
def test_a_run_builds_its_algorithm_once_after_the_check(optimizer, lab, calls):
    assert lab.run(optimizer=optimizer, **SMALL)[0] == 0
    # A simulated step is traced for its types, under vmap, and for separate devices.
    assert calls == {
        "builds": 2,
        "steps": 3,
        "programs for bytes": 1,
        "traces for links": 1,
    }


@pytest.fixture
def cache(lab, monkeypatch):
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(lab.root / "cache"))
    monkeypatch.setattr(disk_cache.loaded_programs, "uses_own_folder", lambda: True)
    monkeypatch.setattr(_version, "IMPORTED_AT", float("inf"))
    return lab.root / "cache" / "costs"


def costs(lab, output, algorithm: object = "local_sgd(local_steps=4)", **fields):
    fields = SMALL | {"algorithms": [algorithm]} | fields
    assert lab.run(output=output, **fields)[0] == 0
    (path,) = (lab.root / output).glob("*/*/summary.json")
    summary = json.loads(path.read_text())
    words = "wire", "link", "rounds", "epochs", "timetable"
    return {k: x for k, x in summary.items() if any(word in k for word in words)}


@pytest.mark.release
def test_another_rate_reads_the_costs_and_another_method_counts(lab, calls, cache):
    first = costs(lab, "first")
    assert costs(lab, "second", optimizer="sgd(0.05, momentum=0.9)") == first
    assert first["rounds"] == 5
    assert calls["programs for bytes"] == calls["traces for links"] == 1

    (entry,) = cache.iterdir()
    entry.write_text(entry.read_text().replace('"parts": 1', '"parts": 7'))
    assert costs(lab, "damaged") == first
    assert calls["programs for bytes"] == 2
    assert costs(lab, "other", "local_sgd(local_steps=5)")["rounds"] == 4


def test_no_costs_are_kept_after_an_edit_of_the_library(lab, cache, monkeypatch):
    monkeypatch.setattr(_version, "IMPORTED_AT", 0.0)
    assert costs(lab, "runs")["rounds"] == 5
    assert not cache.exists()


def test_no_costs_are_kept_for_a_graph_in_a_file(lab, cache):
    graph = lab.root / "graph.csv"
    graph.write_text("0.5,0.5\n0.5,0.5\n")
    assert costs(lab, "runs", {"name": "decentralized", "topology": str(graph)})["wire"]
    assert not cache.exists()
