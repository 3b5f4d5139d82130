"""One config holds a paper's comparison, and weakens no baseline in silence."""

import json
import re
import shlex
import warnings

import numpy as np
import pytest

from bagua_jax import experiments, theory
from bagua_jax.algorithms import gradient_allreduce
from bagua_jax.entries import algorithm
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._cli.shared import task_flags
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._setup import catalog, sweep, unused_settings
from bagua_jax.experiments.runs import _fields

RATE = "optimizer.learning_rate"
SINGLE = {"name": "gradient_allreduce", "label": "single"}
QADAM = {"name": "qadam", "learning_rate": 0.01, "warmup_steps": 2}
ADAMW = {"name": "adamw", "learning_rate": 0.01, "weight_decay": 0.1, "b2": 0.95}


def config_of(*algorithms, **fields):
    raw = {"experiment": "e", "task": "quadratic", "algorithms": [*algorithms]}
    return configs.parse_experiment(raw | fields)


def warnings_of(call) -> list[str]:
    with warnings.catch_warnings(record=True, action="always") as caught:
        call()
    return [*dict.fromkeys(str(x.message) for x in caught)]


# --- an entry's own fields ---


@pytest.mark.quick
@pytest.mark.parametrize("length", [{"steps": 9}, {"epochs": 2}, {"rounds": 3}])
def test_own_fields_give_the_run_of_a_separate_config(length):
    for own in (
        {"workers": 1},
        {"batch_size": "full"},
        {"batch_size": 4, "accumulate": 2},
        {"clip_before": None, "clip_after": 1},
    ):
        shared = length | {"clip_before": 2}
        together = config_of(SINGLE | own, **shared)
        apart = config_of(SINGLE, **shared | own)
        a, b = (catalog.written_out(x.algorithms[0], x) for x in (together, apart))
        assert (a, a.folder) == (b, b.folder)


@pytest.mark.release_except("devices")
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_a_separate_command_finds_the_run_of_an_entry(lab, where):
    fields = {"where": where, "algorithms": [SINGLE | {"workers": 1}, "bytegrad"]}
    status, out, _ = lab.run(**fields)
    assert status == 0 and "workers 1 for single" in out
    _, out, _ = lab.run("--algorithms", "bytegrad", **fields)
    assert "single *" in out
    _, out, _ = lab.run("--workers", "1", where=where, algorithms=[SINGLE])
    assert "single: finished before" in out
    _, _, err = lab.run("--workers", "2", "--check", **fields)
    assert "--workers has no effect on the own workers of single" in err


def test_an_argument_wins_over_the_field(monkeypatch, plain):
    @algorithm("gradient")
    def sized(batch_size: int = 1, *, axis_name):
        return gradient_allreduce(axis_name=axis_name)

    monkeypatch.setattr(plain, "sized", sized, raising=False)
    entry = {"name": "plain_trainer:sized", "batch_size": 3, "workers": 2}
    (run,) = catalog.resolve(config_of(entry))
    assert (run.batch_size, run.workers) == (32, 2)
    assert run.algorithm.arguments == {"batch_size": 3}


@pytest.mark.parametrize(
    ("words", "own"),
    [
        ("run --check --steps 7", {"steps": 5, "sharding": "shards(2)"}),
        ("run --check", {"rounds": 5, "eval_workers": False}),
        ("run --check --where processes", {"workers": 2}),
        ("wire", {"workers": 2}),
    ],
)
def test_the_printed_separate_command_works(lab, monkeypatch, words, own):
    monkeypatch.chdir(lab.root)
    command, *flags = words.split()
    path = lab.config(algorithms=[SINGLE | own, "bytegrad"])
    status, _, err = lab.main(command, path, *flags)
    assert status == 2 and "--algorithms bytegrad" in err
    status, out, _ = lab.main(*shlex.split(re.findall("`bagua-jax (.*?)`", err)[0]))
    assert status == 0 and "single" in out


@pytest.mark.parametrize("own", [{"workers": 0}, {"workers": "two"}, {"workers": 3}])
def test_a_wrong_value_names_its_entry(own):
    with pytest.raises(ConfigError, match=r"algorithms\.single: .*workers"):
        catalog.resolve(config_of(SINGLE | own, per_node=2))


def test_a_clock_does_not_give_a_larger_batch_away_in_silence():
    def said(**own):
        config = config_of(SINGLE | own, step_seconds="0.1")
        return warnings_of(lambda: catalog.resolve(config))

    with pytest.raises(configs.ConfigError, match="use accumulate instead"):
        said(batch_size=64)
    assert not said(accumulate=2) and not said(batch_size=32)


# --- grids and fractions ---


@pytest.mark.quick
def test_a_grid_writes_a_task_as_its_flag_does():
    config = config_of(SINGLE, task="libsvm(l2=0.1)")
    assert task_flags.expand(config, {"task.l2": 0.5}).task == "libsvm(l2=0.5)"
    assert task_flags.expand(config, {"task.l2": 1, "task": "a:b"}).task == "a:b(l2=1)"
    (point,) = sweep.points({"task.layers": "uniform(1, 3)"}, 1, seed=0)
    task = task_flags.expand(config_of(SINGLE, task="t.csv"), point).task
    assert re.fullmatch(r"table\(path=t.csv, layers=[123]\)", task)


