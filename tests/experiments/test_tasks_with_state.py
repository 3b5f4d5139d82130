"""Tasks whose generators, files or machine change between runs keep their results."""

import contextlib
import gc
import importlib.util
import sys
from pathlib import Path

import numpy as np
import pytest
import threadpoolctl

from bagua_jax import experiments
from bagua_jax._internal.system import machine
from bagua_jax.experiments import tasks
from bagua_jax.experiments._reuse import verdicts
from bagua_jax.experiments._setup.data import precision

STUDY = """
import os
import jax.numpy as jnp, numpy as np
from bagua_jax.experiments.tasks import Data, Task

JOB = os.environ.get("SLURM_JOB_ID")
X = np.arange(16, dtype=np.float32)

def make(rows=lambda seed: X, init=lambda key: jnp.zeros(1)):
    return Task(
        "mean",
        init,
        lambda w, x: jnp.mean((w[0] - x) ** 2) / 2,
        lambda seed, workers: Data(rows(seed), np.zeros(16, int), np.zeros(2)),
        lambda w, x: {"w": w[0]},
    )

class Loader:
    shape = (16,)
    ndim = 1
    reads = 0
    def __init__(self, seed): self.rng = np.random.default_rng(seed)
    def __len__(self): return 16
    def __getitem__(self, rows):
        self.reads += 1
        return X[rows] + self.rng.normal()

def loaded(): return make(Loader)
def plain(): return make()
def from_file(path: str):
    x = np.load(path)
    return make(lambda seed: x)
def seeded():
    rng = np.random.default_rng(0)
    return make(init=lambda key: jnp.asarray(rng.normal(size=1)))
"""
SMALL = {"experiment": "e", "workers": 2, "steps": 1, "batch_size": 4}
SMALL |= {"optimizer": "sgd(0.5)", "algorithms": ["gradient_allreduce"]}
EQUAL_METHODS = ["gradient_allreduce", "local_sgd(local_steps=1)"]


@pytest.fixture
def start(lab, plain, monkeypatch):
    """Return a function that imports the study, as a new process would."""
    monkeypatch.chdir(lab.root)
    monkeypatch.delattr(sys, "ps1", raising=False)
    Path("study.py").write_text(STUDY)

    def start(name="study"):
        verdicts._turns.clear()
        spec = importlib.util.spec_from_file_location(name, lab.root / "study.py")
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, name, module)
        spec.loader.exec_module(module)
        return module

    return start


def results(task, **fields):
    runs = experiments.run(SMALL, task=task, **fields)
    return [round(run.summary["eval/w"], 4) for run in runs]


def meanwhile(act):
    return lambda run: contextlib.nullcontext(lambda records: act())


def has_started_again():
    return Path("runs/e/replaced").exists()


@pytest.mark.release
def test_each_run_of_a_sweep_gets_a_new_loader(start):
    start()
    a, b = results("study:loaded", algorithms=EQUAL_METHODS, sweep={"seed": [0]})
    assert a == b


def test_a_loader_without_a_dtype_is_not_read_whole(start):
    loader = start().Loader(0)
    assert precision.shapes(loader).shape == (16,)
    assert loader.reads == 1


@pytest.mark.release
def test_a_command_keeps_its_task_if_its_file_is_replaced(start):
    start()
    np.save("x.npy", np.full(16, 2.0))
    track = meanwhile(lambda: np.save("x.npy", np.zeros(16)))
    task = "study:from_file(path=x.npy)"
    assert results(task, algorithms=EQUAL_METHODS, track=track) == [1, 1]


def test_data_that_need_another_experiment_are_made_once(start):
    study = start()
    teachers = []

    def rows(seed):
        teachers.append(results("study:plain", experiment="teacher"))
        return study.X

    results(study.make(rows))
    assert len(teachers) == 1


@pytest.mark.release
def test_a_task_outlives_an_earlier_one_with_the_same_bound_method(start):
    study = start()

    class Source:
        def data(self, seed, workers):
            return study.make().data(seed, workers)

    source = Source()
    study.bound = lambda: study.make()._replace(data=source.data)
    earlier = [tasks.with_data("study:bound", 0, 2)]
    track = meanwhile(lambda: (earlier.clear(), gc.collect()))
    a, b = results("study:bound", algorithms=EQUAL_METHODS, track=track)
    assert a == b


@pytest.mark.release
def test_a_second_sweep_draws_the_same_initial_weights(start):
    start()
    first = results("study:seeded", sweep={"seed": [0, 1]})
    second = results("study:seeded", sweep={"seed": [0, 1, 2]})
    assert second == first + results("study:seeded", seed=2)


def test_the_next_job_keeps_the_run_of_a_script_with_a_loader(start, monkeypatch):
    for job in "12":
        monkeypatch.setenv("SLURM_JOB_ID", job)
        results(start("__main__").loaded)
    assert not has_started_again()


