"""What a config, its flags and its grid say is what runs."""

import contextlib
import dataclasses
import random
import re
import typing
import warnings

import numpy as np
import pytest
import yaml

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli, load, tasks
from bagua_jax.experiments._cli import tune
from bagua_jax.experiments._cli.lifecycle import flag_parser
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._setup import catalog, sweep

pytestmark = pytest.mark.quick

ADAMW = {"name": "adamw", "learning_rate": 0.01, "weight_decay": 0.1}
BASE = {"experiment": "e", "task": "quadratic", "optimizer": ADAMW}
TINY = {"where": "simulate", "workers": 2, "steps": 4}


def changed(entry, point):
    """Return the run of an algorithm labelled `a`, after a sweep has set fields."""
    if entry["name"] in ("diloco", "slowmo"):
        entry = entry | {"local_steps": 2}
    own = config.parse_experiment(BASE | {"algorithms": [entry | {"label": "a"}]})
    own = sweep.expand(own, point)
    return catalog.written_out(own.algorithms[0], own)


@pytest.mark.parametrize(
    ("point", "optimizer"),
    [
        ({"algorithms.a.optimizer.learning_rate": 0.3}, ADAMW | {"learning_rate": 0.3}),
        ({"algorithms.a.optimizer": {"b1": 0.5}}, ADAMW | {"b1": 0.5}),
        ({"optimizer": {"b1": 0.5}}, ADAMW | {"b1": 0.5}),
        (
            {"algorithms.a.optimizer.b1": 0.5, "optimizer.weight_decay": 0.2},
            ADAMW | {"b1": 0.5, "weight_decay": 0.2},
        ),
        ({"optimizer": "sgd(0.2)"}, {"name": "sgd", "learning_rate": 0.2}),
        (
            {
                "optimizer.learning_rate.peak": 0.5,
                "optimizer.learning_rate": "cosine(0.1, warmup_steps=5)",
            },
            ADAMW | {"learning_rate": "cosine(0.5, warmup_steps=5)"},
        ),
    ],
)
def test_a_field_of_an_optimizer_leaves_the_others(point, optimizer):
    assert changed({"name": "bytegrad"}, point).identity["optimizer"] == optimizer


@pytest.mark.parametrize(
    ("entry", "path", "value", "result"),
    [
        ("randk(0.1, mask=private)", "ratio", 0.2, "randk(0.2, mask=private)"),
        ("topk", "ratio", 0.2, "topk(ratio=0.2)"),
        ("topk(0.5)", "name", "randk", {"name": "randk", "ratio": 0.5}),
        (None, "name", "sign", {"name": "sign"}),
        (None, "sparsifier.ratio", 0.2, "chain(topk(0.2), blockwise(bits=8, "),
    ],
)
def test_a_path_reaches_into_a_call_and_into_a_default(entry, path, value, result):
    own = {"name": "cocktail_sgd"} | ({"compressor": entry} if entry else {})
    run = changed(own, {f"algorithms.a.compressor.{path}": value})
    assert str(run.algorithm.arguments["compressor"]).startswith(str(result))


@pytest.mark.parametrize(
    ("name", "given", "momentum"),
    [
        ("diloco", {}, 0.9),
        ("eager_diloco", {}, 0.5),
        ("edit", {"outer_momentum": 0.3}, 0.3),
    ],
)
def test_a_field_of_the_outer_optimizer_leaves_its_defaults(name, given, momentum):
    entry = {"name": name, "local_steps": 2} | given
    run = changed(entry, {"algorithms.a.outer_optimizer.learning_rate": 0.5})
    right = {
        "name": "sgd",
        "learning_rate": 0.5,
        "momentum": momentum,
        "nesterov": True,
    }
    assert run.algorithm.arguments["outer_optimizer"] == right
    catalog.try_out(run)


