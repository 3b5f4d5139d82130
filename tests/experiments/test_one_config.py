"""One config holds a paper's comparison, and weakens no baseline in silence."""

import json
import re
import shlex
import warnings

import numpy as np
import pytest

from bagua_jax import __version__, experiments, theory
from bagua_jax.algorithms import REGISTRY, gradient_allreduce
from bagua_jax.entries import algorithm
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._cli.shared import task_flags
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._setup import catalog, own_optimizers, sweep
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


@pytest.mark.release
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


@pytest.mark.release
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


@pytest.mark.release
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


@pytest.mark.release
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


OPTIMIZERS = [name for name, x in REGISTRY.items() if x.is_optimizer]
CHOSEN = {"weight_decay": 0.125, "b1": 0.75, "b2": 0.875, "eps": 0.001}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_an_own_optimizer_gets_the_experiments_settings_or_is_refused(name):
    known = catalog.parameters(name)
    required = {k: 4 for k, x in known.items() if x.default is x.empty}
    entry = {"name": name, **required, "learning_rate": 0.01}
    config = config_of(entry, optimizer={"name": "adamw"} | CHOSEN)
    if "weight_decay" not in known:
        with pytest.raises(ConfigError, match="own optimizer.*weight_decay"):
            own_optimizers.require_equal(*config.algorithms, config)
        return
    own_optimizers.require_equal(*config.algorithms, config)
    taken = {k: x for k, x in CHOSEN.items() if k in known}
    if "b2" not in known:
        taken.pop("eps", None)
    written = config_of(entry | taken)
    run, expected = (catalog.written_out(*x.algorithms, x) for x in (config, written))
    assert run.identity == expected.identity
    stated = config_of(entry | {"weight_decay": 0.0}, optimizer=ADAMW)
    assert not catalog.written_out(*stated.algorithms, stated).algorithm.arguments[
        "weight_decay"
    ]


def test_flags_and_grids_reach_an_own_optimizer(lab):
    path = lab.config(optimizer=ADAMW, algorithms=[QADAM])
    _, first, err = lab.main("run", path, "--check")
    _, second, more = lab.main(
        "run", path, "--check", "--optimizer.weight-decay", "0.2"
    )
    assert first != second and not (err or more)
    for grid in "optimizer.weight_decay=0,0.2", "optimizer={b1: 0.5},{b1: 0.6}":
        assert (
            lab.main("sweep", path, "--check", "--grid", grid)[1].count("to run") == 2
        )


@pytest.mark.release
@pytest.mark.parametrize("command", ["run", "sweep --grid seed=0,1"])
@pytest.mark.parametrize(
    ("entry", "optimizer", "words", "cured"),
    [
        (QADAM, {"mask": "matrices"}, "`weight_decay: 0.1`", {"weight_decay": 0.1}),
        (
            {"name": "acco", "learning_rate": 0.01},
            {},
            "as `inner_optimizer`",
            {"inner_optimizer": ADAMW},
        ),
        ({"name": "gradient_tracking", "learning_rate": 0.01}, {}, "entries that", {}),
    ],
    ids=["mask", "inner", "no decay"],
)
def test_an_unequal_comparison_is_refused_with_a_cure(
    lab, command, entry, optimizer, words, cured
):
    command, *flags = command.split()
    path = lab.config(optimizer=ADAMW | optimizer, algorithms=[SINGLE, entry])
    status, _, err = lab.main(command, path, "--check", *flags)
    assert status == 2 and words in err
    shared = ADAMW | optimizer if cured else "adam"
    entries = [SINGLE | {"optimizer": ADAMW}, entry | cured]
    path = lab.config(optimizer=shared, algorithms=entries)
    assert lab.main(command, path, "--check", *flags)[0] == 0


@pytest.mark.release
def test_the_keyword_optimizer_follows_the_same_rule(lab):
    def said(optimizer, *algorithms):
        path = lab.config(output=str(lab.root), algorithms=[*algorithms], workers=2)
        return warnings_of(lambda: experiments.run(path, optimizer=optimizer))

    assert not said("adam(0.01, b1=0.9)", SINGLE, QADAM)
    assert not said(ADAMW, QADAM)
    (message,) = said("adam(0.01)", QADAM)
    assert "optimizer has no effect" in message


@pytest.mark.release
def test_a_run_of_an_earlier_version_keeps_its_settings(lab):
    fields = {"algorithms": [QADAM], "where": "simulate", "steps": 3}
    assert lab.run(**fields)[0] == 0
    path = lab.folder("qadam") / "environment.json"
    path.write_text(path.read_text().replace(__version__, "0.17.0"))
    status, _, err = lab.run(**fields, optimizer=ADAMW)
    assert status == 1 and "write b2: 0.999, weight_decay: 0.0" in err
    kept = fields | {"algorithms": [QADAM | {"b2": 0.999, "weight_decay": 0.0}]}
    assert "finished before" in lab.run(**kept, optimizer=ADAMW)[1]
    assert lab.run("--overwrite", **fields, optimizer=ADAMW)[0] == 0
    (run,) = experiments.load(lab.folder("qadam"))
    assert run.settings["algorithm.weight_decay"] == 0.1


def test_shipped_optimizers_reach_their_algorithms():
    for name in configs.shipped():
        config = configs.load(name)
        for each in config.algorithms:
            own_optimizers.require_equal(each, config)
            assert not own_optimizers.inherited(each, config), name
