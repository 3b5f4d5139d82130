"""``experiments.run`` is the commands' code, and takes objects for names."""

import functools
import sys
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import compressors, entries, experiments, primitives, topologies
from bagua_jax.algorithms import Memory, bytegrad, gradients
from bagua_jax.experiments import cli, tasks
from bagua_jax.experiments._cli.python_calls import run_call
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step import counting
from bagua_jax.experiments.config.messages import ConfigError, Diverged, RunError

SMALL = {
    "task": "quadratic",
    "workers": 2,
    "steps": 4,
    "algorithms": ["gradient_allreduce"],
}


@pytest.fixture(autouse=True)
def in_a_folder(lab, plain, monkeypatch):
    monkeypatch.chdir(lab.root)


def config_of(source, **fields):
    return run_call._command_of(source, fields, True, 10).experiment


def scaled_by(factor):
    @entries.algorithm("gradient")
    def scaled(*, axis_name):
        def step(grads, state, params, plan):
            mean = primitives.exact_mean(grads, plan, axis_name=axis_name)
            return optax.tree.scale(factor, mean), state

        return gradients.transform("scaled", lambda params: (), step, axis_name)

    return scaled


def slope(sizes):
    """Each step of rate 0.1 moves the parameter by -0.1."""

    def data(seed, workers):
        return tasks.Data(np.ones(sizes["rows"]), np.zeros(sizes["rows"], int), None)

    return tasks.Task(
        "slope",
        lambda key: jnp.full(1, sizes["start"]),
        lambda params, batch: params[0] * batch.mean(),
        data,
        lambda params, test: {"loss": params[0] - sizes["start"]},
    )


@pytest.mark.parametrize(
    ("flags", "fields"),
    [
        ("--rounds 7 --seed 3", {"rounds": 7, "seed": np.int64(3)}),
        ("--algorithms bytegrad,qadam", {"algorithms": [bytegrad, "qadam"]}),
        (
            "--algorithms bytegrad(block=64)",
            {"algorithms": [functools.partial(bytegrad, block=64)]},
        ),
        ("--optimizer.name adam", {"optimizer": optax.adam}),
        ("--optimizer.momentum 0.5", {"optimizer": {"momentum": 0.5}}),
        ("--optimizer.momentum 0.5", {"optimizer.momentum": 0.5}),
        ("--compute bfloat16", {"compute": jnp.bfloat16}),
        ("--task table --task.hidden 3", {"task": tasks.table, "task.hidden": 3}),
        (f"--task {__name__}:slope", {"task": slope}),
    ],
)
@pytest.mark.filterwarnings("ignore:.*no effect on the own optimizer")
def test_keywords_act_like_flags(flags, fields):
    command = cli.parse(["run", "digits", *flags.split()])
    assert config_of("digits", **fields) == command.experiment


def test_objects_stand_for_names_in_arguments():
    codec = compressors.topk(0.25)
    graph = topologies.ring(2)
    gossip = {"name": "choco_sgd", "compressor": codec, "topology": graph}
    gossip["consensus_step_size"] = 0.5
    feedback = {"name": bytegrad, "error_feedback": "both", "memory": Memory(decay=0.5)}
    optimizer = {
        "name": lambda rate: optax.sgd(2 * rate(0)),
        "learning_rate": {"name": optax.constant_schedule, "value": 3.0},
    }
    config = config_of(SMALL, algorithms=[gossip, feedback], optimizer=optimizer)
    runs = [catalog.written_out(each, config) for each in config.algorithms]
    first, second = (catalog.relaxation(x, "workers", factory=dict) for x in runs)
    assert first["compressor"] is codec and first["topology"].name == graph.name
    assert second["memory"] == Memory(decay=0.5)
    tx = catalog.optimizer(runs[0])
    assert tx.update(1.0, tx.init(0.0))[0] == -6


@pytest.mark.release
def test_a_sweep_has_the_folders_and_numbers_of_the_command(lab, monkeypatch):
    file = lab.config(where="simulate", algorithms=["bytegrad"])
    assert lab.main("sweep", file, "--grid", "seed=0..2")[0] == 0
    expected = experiments.load("runs")[::-2]
    monkeypatch.setattr(counting, "_host_devices", lambda: jax.devices()[:1])
    assert experiments.run(file, sweep={"seed": (2, 0)}) == expected

    runs = experiments.run(file, sweep={"seed": (2, 0)}, overwrite=True)
    for run, other in zip(runs, expected, strict=True):
        assert run.folder == other.folder and run.timing != other.timing
        assert run.metrics[-1] == pytest.approx(other.metrics[-1])
        assert run.summary["wire"] == other.summary["wire"]


