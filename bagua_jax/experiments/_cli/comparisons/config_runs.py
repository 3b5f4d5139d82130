"""Read the runs that `compare` and `report` are given: folders, files and configs."""

import bisect
import contextlib
import dataclasses
import functools
import itertools
import os
import re
import shlex
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._cli import sweep
from bagua_jax.experiments._cli.shared import base, config_flags
from bagua_jax.experiments._cli.sweeps import sweep_runs
from bagua_jax.experiments._config import ExperimentConfig, Run, names
from bagua_jax.experiments._reports.results import earlier
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._store import folders, old_names
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.experiments.runs import _listed, finished
from bagua_jax.experiments.runs._listed import Listed
from bagua_jax.experiments.runs.finished import Finished

_MOST_NAMED = 8
_Found = dict[Path, list[Finished]]  # by the folder that the config gives a run


@dataclasses.dataclass(frozen=True)
class Given:
    """The runs that some paths stand for.

    Attributes:
        runs: those of configs first, in their order.
        folder: where the first path has its runs; figures and pages go there.
    """

    runs: list[Finished]
    folder: Path


def reading(
    but_for: Collection[str] = (), *, may_import: bool
) -> contextlib.AbstractContextManager[None]:
    """Return a context in which the modules that runs name are not imported."""
    return contextlib.nullcontext() if may_import else names._without_imports(but_for)


def read(
    paths: Sequence[Path],
    warn: Callable[[str], None] = base.warn,
    *,
    may_import: bool = False,
) -> Given:
    """Read the runs of configs, and all runs and curves at other paths.

    The user's own config needs its modules, because their defaults tell its runs.

    Args:
        paths: at least one.
        warn: takes a sentence on the missing runs of a config.
        may_import: whether the modules that stored configs name are imported too.

    Raises:
        ConfigError: if a config is not valid.
        RunError: if a config has no finished run.
    """
    listed: dict[tuple[Path, str], Finished] = {}
    homes = {}
    for path in filter(earlier.is_config, paths):
        with reading(may_import=may_import):
            config = configs.load(old_names.resolve(path))
        homes[path] = Path(config.output) / config.experiment
        own = re.findall(r"[\w.]+:\w+", configs.dump(config))
        with reading(
            [] if _is_among_results(path, paths) else own, may_import=may_import
        ):
            for run in _of_config(str(path), config, warn):
                listed.setdefault((run.folder.resolve(), run.label), run)
    others = [path for path in paths if path not in homes]
    with reading(may_import=may_import):
        found = base.read_runs(others) if others else []
    places = {place for place, _ in listed}
    found = [run for run in found if not listed or run.folder.resolve() not in places]
    first = paths[0]
    folder = homes.get(first) or (first if first.is_dir() else first.parent)
    return Given([*listed.values(), *found], folder)


def _is_among_results(config: Path, paths: Sequence[Path]) -> bool:
    """Return whether a config is stored with runs, or only came with ``runs/*``."""
    if not config.is_file():  # it is shipped
        return False
    beside = {x for x in config.parent.iterdir() if not x.name.startswith(".")}
    is_of_a_pattern = len(beside) > 1 and beside <= {*paths}
    places = config.parent, *beside
    has_runs = any(os.path.exists(place / folders.SUMMARY) for place in places)
    return has_runs or is_of_a_pattern


def _of_config(
    source: str, config: ExperimentConfig, warn: Callable[[str], None]
) -> list[Finished]:
    """Return the finished runs of the config's sweep, or else those of `run`."""
    name = shlex.quote(source)
    cure = f"`bagua-jax run {name}`"
    if config.sweep:
        draws, wanted = _swept(source, config)
        flag = f" --draws {draws}" * (draws != sweep.SweepCommand.draws)
        of_sweep = f"`bagua-jax sweep {name}{flag}`"
        found = _finished(wanted)
        singles = [] if found else _single(source, config)
        if of_singles := _finished(singles):
            warn(
                f"{source}: no run of its sweep has finished, so these are the runs of "
                f"`bagua-jax run`. {of_sweep} trains the sweep."
            )
            wanted = singles
            found = of_singles
        else:
            cure = of_sweep
    else:
        wanted = _single(source, config)
        found = _finished(wanted)
        others = [run for run in wanted if not (run.folder / folders.SUMMARY).exists()]
        if others and (stored := sorted(others[0].folder.parent.glob("async-*"))):
            results = [x for place in stored for x in _read(place)]
            found |= _asynchronous(others, results, warn)
            cure += f" or `bagua-jax async {name}`"
    shown = sweep_runs.display_names(wanted)
    missing = [shown[run.folder] for run in wanted if run.folder not in found]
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
    return [result for run in wanted for result in found.get(run.folder, ())]


def _single(source: str, config: ExperimentConfig) -> list[Run]:
    with base.in_its_precision(base.OnConfig(source, config)):
        return [folders.find(catalog.written_out(x, config)) for x in config.algorithms]


def _swept(source: str, config: ExperimentConfig) -> tuple[int, list[Run]]:
    """Return the draws of a sweep, and its runs.

    ``--draws`` is no field of the config, and further draws follow the default ones.
    So the result has as many more as the current runs of the folder need.
    """
    command = sweep.SweepCommand(source, config_flags.defaults("sweep", config, set()))
    latest = earlier.of_latest_sweeps(Path(config.output) / config.experiment)
    current = {*map(_without_label, latest)}

    @functools.cache
    def runs_of(draws: int) -> list[Run]:
        with base.in_its_precision(command):
            return sweep.runs_of(dataclasses.replace(command, draws=draws))

    def covered(draws: int) -> int:
        runs = runs_of(min(draws, sweep.MAX_DRAWS))
        return len(current & {_without_label(run.folder.name) for run in runs})

    most = command.draws
    while covered(most) < len(current) and covered(most) < covered(2 * most):
        most *= 2
    draws = bisect.bisect_left(range(most), covered(most), command.draws, key=covered)
    return draws, runs_of(draws)


def _without_label(folder: str) -> tuple[str, ...]:
    """Return hash and seed of a folder's name."""
    return tuple(folder.rsplit("-", 2)[1:])


def _finished(runs: Sequence[Run]) -> _Found:
    pairs = zip(runs, sweep_runs.located(runs), strict=True)
    return {run.folder: own for run, at in pairs if (own := _read(at.folder, at))}


def _asynchronous(
    runs: Sequence[Run], stored: Sequence[Finished], warn: Callable[[str], None]
) -> _Found:
    """Return the results of `bagua-jax async` that have the settings of these runs."""
    found: _Found = {}
    for run, result in itertools.product(runs, stored):
        if (result.run.label, result.run.identity) != (run.label, run.identity):
            continue
        found.setdefault(run.folder, []).append(result)
        steps = result.summary.get("steps/max", run.steps)
        if steps != run.steps:
            warn(f"{result.folder} took {steps} steps, and the config has {run.steps}.")
    return found


def _read(place: Path, run: Run | None = None) -> list[Finished]:
    """Return the result in a folder, if it has one; with the label of ``run``."""
    if os.path.exists(place / folders.SUMMARY):
        try:
            return [Listed(*(_listed.read(run) if run else finished.read(place)))]
        except (ConfigError, RunError) as error:
            base.complain(f"left out: {error}", base.FAILED)
    return []
