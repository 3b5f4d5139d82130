"""Record the same runs in every place that writes checkpoints, for ``test_places.py``.

The runs are finished, but keep only the checkpoint of ``STOP``. Without its summary, a
folder is that of a run that was killed.
"""

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import yaml

ARCHIVE = "places.tar.xz"
STOP = 8
STEPS = 16

_RUN = ("run", "config.yaml", "--no-figures")
COMMANDS = {
    "simulation": (*_RUN, "--where", "simulate"),
    "devices": (*_RUN, "--where", "devices"),
    "processes": ("launch", "-n", "2", "--", *_RUN),
    "elastic": ("launch", "--elastic", "2:2", "--", *_RUN),
}
_CONFIG = {
    "experiment": "places",
    "task": "quadratic",
    "workers": 2,
    "sharding": "label",
    "steps": STEPS,
    "batch_size": 8,
    "eval_every": 4,
    "checkpoint_every": STOP,
    "optimizer": "sgd(0.02)",
    # The first has a model on each worker. The second shares one, and has a key.
    "algorithms": [
        "exact_diffusion",
        "one_bit_adam(learning_rate=0.01, warmup_steps=4)",
    ],
}


def record(folder: Path) -> None:
    """Store the runs of the imported version in ``folder``."""
    with tempfile.TemporaryDirectory() as temporary:
        top = Path(temporary)
        (top / "config.yaml").write_text(yaml.safe_dump(_CONFIG))
        for place, words in COMMANDS.items():
            command = [sys.executable, "-m", "bagua_jax.experiments", *words]
            subprocess.run([*command, "--experiment", place], cwd=top, check=True)
        with tarfile.open(folder / ARCHIVE, "w:xz") as archive:
            archive.add(top / "config.yaml", "config.yaml")
            for summary in sorted(top.glob("runs/*/*/summary.json")):
                shutil.rmtree(summary.parent / "checkpoints" / str(STEPS))
                archive.add(summary.parent, summary.parent.relative_to(top))


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve())
