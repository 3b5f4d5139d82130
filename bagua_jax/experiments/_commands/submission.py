"""Hand a sweep to other processes or to SLURM, so that they run it as it is now.

A submission is stored in ``submitted/`` under the hash of its content, which no later
submission replaces.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from bagua_jax.experiments import config as configs
from bagua_jax.experiments.config import ExperimentConfig, Run
from bagua_jax.experiments.config._files import dump_to_run
from bagua_jax.experiments.config.messages import RunError

_FOLDER = "submitted"
_SBATCH_TEMPLATE = """\
#!/bin/bash
#SBATCH --job-name={name}
#SBATCH --array=0-{last}
#SBATCH --output={folder}/job-%A-%a.log
cd {here}
{program} --part "$SLURM_ARRAY_TASK_ID/{count}"
"""


def store(config: ExperimentConfig, runs: Sequence[Run], folder: Path) -> Path:
    """Write the config, and the digests of the user's files that it names.

    Returns:
        The path of the config. ``sweep.yaml`` is a copy of the newest one.
    """
    text, digests = dump_to_run(config), _digests_of(runs)
    key = configs.key_of({"config": text, "digests": digests})
    path = folder / _FOLDER / f"{key}.yaml"
    path.parent.mkdir(exist_ok=True)
    _write(path.with_suffix(".json"), json.dumps(digests))
    for place in (path, folder / "sweep.yaml"):
        _write(place, text)
    return path


def _write(path: Path, text: str) -> None:
    """Replace a file in one step, because a job may be reading it."""
    partial = path.with_name(f".{path.name}.{os.getpid()}")
    partial.write_text(text, "utf-8")
    partial.replace(path)


def _digests_of(runs: Sequence[Run]) -> dict[str, str]:
    from bagua_jax.experiments.runs._training import sources

    code, data = sources.named([run.identity for run in runs])
    return {os.path.relpath(path): digest for path, digest in (code | data).items()}


def require_unchanged(source: str, runs: Sequence[Run]) -> None:
    """Check that the user's code and data are those of the submission at ``source``.

    Raises:
        RunError: if a file has changed while the job was waiting.
    """
    record = Path(source).with_suffix(".json")
    if record.parent.name != _FOLDER or not record.exists():
        return
    then, now = json.loads(record.read_text("utf-8")), _digests_of(runs)
    if changed := [name for name in then if now.get(name, then[name]) != then[name]]:
        raise RunError(
            f"{', '.join(changed)} changed after this job was submitted. Submit the "
            "sweep again; with --reuse its jobs accept changes."
        )


def to_slurm(words: Sequence[str], count: int, folder: Path, console) -> int:
    """Write a SLURM job array, and submit it if this host has SLURM."""
    program = shlex.join([sys.executable, "-m", "bagua_jax.experiments", *words])
    text = _SBATCH_TEMPLATE.format(
        name=folder.name,
        last=count - 1,
        count=count,
        folder=shlex.quote(str(folder.absolute())),
        here=shlex.quote(os.getcwd()),
        program=program,
    )
    job = folder / _FOLDER / f"{configs.key_of({'script': text})}.sbatch"
    for place in (job, folder / "sweep.sbatch"):
        _write(place, text)
    then = (
        f"Once the jobs are done, `bagua-jax {shlex.join(words)}` reports the results."
    )
    if shutil.which("sbatch") is None:
        submit = shlex.join(["sbatch", str(job)])
        console.print(
            f"written: {job}. This host has no sbatch: run `{submit}` on the cluster. "
            f"{then}",
            soft_wrap=True,
        )
        return 0
    done = subprocess.run(["sbatch", str(job)], capture_output=True, text=True)
    if done.returncode:
        raise RunError(f"sbatch rejected {job}: {done.stderr.strip()}")
    console.print(f"{done.stdout.strip()}. {then}", soft_wrap=True)
    return 0
