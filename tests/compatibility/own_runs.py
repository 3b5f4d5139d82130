"""Record runs of ``users_code.py``, with that file, for ``test_own_runs.py``."""

import contextlib
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import yaml

ARCHIVE = "own.tar.xz"
STOP, STEPS = 4, 8

_COMMON = {
    "task": "stored_code:logistic",
    "workers": 4,
    "sharding": "label",
    "steps": STEPS,
    "batch_size": 5,
    "eval_every": 2,
    "checkpoint_every": STOP,
    "optimizer": {"name": "sgd", "learning_rate": 0.05},
    "algorithms": ["stored_code:feedback(codec=float16)"],
}
_FEDAVG = {"algorithms": ["stored_code:fedavg"]}
_RUNS = {
    "tuples": _FEDAVG,
    "sampled": _FEDAVG | {"participation": 2},
    "with_state": _FEDAVG | {"task": "stored_code:with_state"},
    "own_loss": _FEDAVG | {"task": "stored_code:own_loss"},
}
_BROKEN_IN_0_7 = {
    "text_for_a_codec": {},
    "text_for_a_graph": {"algorithms": ["stored_code:gossip(graph=ring)"]},
    "only_gradient_fn": {"algorithms": ["stored_code:ahead"]},
    "by_its_batch": {"task": "stored_code:by_its_batch", "sharding": "iid"},
    "margins": {"task": "stored_code:margins"},
    "undefined_metric": {
        "task": "stored_code:logistic(precision=true)",
        "algorithms": ["stored_code:fedavg(local_steps=3)"],
    },
}
_SINCE_0_7 = {
    "objects_without_types": {
        "task": "quadratic",
        "algorithms": ["stored_code:full(up_compressor=topk(0.5), share=mu/L)"],
    },
    "local_epochs": _FEDAVG
    | {
        "steps": None,
        "rounds": STEPS,
        "local_epochs": 1,
        "sharding": "dirichlet_classes(1)",
    },
}


def record(folder: Path) -> None:
    """Store the runs that the imported version gets right in ``folder``."""
    import bagua_jax
    from bagua_jax.experiments import cli

    version = tuple(map(int, bagua_jax.__version__.split(".")[:2]))
    if version < (0, 6):
        return
    runs = dict(_RUNS)
    runs |= _BROKEN_IN_0_7 if version != (0, 7) else {}
    runs |= _SINCE_0_7 if version >= (0, 7) else {}
    code = Path(__file__).resolve().with_name("users_code.py")
    with tempfile.TemporaryDirectory() as place, contextlib.chdir(place):
        shutil.copy(code, "stored_code.py")
        Path("rows.svm").write_text("1 1:1 2:3\n-1 1:2\n1 2:1\n-1 1:1\n" * 5)
        for name, fields in runs.items():
            given = {k: v for k, v in (_COMMON | fields).items() if v is not None}
            Path(f"{name}.yaml").write_text(
                yaml.safe_dump(given | {"experiment": name})
            )
            sys.argv = ["bagua-jax", "run", f"{name}.yaml", "--no-figures"]  # is stored
            if cli.main():
                raise RuntimeError(f"{name}.yaml failed")
        with tarfile.open(folder / ARCHIVE, "w:xz") as archive:
            folders = (x.parent for x in Path().glob("runs/*/*/summary.json"))
            for path in sorted([*Path().glob("*.*"), *folders]):
                archive.add(path)


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve())
