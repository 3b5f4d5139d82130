"""The recipes of docs/cloud.md, and pods as processes on loopback.

Ray is never started, because it asks the metadata addresses of clouds.
"""

import contextlib
import json
import os
import runpy
import socket
import subprocess
import sys
import time
from pathlib import Path

import jax
import numpy as np
import pytest
import yaml
from two_processes import run_two

from bagua_jax import experiments, processes
from bagua_jax._internal.system.children import free_addresses
from bagua_jax.processes import coordinator, joining, launchers, shard_files
from bagua_jax.processes.launchers import Place, Process

RECIPES = Path(__file__).parents[2] / "docs" / "cloud"
KUBEFLOW = {
    "JAX_PROCESS_ID": "1",
    "JAX_NUM_PROCESSES": "2",
    "JAX_COORDINATOR_ADDRESS": "10.0.0.1:9000",
}


@pytest.fixture
def variables(monkeypatch):
    """Return an empty environment, in which JAX looks for no cluster."""
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(coordinator, "detect", lambda: None)
    return os.environ


@pytest.mark.quick
def test_kubeflows_variables_are_read(variables):
    variables |= KUBEFLOW
    assert launchers.find() == Place(Process(1, 2, "kubeflow", 2), 0, "10.0.0.1:9000")
    variables["JAX_COORDINATOR_ADDRESS"] = here = "127.0.0.1:9000"
    assert launchers.find() == Place(Process(1, 2, "kubeflow", 1), 1, here)
    variables["JAX_PROCESS_ID"] = "2"
    with pytest.raises(ValueError, match="JAX_PROCESS_ID must be below JAX_NUM"):
        processes.find()