def test_each_task_has_its_own_best_rate(lab):
    fields = {"task": "libsvm", "batch_size": "full", "workers": 3, "optimizer": "sgd"}
    path = lab.config(**fields, where="simulate", output=str(lab.root))
    grid = "task.l2=10,1/100", "optimizer.learning_rate=0.05,0.3"  # 0.3 > 2 / 10
    status, out, _ = lab.main("sweep", path, "--grid", *grid)
    assert status == 0 and "uplink" in out
    rows = json.loads((lab.root / "small-sweep/sweep.json").read_text())["settings"]
    best = {x["settings"]["task"]: x["settings"][RATE] for x in rows if x["best"]}
    assert best == {"libsvm(l2=10)": 0.05, "libsvm(l2=1/100)": 0.3}
    kept = experiments.compare(lab.root / "small-sweep", by="l2=1/100")
    assert {run.run.task for run in kept} == {"libsvm(l2=1/100)"}


def test_a_grid_may_list_problems(lab, capsys):
    def problem(target, workers=2):
        rows = np.full((workers, 3), target)
        return theory.from_loss(lambda x, y: ((x - y) ** 2).mean(), np.zeros(1), rows)

    config = {"output": str(lab.root), "steps": 1, "algorithms": [SINGLE]}
    runs = experiments.run(config, sweep={"task": [problem(1.0), problem(2.0)]})
    assert [run.model().item() for run in runs] == pytest.approx([0.2, 0.4])
    assert "uplink" in capsys.readouterr().out
    with pytest.raises(ConfigError, match="must have equal workers"):
        experiments.run(config, sweep={"task": [problem(1.0), problem(1.0, 3)]})


def test_tasks_with_other_metrics_are_refused_before_training(lab):
    path = lab.config(output=str(lab.root / "runs"))
    status, _, err = lab.main("sweep", path, "--grid", "task=quadratic,digits")
    assert status == 2 and "digits has accuracy" in err
    assert not (lab.root / "runs").exists()


@pytest.mark.quick
def test_a_fraction_is_a_number():
    for written in "topk(1/64)", "topk(ratio=2^-6)", {"name": "topk", "ratio": "1/64"}:
        assert catalog.compressor(written).facts.name == "topk(0.015625)"
    with pytest.raises(ConfigError, match="must be a number, got '1/0'"):
        catalog.compressor("topk(1/0)")
    rows = _fields.opened([{"compressor": f"topk(1/{k})"} for k in (2, 4)])
    assert [row["compressor.ratio"] for row in rows] == [0.5, 0.25]
    for name in "libsvm", "mine:task":
        rows = _fields.opened([{"task": f"{name}(path={x})"} for x in ("1/1", "2/2")])
        assert [row["task.path"] for row in rows] == ["1/1", "2/2"]


# --- warnings ---


@pytest.mark.parametrize("compressor", ["sign(l1)", "minmax_uint8", "topk(0.1)"])
def test_a_server_that_compresses_again_warns_once(compressor):
    def said(plan=None, **fields):
        entry = {"name": "diloco", "local_steps": 1, "compressor": compressor}
        config = config_of(entry | {"plan": plan}, rounds=2, **fields)
        return warnings_of(lambda: catalog.resolve(config))

    for server in {"participation": 1.0}, {"local_epochs": 1}:
        (message,) = said(**server)
        assert "no plan was given" in message and "all_gather" in message
    assert not said("all_gather", participation=2)
    assert not said("scatter_reduce", participation=2)
    assert bool(said()) == compressor.startswith("topk")


def test_ef_sgd_before_momentum_warns_and_its_cures_do_not():
    def said(name, **arguments):
        entry = {"name": name, "compressor": "sign(l1)"} | arguments
        config = config_of(entry, optimizer="sgd(cosine(0.1), momentum=0.9)")
        return warnings_of(lambda: catalog.resolve(config))

    (message,) = said("ef_sgd")
    assert "momentum follows the error feedback" in message
    assert not said("fedavg", local_steps=1)
    assert not said("compressed_mean", plan="all_gather")


@pytest.mark.filterwarnings("default::UserWarning")
@pytest.mark.parametrize(
    "words",
    [
        "run",
        "run --optimizer.weight-decay 0.1",
        "sweep --grid workers=2,4 algorithms.qadam.learning_rate=0.1,0.2",
    ],
)
def test_settings_that_miss_an_optimizer_are_named_once(lab, words):
    command, *flags = words.split()
    path = lab.config(optimizer=ADAMW, algorithms=[SINGLE, QADAM])
    _, _, err = lab.main(command, path, "--check", *flags)
    assert err.count("warning") == 1 and "`b2: 0.95, weight_decay: 0.1`" in err
    cured = QADAM | {"b2": 0.95, "weight_decay": 0}
    assert not lab.run("--check", optimizer=ADAMW, algorithms=[cured])[2]


def test_the_keyword_optimizer_follows_the_same_rule(lab):
    def said(optimizer, *algorithms):
        path = lab.config(output=str(lab.root), algorithms=[*algorithms], workers=2)
        return warnings_of(lambda: experiments.run(path, optimizer=optimizer))

    assert not said("adam(0.01, b1=0.9)", SINGLE, QADAM)
    (message,) = said(ADAMW, QADAM)
    assert "does not get the experiment's b2, weight_decay" in message
    (message,) = said("adam(0.01)", QADAM)
    assert "optimizer has no effect" in message


def test_shipped_optimizers_reach_their_algorithms():
    for name in configs.shipped():
        config = configs.load(name)
        assert not any(unused_settings.of(x, config) for x in config.algorithms), name