@pytest.mark.release
def test_closures_differ_and_train_again_but_a_baseline_does_not():
    def train(*factors, **options):
        methods = ["gradient_allreduce", *map(scaled_by, factors)]
        return experiments.run(SMALL, algorithms=methods, **options)

    exact, same, still = train(1.0, 0.0)
    np.testing.assert_allclose(same.model(), exact.model(), 1e-6)
    assert not np.allclose(still.model(), exact.model())
    with warnings.catch_warnings(action="ignore"):
        assert train(0.0, reuse=True) == [exact, same]
    baseline, edited = train(0.0)
    assert baseline == exact and edited.metrics == still.metrics


@pytest.mark.release
def test_a_task_follows_the_variables_of_its_cell(monkeypatch):
    sizes = {}
    task = slope(sizes)
    monkeypatch.setattr(sys.modules["__main__"], "my_task", task, raising=False)
    for steps, start in (1, 0.0), (2, 5.0):
        sizes.update(rows=64 * steps, start=start)
        (run,) = experiments.run(SMALL, task=task, epochs=1)
        assert run.settings["task"] == "__main__:my_task"
        assert run.model()[0] == pytest.approx(start - 0.1 * steps)
        assert run.summary["eval/loss"] == pytest.approx(-0.1 * steps, rel=1e-5)


def test_a_result_keeps_the_objects_of_its_call(monkeypatch, in_another_process):
    runs = []
    for rows in 64, 128:
        task = slope({"rows": rows, "start": 0.0})
        monkeypatch.setattr(sys.modules["__main__"], "my_task", task, raising=False)
        runs += experiments.run(SMALL, task=task, experiment=f"e{rows}", steps=1)
    assert [len(run.clients()[0]) for run in runs] == [32, 64]

    (run,) = experiments.run(SMALL, task=slope({"rows": 64, "start": 0.0}), steps=1)
    assert "__objects__" not in sys.modules
    assert len(experiments.load(run.folder)[0].clients()[0]) == 32
    with pytest.raises(ConfigError, match="was an object in a call .* Repeat that"):
        in_another_process(run).clients()


def test_the_frame_adds_up_the_bytes_of_both_phases():
    method = "local_sgd(local_steps=2, warmup_steps=2)"
    table = experiments.frame(experiments.run(SMALL, algorithms=[method]))
    assert table["bytes"].tolist() == [0, 128, 256, 320, 384]
    assert table["uplink_bytes"].tolist() == [0, 128, 256, 320, 384]


def test_a_failure_is_raised_after_the_other_runs_and_the_precision_returns():
    wild = {"name": "gradient_allreduce", "label": "wild", "optimizer": "sgd(1e30)"}
    filters = [*warnings.filters]
    jax.config.update("jax_enable_x64", True)
    try:
        with pytest.raises(RunError, match="wild: the training loss is") as failure:
            experiments.run(
                SMALL, algorithms=[wild, "gradient_allreduce"], eval_every=4
            )
        assert jax.enable_x64.value and warnings.filters == filters
    finally:
        jax.config.update("jax_enable_x64", False)
    assert isinstance(failure.value.__cause__, Diverged)
    (run,) = experiments.load("runs")
    assert run.model().dtype == np.float32


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"step": 3}, "did you mean 'steps'"),
        ({"learning_rate": 0.1}, "did you mean 'optimizer.learning_rate'"),
        ({"sweep": {"lr": [0.1]}}, "did you mean 'optimizer.learning_rate'"),
        ({"where": "processes"}, "bagua-jax launch -n 2 -- run digits"),
        ({"sweep": {"where": ["processes"]}}, "sweep digits --launcher slurm"),
        ({"where": "devices", "workers": 11}, "`bagua-jax run digits` makes a device"),
        ({"launcher": "slurm"}, "bagua-jax sweep CONFIG --launcher"),
        ({"optimizer": optax.adam(0.1)}, "Pass its function and arguments"),
        ({"algorithms": [slope]}, "below @algorithm"),
    ],
)
def test_a_refusal_names_the_cure(fields, message):
    with pytest.raises(ConfigError, match=message):
        experiments.run("digits", **fields)