def test_a_program_that_has_joined_by_itself_is_not_told_to(variables, monkeypatch):
    variables |= KUBEFLOW
    monkeypatch.setattr(jax.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(joining, "_heartbeat_seconds", None)
    assert processes.find() is None


@pytest.mark.parametrize("name", ["JAX_NUM_PROCESSES", "SKYPILOT_NUM_NODES"])
def test_a_process_that_cannot_find_its_peers_is_refused(variables, name):
    variables[name] = "1"
    assert processes.find() is None
    variables[name] = "2"
    with pytest.raises(ValueError, match=f"{name} is 2, .* unset {name}"):
        processes.find()


@pytest.mark.parametrize("record", [None, "192.0.2.1"], ids=["late", "of the last pod"])
def test_the_first_pod_does_not_need_its_name(variables, monkeypatch, record):
    def resolve(host):
        if not (found := record if host == "train-0.pods" else "127.0.0.1"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return found

    monkeypatch.setattr(processes.addresses, "resolve", resolve)
    variables["KUBERNETES_SERVICE_HOST"] = "127.0.0.1"
    assert joining._bind_address("train-0.pods:29500") == "127.0.0.1:29500"


# --- the Job ---


@contextlib.contextmanager
def pods(*volumes):
    """Start the Job's container on each volume, with a small run."""
    service, job = yaml.safe_load_all((RECIPES / "job.yaml").read_text("utf-8"))
    spec = job["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    given = {each["name"]: each.get("value") for each in container["env"]}
    assert given["MASTER_ADDR"] == f"{job['metadata']['name']}-0.{spec['subdomain']}"
    assert spec["subdomain"] == service["metadata"]["name"]
    assert job["spec"]["completions"] == job["spec"]["parallelism"] == len(volumes)
    given["MASTER_ADDR"], given["MASTER_PORT"] = free_addresses(1)[0].split(":")
    mount = container["volumeMounts"][0]["mountPath"]
    command = [word.replace(mount, "runs") for word in container["command"][1:]]
    command += "--workers=2", "--steps=600", "--algorithms=bytegrad", "--no-figures"
    with contextlib.ExitStack() as stack:
        started = []
        for index, volume in enumerate(volumes):
            own = {
                k: (x or str(index)).replace(mount, "runs") for k, x in given.items()
            }
            pod = subprocess.Popen(
                [sys.executable, "-m", "bagua_jax.experiments", *command],
                env=os.environ | own,
                cwd=volume,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            started.append(stack.enter_context(pod))
            stack.callback(pod.kill)
        yield started


def ended(started, status):
    said = [pod.communicate(timeout=600)[0] for pod in started]
    assert [pod.returncode for pod in started] == [status] * len(started), said
    return said


@pytest.mark.release
def test_the_job_continues_after_a_preemption(tmp_path):
    with pods(tmp_path, tmp_path) as started:
        while not any(
            x.stat().st_size for x in tmp_path.glob("runs/*/*/metrics.jsonl")
        ):
            assert started[0].poll() is None, started[0].stdout.read()
            time.sleep(0.01)
        started[1].terminate()
        ended(started, 143)
    saved = max(int(path.parent.name) for path in tmp_path.rglob("seal.json"))
    assert 0 < saved < 600 and not any(tmp_path.rglob("summary.json"))
    with pods(tmp_path, tmp_path) as started:
        assert f"continues after step {saved}" in ended(started, 0)[0]
    (run,) = experiments.load(tmp_path / "runs/digits")
    assert run.summary["eval/accuracy"] > 0.9
    assert not any(tmp_path.rglob(".shared-*"))


@pytest.mark.release
def test_pods_with_separate_folders_are_refused_before_they_train(tmp_path):
    for name in "ab":
        (tmp_path / name / "runs/digits").mkdir(parents=True)
    with pods(tmp_path / "a", tmp_path / "b") as started:
        for said in ended(started, 1):
            assert "process 1 cannot see the files of process 0" in said
    assert not any(tmp_path.glob("*/runs/digits/*"))


# --- Ray and Optuna ---

AS_RAY = """
import contextlib, json, os, runpy, sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace as Object
import cloudpickle, jax

address, index, recipe, top = sys.argv[1:]
jax.distributed.initialize(
    address, 2, int(index), cluster_detection_method="deactivate",
    coordinator_bind_address=address,
)
folders, steps, errors, latest, size = [], [], [], None, 2

def from_directory(folder):
    folders.append(folder)
    return Object(as_directory=lambda: contextlib.nullcontext(folder))

ray = sys.modules["ray"] = type(sys)("ray")
ray.train = sys.modules["ray.train"] = type(sys)("ray.train")
ray.train.Checkpoint = Object(from_directory=from_directory)
ray.train.get_checkpoint = lambda: latest
ray.train.get_context = lambda: Object(get_world_size=lambda: size)
ray.train.report = lambda metrics, checkpoint, **_: steps.append(metrics["step"])
train = cloudpickle.loads(cloudpickle.dumps(runpy.run_path(recipe)["train"]))

def fit(folder):
    done = ThreadPoolExecutor().submit(train, {"steps": 20, "folder": folder})
    errors.append(str(done.exception() or ""))

fit(top)
latest = from_directory(folders[0])
fit(top)
os.mkdir(f"{top}/{index}")
os.chdir(f"{top}/{index}")
fit("not shared")
size = 4
fit(top)
print(json.dumps([folders, steps, errors]))
"""


@pytest.mark.release
def test_the_ray_recipe_continues_from_its_checkpoint(tmp_path):
    arguments = str(RECIPES / "ray_train.py"), str(tmp_path)
    for said in run_two(["-c", AS_RAY], *arguments, devices=1):
        folders, steps, errors = json.loads(said.splitlines()[-1])
        assert errors[:2] == ["", ""] and steps == [10, 20, 20]
        assert "shared file system" in errors[2] and "train alone" in errors[3]
    whole, continued = (shard_files.read(Path(folders[k], "state")) for k in (1, 3))
    np.testing.assert_equal(continued, whole)
    np.testing.assert_allclose(whole["[0]"], np.eye(16)[0], atol=0.1)


@pytest.mark.release
def test_the_optuna_recipe_prunes_a_bad_trial(tmp_path, monkeypatch):
    optuna = pytest.importorskip("optuna")
    monkeypatch.chdir(tmp_path)
    objective = runpy.run_path(str(RECIPES / "optuna_study.py"))["objective"]
    study = optuna.create_study(pruner=optuna.pruners.MedianPruner(n_startup_trials=1))
    for peak in 0.1, 0.001, 0.1:
        study.enqueue_trial({"peak": peak})
    study.optimize(objective, n_trials=3)
    first, bad, again = study.trials
    assert bad.state.name == "PRUNED" and bad.last_step == 10
    assert again.state.name == "COMPLETE" and again.value == first.value
    assert len([*tmp_path.rglob("summary.json")]) == 2
