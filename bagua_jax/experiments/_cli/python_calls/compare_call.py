"""``experiments.compare``: the command ``compare`` as a function."""

import contextlib
import functools
import os
import sys
import tempfile
import typing
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax._internal.system import local_folders
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._cli import compare as compare_command
from bagua_jax.experiments._cli.compare import CompareCommand
from bagua_jax.experiments._cli.comparisons import config_runs, outdated_runs
from bagua_jax.experiments._cli.lifecycle import process_state, unused_flags
from bagua_jax.experiments._cli.python_calls.compare_result import Compared
from bagua_jax.experiments._config import check_value, keywords
from bagua_jax.experiments._reports.drawing import drawn
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments._reports.results import earlier
from bagua_jax.experiments._reports.time_and_bytes.costs import SPANS
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown
from bagua_jax.experiments.runs._listed import Listed
from bagua_jax.experiments.runs._loaded import Loaded
from bagua_jax.experiments.runs.finished import Finished

_Source = Finished | str | os.PathLike[str]

_OF_LAYOUT = typing.get_type_hints(Layout)
_TYPES = {
    name: hint
    for name, hint in (typing.get_type_hints(CompareCommand) | _OF_LAYOUT).items()
    if name not in ("runs", "layout")
}


@functools.partial(keywords.in_python, further=_TYPES)
def compare(runs: _Source | Iterable[_Source], **options: Any) -> Compared:
    """Compare these runs in a table and a figure, as ``bagua-jax compare`` does.

    It prints the table and writes the figure, which a notebook also shows. Other runs
    in the same folders are left out.

    Args:
        runs: results of :func:`run` or :func:`load`. As for the command, the path or
            name of a config stands for exactly its runs, in its order. Any other path
            stands for all runs below it, or for a learning curve of another program.
        **options: the flags of ``bagua-jax compare --help``. ``best=True`` keeps the
            best setting of each algorithm, and ``until=1e-3`` is the value of
            ``metric`` whose cost is compared. ``table="bits.tex"`` and
            ``figure="bits.pdf"`` name files; the figure is by default ``compare.png``
            beside the first run, or ``compare_python.png`` if the command has drawn
            that. ``panel="uplink"`` draws one panel for a paper, with
            options such as ``ylim=(1e-8, 1)`` and ``legend={"ef21": "EF21"}``.
            ``panel="ratio"`` puts a swept field on the axis, and ``by="topology"``
            gives each value its own line and its own best learning rate.

    Returns:
        The compared runs, in the given order. With ``best``, ``by`` or a field as
        ``panel``, these are all seeds of the chosen settings. The list has two
        attributes. ``figure`` is matplotlib's figure; of several tasks, the first.

        ``table`` is a DataFrame with a row for each drawn point: its ``task``,
        ``setting``, ``label``, ``line``, ``x``, ``mean`` and ``error``, the ``fault``
        if it has no mean, its ``seeds``, and the fields that vary. With a cost as
        ``panel``, the rows are the points of the mean curves. Without ``panel`` they
        are the settings of the printed table. Each row also has its setting's ``final``
        metric and ``final_error``. With ``until`` it has the ``cost``, ``cost_error``,
        ``gain``, ``gain_error`` and ``baseline``; with a target, ``reached`` counts the
        seeds that got there. The cost is that of the first evaluation at the target.
        The true one is between ``cost_low`` and ``cost_high``, and the true gain
        between ``gain_low`` and ``gain_high``.

    Raises:
        ConfigError: if there is no run, or an option is unknown or not valid.
        RunError: if a config has no finished run.

    Warns:
        UserWarning: if runs of a config are missing, if outdated runs are left out, or
            if an earlier run of a folder is shown in place of a current one.

    Example::

        best = experiments.compare(runs, best=True, until=1e-3, table="bits.tex")
        params = best[0].model()
        print(best.table[["label", "cost", "gain"]])
    """
    is_one = isinstance(runs, Finished | str | os.PathLike)
    sources = [runs] if is_one or not isinstance(runs, Iterable) else [*runs]
    found = [x for x in sources if isinstance(x, Finished)]
    paths = tuple(
        Path(x).expanduser() for x in sources if isinstance(x, str | os.PathLike)
    )
    if not sources or len(found) + len(paths) < len(sources):
        raise ConfigError(
            "experiments.compare: runs must be a list of finished runs or paths; got "
            f"{[type(x).__name__ for x in sources[:3]]}. Pass the result of "
            "experiments.run; join two with +."
        )
    with process_state.borrowed(warnings.showwarning):
        try:
            command = _command_of(paths, options)
            flags = [f"--{name}" for name, x in options.items() if x is not None]
            for sentence in unused_flags.describe(["compare", *flags], command):
                warn(f"experiments.compare: {sentence}")
            chosen = {x.folder for x in found if not isinstance(runs, Loaded)}
            may_import = command.layout.theory
            given = (
                config_runs.read(paths, warn, may_import=may_import) if paths else None
            )
            folder = given.folder if given and not found else found[0].folder.parent
            found += given.runs if given else []
            with config_runs.reading(may_import=may_import):
                found = outdated_runs.chosen(
                    _distinct(found), warn, keeps_outdated=command.outdated
                )
                kept, comparisons = compare_command.execute(command, found, folder)
                displaced = [x for each in comparisons for x in each.displacements]
            if displaced := [x for x in displaced if x.earlier.folder not in chosen]:
                warn(earlier.warning(displaced, "experiments.compare({!r}, ...)"))
            kept = [Finished(*x) if isinstance(x, Listed) else x for x in kept]
            return Compared(kept, comparisons)
        except ConfigError as error:
            error.args = (f"experiments.compare: {error}",)
            raise


