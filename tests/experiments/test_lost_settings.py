"""No method is weakened in silence, and the command tells what a docstring knows."""

import re
import sys
import warnings
from pathlib import Path

import pytest
from pages import Page

from bagua_jax import aggregators, algorithms
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli
from bagua_jax.experiments._advice.catalog import manual
from bagua_jax.experiments._cli import sweep, tune
from bagua_jax.experiments._config import names
from bagua_jax.experiments._reports.quality import direction, stalled
from bagua_jax.experiments._setup import catalog, examples, optimizers
from bagua_jax.experiments.runs.finished import Finished

BASE = {"experiment": "e", "task": "quadratic", "workers": 4}


def experiment(entry, **fields) -> config.ExperimentConfig:
    return config.parse_experiment(BASE | {"algorithms": [entry]} | fields)


@pytest.fixture
def check(lab):
    """Return a function that checks a config, and gives the command's warnings."""

    def check(command, *flags, **fields):
        path = lab.config(output=str(lab.root), where="simulate", **fields)
        with warnings.catch_warnings(action="always"):
            status, _, err = lab.main(command, path, *flags, "--check")
        assert status == 0, err
        return err

    return check


# --- a second momentum ---

WITH_MOMENTUM = [
    name
    for name, entry in algorithms.REGISTRY.items()
    if not entry.is_optimizer and "momentum" in catalog.parameters(name)
]


@pytest.mark.parametrize("name", WITH_MOMENTUM)
def test_a_method_with_its_own_momentum_refuses_a_second_one(name):
    entry = config.read_yaml(examples._as_entry(name))
    with pytest.raises(config.ConfigError, match="on top of .* 0.8.*`momentum: 0`"):
        catalog.resolve(experiment(entry, optimizer={"momentum": 0.8}))
    catalog.resolve(experiment(entry, optimizer={"momentum": 0}))


def test_the_momentum_of_adam_counts_but_a_method_may_have_none():
    with pytest.raises(config.ConfigError, match=r"b1 of 0.9.*--optimizer.b1 0\."):
        catalog.resolve(experiment("dgc", optimizer="adam(0.01)"))
    catalog.resolve(experiment("dgc", optimizer="adam(0.01, b1=0)"))
    catalog.resolve(experiment("dgc(momentum=0)", optimizer={"momentum": 0.9}))


def test_the_momentum_of_a_custom_optimizer_counts():
    with pytest.raises(config.ConfigError, match="dgc: its momentum comes on top"):
        catalog.resolve(experiment("dgc", optimizer="any_optimizer:apply_if_finite"))


# --- an entry's optimizer ---


@pytest.mark.parametrize(
    ("shared", "own", "meant"),
    [
        ("sgd(0.01)", {"momentum": 0.5}, "sgd(0.01, momentum=0.5)"),
        ("sgd(cosine(0.02))", "lion", "lion(cosine(0.02))"),
        ("adam(0.001, b1=0.8)", {"learning_rate": 0.1}, "adam(0.1, b1=0.8)"),
        ("adam(0.001, b1=0.8)", "adam(0.1)", "adam(0.1)"),
        ("adam(0.001)", {"name": "sgd", "momentum": 0.5}, "sgd(0.001, momentum=0.5)"),
        ("sgd(0.01, momentum=0.9)", {"momentum": None}, "sgd(0.01)"),
        (
            "sgd(0.01, weight_decay=1e-5)",
            {"momentum": 0.5},
            "sgd(0.01, weight_decay=1e-5, momentum=0.5)",
        ),
    ],
)
def test_an_entry_takes_what_it_leaves_out_from_the_experiment(shared, own, meant):
    whole = experiment({"name": "bytegrad", "optimizer": own}, optimizer=shared)
    for each in whole, config.parse_experiment(config.read_yaml(config.dump(whole))):
        run = catalog.written_out(each.algorithms[0], each)
        assert run.optimizer == experiment("bytegrad", optimizer=meant).optimizer


def test_flags_and_grids_reach_an_entrys_optimizer_without_a_name(lab):
    entry = {"name": "bytegrad", "optimizer": {"b2": 0.5}}
    path = lab.config(optimizer="adam(0.01)", algorithms=[entry])

    def used(*flags):
        runs = sweep.runs_of(cli.parse(["sweep", path, *flags]))
        return [[*run.identity["optimizer"].values()] for run in runs]

    assert used("--optimizer.name", "lion", "--grid", "seed=0") == [["lion", 0.01, 0.5]]
    assert used("--grid", "optimizer.b1=0", "optimizer.learning_rate=1,2") == [
        ["adam", 1, 0, 0.5],
        ["adam", 2, 0, 0.5],
    ]
    assert used("--grid", "algorithms.bytegrad.optimizer.b2=0") == [["adam", 0.01, 0]]


