"""Draw the page and the figures of an experiment only if they would change.

``.drawn`` in its folder has a digest of all that a file was made from, and one of
the file. So a file is also drawn again if it was deleted, edited or replaced.
"""

import contextlib
import functools
import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from bagua_jax.experiments._reports.drawing import colors
from bagua_jax.experiments._reports.drawing.figures import STYLE
from bagua_jax.experiments._reuse import decisions
from bagua_jax.experiments._store import folders, integrity
from bagua_jax.experiments._store.integrity import CONFIG, METRICS, SUMMARY, TIMING
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.processes.facts import code_identity

_OF_A_RUN = CONFIG, METRICS, TIMING, SUMMARY, "environment.json"


class Files:
    """The drawings in an experiment's folder.

    Args:
        folder: the folder. Its ``results.json`` and its colors must be up to date.
        runs: all that are shown, as they were read from their folders.
    """

    def __init__(self, folder: Path, runs: Sequence[Finished]):
        self._folder = folder
        files = [run.folder / name for run in runs for name in _OF_A_RUN]
        self._inputs = (
            _version(),
            _digest([folder / "results.json", *files]),
            [run.folder for run in runs],
            sorted(colors.of_labels(runs).items()),
            decisions.cautions(runs),
        )

    def page(self, write: Callable[[Path], None], *options: object) -> None:
        """Call ``write`` with the page's path, unless that is up to date.

        ``options`` are all its other inputs; they are compared by their ``repr``.
        """

        def draw() -> list[Path]:
            write(path := self._folder / "report.html")
            return [path]

        self._update("page", draw, options)

    def figures(
        self, kind: str, draw: Callable[[], Sequence[Path]], *options: object
    ) -> list[str]:
        """Likewise call ``draw``, which returns its files; return their names."""
        import matplotlib

        settings = matplotlib.rcParams  # reading its backend would choose one
        style = [settings[name] for name in settings if name != "backend"]
        return self._update(kind, draw, (options, matplotlib.__version__, style))

    def _update(
        self, kind: str, draw: Callable[[], Sequence[Path]], options: object
    ) -> list[str]:
        def entry(names: list[str]) -> dict[str, object]:
            contents = _digest(self._folder / str(name) for name in names)
            check = integrity.check_of(ascii((self._inputs, options, contents)))
            return {"files": names, "check": check}

        path = self._folder / ".drawn"
        stored = integrity.glance(path)
        match stored.get(kind):
            case {"files": list(names)} as old if names and old == entry(names):
                return names
        names = [file.name for file in draw()]
        with contextlib.suppress(OSError):  # it then draws again
            folders.write_json(path, stored | {kind: entry(names)})
        return names


@contextlib.contextmanager
def own(path: Path) -> Iterator[Path]:
    """Yield a file for a figure of Python, which replaces no figure of a command.

    That is ``path``, unless something else has written it since the last such figure.
    """

    def stamp() -> str:
        return f"{path.stat().st_mtime_ns} {_digest([path])}"

    record = path.parent / ".drawn"
    stored = integrity.glance(record)
    if path.exists() and stored.get(path.name) != stamp():
        yield path.with_stem(f"{path.stem}_python")
        return
    yield path
    with contextlib.suppress(OSError):  # the next figure then gets the other name
        folders.write_json(record, stored | {path.name: stamp()})


@functools.cache
def _version() -> str:
    """Digest the code and the templates, because a clone changes between releases."""
    templates = [
        Path(__file__).parents[1] / "html" / x for x in ("page.html", "vega.js.gz")
    ]
    return code_identity() + _digest([Path(STYLE), *templates])


def _digest(files: Iterable[Path]) -> str:
    total = hashlib.sha256()
    for file in files:
        with contextlib.suppress(OSError):
            total.update(file.read_bytes())
        total.update(b"\0")
    return total.hexdigest()
