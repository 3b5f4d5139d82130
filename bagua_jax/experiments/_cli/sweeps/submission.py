"""Hand a sweep to other processes or to SLURM, so that they run it as it is now.

A submission is stored in ``submitted/`` under the hash of its content, which no later
submission replaces.
"""

import contextlib
import dataclasses
import json
import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from bagua_jax._internal.system import durable, nfs
from bagua_jax._internal.system.paths import relative
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._cli.shared.base import warn
from bagua_jax.experiments._cli.sweeps import code_copy, sbatch
from bagua_jax.experiments._config import ExperimentConfig, Run
from bagua_jax.experiments._config.files import dump_to_run
from bagua_jax.experiments._jobs import slurm
from bagua_jax.experiments._store import folders
from bagua_jax.experiments._store.folders import SUMMARY
from bagua_jax.experiments.config.messages import RunError

_FOLDER = "submitted"
PROGRAM = (sys.executable, "-m", "bagua_jax.experiments")


def store(config: ExperimentConfig, runs: Sequence[Run], folder: Path) -> Path:
    """Write the config, the user's modules, and the digests of the files it names.

    Returns:
        The path of the config. ``sweep.yaml`` is a copy of the newest one.
    """
    from bagua_jax.experiments._reuse import sources

    text = dump_to_run(config)
    settings = [run.identity for run in runs]
    trackers = [name.strip() for name in config.track.split(",")]
    copy = code_copy.take(sources.modules([settings, trackers]))
    code, data = sources.named(settings)
    digests = {relative(path): digest for path, digest in (code | data).items()}
    key = configs.key_of({"config": text, "digests": digests, "code": copy})
    path = folder / _FOLDER / f"{key}.yaml"
    path.parent.mkdir(exist_ok=True)
    _write_code(path, copy)
    _write(path.with_suffix(".json"), json.dumps(digests))
    for place in (path, folder / "sweep.yaml"):
        _write(place, text)
    return path


def _write(path: Path, text: str, mode: int = 0o666) -> None:
    """Replace a file in one step, because a job may be reading it."""
    partial = path.with_name(f".{path.name}.{os.getpid()}")
    partial.touch(mode)
    partial.write_text(text, "utf-8")
    durable.replace(partial, path)


def _write_code(stored: Path, copy: code_copy.Copy) -> None:
    _write(_code_path(stored), json.dumps(copy), code_copy.permissions(copy))


def is_stored(source: str) -> bool:
    """Return whether a config is that of a submission."""
    if Path(source).parent.name != _FOLDER:
        return False
    nfs.refresh(source)
    return Path(source).with_suffix(".json").exists()


def _code_path(stored: Path) -> Path:
    """Return the file of a config's modules; KEY-0, KEY-1 and so on share one."""
    return stored.with_name(f"{stored.stem.partition('-')[0]}.code")


def code_of(source: str) -> code_copy.Copy:
    """Read the modules of a submission; other configs and old submissions have none.

    Raises:
        RunError: if the copy is damaged.
    """
    if not is_stored(source):
        return {}
    path = _code_path(Path(source))
    try:
        return json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except ValueError:
        raise RunError(f"{path} is damaged. Submit your own config again.") from None


def with_its_code(argv: Sequence[str]) -> contextlib.AbstractContextManager[None]:
    """Let a command on a submission import its copy, even while the config is parsed.

    Outside of the jobs, ``--reuse`` and ``--overwrite`` ask for the present code.
    """
    takes_present = {"--reuse", "--overwrite"} & {*argv} and "--part" not in argv
    if len(argv) < 2 or argv[0] != "sweep" or takes_present:
        return contextlib.nullcontext()
    return code_copy.imported(code_of(argv[1]))


def check_files(source: str, runs: Sequence[Run], *, reuse: bool) -> None:
    """Compare the files of which a submission has no copy, such as data.

    A job goes on after a change, and notes it in the logs of its runs.

    Raises:
        RunError: if a file has changed, outside of a job and without ``reuse``.
    """
    from bagua_jax.experiments._reuse import sources

    if not is_stored(source):
        return
    digests = json.loads(Path(source).with_suffix(".json").read_bytes())
    copied = {module["path"] for module in code_of(source).values()}
    changed = [name for name in sources.edited(digests) if name not in copied]
    if not changed:
        return
    sentence = f"{', '.join(changed)} changed after this job was submitted."
    if not (reuse or slurm.job()):
        raise RunError(f"{sentence} Submit the sweep again, or add --reuse.")
    warn(f"{sentence} Its runs go on with the new version.")
    for run in runs:
        if not (run.folder / SUMMARY).exists():
            durable.make_folders(run.folder)
            folders.log(run.folder, sentence)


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
        count = sbatch.array_size(min(self.most, len(self.runs)))
        numbers = sorted({number % count for number in self._unfinished()})
        line = shlex.join([*PROGRAM, "sweep", str(self.stored), *self.flags])
        line += f' --part "$SLURM_ARRAY_TASK_ID/{count}"'
        parts = [self.runs[number::count] for number in range(count)]
        return self._submit(line, sbatch.array(numbers), parts, is_joined=False)

    def submit_each(self, singles: Sequence[ExperimentConfig]) -> str:
        """Submit a job of several processes for each run, which has its own config.

        Processes must know their workers before they join, and can join only once.
        """
        unfinished = self._unfinished()
        chosen = unfinished[: sbatch.array_size(len(unfinished))]
        if len(chosen) < len(unfinished):
            warn(
                f"an array of this cluster holds {len(chosen):,} of the "
                f"{len(unfinished):,} jobs. Submit the rest when these have ended."
            )
        digests = self.stored.with_suffix(".json").read_text("utf-8")
        texts = [dump_to_run(singles[number]) for number in chosen]
        key = configs.key_of({"runs": texts, "of": self.stored.stem})
        stem = self.stored.with_name(key)
        _write_code(stem, code_of(str(self.stored)))
        for index, text in enumerate(texts):
            _write(Path(f"{stem}-{index}.json"), digests)
            _write(Path(f"{stem}-{index}.yaml"), text)
        line = shlex.join([*PROGRAM, "sweep", str(stem)])
        line += '"-$SLURM_ARRAY_TASK_ID.yaml" '
        line += shlex.join([*self.flags, "--part", "0/1"])
        array = f"{sbatch.array(range(len(chosen)))}%{self.most}"
        parts = [[self.runs[number]] for number in chosen]
        return self._submit(line, array, parts, is_joined=True)

    def _unfinished(self) -> list[int]:
        return [k for k, x in enumerate(self.runs) if not (x.folder / SUMMARY).exists()]

    def _submit(
        self, line: str, array: str, parts: Sequence[Sequence[Run]], *, is_joined: bool
    ) -> str:
        folder = self.stored.parents[1]
        options = [f"array={array}", *self.options]
        lines = [" ".join(["has", *(x.folder.name for x in part)]) for part in parts]
        listing = folder / _FOLDER / f"{configs.key_of({'lines': lines})}.runs"
        _write(listing, "\n".join(lines) + "\n")
        text = sbatch.script(line, options, folder, listing, is_joined=is_joined)
        job = folder / _FOLDER / f"{configs.key_of({'script': text})}.sbatch"
        for place in (job, folder / "sweep.sbatch"):
            _write(place, text)
        return sbatch.submit(job, self.options)
