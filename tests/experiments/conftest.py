"""Small experiments, run through the command line in this process."""

import importlib
import json
import pickle
import sys
import textwrap
from pathlib import Path

import pytest
import yaml

from bagua_jax._internal.system import stopping
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments._config import given_objects
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments._train import loop
from bagua_jax.experiments.cli import main

SMALL = {
    "experiment": "small",
    "task": "quadratic",
    "workers": 4,
    "where": "devices",
    "sharding": "label",
    "steps": 12,
    "batch_size": 16,
    "eval_every": 5,
    "checkpoint_every": 4,
    "optimizer": {"name": "sgd", "learning_rate": 0.1, "momentum": 0.9},
    "algorithms": ["gradient_allreduce"],
}


class Lab:
    """A folder to run experiments in, with helpers to read their results."""

    def __init__(self, root: Path, capsys):
        self.root = root
        self.draws = False  # drawing figures takes longer than these runs
        self._capsys = capsys

    def config(self, **changes) -> str:
        path = self.root / "config.yaml"
        fields = SMALL | changes
        if changes.keys() & {"rounds", "epochs", "tokens"} and "steps" not in changes:
            del fields["steps"]
        if "global_batch_size" in changes:
            del fields["batch_size"]
        path.write_text(yaml.safe_dump(fields, sort_keys=False))
        return str(path)

    def text(self, text: str) -> str:
        path = self.root / "config.yaml"
        path.write_text(textwrap.dedent(text))
        return str(path)

    def run(self, *flags: str, output: str = "runs", **changes) -> tuple[int, str, str]:
        """Run a config, and return the exit status, stdout and stderr."""
        where = str(self.root / output)
        return self.main("run", self.config(output=where, **changes), *flags)

    def main(self, *argv: str) -> tuple[int, str, str]:
        self._capsys.readouterr()
        status = main(list(argv))
        stopping.in_force = None  # each command stands for a process of its own
        captured = self._capsys.readouterr()
        assert "Traceback" not in captured.out + captured.err
        return status, captured.out, " ".join(captured.err.split())

    def folder(self, label: str = "gradient_allreduce", output: str = "runs") -> Path:
        (found,) = (self.root / output / "small").glob(f"{label}-????????-s*")
        return found

    def sweep_logs(self) -> str:
        """Return what all sweeps have logged about their programs."""
        return "".join(x.read_text() for x in self.root.rglob("sweep.log"))

    def metrics(self, label: str = "gradient_allreduce", output: str = "runs") -> bytes:
        return (self.folder(label, output) / "metrics.jsonl").read_bytes()

    def lines(self, label: str = "gradient_allreduce", output: str = "runs") -> list:
        """Return the metric records without their integrity fields."""
        read = [json.loads(x) for x in self.metrics(label, output).splitlines()]
        return [
            {k: v for k, v in record.items() if k not in ("format", "run", "check")}
            for record in read
        ]

    def state(self, label: str = "gradient_allreduce", output: str = "runs") -> dict:
        """The last checkpoint's arrays, as bytes by path."""
        _, arrays = checkpoint.newest(self.folder(label, output) / "checkpoints")
        return {path: (x.dtype, x.shape, x.tobytes()) for path, x in arrays.items()}

    def summary(self, label: str = "gradient_allreduce", output: str = "runs") -> dict:
        text = (self.folder(label, output) / "summary.json").read_text()
        return {k: v for k, v in json.loads(text).items() if k != "seal"}


@pytest.fixture
def plain(monkeypatch):
    """Return the runner's oracle, and let configs name it and ``own_federated``."""
    monkeypatch.syspath_prepend(Path(__file__).parent)
    before = dict(REGISTRY)
    yield importlib.import_module("plain_trainer")
    sys.modules.pop("own_federated", None)
    sys.modules.pop("own_methods", None)
    for name in REGISTRY.keys() - before:
        del REGISTRY[name]


@pytest.fixture
def lab(tmp_path, capsys, monkeypatch, devices, without_figures) -> Lab:
    del devices  # JAX has already started, so commands cannot change the device count
    lab = Lab(tmp_path, capsys)
    without_figures.unless = lambda: lab.draws
    # Make records independent of the machine's speed.
    monkeypatch.setattr(loop, "_WRITE_EVERY_S", 1e9)
    return lab


@pytest.fixture
def in_another_process(monkeypatch):
    """Return a function that takes the objects of its Python call away from a run."""

    def without_objects(run):
        monkeypatch.setattr(given_objects, "_last_nameless", {})
        return pickle.loads(pickle.dumps(run))

    return without_objects