@pytest.mark.release
@pytest.mark.parametrize("processor, factor", [("a", 1 + 2e-7), ("b", 1.001)])
def test_another_processor_excuses_only_rounding(start, monkeypatch, processor, factor):
    def train(processor, factor):
        monkeypatch.setattr(machine, "processor", lambda: processor)
        start().X *= factor
        results("study:plain")

    train("a", 1)
    with pytest.warns(UserWarning, match="rounds its data differently"):
        train("b", 1 + 2e-7)
    assert not has_started_again()
    train(processor, factor)
    assert has_started_again()


@pytest.mark.release
@pytest.mark.parametrize("threads, factor", [("1", 1 + 2e-7), ("2", 1.001)])
def test_another_thread_limit_excuses_only_rounding(
    start, monkeypatch, threads, factor
):
    """A sweep's processes get one thread, and their parent judges with all."""

    def train(threads, factor):
        monkeypatch.setenv("OMP_NUM_THREADS", threads)
        start().X *= factor
        results("study:plain")

    train("1", 1)
    with pytest.warns(UserWarning, match="rounds its data differently"):
        train("2", 1 + 2e-7)
    assert not has_started_again()
    train(threads, factor)
    assert has_started_again()


ROUNDED_AND_SCALED = """
X *= float(os.environ["SCALE"])
if "OMP_NUM_THREADS" not in os.environ:
    X[-1] = np.nextafter(X[-1], 16)
"""


@pytest.mark.release
@pytest.mark.parametrize("scale", [1, 1 + 2e-7], ids=["unchanged", "edited"])
def test_a_sweep_in_processes_warns_of_an_edit_that_looks_like_rounding(
    start, lab, monkeypatch, scale
):
    Path("study.py").write_text(STUDY + ROUNDED_AND_SCALED)
    sweep = "sweep", lab.config(**SMALL, task="study:plain"), "--grid", "seed=0"
    monkeypatch.setenv("OMP_NUM_THREADS", "1")  # as in a process of the launcher
    monkeypatch.setenv("SCALE", "1")
    start()
    assert lab.main(*sweep)[0] == 0
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.setenv("SCALE", str(scale))
    start()
    status, out, err = lab.main(*sweep, "--launcher", "processes", "-n", "1")
    assert status == 0
    assert not has_started_again()
    assert ("a run is kept although" in " ".join(out.split()) + err) == (scale != 1)


@pytest.mark.release
def test_the_frame_has_the_plan_of_the_config(start):
    method = "compressed_mean(compressor=qsgd(7))"
    runs = experiments.run(SMALL, task=start().plain, algorithms=[method])
    assert experiments.frame(runs)["algorithm.plan"].isna().all()


@pytest.mark.release
@pytest.mark.parametrize("where", ["data", "constant"])
def test_float64_excuses_its_last_bits_and_no_small_edit(start, monkeypatch, where):
    def train(processor, factor):
        monkeypatch.setattr(machine, "processor", lambda: processor)
        study = start()
        rows = np.linspace(0.1, 1, 16) * factor
        in_data = study.make(rows=lambda seed: rows)
        in_program = study.make(init=lambda key: rows[:1] + float(rows[1]))
        study.wide = lambda: in_data if where == "data" else in_program
        results("study:wide", compute="float64")

    train("a", 1)
    with pytest.warns(UserWarning, match="rounds its data differently"):
        train("a", 1 + 1e-15)
    assert not has_started_again()
    train("b", 1 + 3e-7)
    assert has_started_again()


LEAST_SQUARES = """
rng = np.random.default_rng(0)
A, b = rng.normal(size=(2000, 100)), rng.normal(size=2000)
best = np.linalg.solve(A.T @ A, A.T @ b)

def squares():
    task = make(rows=lambda seed: best[:16])
    return task._replace(evaluate=lambda w, x: {"w": jnp.sum(w[0] - best)})
"""


def test_other_threads_of_blas_keep_a_run(start):
    Path("study.py").write_text(STUDY + LEAST_SQUARES)
    with threadpoolctl.threadpool_limits(1):
        alone = start().best
    first = results("study:squares", compute="float64")
    with threadpoolctl.threadpool_limits(2):
        if np.array_equal(start().best, alone):
            pytest.skip("this BLAS rounds alike with one thread and with two")
    with pytest.warns(UserWarning, match="rounds its data differently"):
        assert results("study:squares", compute="float64") == first
    assert not has_started_again()


def test_a_restart_without_an_edited_file_advises_a_seed(start, capsys):
    for shift in 0, 1:
        start().X += shift
        results("study:plain")
    assert has_started_again()
    assert "give every random draw a seed" in capsys.readouterr().out