def test_no_section_starts_from_sgd_unasked():
    entry = {"name": "acco", "learning_rate": 0.1}
    run = changed(entry, {"algorithms.a.inner_optimizer.learning_rate": 0.5})
    with pytest.raises(config.ConfigError, match=r"inner_optimizer: .*plain sgd"):
        catalog.try_out(run)
    path = "algorithms.a.outer_optimizer.learning_rate"
    named = {"name": "diloco", "outer_optimizer": {"name": "adam", "b1": 0.5}}
    assert changed(named, {path: 0.5}).algorithm.arguments["outer_optimizer"] == {
        "name": "adam",
        "b1": 0.5,
        "learning_rate": 0.5,
    }
    entry = {"name": "bytegrad", "optimizer": {"learning_rate": 0.3}}
    run = changed(entry, {})
    assert run.identity["optimizer"] == ADAMW | {"learning_rate": 0.3}


def test_tune_varies_the_rate_of_every_algorithm_in_a_nested_sweep():
    entries = [
        "bytegrad",
        {"name": "gradient_tracking", "learning_rate": 0.5},
        {"name": "local_sgd", "local_steps": 2, "optimizer": "adam(0.5)"},
    ]
    grid = {"optimizer": {"learning_rate": [0.1, 0.2]}}
    whole = config.parse_experiment(BASE | {"algorithms": entries, "sweep": grid})
    for algorithm in whole.algorithms:
        own = dataclasses.replace(whole, algorithms=(algorithm,), sweep={})
        found = tune._build_grid(
            tune.TuneCommand(config="e", experiment=whole), algorithm, {}
        )
        runs = [
            catalog.resolve(sweep.expand(own, x))[0] for x in sweep.points(found, 1, 0)
        ]
        assert [*map(catalog.learning_rate, runs)] == [0.1, 0.2]


def test_an_algorithm_that_is_told_the_optimizers_rate_follows_it():
    entry = {"name": "slowmo", "learning_rate": 0.01}
    run = changed(entry, {"optimizer.learning_rate": 0.3})
    assert run.algorithm.arguments["learning_rate"] == 0.3


def test_whole_numbers_can_be_drawn_and_have_exponents():
    grid = {"batch_size": "log(1, 64)", "algorithms.a.local_steps": "uniform(1, 9)"}
    grid |= {"algorithms.a.outer_momentum": "uniform(0, 1)", "steps": "1e3"}
    for point in sweep.points(grid, 5, seed=0):
        run = changed({"name": "diloco"}, point)
        own = run.algorithm.arguments
        assert repr(run.steps) == "1000" and run.batch_size == round(
            point["batch_size"]
        )
        assert own["local_steps"] == round(point["algorithms.a.local_steps"])
        assert own["outer_momentum"] == point["algorithms.a.outer_momentum"]
        assert config.dump(run)
    with pytest.raises(ConfigError, match="steps: must be a whole number"):
        changed({"name": "diloco"}, {"steps": 1.5})


@pytest.mark.parametrize("field", ["optimizer", "outer_optimizer"])
def test_another_name_keeps_the_written_arguments_that_it_takes(field):
    written = {"name": "adamw", "learning_rate": "cosine(0.3)", "b1": 0.5, "eps": 0.1}
    at = f"algorithms.a.{field}"
    point = {f"{at}.name": "lion", f"{at}.learning_rate.name": "linear"}
    with pytest.warns(UserWarning, match="lion runs without eps=0.1"):
        run = changed({"name": "diloco", field: written}, point)
    assert (run.identity | run.algorithm.arguments)[field] == {
        "name": "lion",
        "learning_rate": {"name": "linear", "peak": 0.3},
        "b1": 0.5,
    }


