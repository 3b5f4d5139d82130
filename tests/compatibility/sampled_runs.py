"""Record runs of a version that sample clients, for ``test_sampled_runs.py``.

The runs are finished, and keep the checkpoints of ``STOPS``. Without its summary and
its later checkpoints, a folder is that of a run that was killed.
"""

import contextlib
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import yaml

ARCHIVE = "sampled.tar.xz"
STEPS = 24
STOPS = {"inside_a_round": 8, "between_rounds": 12}

_COMMON = {
    "task": "sampled_tasks:plain",
    "where": "simulate",
    "workers": 8,
    "participation": 3,
    "sharding": "label",
    "steps": STEPS,
    "batch_size": 5,
    "eval_every": 6,
    "checkpoint_every": 4,
    "keep_checkpoints": 10,
    "optimizer": {"name": "sgd", "learning_rate": 0.05},
}
_FEDAVG = {"name": "local_sgd", "local_steps": 3}
_SCAFFOLD = _FEDAVG | {"name": "scaffold"}
_DILOCO = _FEDAVG | {"name": "diloco"}
_ADAM = {"name": "adam", "learning_rate": 0.01}
_COSINE = {"optimizer": {"name": "sgd", "learning_rate": "cosine(0.05)"}}
_MOMENTUM = {"optimizer": {"name": "sgd", "learning_rate": 0.05, "momentum": 0.5}}
_BATCH_NORM = {"task": "sampled_tasks:batch_norm"}

RUNS = {
    "fedavg": (_FEDAVG, {}),
    "cyclic_cosine": (_FEDAVG, {"participation": "cyclic(3)"} | _COSINE),
    "local_momentum": (_FEDAVG, _MOMENTUM),
    "local_adam": (_FEDAVG, {"optimizer": _ADAM}),
    "batch_norm": (_FEDAVG, _BATCH_NORM),
    "batch_norm_gradients": ({"name": "gradient_allreduce"}, _BATCH_NORM),
    "scaffold": (_SCAFFOLD, {}),
    "scaffold_cosine": (_SCAFFOLD, _COSINE),
    "diloco": (_DILOCO, {}),
    "diloco_topk": (_DILOCO | {"compressor": "topk(0.3)"}, {}),
    "fedadam": (_DILOCO | {"outer_optimizer": _ADAM}, {}),
    "diana": ({"name": "diana", "compressor": "randk(0.5, mask=private)"}, {}),
    "bytegrad": ({"name": "bytegrad", "error_feedback": "both"}, {"optimizer": _ADAM}),
}
"""The algorithm and the other fields of each config."""

_EPOCHS = {"local_epochs": 1, "sharding": "dirichlet_classes(1.0)"}
_EPOCHS |= {"rounds": STEPS, "steps": None}
_PEERS = {"participation": None}
_CHOCO = {"name": "choco_sgd", "compressor": "sign(l1)", "consensus_step_size": 0.3}
RUNS_SINCE_0_7 = {
    "exact_diffusion": ({"name": "exact_diffusion"}, _PEERS),
    "choco_sgd": (_CHOCO, _PEERS),
    "scaffnew": (_FEDAVG | {"name": "scaffnew"}, _PEERS),
    "qadam": ({"name": "qadam", "learning_rate": 0.01, "warmup_steps": 10}, _PEERS),
    "epochs_fedavg": ({"name": "local_sgd"}, _EPOCHS | _BATCH_NORM),
    "epochs_scaffold": ({"name": "scaffold"}, _EPOCHS | _COSINE),
    "epochs_fedadam": ({"name": "diloco", "outer_optimizer": _ADAM}, _EPOCHS),
}
"""Methods whose arithmetic 0.8 changed, and local epochs. ``None`` omits a field."""

_TASKS = """\
import flax.linen as nn
import numpy as np
from bagua_jax.experiments.tasks import from_model

X = np.random.default_rng(0).normal(size=(160, 6)).astype(np.float32) + 1
Y = X[:, :3].argmax(1)

class Normalized(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        return nn.Dense(3)(nn.BatchNorm(not train, momentum=0.8)(x))

def plain():
    return from_model(nn.Dense(3), X, Y)

def batch_norm():
    return from_model(Normalized(), X, Y)
"""


def record(folder: Path) -> None:
    """Store the runs in ``folder``, if the imported version can sample clients."""
    from bagua_jax.experiments import _config as config
    from bagua_jax.experiments import cli

    if not hasattr(config.Run, "participation"):
        return
    with tempfile.TemporaryDirectory() as place, contextlib.chdir(place):
        Path("sampled_tasks.py").write_text(_TASKS)
        has_epochs = hasattr(config.Run, "local_epochs")
        configs = RUNS_SINCE_0_7 | RUNS if has_epochs else RUNS
        for name, (algorithm, fields) in configs.items():
            own = {"experiment": name, "algorithms": [algorithm]}
            given = {k: x for k, x in (_COMMON | fields | own).items() if x is not None}
            Path(f"{name}.yaml").write_text(yaml.safe_dump(given))
            sys.argv = ["bagua-jax", "run", f"{name}.yaml", "--no-figures"]  # is stored
            if cli.main():
                raise RuntimeError(f"{name}.yaml failed")
        for path in Path().glob("runs/*/*/checkpoints/[0-9]*"):
            if int(path.name) not in (*STOPS.values(), STEPS):
                shutil.rmtree(path)
        with tarfile.open(folder / ARCHIVE, "w:xz") as archive:
            runs = (x.parent for x in Path().glob("runs/*/*/summary.json"))
            for path in sorted([*Path().glob("*.yaml"), *Path().glob("*.py"), *runs]):
                archive.add(path)


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve())
