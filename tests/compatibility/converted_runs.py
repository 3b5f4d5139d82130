"""Record stopped runs of the algorithms whose states changed after version 0.16.

``python tests/compatibility/converted_runs.py FOLDER`` uses the imported version. Only
the checkpoint in the middle of each run is kept.
"""

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import yaml

ARCHIVE = "converted.tar.xz"
STEPS, STOP = 16, 8
ALGORITHMS = {
    "choco_sgd": {"compressor": "sign", "consensus_step_size": 0.3},
    "d2": {"topology": "ring(self_weight=0.6)"},
    "ecd_psgd": {"compressor": "identity"},
    "ef21": {"compressor": "topk(0.25)"},
    "exact_diffusion": {},
    "gradient_tracking": {"learning_rate": 0.02},
    "low_precision_decentralized": {},
    "relay_sgd": {},
}
_CONFIG = {
    "experiment": "converted",
    "task": "quadratic",
    "workers": 4,
    "sharding": "label",
    "steps": STEPS,
    "batch_size": 8,
    "eval_every": 4,
    "checkpoint_every": STOP,
    "optimizer": "sgd(0.02)",
    "algorithms": [{"name": name, **options} for name, options in ALGORITHMS.items()],
}


def record(folder: Path) -> None:
    """Store the runs of the imported version in ``folder``."""
    with tempfile.TemporaryDirectory() as temporary:
        top = Path(temporary)
        (top / "config.yaml").write_text(yaml.safe_dump(_CONFIG))
        command = [sys.executable, "-m", "bagua_jax.experiments", "run", "config.yaml"]
        subprocess.run(command, cwd=top, check=True)
        with tarfile.open(folder / ARCHIVE, "w:xz") as archive:
            archive.add(top / "config.yaml", "config.yaml")
            for summary in sorted(top.glob("runs/*/*/summary.json")):
                shutil.rmtree(summary.parent / "checkpoints" / str(STEPS))
                archive.add(summary.parent, summary.parent.relative_to(top))


if __name__ == "__main__":
    record(Path(sys.argv[1]))