@pytest.mark.parametrize("at", ["optimizer", "algorithms.a.optimizer"])
def test_another_name_for_the_experiments_optimizer_says_what_it_drops(at):
    point = {f"{at}.b1": 0.5, f"{at}.name": "lion"}
    with pytest.warns(UserWarning, match=f"add {at}.weight_decay=0.1"):
        found = changed({"name": "bytegrad"}, point).identity["optimizer"]
    assert found == {"name": "lion", "learning_rate": 0.01, "b1": 0.5}
    changed({"name": "bytegrad"}, point | {f"{at}.weight_decay": 0.1})


def test_a_length_in_a_grid_replaces_one_in_another_unit():
    own = config.parse_experiment(BASE | {"algorithms": ["local_sgd"], "epochs": 3})
    own = sweep.expand(own, {"rounds": 5})
    assert (own.epochs, own.rounds) == (None, 5)


def test_listed_optimizers_stay_different():
    grid = {"optimizer": [{"b1": 0.5}, {"b1": 0.5, "weight_decay": 0.1}]}
    with pytest.warns(UserWarning, match="runs without the config's"):
        runs = [changed({"name": "bytegrad"}, x) for x in sweep.points(grid, 1, 0)]
    assert [run.optimizer.weight_decay for run in runs] == [None, 0.1]


def test_samples_stay_in_their_range(tmp_path, monkeypatch):
    (tmp_path / "untyped.py").write_text("def f(rate, gamma=1, count: int = 1): ...")
    monkeypatch.syspath_prepend(tmp_path)
    entry = {"name": "bytegrad", "optimizer": {"name": "untyped:f"}}

    def drawn(name, text):
        points = sweep.points({f"algorithms.a.optimizer.{name}": text}, 12, 0)
        return {changed(entry, x).optimizer.arguments[name] for x in points}

    for text in ("uniform(0.1, 0.9)", "uniform(0, 1)", "log(1, 3.0)", "log(1e-2, 3)"):
        assert len(drawn("gamma", text)) == 12
    with pytest.warns(UserWarning, match="samples are rounded"):
        assert drawn("gamma", "uniform(1, 3)") <= {1, 2, 3}
    assert drawn("count", "uniform(0.1, 1.9)") == {1}
    with pytest.raises(ConfigError, match="there is none from"):
        drawn("count", "uniform(0.1, 0.9)")


def listed(lab, *flags, **fields):
    status, out, err = lab.main("sweep", lab.config(**TINY | fields), "--check", *flags)
    assert status == 0, err
    return re.findall(r"(.*): to run", out), out + err


def test_a_grid_over_the_rate_reaches_every_algorithm(lab):
    algorithms = [
        "bytegrad",
        {"name": "gradient_tracking", "learning_rate": 0.7},
        {"name": "decentralized", "optimizer": ADAMW},
        {"name": "signum", "learning_rate": 0.7},
    ]
    grid = ["optimizer.learning_rate=0.1,0.2", "algorithms.signum.learning_rate=3,4"]
    names, _ = listed(lab, "--grid", *grid, algorithms=algorithms)
    labels = ("bytegrad", "gradient_tracking", "decentralized")
    rates = [f"{x}, rate {rate}" for x in labels for rate in (0.1, 0.2)]
    assert {name.removesuffix(", seed 0") for name in names} == {
        *rates,
        *("signum, rate 3.0", "signum, rate 4.0"),
    }
    _, said = listed(lab, "--grid", "optimizer.momentum=0,0.5", algorithms=algorithms)
    skipped = re.findall(r"(\w+) does not use .* optimizer.momentum", said)
    assert skipped == ["gradient_tracking", "decentralized", "signum"]
    _, said = listed(
        lab, "--grid", "seed=0", "--optimizer.momentum", "0", algorithms=algorithms
    )
    assert "no effect on the own optimizer or rate of gradient_tracking, dec" in said


