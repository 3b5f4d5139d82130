"""Costs in loss are interpolated between published runs, and say when they are not."""

import csv
import importlib
import math
from pathlib import Path

import pytest

from bagua_jax.experiments._advice import losses
from bagua_jax.experiments._advice.losses import Published, estimate

ROOT = Path(__file__).parents[2]


def test_each_row_has_a_source_and_its_percent_follows_from_its_losses():
    file = Path(losses.__file__).with_name("published_losses.csv")
    rows = [*csv.DictReader(file.read_text("utf-8").splitlines())]
    assert (len(rows), sum("plot" in row["read_from"] for row in rows)) == (174, 40)
    assert all(row["address"] and row["table"] and row["seen_where"] for row in rows)
    for row in rows:
        if row["loss"] and row["baseline_loss"]:
            percent = 100 * (float(row["loss"]) / float(row["baseline_loss"]) - 1)
            assert float(row["percent_above_baseline"]) == pytest.approx(
                percent, abs=0.02
            )


def test_a_power_law_is_recovered_between_and_beyond_its_rows():
    def law(size, workers, steps):
        return 9 * size**-0.1 * workers**0.4 * steps**0.2 - 2

    places = [(n, m, h) for n in (1e8, 1e9) for m in (2, 8) for h in (10, 100)]
    rows = [Published("a", "", "diloco", *at, law(*at)) for at in places]
    inside, beyond = (estimate("diloco", 3e8, m, 30, rows) for m in (4, 32))
    assert inside.likely == inside.charged == pytest.approx(law(3e8, 4, 30))
    assert beyond.likely == pytest.approx(law(3e8, 32, 30))
    assert (inside.basis, beyond.basis) == ("papers", "extrapolated")
    assert beyond.charged == beyond.high > beyond.likely + 1
    # A larger model than any is not promised a smaller cost.
    assert estimate("diloco", 1e11, 4, 30, rows).likely == pytest.approx(
        law(1e9, 4, 30)
    )


@pytest.mark.parametrize("method", losses.LOCAL_STEPS)
@pytest.mark.parametrize("size", [1e3, 5e7, 3e8, 2e9, 4e11])
def test_more_workers_cost_more(method, size):
    costs = [estimate(method, size, 2**k, 30) for k in range(1, 11)]
    assert all(x.low < x.likely < x.high < math.inf for x in costs)
    assert [x.likely for x in costs] == sorted(x.likely for x in costs)
    assert "extrapolated from" in costs[-1].evidence


@pytest.mark.release_except("3000000000.0-diloco")
@pytest.mark.parametrize("method", losses.LOCAL_STEPS)
@pytest.mark.parametrize("size", [1e3, 1.5e8, 1e9, 3e9, 4e11])
def test_more_local_steps_never_cost_less(method, size):
    steps = 1, 5, 29, 30, 31, 50, 99, 100, 101, 250, 500, 10_000
    for workers in 2, 3, 8, 64:
        costs = [estimate(method, size, workers, h) for h in steps]
        for own in zip(*((*x[:3], x.charged) for x in costs), strict=True):
            assert list(own) == sorted(own)
        assert costs[-1].charged > costs[3].charged + 1


def test_runs_of_unlike_settings_are_left_out():
    papers = {x.paper for x in losses.published() if x.method in losses.LOCAL_STEPS}
    assert papers == {"Scaling Laws for DiLoCo", "Streaming DiLoCo", "MuLoCo"}
    at = [x for x in losses.published() if (x.parameters, x.local_steps) == (1e9, 100)]
    assert len(at) == 4  # two data sets with 25 tokens per parameter, 2 and 4 workers


def test_the_page_has_the_errors_of_each_paper_left_out(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    program = importlib.import_module("benchmarks.published_losses")
    page = ROOT / "experiments" / "findings" / "published_losses.md"
    assert program.table() in page.read_text("utf-8")
    for method, cost in program.OURS.items():
        row = page.with_name("side_by_side.md").read_text("utf-8")
        assert (
            f"| {cost:+}% |" in row.partition(f"| `{method.split('_')[0]}` |")[2][:40]
        )
