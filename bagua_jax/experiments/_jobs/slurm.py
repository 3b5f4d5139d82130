"""What a run knows of the SLURM job around it, and what it tells the job's script."""

import contextlib
import os
from pathlib import Path

from bagua_jax._internal import warning
from bagua_jax._internal.system import durable

PROGRESS = "BAGUA_JAX_PROGRESS"
"""Variable that names a file, which every checkpoint and finished run creates."""
JOURNAL = "BAGUA_JAX_JOURNAL"
"""Variable that names the file of :mod:`.attempts`."""

_JOB_FILE = ".job"  # the job and the attempt that first opened this run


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


def has_gpus() -> bool:
    """Return whether SLURM has given GPUs to this process's job."""
    lists = os.environ.get("SLURM_JOB_GPUS") or os.environ.get("SLURM_STEP_GPUS")
    return bool(lists) or os.environ.get("SLURM_GPUS_ON_NODE", "0") != "0"


def note_opened(folder: Path) -> None:
    """Record that this job has judged a run, and applied any ``--overwrite``."""
    if job() and not has_opened(folder):
        durable.make_folders(folder)
        with durable.replacing(folder / _JOB_FILE) as file:
            file.write(f"{job()} {_attempt()}".encode())


def has_opened(folder: Path) -> bool:
    """Return whether an earlier attempt of this job has opened the folder of a run."""
    with contextlib.suppress(OSError, ValueError):
        number, attempt = (folder / _JOB_FILE).read_text().split()
        return number == job() and int(attempt) < _attempt()
    return False


def _attempt() -> int:
    """Return a number that grows whenever SLURM or the script repeats a command."""
    with contextlib.suppress(OSError, KeyError):
        lines = Path(os.environ[JOURNAL]).read_bytes().splitlines()
        return requeues() + sum(line.startswith(b"ended ") for line in lines)
    return requeues()