@pytest.mark.release_except("section0-4")
@pytest.mark.parametrize(
    ("section", "count"),
    [
        ({"optimizer": {"learning_rate": [0.1, 0.2], "momentum": [0, 0.5]}}, 4),
        ({"seed": {"values": [0, 1, 2]}}, 3),
        ({"algorithms": {"local_sgd": {"local_steps": [1, 2]}}}, 2),
        ({"algorithms": ["bytegrad", {"name": "adasum"}], "seed": "0..1"}, 4),
        ({"optimizer": ["sgd", "adam(0.01)"]}, 2),
    ],
)
def test_a_sweep_may_be_nested(lab, section, count):
    names, _ = listed(
        lab, sweep=section, algorithms=[{"name": "local_sgd", "local_steps": 2}]
    )
    assert len(names) == count


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"sweep": ["seed=0..2"]}, "sweep: must be a mapping"),
        ({"sweep": {1: 2}}, "sweep: must be a mapping"),
        ({"sweep": {"seed": {"min": 0, "max": 3}}}, "sweep.seed: write a range"),
        ({"sweep": {"optimizer.b1": 0, "optimizer": {"b1": 0}}}, "b1 occurs twice"),
        ({"sweep": {"steps.max": 3}}, "steps.max: steps has no fields"),
        ({"optimizer": {"learning_rate": [0.1, 0.2]}}, "optimizer.learning_rate: must"),
    ],
)
def test_a_section_in_another_form_is_refused_by_its_name(lab, fields, name):
    status, _, err = lab.main("sweep", lab.config(**fields), "--check")
    assert status == 2 and name in err


@pytest.mark.parametrize("section", [0, True, "seed=0,1", ["seed"]])
def test_a_run_refuses_a_sweep_that_is_no_mapping(lab, section):
    status, _, err = lab.main("run", lab.config(sweep=section), "--check")
    assert status == 2 and "sweep: must be a mapping" in err


def test_a_sweep_without_lines_is_empty():
    fields = BASE | {"algorithms": ["local_sgd"]}
    without = config.parse_experiment(fields)
    assert config.parse_experiment(fields | {"sweep": None}) == without


def test_a_flag_replaces_the_values_of_the_configs_sweep(lab):
    section = {"seed": "0..2", "optimizer": {"learning_rate": [0.1, 0.2]}}
    names, _ = listed(lab, "--seed", "7", sweep=section)
    assert sorted(names) == [
        f"gradient_allreduce, rate {x}, seed 7" for x in (0.1, 0.2)
    ]
    names, said = listed(lab, "--seed", "7", "--grid", "seed=1", sweep={"steps": 5})
    assert names == ["gradient_allreduce, seed 1"] and "--seed has no effect" in said


def test_every_list_flag_of_every_command_adds_up():
    seen = set()
    for command, (flags, _) in cli.COMMANDS.items():
        for name, hint in typing.get_type_hints(flags).items():
            if typing.get_origin(hint) is tuple:
                flag = f"--{name.replace('_', '-')}"
                words = [command, flag, "1", "--x", "-2", f"{flag}=3", f"--{name}", "4"]
                joined = [command, "--x", "-2", flag, "1", "3", "4"]
                assert flag_parser.join_lists(words, flags) == joined
                seen.add(name)
    assert {"grid", "table", "against", "loss_from", "pace", "addresses"} <= seen
    words = ["--algorithms", "[{name: d2, label: x}]", "--track", "a", "--track=b"]
    found = cli.parse(["run", "demo", *words, "--algorithms", "bytegrad"]).experiment
    assert [a.label for a in found.algorithms] == ["x", "bytegrad"]
    assert found.track == "a,b"
    assert cli.parse("plan demo --network a --network b".split()).network == "a,b"


