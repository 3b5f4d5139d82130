"""An unchanged copy of an algorithm's file is run exactly like the original."""

import inspect
import shutil
import sys

import pytest

from bagua_jax.algorithms import REGISTRY
from bagua_jax.entries import Entry
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import load
from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.experiments._costs import communication_rounds
from bagua_jax.experiments._reports.time_and_bytes import clock
from bagua_jax.experiments._setup import catalog

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # of so short a run

OURS = [name for name in REGISTRY if ":" not in name]
SHORT = {
    "local_steps": 4,
    "warmup_steps": 2,
    "fragments": 2,
    "staleness": 1,
    "periods": {2: 2, 4: None},
}
RATE = "cosine(0.05, end=0.005)"
SAMPLED = {"participation": 2}
EPOCHS = SAMPLED | {
    "local_epochs": 1,
    "rounds": 4,
    "sharding": "dirichlet_classes(1.0)",
    "batch_size": 128,
}


@pytest.fixture(autouse=True)
def forget_the_copies():
    yield
    for name in [name for name in REGISTRY if name.startswith("copy_of_")]:
        del REGISTRY[name]
        sys.modules.pop(name.partition(":")[0], None)


def with_a_copy(lab, monkeypatch, name, fields):
    """Return the fields of a config that has an algorithm and its copy."""
    module = f"copy_of_{name}"
    source = inspect.getfile(inspect.unwrap(REGISTRY[name].factory))
    shutil.copy(source, lab.root / f"{module}.py")
    monkeypatch.syspath_prepend(lab.root)
    parameters = catalog.parameters(name)
    options = {k: SHORT.get(k, x) for k, x in survey.FIRST[name].options.items()}
    given = {"learning_rate": RATE, "local_steps": 1 if "local_epochs" in fields else 4}
    given["outer_optimizer"] = {"name": "sgd", "learning_rate": "cosine(1.0)"}
    options |= {k: x for k, x in given.items() if k in parameters}
    for supplied in REGISTRY[name]._declared.takes:
        options.pop(supplied, None)
    algorithms = [
        options | {"name": name, "label": "original"},
        options | {"name": f"{module}:{name}", "label": "copy"},
    ]
    late = options | {"staleness": 1}
    assert clock.delay(f"{module}:{name}", late) == clock.delay(name, late)
    return fields | {
        "task": "digits",
        "where": "simulate",
        "optimizer": {"learning_rate": RATE},
        "algorithms": algorithms,
    }


def compare(lab, monkeypatch, name, fields):
    status, _, complaint = lab.run(**with_a_copy(lab, monkeypatch, name, fields))
    assert status == 0, complaint
    assert lab.lines("copy") == lab.lines("original")
    assert lab.state("copy") == lab.state("original")
    copy, original = load(lab.root / "runs")
    for key in copy.summary.keys() - {
        "label",
        "algorithm",
        "is_optimizer",  # stored only for a user's algorithm
        "time/steps_per_s",
        "link_parts",
    }:
        assert copy.summary[key] == original.summary[key], key
    assert communication_rounds.per_step(copy, 0) == communication_rounds.per_step(
        original, 0
    )


def declared(name):
    """Return what the ``@algorithm`` of an algorithm says, without its functions."""
    entry = REGISTRY[name]
    fields = vars(entry._declared) | {"late": entry.late, "by_leaf": entry.by_leaf}
    plain = Entry(print, "gradient")
    defaults = vars(plain._declared) | vars(plain)
    keywords = {key for key, value in fields.items() if value != defaults[key]}
    return keywords | {entry.placement, entry.family, *entry._declared.takes}


def one_for_each_keyword():
    first_with = {word: name for name in reversed(OURS) for word in declared(name)}
    return sorted(set(first_with.values()))


@pytest.mark.parametrize("name", OURS)
def test_a_copy_gets_the_arguments_of_its_original(lab, monkeypatch, name):
    experiment = config.load(lab.config(**with_a_copy(lab, monkeypatch, name, {})))
    original, copy = (catalog.written_out(x, experiment) for x in experiment.algorithms)
    assert copy.algorithm.arguments == original.algorithm.arguments
    assert copy.optimizer == original.optimizer
    assert catalog.round_steps(copy) == catalog.round_steps(original)
    assert declared(copy.algorithm.name) == declared(name)


@pytest.mark.release
@pytest.mark.parametrize("name", one_for_each_keyword())
def test_a_copy_has_the_curves_and_bytes_of_its_original(lab, monkeypatch, name):
    compare(lab, monkeypatch, name, {})


@pytest.mark.release_except("scaffold")
@pytest.mark.parametrize("name", [x for x in OURS if REGISTRY[x].sampling])
def test_a_copy_is_sampled_like_its_original(lab, monkeypatch, name):
    compare(lab, monkeypatch, name, SAMPLED)


@pytest.mark.release
@pytest.mark.parametrize(
    "name", ["scaffold", "local_sgd", "diloco", "slowmo", "sparse_loco"]
)
def test_a_copy_takes_local_epochs_like_its_original(lab, monkeypatch, name):
    weighting = "equal" if name == "sparse_loco" else None
    compare(lab, monkeypatch, name, EPOCHS | {"weighting": weighting})
