"""What a run knows of the SLURM job around it, and what it tells the job's script."""

import contextlib
import os
from pathlib import Path

from bagua_jax._internal import warning
from bagua_jax._internal.system import durable

PROGRESS = "BAGUA_JAX_PROGRESS"
"""Variable that names a file, which every checkpoint and finished run creates."""

_JOB_FILE = ".job"  # the job and the attempt in which --overwrite began this run


def job() -> str:
    """Return the number of this process's job, or ""."""
    return os.environ.get("SLURM_JOB_ID", "")


def requeues() -> int:
    """Return how often this process's job has been requeued."""
    text = os.environ.get("SLURM_RESTART_COUNT", "")
    return int(text) if text.isdecimal() else 0


def note_progress() -> None:
    """Tell the job's script that this attempt has saved new steps."""
    if path := os.environ.get(PROGRESS):
        try:
            Path(path).touch()
        except OSError as error:
            warning.warn(f"{PROGRESS}: {error}. The job will not requeue itself.")


def note_overwrite(folder: Path) -> None:
    """Record that this job has applied ``--overwrite`` to the folder of a run."""
    if job():
        durable.make_folders(folder)
        with durable.replacing(folder / _JOB_FILE) as file:
            file.write(f"{job()} {requeues()}".encode())


def has_overwritten(folder: Path) -> bool:
    """Return whether this job applied ``--overwrite`` before it was requeued."""
    with contextlib.suppress(OSError, ValueError):
        number, attempt = (folder / _JOB_FILE).read_text().split()
        return number == job() and int(attempt) < requeues()
    return False