@pytest.mark.release
@pytest.mark.parametrize("seed", [0, 1])
def test_each_run_of_a_sweep_equals_the_single_run_with_the_same_fields(lab, seed):
    rng = random.Random(seed)
    name, field = [("adam", "b1"), ("sgd", "momentum")][seed % 2]
    shared = {"name": name, "learning_rate": 0.05, field: round(rng.random(), 2)}
    rates = [round(rng.uniform(0.01, 0.3), 3) for _ in range(3)]
    ratio, run_seed = round(rng.uniform(0.2, 0.9), 2), rng.randrange(100)
    algorithms = {
        "diana": {"name": "diana", "compressor": "randk(0.1, mask=private)"},
        "local_sgd": {"name": "local_sgd", "local_steps": 2},
        "gradient_tracking": {"name": "gradient_tracking", "learning_rate": 0.7},
    }
    grid = [
        f"optimizer.learning_rate={rates[0]},{rates[1]}",
        f"algorithms.local_sgd.optimizer.learning_rate={rates[2]}",
        f"algorithms.diana.compressor.ratio={ratio}",
        f"seed={run_seed}",
    ]
    rng.shuffle(grid)
    fields = TINY | {"optimizer": shared, "algorithms": [*algorithms.values()]}
    flags = [word for each in grid for word in ("--grid", each)]
    with contextlib.chdir(lab.root):
        path = lab.config(**fields)
        status, _, complaint = lab.main("sweep", path, *flags, "--part", "0/1")
        assert status == 0, complaint

    # The single runs are written out here, without the code of sweeps.
    def at(rate):
        return {"optimizer": shared | {"learning_rate": rate}}

    own = [algorithms["local_sgd"] | at(rates[2])]
    for i, rate in enumerate(rates[:2]):
        compressor = {"compressor": f"randk({ratio}, mask=private)"}
        own += [
            algorithms["diana"] | compressor | at(rate) | {"label": f"d{i}"},
            algorithms["gradient_tracking"] | {"learning_rate": rate, "label": f"g{i}"},
        ]
    assert lab.run(output="single", **TINY, seed=run_seed, algorithms=own)[0] == 0

    def by_settings(folder):
        return {
            config.key_of(run.settings | {"algorithm.may_diverge": None}): run.metrics
            for run in load(lab.root / folder)
        }

    swept, single = by_settings("runs"), by_settings("single")
    assert len(single) == 5 and swept.keys() == single.keys()
    for key, records in single.items():
        for a, b in zip(swept[key], records, strict=True):
            assert a == pytest.approx(b, rel=1e-4, abs=1e-6)


def test_a_queued_job_runs_what_was_submitted(lab, monkeypatch):
    monkeypatch.chdir(lab.root)
    monkeypatch.setenv("PATH", str(lab.root))  # no sbatch
    np.savetxt("graph.csv", np.full((2, 2), 0.5), delimiter=",")
    gossip = [{"name": "decentralized", "topology": "graph.csv"}]

    def submit(seed):
        own = lab.config(**TINY, algorithms=gossip)
        _, out, _ = lab.main(
            "sweep", own, "--launcher", "slurm", "--grid", f"seed={seed}"
        )
        return lab.root / re.search(r"written: (\S+)\. ", out)[1]

    first, _ = submit(3), submit(7)
    job = re.search(r"experiments (sweep .*) --part", first.read_text())[1].split()
    assert lab.main(*job, "--part", "0/1")[0] == 0
    assert [run.settings["seed"] for run in load("runs")] == [3]
    np.savetxt("graph.csv", [[0.75, 0.25], [0.25, 0.75]], delimiter=",")
    status, _, err = lab.main(*job, "--part", "0/1")
    assert status == 1 and "graph.csv changed after this job was submitted" in err
    assert lab.main(*job, "--part", "0/1", "--reuse")[0] == 0