def test_an_outer_optimizer_without_a_name_is_not_taken_for_plain_sgd():
    entry = {"name": "diloco", "local_steps": 2}
    outer = {"learning_rate": 0.5}
    with pytest.raises(config.ConfigError, match=r"outer_optimizer: .*`name: sgd`"):
        catalog.resolve(experiment(entry | {"outer_optimizer": outer}))
    catalog.resolve(experiment(entry | {"outer_optimizer": outer | {"name": "sgd"}}))


def test_the_manuals_decreasing_rate_is_a_over_t_plus_b(tmp_path, monkeypatch):
    code, text = map(Page("docs/configs.md").code, ["rates.py", "decreasing-rate"])
    (tmp_path / "rates.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        (run,) = catalog.resolve(config.parse_experiment(config.read_yaml(text)))
        rate = optimizers.rate(catalog.learning_rate(run), run.steps, "rate")
    finally:
        sys.modules.pop("rates", None)
    assert callable(rate)
    assert [rate(0), rate(360)] == pytest.approx([2 / 0.01 / 640, 2 / 0.01 / 1000])


# --- a run that has not learned ---


def ended(**curves) -> Finished:
    steps = enumerate(zip(*curves.values(), strict=True))
    names = ["train/loss" if x == "train" else f"eval/{x}" for x in curves]
    records = [{"step": k, **dict(zip(names, x, strict=True))} for k, x in steps]
    return Finished(Path(), {}, records[-1], records, [], None)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("curves", "said"),
    [
        ({"accuracy": [0.11, 0.43, 0.097]}, "no better.*9.7%, first 11.0%.*in between"),
        ({"accuracy": [0.08, 0.9, 0.1]}, "hardly better.*in between"),
        ({"accuracy": [0.08, 0.1], "loss": [2.3, 2.31]}, "hardly better.*another"),
        ({"accuracy": [0.08, 0.1], "loss": [2.3, 2.2]}, "^$"),
        ({"accuracy": [0.95, 0.97], "loss": [0.1, 0.2]}, "^$"),
        ({"distance_to_optimum": [3.0, 3.0]}, "no better.*distance to optimum 3"),
        ({"distance_to_optimum": [3.0, 0.1, 0.2]}, "^$"),
        ({"score": [1.0, 5.0], "train": [2.0, 1.0]}, "^$"),
        ({"score": [5.0, 1.0], "train": [2.0, 2.0]}, "no better.*training loss 2"),
    ],
)
def test_a_run_is_judged_by_a_metric_of_known_direction(curves, said):
    assert re.search(said, stalled.describe(ended(**curves)))


def test_a_stated_direction_counts():
    run = ended(score=[1.0, 5.0], train=[2.0, 1.0])
    assert stalled.describe(run, direction.stated("eval/score", "lower"))


def test_a_run_without_progress_says_so_unless_a_claim_expects_it(lab):
    still = {"where": "simulate", "steps": 2, "optimizer": "sgd(1e-30)"}
    status, _, err = lab.run(**still)
    assert status == 0 and "gradient_allreduce ended no better than it began" in err
    claim = "gradient_allreduce.eval/distance_to_optimum > 1"
    status, _, err = lab.run(claims=[claim], **still)
    assert status == 0 and not err


# --- tune ---


def starts(entry, given, proposed, **fields):
    found = tune._starts(experiment(entry, **fields), given, proposed, lambda run: None)  # type: ignore[arg-type]
    return [[*start.chosen.values()] for start in found]


def test_tune_keeps_the_users_values_that_warn_and_drops_its_own():
    entry = {"name": "ef_sgd", "label": "a"}
    proposed = {"algorithms.a.compressor": ["topk(0.5)", "threshold(0.1)"]}
    with pytest.warns(UserWarning, match="momentum follows the error") as said:
        found = starts(entry, {"optimizer.momentum": "0,0.9"}, proposed)
    assert found == [["topk(0.5)", 0], ["topk(0.5)", 0.9]] and len(said) == 1
    with pytest.warns(UserWarning, match="unsafe=True turns this warning off"):
        assert len(starts(entry, proposed, {})) == 2


