"""What a kept run hands out is true for today's file."""

from pathlib import Path

import numpy as np
import pytest

from bagua_jax import aggregators, experiments

HEIGHTS = np.random.default_rng(0).integers(150, 200, 60)
FIRST = {
    "header": "site,height,sex,size",
    "unit": 100,
    "offset": 0,
    "sites": ("A", "B"),
    "sexes": ("f", "m"),
    "sizes": ("0", "1"),
}
REGRESSION = {"sizes": ("0.5", "1.5")}
EDITS = {
    "unit": ({}, {"unit": 50}),
    "offset": ({}, {"offset": 4}),
    "sites": ({}, {"sites": ("Aachen", "Bonn")}),
    "classes": ({}, {"sizes": ("short", "tall")}),
    "categories": ({}, {"sexes": ("female", "male")}),
    "columns": ({}, {"header": "site,length,sex,kind"}),
    "unit of the label": (REGRESSION, {"sizes": ("0.25", "0.75")}),
}


def mean():
    """With a function of the user, the program and the data judge a stored run."""
    return aggregators.trimmed_mean(0)


def write(header, unit, offset, sites, sexes, sizes, end="") -> None:
    rows = (
        f"{sites[k % 2]},{cm / unit + offset:g},{sexes[k % 3 > 0]},"
        f"{sizes[int(cm > 175)]}"
        for k, cm in enumerate(HEIGHTS)
    )
    Path("people.csv").write_text("\n".join([header, *rows]) + end)


def train(**fields):
    config = {"experiment": "e", "workers": 2, "sharding": "natural", "steps": 1}
    config |= {"task": "table(path=people.csv, clients=site, layers=0)"}
    entry = {"name": "fedavg", "local_steps": 1, "aggregator": f"{__name__}:mean"}
    config |= {"batch_size": 4, "algorithms": [entry]}
    return experiments.run(config, figures=False, **fields)[0]


def handed_out(run) -> dict:
    metric = "accuracy" if "eval/accuracy" in run.summary else "loss"
    table = {name: x.tolist() for name, x in run.model("table").items()}
    return table | {"clients": [*run.clients(metric)]}


@pytest.mark.release_except("unit")
@pytest.mark.parametrize("edit", EDITS)
def test_a_repeated_command_describes_the_present_file(edit, lab, monkeypatch):
    monkeypatch.chdir(lab.root)
    before, after = EDITS[edit]
    write(**FIRST | before)
    old = handed_out(train())
    write(**FIRST | after)
    assert handed_out(train()) == handed_out(train(output="fresh")) != old


@pytest.mark.release
def test_an_edit_that_changes_nothing_keeps_the_run(lab, monkeypatch):
    monkeypatch.chdir(lab.root)
    write(**FIRST)
    first = train()
    write(**FIRST, end="\n\n")
    assert train().summary == first.summary