@pytest.mark.parametrize("top", ["~", "${DATA}", "$DATA"])
def test_home_and_variables_work_in_every_path(lab, monkeypatch, top):
    home = lab.root / "home"
    home.mkdir()
    monkeypatch.chdir(lab.root)
    for name in ("HOME", "DATA"):
        monkeypatch.setenv(name, str(home))
    rows = np.c_[np.random.default_rng(0).normal(size=(40, 2)), np.arange(40) % 2]
    np.savetxt(home / "t.csv", rows, "%g", ",")
    np.savetxt(home / "graph.csv", np.full((2, 2), 0.5), delimiter=",")
    (home / "book.txt").write_text("In the beginning was the word. " * 2000)
    gossip = [{"name": "decentralized", "topology": f"{top}/graph.csv"}]
    fields = TINY | {"task": f"{top}/t.csv", "output": f"{top}/out", "batch_size": 2}
    own = config.load(lab.config(**fields, algorithms=gossip))
    (run,) = catalog.resolve(own)
    assert run.folder.is_relative_to(home / "out")
    assert run.identity["task"] == f"{top}/t.csv"  # the same on every machine
    assert "t.csv" in tasks.load(own.task).title
    text = dataclasses.replace(own, task="kjv", text=f"{top}/book.txt")
    assert str(home) in tasks.load(text.task).title
    earlier = lab.config(**fields, start_from=f"{top}/earlier")
    assert f"{home / 'earlier'} has no config.yaml" in lab.main("run", earlier)[2]


def test_a_variable_without_a_value_is_named(lab, monkeypatch):
    monkeypatch.chdir(lab.root)
    monkeypatch.delenv("SCRATCH", raising=False)
    for field in ({"output": "${SCRATCH}/runs"}, {"task": "${SCRATCH}/t.csv"}):
        status, _, err = lab.main("run", lab.config(**field), "--check")
        assert status == 2 and "variable SCRATCH is not set" in err


def test_an_experiment_in_a_folder_named_like_home_continues_there(lab, monkeypatch):
    monkeypatch.chdir(lab.root)
    monkeypatch.setenv("HOME", str(lab.root / "home"))
    (lab.root / "~/runs/small").mkdir(parents=True)
    with pytest.warns(UserWarning, match="continues in the folder './~/runs'"):
        assert config.load(lab.config(output="~/runs")).output == "./~/runs"
    (lab.root / "~").rename(lab.root / "home")
    assert config.load(lab.config(output="~/runs")).output == f"{lab.root}/home/runs"


def test_shipped_configs_cause_no_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert all(map(config.load, config.shipped()))


@pytest.mark.release_except("cosine(0.1, end=0.01)")
@pytest.mark.parametrize(
    "rate", ["cosine(0.1, end=0.01)", {"name": "cosine", "peak": 0.1, "end": 0.01}]
)
def test_a_grid_or_flag_that_removes_a_schedule_says_how_to_keep_it(lab, rate):
    optimizer = {"name": "sgd", "learning_rate": rate}
    algorithms = ["gradient_allreduce", {"name": "bytegrad", "optimizer": optimizer}]
    path = lab.config(optimizer=optimizer, algorithms=algorithms)

    def check(grid):
        with warnings.catch_warnings(action="default"):
            return lab.main("sweep", path, "--check", "--grid", grid)

    _, _, err = check("optimizer.learning_rate=0.4,0.8")
    assert err.count("vary optimizer.learning_rate.peak") == 1
    status, out, err = check("optimizer.learning_rate.peak=0.4,0.8")
    assert (status, err, out.count("0.8")) == (0, "", 2)
    _, _, err = lab.main("run", path, "--check", "--optimizer.learning-rate", "0.4")
    assert "replaces the schedule" in err


@pytest.mark.parametrize("write", [yaml.safe_dump, yaml.dump])
def test_defaults_are_written_as_plain_numbers(write):
    own = config.parse_experiment(BASE | {"algorithms": ["bytegrad"]})
    fields = {k: dataclasses.asdict(own)[k] for k in ("steps", "checkpoint_every")}
    assert yaml.safe_load(write(fields)) == {"steps": 200, "checkpoint_every": 50}
    assert fields.items() <= yaml.safe_load(config.dump(own)).items()
    assert sweep.expand(own, {"seed": 1}).checkpoint_every is own.checkpoint_every
