"""The times on a clock's link, by hand; and the baseline that has no link."""

import json
import sys
from pathlib import Path

import numpy as np
import pytest

from bagua_jax import experiments, network, topologies
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments import _config as config
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._costs import clock
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.data import inputs, partitions
from bagua_jax.experiments._train import member
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.runs import _fields

SGD = "gradient_allreduce"
FIELDS = {
    "experiment": "links",
    "task": "libsvm(l2=0.01)",
    "workers": 4,
    "batch_size": 8,
    "steps": 4,
    "step_seconds": 1,
    "link": "10kbit@100ms",
}
LATENCY = 0.1
RATE = 10_000 / 8 * 1448 / 1538  # bytes of payload per second
MODEL = 64 * 4 / RATE  # seconds of one model


@pytest.fixture(autouse=True)
def own_methods(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parent)
    yield
    sys.modules.pop("link_methods", None)
    for name in [name for name in REGISTRY if name.startswith("link_methods:")]:
        del REGISTRY[name]


def fields_of(entry, **changes):
    fields = FIELDS | {"algorithms": [entry]} | changes
    return {name: x for name, x in fields.items() if x is not None}


def seconds(entry, **changes):
    (run,) = clock.resolve(config.parse_experiment(fields_of(entry, **changes)))
    return run._timeline.seconds


def gossip(topology):
    return {"name": "decentralized", "topology": topology}


TWO_MEANS = "link_methods:two_means"
EPOCHS = {"local_epochs": 1, "batch_size": "full", "steps": None, "rounds": 4}
BACKUP = {"wait": {"first": 3, "max_staleness": 0}}
# The entry, the config's fields, and the latencies and models that a step pays.
STEPS = {
    "mean": (SGD, {}, 2, 2),
    "star": (gossip("star"), {}, 1, 3),
    "complete": (gossip("complete"), {}, 2, 2),
    "pair": (gossip("complete"), {"workers": 2}, 1, 1),
    "tree": ("relay_sgd(topology=binary_tree)", {"workers": 7}, 1, 3),
    "directed": (
        "stochastic_gradient_push(topology=static_exponential)",
        {},
        1,
        65 / 32,
    ),
    "groups": ({"name": "hierarchical_averaging", "periods": {1: 2, 2: 4}}, {}, 2, 2),
    "two means": (TWO_MEANS, {}, 4, 4),
    "two means, sampled": (TWO_MEANS, {"participation": 2}, 4, 4),
    "two means, one client": (TWO_MEANS, {"participation": 1}, 4, 4),
    "two means, epochs": ("link_methods:two_models", EPOCHS, 4, 4),
    "own star, twice": ("link_methods:star", {}, 2, 6),
    "own star and mean": ("link_methods:star(then_mean=true)", {}, 3, 5),
    "backup, signs": ({"name": "signum", "learning_rate": 1} | BACKUP, {}, 2, 24 / 256),
    "alone": (SGD, {"workers": 1, "slowdown": "stragglers(2, 10)"}, 0, 0),
    "alone, epochs": ("fedavg", EPOCHS | {"workers": 1, "link": "geo"}, 0, 0),
}


@pytest.mark.release_except("star", "two means", "two means, sampled", "alone")
@pytest.mark.parametrize("name", STEPS)
def test_a_step_pays_the_busiest_link_and_each_latency(name):
    entry, fields, latencies, models = STEPS[name]
    step = 1 + latencies * LATENCY + models * MODEL
    assert seconds(entry, **fields) == pytest.approx(step * np.arange(5))


def test_a_changing_graph_pays_for_each_of_its_steps():
    star, ring, pair = (1 + LATENCY + models * MODEL for models in (3, 2, 1))
    found = np.diff(seconds("link_methods:changing"))
    assert found == pytest.approx([star, ring, pair, star])