def test_tune_names_a_value_that_it_cannot_try():
    with pytest.warns(UserWarning, match=r"cannot try algorithms.dgc.ratio=2: .*ratio"):
        assert starts("dgc", {"algorithms.dgc.ratio": "0.5,2"}, {}) == [[0.5]]
    with pytest.raises(config.ConfigError, match="ratio"):
        starts("dgc", {"algorithms.dgc.ratio": "2,3"}, {})


# --- list, and the refusal of a missing argument ---


def test_list_has_the_source_and_the_differences_of_each_docstring():
    for name, entry in algorithms.REGISTRY.items():
        doc = entry.factory.__doc__ or ""
        facts = dict(manual._sections(entry.factory))
        assert ("\nReferences:" in doc) == ("source" in facts), name
        for number in re.findall(r"\d{4}\.\d{5}", doc.partition("\nReferences:")[2]):
            assert number in facts["source"], name
        for title in re.findall(r"^(Differences from [\w ]+):", doc, re.MULTILINE):
            assert facts[title.lower()], name
        assert not re.search(r"\\|:math:|``|>>>", "".join(facts.values())), name


def test_list_prints_them_and_the_price_of_a_threshold(lab):
    out = " ".join(lab.main("list", "dgc")[1].split())
    assert "The ratio has no warm-up" in out and "source: Lin et al." in out
    assert f"in a config: {examples._as_entry('dgc')}" in out
    assert "pays for its capacity" in lab.main("list", "threshold")[1]


def test_the_refusal_of_a_missing_argument_has_an_entry_that_works():
    refused = 0
    for name in algorithms.REGISTRY:
        whole = experiment(name)
        try:
            catalog.written_out(whole.algorithms[0], whole)
        except config.ConfigError as error:
            refused += 1
            example = examples._as_entry(name)
            assert f"For example, write {example}." in str(error)
            whole = experiment(config.read_yaml(example))
            catalog.written_out(whole.algorithms[0], whole)
    assert refused > 30
    with pytest.raises(config.ConfigError, match=r"\{name: fedprox, proximal: 0.01\}"):
        catalog.resolve(experiment("fedprox", local_epochs=1, rounds=2))


def test_every_default_that_list_prints_can_be_pasted():
    def pasted(name, kind):
        (found,) = (x for x in manual.look_up(name) if x.kind == kind)
        known = [(k, x) for k, x, _ in found.arguments if x not in ("", "built in")]
        return {k: config.read_yaml(x) for k, x in known}

    for name in aggregators.REGISTRY:
        call = {"name": name} | pasted(name, "aggregators")
        names.build(call, aggregators.REGISTRY, "", "", aggregators.Aggregator)
    for name in "streaming_diloco", "cocktail_sgd":
        entry = pasted(name, "algorithms") | config.read_yaml(examples._as_entry(name))
        catalog.resolve(experiment(entry))
    for name in "muon", "prodigy", "dog", "adopt":
        fields = {"name": name} | pasted(name, "optimizers") | {"learning_rate": 0.1}
        catalog.resolve(experiment("gradient_allreduce", optimizer=fields))
    optimizers.rate(
        {"name": "step_decay", "peak": 1} | pasted("step_decay", "schedules"), 9, ""
    )


def test_calls_in_the_texts_of_list_are_those_of_configs():
    def text(name):
        (found,) = (x for x in manual.look_up(name) if x.kind == "algorithms")
        return " ".join([found.text, *(row[2] for row in found.arguments)])

    assert " ring(self_weight=0.9)" in text("moniqua")
    assert " median()" in text("compressed_mean")
    assert "Memory(decay=0.9)" in text("diloco")
    entry = {"name": "compressed_mean", "compressor": "sign(l1)", "plan": "all_gather"}
    call, mapping = (
        catalog.resolve(experiment(entry | {"memory": memory}))
        for memory in ("Memory(decay=0.9)", {"decay": 0.9})
    )
    assert call == mapping


def test_list_has_aggregators_and_calls_no_selection_valid(lab):
    assert "centered_clip" in lab.main("list", "aggregators")[1]
    assert "trimmed_mean, of aggregators" in lab.main("list", "trimmed_mean")[1]
    status, _, err = lab.main("list", "trimed_mean")
    assert status == 2 and "did you mean 'trimmed_mean'" in err and "Valid" not in err