class _Call(CompareCommand):
    """The command, called from Python."""

    @contextlib.contextmanager
    def _figure_file(self, path: Path) -> Iterator[Path]:
        with contextlib.nullcontext(path) if self.figure else drawn.own(path) as file:
            yield file

    def _show(self, path: Path, draw: Callable[[Path], object]) -> None:
        ipython = sys.modules.get("IPython")
        if ipython is None or not hasattr(ipython.get_ipython(), "kernel"):
            return
        from IPython.display import Image, display

        with tempfile.TemporaryDirectory() as scratch:
            if path.suffix != ".png":
                path = Path(scratch, "figure.png")
                draw(path)
            display(Image(path.read_bytes(), retina=bool(self.panel)))


def _distinct(runs: list[Finished]) -> list[Finished]:
    """Count a run once if two lists have it; it would look like a further seed."""
    return [
        *{
            (x.folder.resolve(), repr(x.settings), repr(x.summary)): x for x in runs
        }.values()
    ]


def _command_of(paths: tuple[Path, ...], options: Mapping[str, Any]) -> _Call:
    for name in options.keys() - _TYPES.keys():
        raise unknown(name, name, _TYPES, "option")
    values = {name: _read(name, x) for name, x in options.items() if x is not None}
    layout = {name: values.pop(name) for name in _OF_LAYOUT if name in values}
    return _Call(paths, layout=Layout(**layout), **values)


def _read(name: str, value: Any) -> Any:
    """Return an option as the parser of the command line would."""
    value = _plain(value)
    several = [*map(_plain, value)] if isinstance(value, list | tuple) else [value]
    match name:
        case "figure":
            return _file(name, value)
        case "table":
            return tuple(_file(name, x) for x in several)
        case "legend" if isinstance(value, Mapping):
            return tuple(f"{label}={text}" for label, text in value.items())
        case "legend" | "against" | "by":
            kind, _ = typing.get_args(_TYPES[name])
            return tuple(check_value(x, kind, name) for x in several)
        case "xlim" | "ylim":
            if len(several) != 2:
                raise ConfigError(f"{name}: must be two numbers; got {quote(value)}.")
            return tuple(check_value(x, float, name) for x in several)
        case "panel" | "network" | "metric":
            return ",".join(check_value(x, str, name) for x in several)
        case "compute":
            return value if isinstance(value, str) else check_value(value, float, name)
        case "until":
            is_word = isinstance(value, str) and (value in SPANS or "%" in value)
            return value if is_word else check_value(value, float, name)
        case "parameters":
            return str(value)
    return check_value(value, _TYPES[name], name)


def _file(name: str, value: Any) -> Path:
    local_folders.require_local(check_value(value, str, name), name, ConfigError)
    return Path(value)


def _plain(value: Any) -> Any:
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return np.asarray(value).tolist() if hasattr(value, "dtype") else value