def test_a_link_and_a_network_agree_on_messages_between_pairs():
    graph = topologies.one_peer_exponential(4)
    predicted = network.gossip(network.preset("wan", 4), 256, graph).seconds
    found = seconds(gossip("shift_one"), link="wan")
    assert found[-1] == pytest.approx(4 * (1 + predicted), abs=1e-8)


def test_a_slow_link_makes_a_long_run_short():
    fields = {"step_seconds": "1ms", "link": "10kbit@25s", "seconds": 3600}
    found = seconds(SGD, steps=None, **fields)
    assert len(found) - 1 == 3600 // (0.001 + 50 + 2 * MODEL)


def test_a_long_timeline_is_that_of_its_steps(monkeypatch):
    fields = {"step_seconds": "1ms+1ms", "link": "10kbit@1s"}
    monkeypatch.setattr("bagua_jax.experiments._costs.clock.peers._SAMPLE", 7)
    found = seconds(SGD, steps=None, seconds=3600, **fields)
    longer = seconds(SGD, steps=len(found), **fields)
    assert np.array_equal(found, longer[:-1]) and found[-1] <= 3600 < longer[-1]


BETWEEN = "between: {latency: 100 ms, bandwidth: 10 kbit/s}\n"
PLACES = "bandwidth: 10 kbit/s\nlatency: places.csv\n"


@pytest.mark.parametrize(
    ("text", "far", "workers", "refusal"),
    [
        (BETWEEN, [], 4, ""),
        (BETWEEN + "per_node: 2", [], 4, "write link: 0.01mbit@100ms"),
        (BETWEEN + "per_node: 2", [], 3, "must divide the 3 workers"),
        (PLACES, [100, 100], 4, ""),
        (PLACES, [100, 100, 100], 3, ""),
        (PLACES, [1, 1, 100], 3, "write link: 0.01mbit@100ms"),
    ],
    ids=["levels", "nodes", "odd nodes", "one pair", "equal places", "a far place"],
)
def test_all_workers_have_the_same_link(tmp_path, text, far, workers, refusal):
    table = np.maximum.outer(far, far) * (1 - np.eye(len(far)))
    rows = [["ms", *"ABC"[: len(far)]], *([x, *row] for x, row in zip("ABC", table))]  # noqa: B905
    lines = (",".join(map(str, row)) for row in rows)
    (tmp_path / "places.csv").write_text("\n".join(lines))
    (tmp_path / "lab.yaml").write_text(text)
    link = str(tmp_path / "lab.yaml")
    if refusal:
        with pytest.raises(ConfigError, match=refusal):
            seconds(SGD, link=link, workers=workers)
        link = "0.01mbit@100ms"
    found = seconds(SGD, link=link, workers=workers)
    assert found[1] == pytest.approx(1 + 2 * (LATENCY + MODEL))


@pytest.mark.parametrize(
    ("entry", "fields", "reason"),
    [
        (SGD, {"link": "geo"}, "the 4 workers different links"),
        (SGD, {"link": "fast", "workers": 1}, "unknown network"),
        (SGD, {"slowdown": "[1,2,3]"}, "returns the factors"),
        (
            {"name": "fedbuff", "local_steps": 10**9, "wait": {"first": 2}},
            {"steps": None, "seconds": 9},
            "Use fewer local steps",
        ),
        (
            {"name": SGD, "label": "a", "optimizer": "sgd(cosine(1, warmup_steps=50))"},
            {"steps": None, "seconds": 9},
            "steps of a in 9 seconds",
        ),
    ],
)
def test_a_refusal_names_its_cause(entry, fields, reason):
    with pytest.raises(ConfigError, match=reason):
        seconds(entry, **fields)


def test_the_arguments_of_a_slowdown_have_names():
    rows = _fields.opened(
        [{"slowdown": x} for x in ("stragglers(1, 8)", "lognormal(2)")]
    )
    assert (rows[0]["slowdown.factor"], rows[1]["slowdown.sigma"]) == (8, 2)


