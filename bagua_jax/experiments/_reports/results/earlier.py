"""Tell the runs of an experiment's latest commands from those of earlier ones.

A folder keeps all runs, also after a mistake in the config is corrected. ``sweep.json``
and ``results.json`` name the runs that the config gave when it was last used.
"""

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bagua_jax.experiments._config.files import find_shipped
from bagua_jax.experiments._reports.other_logs.curves_from_files import is_curve
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._store import folders, integrity
from bagua_jax.experiments.runs._listed import Listed
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished

_MOST_NAMED = 3
_SUFFIXES = ".yaml", ".yml"


@dataclass(frozen=True)
class Displacement:
    """An earlier setting that is shown, and a current one that is not.

    Attributes:
        shown: the name of the earlier setting.
        hidden: the name of the current one.
        earlier: a run of the earlier setting.
        current: a run of the current one.
    """

    shown: str
    hidden: str
    earlier: Finished
    current: Finished


def is_config(path: Path) -> bool:
    """Return whether a path is a YAML file, or else the name of a shipped config.

    A folder of that name is meant if it has runs or curves.
    """
    is_shipped = bool(find_shipped(path.as_posix()))
    if os.path.isdir(path):
        return is_shipped and not _has_results(path)
    return path.suffix.lower() in _SUFFIXES or (is_shipped and not os.path.exists(path))


def _has_results(folder: Path) -> bool:
    return bool(folders.holding(folder, folders.SUMMARY)) or is_curve(folder)


def displacements(table: Standings, shown: Collection[str]) -> list[Displacement]:
    """Find the contenders of which earlier settings are shown, and no current one."""
    contests = [x for x in table.rivals.values() if not {*x} <= {*shown}]
    if not contests:
        return []
    is_current = _currency(table.runs)
    found = []
    for names in contests:
        ages = {
            x: {is_current.get(run.folder) for run in table.groups[x]} for x in names
        }
        current = [name for name in names if True in ages[name]]
        visible = [name for name in names if name in shown]
        if current and visible and all(ages[name] == {False} for name in visible):
            hidden = table.best_of(current) or current[0]
            runs = table.groups[visible[0]][0], table.groups[hidden][0]
            found.append(Displacement(visible[0], hidden, *runs))
    return found


def warning(found: Sequence[Displacement], form: str) -> str:
    """Name the settings, and the form that avoids them; ``{}`` in it is the config."""
    pairs = [f'"{x.shown}" in place of "{x.hidden}"' for x in found[:_MOST_NAMED]]
    if more := len(found[_MOST_NAMED:]):
        pairs.append(f"and {more} more")
    return (
        "runs of an earlier config or command are shown as the best: "
        f"{'; '.join(pairs)}. A folder has all runs ever made. For exactly those of "
        f"the config, use `{form.format(_config_of(found[0].current))}`."
    )


def superseded(before: Mapping[str, Any], labels: Collection[str]) -> list[str]:
    """Name the runs in a ``sweep.json`` whose labels a new sweep trains."""
    rows = [*before.get("earlier", []), *before.get("settings", [])]
    names = (x for row in rows if row["algorithm"] in labels for x in row["runs"])
    return [*dict.fromkeys([*before.get("superseded", []), *names])]


def of_latest_sweeps(folder: Path) -> set[str]:
    """Name an experiment's runs that the last sweep of their label had."""
    sweep = integrity.glance(folder / "sweep.json")
    rows = sweep.get("settings", [])
    older = {x for row in sweep.get("earlier", []) for x in row["runs"]}
    older -= {*superseded(sweep, {row["algorithm"] for row in rows})}
    return older | {x for row in rows for x in row["runs"]}


def _currency(runs: Iterable[Finished]) -> dict[Path, bool]:
    """Return by folder whether a run is current; it is left out if nothing tells."""
    by_experiment: dict[Path, list[Finished]] = {}
    found = {}
    for run in runs:
        if isinstance(run, Listed):
            found[run.folder] = True
        elif run.settings.get("where") != FROM_FILE:
            by_experiment.setdefault(run.folder.parent, []).append(run)
    for folder, own in by_experiment.items():
        found |= _in_experiment(folder, own)
    return found


def _in_experiment(folder: Path, runs: Sequence[Finished]) -> dict[Path, bool]:
    files = folder / "sweep.json", folder / "results.json"
    sweep, results = map(integrity.glance, files)
    swept = of_latest_sweeps(folder)
    of_sweeps = {x for row in sweep.get("earlier", []) for x in row["runs"]} | swept
    single = {row["folder"] for row in results.get("results", [])}
    listed = of_sweeps | {row["folder"] for row in results.get("not_compared", [])}
    listed |= single
    current = swept | single
    if sweep and results:  # the later command decides, if both had a label
        is_sweep_later = files[0].stat().st_mtime > files[1].stat().st_mtime
        for run in (x for x in runs if x.folder.name in single):
            own = [x for x in runs if x.label == run.label and x.folder.name in swept]
            if own and is_sweep_later:
                current -= {run.folder.name}
            elif own and not _is_varied_by(own, run):
                current -= {x.folder.name for x in own}
    return {x.folder: x.folder.name in current for x in runs if x.folder.name in listed}


def _is_varied_by(swept: Sequence[Finished], run: Finished) -> bool:
    """Return whether a run differs from a sweep only in the swept fields."""
    settings = [*map(seeds.used_settings, swept)]
    varied = {key for own in seeds.differences(settings) for key in own}
    differing = seeds.differences([*settings, seeds.used_settings(run)])
    return varied.issuperset(key for own in differing for key in own)


def _config_of(run: Finished) -> str:
    """Return the config that the command of a run has named, if it is still there."""
    words = integrity.glance(run.folder / "environment.json").get("command", [])
    for command, word in zip(words[1:], words[2:], strict=False):
        path = Path(word)
        if command in ("run", "sweep") and is_config(path):
            if path.exists() or not path.suffix:
                return word
    return "CONFIG.yaml"
