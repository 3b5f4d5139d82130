"""Every command trains the same run, and makes its inputs once."""

import json
import sys
import threading
import types
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import branches, experiments
from bagua_jax.entries import algorithm
from bagua_jax.experiments._reuse import verdicts
from bagua_jax.experiments._setup import schedule_ends
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.experiments._store import async_flags, origin
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.tasks import Data, Task, _fingerprint
from bagua_jax.training._per_worker import simulating

# One step at the rate 1 takes the parameter to the mean of the rows.
SMALL = {"experiment": "e", "workers": 2, "steps": 1, "batch_size": "full"}
SMALL |= {"optimizer": "sgd(1.0)", "algorithms": ["gradient_allreduce"]}


def mean_of(rows, **changes):
    def data(seed, workers):
        x = rows(seed)
        return Data(x, np.zeros(len(x), int), x)

    def loss(w, x):
        return jnp.mean((w[0] - x) ** 2) / 2

    task = Task("mean", lambda key: jnp.zeros(1), loss, data, lambda w, x: {"w": w[0]})
    return task._replace(**changes)


def results(**fields):
    return [run.summary["eval/w"] for run in experiments.run(SMALL, **fields)]


@pytest.fixture
def own(lab, plain, monkeypatch):
    """Return the user's module ``own``."""
    monkeypatch.chdir(lab.root)
    monkeypatch.setitem(sys.modules, "own", types.ModuleType("own"))
    return sys.modules["own"]


@pytest.mark.release
def test_one_config_gives_the_same_numbers_and_bytes_everywhere(lab, own):
    def task():
        third = np.asarray(jnp.ones(4) / 3)
        return mean_of(lambda seed: third + seed)

    own.task = task
    fields = SMALL | {"task": "own:task", "compute": "float64", "on_nan": "skip"}
    config = lab.text(json.dumps(fields))
    commands = {
        "run": "--seed 1",
        "sweep": "--grid seed=0,1",
        "tune": "--gradient-seconds 0.01 --target 0.1 --better higher --seeds 2",
    }
    for name, flags in commands.items():
        status, _, err = lab.main(name, config, "--output", name, *flags.split())
        assert status == 0, err
    experiments.run(fields, seed=1, output="python")
    tuned = json.loads((lab.root / "tune/e/tune.json").read_text())["settings"][0]
    sent = {next(x for name, x in tuned.items() if name.startswith("bytes"))}
    for name in *commands, "python":
        (run,) = (x for x in experiments.load(name) if x.run.seed == 1)
        assert run.summary["eval/w"] == pytest.approx(4 / 3, rel=1e-14)
        sent.add(run.summary["wire"]["bytes_per_worker"])
    assert len(sent) == 1


@pytest.mark.release
@pytest.mark.parametrize("kept_bytes", [0, 2**20])
def test_a_sweep_makes_and_hashes_data_once_for_each_seed(own, monkeypatch, kept_bytes):
    calls = []

    def counted(name, function):
        return lambda *args: calls.append(name) or function(*args)

    monkeypatch.setattr(inputs, "_MAX_KEPT_BYTES", kept_bytes)
    monkeypatch.setattr(_fingerprint, "exact", counted("hash", _fingerprint.exact))
    monkeypatch.setattr(verdicts, "_by_program", counted("judge", verdicts._by_program))
    own.task = mean_of(counted("make", lambda seed: np.full(4, seed + 1.0)))
    grid = {"seed": [0, 1], "optimizer.learning_rate": [0.5, 1.0]}
    for judged in 0, 4:
        calls.clear()
        assert results(task="own:task", sweep=grid) == [0.5, 1, 1, 2]
        assert [*map(calls.count, ["make", "hash", "judge"])] == [2, 2, judged]


@pytest.mark.release
@pytest.mark.parametrize("way", ["batched", "turns", "devices", "epochs"])
@pytest.mark.parametrize("part", ["loss", "init", "evaluate"])
def test_each_seed_has_the_statistics_of_its_data(
    lab, own, monkeypatch, capsys, part, way
):
    def rows(seed):
        own.mean = seed + 1.0
        return np.zeros(4)

    parts = {
        "loss": lambda w, x: jnp.mean((w[0] - 2 * own.mean - x) ** 2) / 2,
        "init": lambda key: jnp.full(1, 2 * own.mean, float),
        "evaluate": lambda w, x: {"w": w[0] + own.mean},
    }
    own.task = mean_of(rows, **{part: parts[part]})
    if way == "turns":
        monkeypatch.setattr(simulating, "_MAX_PARAMETERS_ON_CPUS", 0)
    epochs = {"algorithms": ["local_sgd"], "local_epochs": 1, "rounds": 1}
    fields = {"devices": {"where": "devices"}, "epochs": epochs}.get(way, {})
    fields |= {"task": "own:task", "optimizer": "sgd(0.5)"}
    assert results(sweep={"seed": [0, 1]}, **fields) == [1, 2]
    assert "each seed was compiled separately" in lab.sweep_logs()
    assert results(sweep={"seed": [1, 2]}, **fields) == [2, 3]
    assert "starts again" not in capsys.readouterr().out


