"""Commands on a host whose default devices are a stand-in for GPUs."""

import json
import subprocess
import sys

import newcomer
import pytest

TASKS = """
import os
import jax, jax.numpy as jnp, numpy as np
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir
from bagua_jax.algorithms import local_sgd
from bagua_jax.entries import algorithm
from bagua_jax.experiments.tasks import Data, Task

kernel = Primitive("kernel_for_chips")
kernel.def_abstract_eval(lambda x: x)
kernel.def_impl(jax.jit(kernel.bind))
mlir.register_lowering(kernel, lambda context, x: [x], platform="tpu")
ad.deflinear2(kernel, lambda cotangent, x: [cotangent])
batching.defvectorized(kernel)

def drawn(seed):  # a chip rounds this product
    return np.asarray(jax.random.normal(jax.random.key(seed), (64, 8)) @ np.eye(8))

@algorithm("weight")
def method(*, axis_name):
    return local_sgd(axis_name=axis_name, local_steps=2)

def task(kind: str):
    shift = drawn(9)[0, 0] if kind in ("constant", "all") else 0.0
    if kind == "all":  # as an eager init calls it
        kernel.bind(jnp.ones(1))

    def data(seed, workers):
        x = np.linspace(0, 1, 512, dtype="f4").reshape(64, 8)
        x = drawn(seed) if kind in ("data", "constant", "all") else x
        x = np.asarray(kernel.bind(x)) if kind == "all" else x
        return Data((x,), labels=np.zeros(64, int), test=(x,))

    def loss(w, batch):
        y = batch[0] @ w + shift
        if kind in ("branch", "all") and jax.default_backend() != "cpu":
            y = kernel.bind(y) * float(os.environ.get("SCALE_" + "ON_CHIPS", 2))
        return jnp.mean((kernel.bind(y) - 1) ** 2)

    return Task("regression", lambda key: jnp.zeros((8, 2)), loss, data,
                lambda w, test: {"loss": loss(w, test)})
"""
CONFIG = {"experiment": "own", "workers": 2, "steps": 4, "batch_size": 8}
CONFIG["optimizer"] = {"name": "sgd", "learning_rate": 0.01}


@pytest.fixture
def command(tmp_path):
    """Return a function that runs Python with ``JAX_PLATFORMS=standin``."""
    (tmp_path / "own.py").write_text(TASKS)
    env = newcomer.environment(chip="tpu") | {"JAX_PLATFORMS": "standin"}
    env["XLA_FLAGS"] = "--xla_backend_optimization_level=0"

    def run(line: str, *, status: int = 0, **variables: str) -> str:
        words = ["-m", "bagua_jax.experiments", *line.split()]
        done = subprocess.run(
            [sys.executable, *(["-c", line] if "\n" in line else words)],
            cwd=tmp_path,
            env=env | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=1200,
        )
        assert done.returncode == status and "Traceback" not in done.stdout, done.stdout
        return done.stdout

    return run


def write_config(folder, kind: str, algorithm) -> None:
    fields = {"task": f"own:task(kind={kind})", "algorithms": [algorithm]}
    (folder / "own.yaml").write_text(json.dumps(CONFIG | fields))


@pytest.mark.release
@pytest.mark.parametrize("kind", ["constant", "branch"])
def test_a_sweep_in_processes_judges_its_runs_on_their_devices(command, tmp_path, kind):
    write_config(tmp_path, kind, "own:method")
    line = "sweep own.yaml --grid seed=0 --launcher processes -n 1"
    command(line)
    said = command(line)
    assert "again" not in said and "differ" not in said
    assert "seed 0: finished\n" in command(f"{line} --check")
    assert not (tmp_path / "runs/own/replaced").exists()
    if kind == "branch":  # a CPU would not see this change
        assert "the run starts again" in command(line, SCALE_ON_CHIPS="3")


@pytest.mark.release
def test_a_login_node_makes_the_data_of_its_jobs(command, tmp_path):
    write_config(tmp_path, "data", "gradient_allreduce")
    line = "sweep own.yaml --grid seed=0"
    command(line)
    assert "seed 0: finished\n" in command(f"{line} --check --launcher slurm")
    write_config(tmp_path, "all", "gradient_allreduce")  # its data need the GPU
    command(line)


@pytest.mark.release
@pytest.mark.parametrize("exchange", ["islands", "pairs --replay", "rounds --replay"])
def test_async_evaluates_and_judges_on_the_devices_of_its_workers(
    command, tmp_path, exchange
):
    write_config(tmp_path, "all", {"name": "local_sgd", "local_steps": 2})
    line = f"async own.yaml --exchange {exchange}"
    assert "averaged model: eval/loss" in command(line)
    (folder,) = tmp_path.glob("runs/own/async-*")
    summary = json.loads((folder / "summary.json").read_text())
    assert summary.get("replay/largest_difference", 0) < 1e-5
    assert "own.yaml" in (folder / "environment.json").read_text()
    if exchange == "islands":
        assert "finished before" in command(line)
        assert "kind" in command(f"{line} --task own:task", status=2)


LIBRARY = """
import jax, numpy as np, optax
from bagua_jax import theory
from bagua_jax.theory._simulation import engine

problem = theory.quadratic(2, [[1.0] * 8] * 2, zeta=1.0, sigma=1.0)
def simulate():
    return theory.simulate("gradient_allreduce", problem, learning_rate=0.5, steps=9)

whole = simulate()
engine._NUMBERS_PER_PART = 64  # so it is a long simulation
np.testing.assert_allclose(simulate(), whole, atol=1e-5)
assert jax.default_backend() == "tpu"
"""
STARTED = """
from bagua_jax import experiments
fields = dict(task="quadratic", steps=2, algorithms=["gradient_allreduce"], workers=2)
rate = "cosine(0.1)"
fields["optimizer"] = {"name": "adam", "learning_rate": rate}
(first,) = experiments.run("quadratic", **fields)
experiments.run("quadratic", **fields, start_from=str(first.folder))
"""
WITHOUT_CPU = {
    "wire": "wire quadratic --workers 4 --algorithms bytegrad",
    "simulate": LIBRARY,
    "start_from": STARTED,
    "list": "list bytegrad",
    "what-if": "what-if quadratic --cluster 2x2 --network 10gbit",
    "tune": "tune quadratic --algorithms gradient_allreduce --workers 2",
}


@pytest.mark.release_except("simulate")
@pytest.mark.parametrize("name", WITHOUT_CPU)
def test_nothing_needs_the_cpu_among_the_platforms(command, name):
    assert "not counted" not in command(WITHOUT_CPU[name])