@pytest.mark.release
def test_an_interrupted_run_with_corrected_times_cannot_go_on(tmp_path, monkeypatch):
    fields = fields_of(SGD, workers=1, checkpoint_every=2, output=str(tmp_path))
    write = member.Member.write

    def with_other_times(self, records, *others):
        self.run._timeline.seconds[:] = 3 * np.arange(5)
        write(self, records, *others)

    with monkeypatch.context() as patch:
        patch.setattr(member.Member, "write", with_other_times)
        (old,) = experiments.run(fields, figures=False)
    (old.folder / "summary.json").unlink()
    facts = json.loads((old.folder / "environment.json").read_text())
    facts["versions"]["bagua-jax"] = "0.13.0"
    (old.folder / "environment.json").write_text(json.dumps(facts))
    with pytest.raises(RunError, match="times were corrected, so it cannot continue"):
        experiments.run(fields, figures=False, reuse=True)
    (new,) = experiments.run(fields, figures=False, overwrite=True)
    assert {x["clock/seconds"] for x in new.metrics} == {0, 1, 2, 3, 4}
    assert len([*tmp_path.glob("links/replaced/*")]) == 1


# --- the centralized baseline ---


def baseline(name, **changes):
    entry = {"name": name, "workers": 1}
    return fields_of(entry, **{"participation": 3} | changes)


@pytest.mark.parametrize(
    ("name", "fields", "sharding"),
    [
        (SGD, {"sharding": "link_methods:hundreds"}, "iid"),
        (SGD, {"sharding": "link_methods:quarters"}, "link_methods:quarters"),
        (SGD, {"sharding": "shards(2)", "weighting": "size"}, "shards(2)"),
        (SGD, {"task": "link_methods:owned", "sharding": "natural"}, "natural"),
        ("fedbuff", EPOCHS | {"participation": "cyclic(3)"}, "iid"),
    ],
)
def test_a_baseline_has_all_samples(name, fields, sharding):
    (run,) = catalog.resolve(config.parse_experiment(baseline(name, **fields)))
    data = inputs.data_of(run)
    (samples,) = partitions.split(run, data)
    assert sorted(samples) == [*range(len(data.labels))]
    assert (run.sharding, run.taking) == (sharding, 1)


def test_a_baseline_keeps_the_folder_of_its_separate_command():
    fields = {"participation": 0.5, "sharding": "label", "slowdown": "lognormal(1)"}
    separate = fields_of(SGD, workers=1, **fields)
    one, other = (
        catalog.resolve(config.parse_experiment(x))[0]
        for x in (baseline(SGD, **fields), separate)
    )
    assert one.folder == other.folder


def test_a_baseline_on_a_clock_takes_steps_instead_of_epochs():
    fields = baseline(SGD, local_epochs=2, steps=None, seconds=5)
    (run,) = clock.resolve(config.parse_experiment(fields))
    assert run._timeline.seconds.tolist() == [0, 1, 2, 3, 4, 5]


@pytest.mark.release
def test_a_baseline_in_rounds_is_plain_sgd(tmp_path):
    common = {"batch_size": "full", "optimizer": "sgd(0.3, momentum=0.9)"}
    common |= {"output": str(tmp_path)}
    in_rounds = baseline(SGD, local_epochs=2, steps=None, rounds=2, **common)
    (found,) = experiments.run(in_rounds, figures=False)
    (plain,) = experiments.run(fields_of(SGD, workers=1, **common), figures=False)
    np.testing.assert_allclose(found.model(), plain.model(), atol=1e-6)
    assert [found.summary[x] for x in ("rounds", "epochs", "clock/seconds")] == [
        2,
        4,
        4,
    ]


def test_data_that_cannot_be_pooled_cause_a_note(tmp_path, capsys):
    both = [SGD, {"name": SGD, "label": "single", "workers": 1}]
    fields = fields_of(SGD, task="quadratic", algorithms=both, output=str(tmp_path))
    experiments.run(fields, figures=False)
    assert "not train on the pooled data" in capsys.readouterr().out