def test_data_that_are_overwritten_in_place_are_made_again(own):
    def rows(seed):
        buffer[:] = seed + 1
        return buffer

    buffer = np.zeros(4)
    own.task = mean_of(rows)
    grid = {"seed": [0, 1], "batch_size": [1, 2]}
    assert results(task="own:task", where="devices", sweep=grid) == [1, 1, 2, 2]


def test_threads_train_their_own_objects(own):
    together = threading.Barrier(2)

    def trial(value):
        together.wait()
        return results(task=mean_of(lambda seed: np.full(4, value)))

    with ThreadPoolExecutor(2) as pool:
        assert [*pool.map(trial, [1.0, 2.0])] == [[1], [2]]


@pytest.mark.release
def test_a_swept_schedule_drops_at_its_step_and_claims_are_named(own, capsys):
    def drop(peak: float, share: float = 0.5, *, steps):
        return lambda count: jnp.where(count < share * steps, peak, 0)

    own.drop = drop
    assert results(
        task=mean_of(lambda seed: np.ones(4), loss=lambda w, x: -w[0]),
        steps=50,
        optimizer={"learning_rate": "own:drop(1.0)"},
        sweep={"optimizer.learning_rate.share": [0.5, 0.6]},
        claims=["gradient_allreduce.eval/w < 0"],
    ) == [25, 30]
    assert "does not check the config's claims" in capsys.readouterr().out


@pytest.mark.release
def test_each_rate_of_a_sweep_has_its_own_uplink(own):
    @algorithm("local optimizer")
    def skipping(learning_rate, *, axis_name):
        p = float(learning_rate)

        def update(grad, state, x):
            def mean(y):
                return jax.lax.pmean(y, axis_name)

            coin = jax.random.bernoulli(jax.random.key(state), p)
            return branches.update_if(coin, mean, x, shares=(1 - p, p)) - x, state + 1

        return optax.GradientTransformation(lambda x: jnp.int32(0), update)

    task = mean_of(lambda seed: np.ones(4))
    grid = {"optimizer.learning_rate": [0.25, 0.5]}
    runs = experiments.run(
        SMALL, task=task, algorithms=[skipping], sweep=grid, steps=16
    )
    draws = np.array([jax.random.uniform(jax.random.key(t)) for t in range(16)])
    drawn = [4 * (draws < p).mean() for p in (0.25, 0.5)]
    assert 0 < drawn[0] < drawn[1]
    assert [run.summary["uplink_bytes_per_worker"] for run in runs] == drawn


@pytest.mark.parametrize("show", [jax.debug.callback, jax.debug.print, None])
def test_a_schedule_with_a_loop_or_a_log_is_not_run_for_a_warning(show, capsys):
    def schedule(count):
        if show is None:  # it would get the warning
            return jax.lax.fori_loop(0, jnp.minimum(count, 99), lambda _, x: x + 1, 0.0)
        show("{}" if show is jax.debug.print else print, count)
        return 1.0

    schedule_ends.warn_if_unfinished(schedule, 20, "it")
    jax.effects_barrier()
    assert not capsys.readouterr().out


def test_an_asynchronous_run_knows_its_flags(tmp_path):
    origin.write(tmp_path, origin.Origin({}, ("", 0, 0), {}, (0, 0)))
    flags = {"exchange": "pairs", "pace": (0.1, 0.2)}
    async_flags.record(tmp_path, flags, continues=False)
    assert not async_flags.record(tmp_path, flags | {"seconds": 5}, continues=True)
    said = async_flags.record(tmp_path, flags | {"staleness_bound": 1}, continues=True)
    assert "began with --staleness-bound unset" in said
    assert origin.read(tmp_path).warnings
    assert async_flags.of_result(tmp_path, flags)["staleness_bound"] == 1
    with pytest.raises(RunError, match="finished with --staleness-bound 1"):
        async_flags.of_result(tmp_path, flags | {"staleness_bound": 16})
