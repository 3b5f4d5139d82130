"""Shared parts of subcommands: a config with its flags, and a console."""

import contextlib
import functools
import os
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import tyro

from bagua_jax.experiments._cli.shared.terminal import interruptible
from bagua_jax.experiments._config import (
    AlgorithmConfig,
    ExperimentConfig,
    Run,
    keywords,
)
from bagua_jax.experiments._setup import sweep
from bagua_jax.experiments._store import old_names
from bagua_jax.experiments._store.folders import SUMMARY, holding
from bagua_jax.experiments.config.messages import ConfigError, RunError, shorten

if TYPE_CHECKING:
    from rich.console import Console

    from bagua_jax.experiments.runs.finished import Finished


USAGE = 2
FAILED = 1
INTERRUPTED = 130  # 128 + SIGINT, as shells report Ctrl-C


@dataclass(frozen=True)
class OnConfig:
    """A command that takes a config, and all fields of the config as flags.

    Attributes:
        config: A YAML file, or a name from `bagua-jax list configs`. It comes before
            all flags.
        experiment: The config, with the flags applied.
        listed: All algorithms of the config, also those that a flag leaves out.
    """

    config: Annotated[tyro.conf.Positional[str], tyro.conf.arg(metavar="CONFIG")]
    experiment: Annotated[ExperimentConfig, tyro.conf.arg(name="")]
    listed: tyro.conf.Suppress[tuple[AlgorithmConfig, ...]] = ()


@dataclass(frozen=True)
class Outcome:
    """The end of a command that trains.

    Attributes:
        status: the exit status.
        runs: the runs, in the order of the config.
        failures: a line for each run that has failed.
        cause: the error of one of these, if it is known.
    """

    status: int
    runs: Sequence[Run] = ()
    failures: Sequence[str] = ()
    cause: BaseException | None = None


def in_its_precision(command: object) -> contextlib.AbstractContextManager:
    """Turn on float64 before the user's modules are imported, if all runs have it."""
    if not isinstance(command, OnConfig):
        return contextlib.nullcontext()
    config = command.experiment
    flags = getattr(command, "grid", None)
    grid = {} if flags is None else sweep.grid_of(config, flags)
    if sweep.values(grid.get("compute", [config.compute]), "compute") != ["float64"]:
        return contextlib.nullcontext()
    from bagua_jax.experiments._setup.data import precision

    return precision.wide(True)


def forget_traces(command: object) -> None:
    """Empty JAX's caches if a config names code of the user.

    A helper under ``jit``, ``checkpoint`` or ``scan`` would otherwise keep the global
    variables of its first call, and an edit would neither show nor be trained.
    """
    if isinstance(command, OnConfig) and (jax := sys.modules.get("jax")):
        settings = repr((command.experiment, getattr(command, "grid", None)))
        if re.search(r"\b(?!optax:)[\w.]+:[A-Za-z_]", settings):  # module:name
            jax.clear_caches()


def complain(message: str, status: int) -> int:
    """Print an error to stderr, and return the exit status."""
    with contextlib.suppress(OSError):  # stderr may be a log on a full disk
        print(shorten(f"bagua-jax: {keywords.spoken(message)}"), file=sys.stderr)
    return status


def warn(message: str) -> None:
    """Print a warning to stderr, whatever Python's filters of warnings say."""
    complain(f"warning: {message}", 0)


def console(*, quiet: bool = False) -> "Console":
    """Make the console that a command prints to.

    From here on Ctrl-C raises KeyboardInterrupt, so call this after all imports.
    """
    from rich.console import Console

    from bagua_jax.experiments._train.progress import is_in_notebook

    class Translating(Console):
        def render_str(self, text: str, **options: Any) -> Any:
            return super().render_str(keywords.spoken(text), **options)

    interruptible()
    # Print text without markup: a folder may be called "runs [old]".
    make = functools.partial(
        Translating, quiet=quiet, markup=False, emoji=False, highlight=False
    )
    if is_in_notebook():  # a cell has no cursor that could move up to redraw a bar
        make = functools.partial(make, force_terminal=False, force_jupyter=False)
    found = make()
    if not found.is_terminal and "COLUMNS" not in os.environ:
        # The output goes to a file or pipe, which has room for wide tables.
        found = make(width=120)
    return found


def read_runs(folders: Sequence[Path]) -> "list[Finished]":
    """Read all finished runs in or below the folders, and learning curves from files.

    Runs that cannot be read are left out, with a message.

    Args:
        folders: folders of runs, CSV or JSON files, or folders of TensorBoard events.
            Files that our commands write are skipped, because ``runs/*`` names them.

    Raises:
        RunError: if there is no finished run.
    """
    from bagua_jax.experiments._reports.other_logs import curves_from_files
    from bagua_jax.experiments.runs import finished

    names = (SUMMARY, "environment.json")  # unfinished runs have no summary
    places, found, others = {}, [], []
    for top in map(old_names.resolve, folders):
        own = {place.resolve(): place for place in holding(top, *names)}
        if not own and curves_from_files.is_curve(top):
            try:
                others += curves_from_files.read_curves(top)
            except RunError:
                if len(folders) == 1 or not _may_be_our_output(top):
                    raise
        places |= own
    for place in places.values():
        try:
            found.append(finished.read(place))
        except (ConfigError, RunError) as error:
            complain(f"left out: {error}", FAILED)
    return [*found, *others] or finished.load(folders[0])


def _may_be_our_output(path: Path) -> bool:
    """Return whether a path is named like a page, a figure or a summary of ours."""
    names = ("colors.json", "results.json", "sweep.json", "sweep.log", "tune.json")
    return path.name in names or path.suffix in (".html", ".pdf", ".png", ".svg")
