"""Hand a sweep to other processes or to SLURM, so that they run it as it is now.

A submission is stored in ``submitted/`` under the hash of its content, which no later
submission replaces.
"""

import dataclasses
import json
import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from bagua_jax.experiments import config as configs
from bagua_jax.experiments._commands import sbatch
from bagua_jax.experiments.config import ExperimentConfig, Run
from bagua_jax.experiments.config._files import dump_to_run
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.runs._files.folders import SUMMARY

_FOLDER = "submitted"
PROGRAM = (sys.executable, "-m", "bagua_jax.experiments")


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


def is_stored(source: str) -> bool:
    """Return whether a config is that of a submission."""
    record = Path(source).with_suffix(".json")
    return record.parent.name == _FOLDER and record.exists()


def require_unchanged(source: str, runs: Sequence[Run]) -> None:
    """Check that the user's code and data are those of the submission at ``source``.

    Raises:
        RunError: if a file has changed while the job was waiting.
    """
    if not is_stored(source):
        return
    record = Path(source).with_suffix(".json")
    then, now = json.loads(record.read_text("utf-8")), _digests_of(runs)
    if changed := [name for name in then if now.get(name, then[name]) != then[name]]:
        raise RunError(
            f"{', '.join(changed)} changed after this job was submitted. Submit the "
            "sweep again; with --reuse its jobs accept changes."
        )


@dataclasses.dataclass(frozen=True)
class Jobs:
    """The jobs that train the unfinished runs of a sweep.

    Attributes:
        stored: the sweep's config, from :func:`store`.
        runs: all runs of the sweep.
        flags: of `bagua-jax sweep`, for each job.
        options: of sbatch, without dashes.
        most: the number of jobs that may run at once.
    """

    stored: Path
    runs: Sequence[Run]
    flags: Sequence[str]
    options: Sequence[str]
    most: int

    def submit_parts(self) -> str:
        """Submit a job of one process for each part; return what SLURM has said."""
        count = min(self.most, len(self.runs))
        parts = sorted({number % count for number in self._unfinished()})
        line = shlex.join([*PROGRAM, "sweep", str(self.stored), *self.flags])
        line += f' --part "$SLURM_ARRAY_TASK_ID/{count}"'
        return self._submit(line, sbatch.array(parts), is_joined=False)

    def submit_each(self, singles: Sequence[ExperimentConfig]) -> str:
        """Submit a job of several processes for each run, which has its own config.

        Processes must know their workers before they join, and can join only once.
        """
        digests = self.stored.with_suffix(".json").read_text("utf-8")
        texts = [dump_to_run(config) for config in singles]
        stem = self.stored.with_name(configs.key_of({"runs": texts, "of": digests}))
        numbers = self._unfinished()
        for number in numbers:
            _write(Path(f"{stem}-{number}.json"), digests)
            _write(Path(f"{stem}-{number}.yaml"), texts[number])
        line = shlex.join([*PROGRAM, "sweep", str(stem)])
        line += '"-$SLURM_ARRAY_TASK_ID.yaml" '
        line += shlex.join([*self.flags, "--part", "0/1"])
        array = f"{sbatch.array(numbers)}%{self.most}"
        return self._submit(line, array, is_joined=True)

    def _unfinished(self) -> list[int]:
        return [k for k, x in enumerate(self.runs) if not (x.folder / SUMMARY).exists()]

    def _submit(self, line: str, array: str, *, is_joined: bool) -> str:
        folder = self.stored.parents[1]
        options = [f"array={array}", *self.options]
        text = sbatch.script(line, options, folder, is_joined=is_joined)
        job = folder / _FOLDER / f"{configs.key_of({'script': text})}.sbatch"
        for place in (job, folder / "sweep.sbatch"):
            _write(place, text)
        return sbatch.submit(job, self.options)
