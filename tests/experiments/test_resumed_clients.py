"""After ``resume_from``, the state of each client stays with its samples."""

from pathlib import Path

import numpy as np
import pytest

from bagua_jax import experiments
from bagua_jax.experiments import ConfigError
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.experiments._setup.data.feed import feed

HEADS = {"name": "fedavg", "personal": "Dense_1", "local_steps": 2}
SCAFFOLD = {"name": "scaffold", "local_steps": 2}
_drawn = np.random.default_rng(0)


def dealt(data, workers, seed):
    order = np.random.default_rng(seed).permutation(len(data.labels))
    return np.array_split(order, workers)


def dealt_without_seed(data, workers, seed):
    return dealt(data, workers, _drawn.integers(2**32))


@pytest.fixture
def train(lab, monkeypatch):
    monkeypatch.chdir(lab.root)
    write_sites("a", "b", "c")

    def train(entry, sharding, ancestor=None, **fields):
        config = {"experiment": "e", "task": "table(path=t.csv, clients=site)"}
        config |= {"workers": 3, "steps": 2, "batch_size": 4, "sharding": sharding}
        config |= {"eval_workers": False}
        config |= {"resume_from": str(ancestor.folder)} if ancestor else {}
        return experiments.run(
            config | {"algorithms": [entry]}, figures=False, **fields
        )[0]

    return train


def write_sites(*names: str, rows: int = 150) -> None:
    values = np.random.default_rng(0).normal(size=rows)
    lines = (f"{names[k % 3]},{x:.3f},{k % 5}" for k, x in enumerate(values))
    Path("t.csv").write_text("\n".join(["site,x,y", *lines]))


def samples_of(run) -> list[list[int]]:
    """List each worker's samples, as the training has fed them."""
    members = feed(run.run, inputs.data_of(run.run)).members
    for own, rows in zip(members, run.clients(), strict=True):
        np.testing.assert_array_equal(
            inputs.data_of(run.run).train["x"][own], rows["x"]
        )
    return [own.tolist() for own in members]


KEPT = {
    "heads": (HEADS, "shards(2)"),
    "alone": ({"name": "local_only", "local_steps": 2}, "iid"),
    "controls": (SCAFFOLD, "dirichlet(0.3)"),
    "shifts": ({"name": "diana", "compressor": "randk(0.5)"}, "dirichlet_classes(5)"),
    "residuals": ({"name": "ef_sgd", "compressor": "topk(0.5)"}, "label"),
    "custom": (SCAFFOLD, f"{__name__}:dealt"),
}


@pytest.mark.release_except("controls")
@pytest.mark.parametrize("case", KEPT)
def test_descendants_with_other_seeds_keep_the_partition(case, train):
    first = train(*KEPT[case], seed=1)
    child = train(*KEPT[case], first)
    grandchild = train(*KEPT[case], child, seed=2)
    expected = samples_of(first)
    assert samples_of(child) == expected
    first.folder.rename("moved")  # a run that has begun needs no ancestor for that
    assert samples_of(child) == samples_of(grandchild) == expected


@pytest.mark.release
@pytest.mark.parametrize("change", ["sharding", "draw", "order"])
def test_another_partition_is_refused(change, train):
    entry, before, after = {
        "sharding": (SCAFFOLD, "label", "iid"),
        "draw": (SCAFFOLD, *[f"{__name__}:dealt_without_seed"] * 2),
        "order": (HEADS, "natural", "natural"),
    }[change]
    first = train(entry, before)
    if change == "order":
        write_sites("z", "b", "c")
    with pytest.raises(ConfigError, match="would get other samples"):
        train(entry, after, first, reuse=True)


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:.*data are not those of its ancestor")
def test_other_samples_are_accepted_if_no_state_changes_hands(train):
    assert train("gradient_allreduce", "iid", train("gradient_allreduce", "label"))
    first = train(HEADS, "natural")
    write_sites("a", "b", "c", rows=180)
    assert train(HEADS, "natural", first, reuse=True)
