"""Read the runs that `compare` and `report` are given: folders, files and configs."""

import dataclasses
import os
import shlex
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from bagua_jax.experiments import config as configs
from bagua_jax.experiments._commands import base, fields, sweep, sweep_runs
from bagua_jax.experiments._reports import earlier
from bagua_jax.experiments.config import ExperimentConfig, Run, catalog
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.experiments.runs import finished
from bagua_jax.experiments.runs._files import folders, old_names
from bagua_jax.experiments.runs._listed import Listed
from bagua_jax.experiments.runs._training import sameness
from bagua_jax.experiments.runs.finished import Finished

_MOST_NAMED = 8


@dataclasses.dataclass(frozen=True)
class Given:
    """The runs that some paths stand for.

    Attributes:
        runs: those of configs first, in their order.
        folder: where the first path has its runs; figures and pages go there.
    """

    runs: list[Finished]
    folder: Path


def read(paths: Sequence[Path], warn: Callable[[str], None] = base.warn) -> Given:
    """Read the runs of configs, and all runs and curves at other paths.

    Args:
        paths: at least one.
        warn: takes a sentence on the missing runs of a config.

    Raises:
        ConfigError: if a config is not valid.
        RunError: if a config has no finished run.
    """
    listed: dict[Path, Finished] = {}
    homes = {}
    for path in filter(earlier.is_config, paths):
        config = configs.load(old_names.resolve(path))
        homes[path] = Path(config.output) / config.experiment
        for run in _of_config(str(path), config, warn):
            listed.setdefault(run.folder.resolve(), run)
    for line in sameness.cautions([*listed.values()]):
        base.complain(line, 0)
    others = [path for path in paths if path not in homes]
    found = base.read_runs(others) if others else []
    found = [run for run in found if not listed or run.folder.resolve() not in listed]
    first = paths[0]
    folder = homes.get(first) or (first if first.is_dir() else first.parent)
    return Given([*listed.values(), *found], folder)


def _of_config(
    source: str, config: ExperimentConfig, warn: Callable[[str], None]
) -> list[Finished]:
    """Return the finished runs of the config's sweep, or else those of `run`."""
    name = "sweep" if config.sweep else "run"
    wanted = _swept(source, config) if config.sweep else _single(source, config)
    found = _finished(wanted)
    cure = f"`bagua-jax {name} {shlex.quote(source)}`"
    if not found and config.sweep and (found := _finished(_single(source, config))):
        warn(
            f"{source}: no run of its sweep has finished, so these are the runs of "
            f"`bagua-jax run`. {cure} trains the sweep."
        )
        wanted = _single(source, config)
        cure = f"`bagua-jax run {shlex.quote(source)}`"
    if not (found or config.sweep) and (found := _asynchronous(wanted)):
        return [*found.values()]
    names = sweep_runs.display_names(wanted)
    missing = [names[run.folder] for run in wanted if run.folder not in found]
    if len(missing) > _MOST_NAMED + 1:
        count = len(missing) - _MOST_NAMED
        missing[_MOST_NAMED:] = [f"and {count} more"]
    if not found:
        raise RunError(
            f"{source}: none of its runs has finished in {wanted[0].folder.parent}. "
            f"Missing: {'; '.join(missing)}. {cure} trains them. For runs that flags "
            "or keywords have changed, give their folder."
        )
    if missing:
        warn(
            f"{source}: {len(wanted) - len(found)} of its {len(wanted)} runs are "
            f"missing: {'; '.join(missing)}. {cure} trains them."
        )
    return [*found.values()]


def _single(source: str, config: ExperimentConfig) -> list[Run]:
    with base.in_its_precision(base.OnConfig(source, config)):
        return [folders.find(catalog.written_out(x, config)) for x in config.algorithms]


def _swept(source: str, config: ExperimentConfig) -> list[Run]:
    command = sweep.SweepCommand(source, fields.defaults("sweep", config, set()))
    with base.in_its_precision(command):
        return sweep.runs_of(command)


def _finished(runs: Sequence[Run]) -> dict[Path, Finished]:
    return dict(_read(run.folder for run in runs))


def _asynchronous(runs: Sequence[Run]) -> dict[Path, Finished]:
    """Return the results of `bagua-jax async` that have the settings of these runs."""
    stored = dict(_read(sorted(runs[0].folder.parent.glob("async-*"))))
    return {
        folder: found
        for run in runs
        for folder, found in stored.items()
        if (found.run.label, found.run.identity) == (run.label, run.identity)
    }


def _read(places: Iterable[Path]) -> Iterator[tuple[Path, Finished]]:
    for place in places:
        if os.path.exists(place / folders.SUMMARY):
            try:
                yield place, Listed(*finished.read(place))
            except (ConfigError, RunError) as error:
                base.complain(f"left out: {error}", base.FAILED)
