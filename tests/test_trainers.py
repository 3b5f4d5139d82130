"""Run the small trainers of `make trainers`, and check its tools and its page."""

import importlib
import json
import math
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
RESULTS = json.loads((ROOT / "benchmarks/results/trainers.json").read_text())


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    return lambda name: importlib.import_module(f"benchmarks.trainers.{name}")


@pytest.mark.release
@pytest.mark.parametrize(
    ("driver", "table", "name"),
    [
        ("linen", "exchange", "flax linen, FSDP"),
        ("nnx", "exchange", "flax NNX, LoRA"),
        ("equinox", "exchange", "Equinox, 2 micro-batches"),
        ("linen", "local", "flax linen"),
    ],
)
def test_a_trainer_keeps_its_losses_sends_less_and_resumes(
    load, tmp_path, driver, table, name
):
    for module in "orbax.checkpoint", {"equinox": driver}.get(driver, f"flax.{driver}"):
        pytest.importorskip(module, exc_type=ImportError)
    [case] = [x for x in getattr(load(f"in_{driver}"), table.upper()) if x.name == name]
    row = getattr(load("measure"), f"{table}_row")(case, tmp_path)
    assert load("tables").faults(row) == []
    assert row["losses"][-1] < 0.99 * row["losses"][0]
    assert row["edits"] == len(case.edits)


@pytest.mark.release
def test_a_trainer_runs_with_one_row_for_each_device(load, tmp_path):
    for module in "orbax.checkpoint", "flax.nnx":
        pytest.importorskip(module, exc_type=ImportError)
    log = tmp_path / "log"
    rows, finished = load("__main__").measure(sys.executable, "nnx", "one_row", log)
    assert finished, log.read_text()
    assert [(row["rows"], load("tables").faults(row)) for row in rows] == [(1, [])]


def double(x):
    return 2 * x


def test_an_edit_applies_for_a_while_and_fails_loudly(load):
    edits, this = load("edits"), sys.modules[__name__]
    with edits.edited([edits.Edit(this, "double", "2 *", "factor *")], {"factor": 3}):
        assert double(1) == 3
    assert double(1) == 2 and not hasattr(this, "factor")
    for old, names, message in (
        ("3 *", {}, "found it 0 times"),
        ("x", {}, "found it 2 times"),
        ("2 *", {"json": None}, r"already has \['json'\]"),
    ):
        with pytest.raises(ValueError, match=message):
            with edits.edited([edits.Edit(this, "double", old, "")], names):
                pass


@pytest.mark.parametrize(
    ("table", "key", "value"),
    [
        ("exchange", "exact_error", 1e-3),
        ("exchange", "compressed_error", math.nan),
        ("exchange", "bytes", 1e9),
        ("exchange", "resume_error", 1e-7),
        ("exchange", "warnings", ["not compressed"]),
        ("local", "loop_error", 1e-3),
        ("one_row", "loop_error", 1e-3),
        ("local", "rival_error", 1e-3),
        ("local", "bytes_outside_exchanges", 1e5),
    ],
)
def test_a_row_that_misses_a_limit_is_a_fault(load, table, key, value):
    faults, row = load("tables").faults, RESULTS[table]["linen"][0]
    assert faults(row) == [] and len(faults(row | {key: value})) == 1


@pytest.mark.parametrize(
    "change", [{"state_share": 1.0}, {"lost_feedback": True}, {"losses": [5.0, 4.9]}]
)
def test_powersgd_must_keep_sharded_feedback_and_learn(load, change):
    [row] = [x for x in RESULTS["exchange"]["maxtext"] if "shards" in x]
    faults = load("tables").faults
    assert faults(row) == [] and len(faults(row | change)) == 1


@pytest.mark.parametrize("table", ["exchange", "local", "one_row"])
def test_the_page_shows_the_results_of_all_trainers(load, table):
    assert RESULTS[table].keys() == load("__main__").ENVIRONMENTS.keys()
    page = (ROOT / "benchmarks/trainers/README.md").read_text("utf-8")
    assert load("tables").markdown(table, RESULTS[table]) in page


def test_a_new_result_replaces_only_its_trainers_rows(load, tmp_path):
    save, file = load("__main__").save, tmp_path / "new" / "trainers.json"
    for name, rows in ("keras", [1]), ("maxtext", [2]), ("keras", [3]):
        save(file, "local", name, rows)
    assert [*json.loads(file.read_text())["local"].items()] == [
        ("maxtext", [2]),
        ("keras", [3]),
    ]
