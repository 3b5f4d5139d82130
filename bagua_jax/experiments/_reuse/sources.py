"""The digests of the user's code and files, which :mod:`.verdicts` compares.

A run is identified by its config. Its ``sources.json`` has the digests of the modules
that the config names, of the files that the task reads, and of the variables that the
user's functions get. Only the digests are compared, so a project may be moved. Runs
without this file count as unchanged. The file also has the digests of the traced
program, and the times of files that are too large to be digested whole.
"""

import contextlib
import dataclasses
import hashlib
import os
from collections.abc import Container, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

from bagua_jax._internal.old_versions.runs import documents
from bagua_jax._internal.system.paths import by_common_folder, relative
from bagua_jax.experiments._config import Run, own_code
from bagua_jax.experiments._config import paths as _paths
from bagua_jax.experiments._config import variables as _variables
from bagua_jax.experiments._digests import code as _code
from bagua_jax.experiments._digests import files as _digests
from bagua_jax.experiments._digests.caches import UNKNOWN
from bagua_jax.experiments._digests.files import Digests, Files
from bagua_jax.experiments._setup.data import inputs, precision, split_seed
from bagua_jax.experiments._store import integrity
from bagua_jax.experiments._store.origin import Origin
from bagua_jax.experiments._store.traces import Trace
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.experiments.tasks import Task, _files_read, data_of

UNCERTAIN = "cannot be compared and may have changed"
"""Ends the sentence about code without a file, or that is not what its file says."""

TOUCHED = "has another time of change, and is too large to be compared whole"
"""Ends the sentence about a file of :func:`touched`."""

Times = dict[str, float]
"""When files were last written, by path, in seconds since 1970."""

_FILE = "sources.json"
_MAX_LISTED = 50  # more data files share one digest


class Result(Protocol):
    """What is judged of a ``Finished`` run, whose module imports this one."""

    @property
    def run(self) -> Run:
        """Its config, with its folder and key on disk."""
        ...

    @property
    def label(self) -> str:
        """Its name in tables."""
        ...


# --- today's digests ---


def current(run: Run, task: Task) -> Digests:
    """Digest the code and the files of a run, by path from the working directory."""
    return _with_named(run, files_of(run, task).read)


def _with_named(run: Run, read: Digests) -> Digests:
    code, data = named(run.identity, without=read)
    data |= read
    if len(data) > _MAX_LISTED:
        data = dict(_by_folder(data))
    return _relative(code | data) | _variables.digests(run.identity)


def _by_folder(data: Digests) -> Iterator[tuple[str, str]]:
    for top, paths in by_common_folder(data).items():
        files = sorted((relative(path, top), data[path]) for path in paths)
        digest = hashlib.sha256(repr(files).encode()).hexdigest()[:16]
        yield top, data.get(top, digest)  # a file may be alone on its drive


def _relative(digests: Digests) -> Digests:
    return {relative(path): digest for path, digest in digests.items()}


def files_of(run: Run, task: Task) -> Files:
    """Return the files that a task opens to make the data of a run."""
    seed = split_seed.seed_of(run)
    key = run.task, task, seed, run.workers
    if _files_read.of(*key) is None:
        inputs.of(run, task)
    while (files := _files_read.of(*key)) is None:  # freed with an equal bound method
        with precision.if_asked(run):
            data_of(task, seed, run.workers)
    return files


def caches(files: Files) -> Digests:
    """Digest the first few files that a task has written."""
    paths = sorted(files.written)[:_MAX_LISTED]
    return _relative({path: _digests.of_file(path) for path in paths})


def named(settings: Any, without: Container[str] = ()) -> tuple[Digests, Digests]:
    """Digest the code and the files that settings name, without running them."""
    texts = dict.fromkeys(own_code.texts_in(settings))
    paths = (os.path.abspath(str(_paths.expand(text))) for text in texts)
    files = (path for path in paths if path not in without and os.path.isfile(path))
    data = {path: _digests.of_file(path) for path in files}
    return _code.digests(own_code.own_names(settings)), data


def modules(settings: Any) -> dict[str, str]:
    """Return the paths of all the user's modules that settings may import, by name."""
    found = _code.modules(own_code.own_names(settings))
    return {name: x.path for name, x in found.items() if name != "__main__"}


def script_of(run: Run) -> frozenset[str]:
    """Return the path of the running script if the run has code of it, or nothing."""
    script = _code.modules(own_code.own_names(run.identity)).get("__main__")
    return frozenset([relative(script.path)] if script else [])


def variables(run: Run) -> list[tuple[str, str]]:
    """List the environment variables that a run's own code names, with their values."""
    return _code.variables(own_code.own_names(run.identity))


def stored(run: Run) -> Digests | None:
    """Read the digests in a run's folder; ``None`` if it has none, or damaged ones."""
    return _document(run).get("digests")


def traces(run: Run) -> list[Trace]:
    """Read a run's program under each set of libraries and devices, newest first."""
    return [Trace(**fields) for fields in documents.traces(_document(run))]


def _document(run: Run) -> dict[str, Any]:
    try:
        found = integrity.read_document(run.folder / _FILE, run.key)
    except RunError:
        return {}
    return found.value if found else {}


def write(
    run: Run,
    digests: Digests,
    programs: list[Trace] | None = None,
    times: Times | None = None,
) -> None:
    """Store the digests of a run, if it has any; by default programs and times stay."""
    before = stored(run), traces(run), _stored_times(run)
    programs = before[1] if programs is None else programs
    times = before[2] if times is None else times
    if digests and (digests, programs, times) != before:
        records = [*map(dataclasses.asdict, programs)]
        value = {"digests": digests, "traces": records}
        value |= {"times": times} if times else {}
        integrity.write_document(run.folder / _FILE, value, run.key)


def renewed(then: Digests, old: Digests, new: Digests) -> Digests:
    """Replace the part ``old`` of a record; a known file never becomes unknown."""
    rest = {k: x for k, x in then.items() if k not in old}
    files = {k: x for k, x in known(then).items() if _is_unknown(new.get(k, ""))}
    return rest | new | files


def upgraded(then: Digests, run: Run) -> Digests:
    """Replace the digests of file format 5 by today's, for the unchanged modules."""
    names = own_code.own_names(run.identity)
    loaded = _code.modules(names).values()
    code = _relative(_code.digests(names))
    return code | {
        name: digest
        for name, digest in then.items()
        if not _digests.is_clutter(name)
        and (
            ":" in digest
            or _is_unknown(code.get(name, ""))
            or not any(source.has_digest(digest) for source in loaded)
        )
    }


def unrecorded(run: Run) -> frozenset[str]:
    """Name the code of a run without an origin that its digests cannot vouch for."""
    code = _code.digests(own_code.own_names(run.identity))
    return script_of(run).difference(stored(run) or ()) | (code.keys() - known(code))


def upgrade(run: Run) -> None:
    """Store today's digests for a finished run without an origin."""
    if not unrecorded(run) and (then := stored(run)):
        write(run, upgraded(then, run))


# --- files that are too large to be digested whole ---


def current_times(run: Run, task: Task) -> Times:
    """Return when the large files of a run were last written."""
    files = files_of(run, task)
    _, data = named(run.identity, without=files.read)
    read = data | files.read
    return _times_of({k: x for k, x in read.items() if k not in files.written})


def _times_of(digests: Digests) -> Times:
    large = sorted(k for k, x in digests.items() if _digests.is_sampled(k, x))
    return {relative(path): os.path.getmtime(path) for path in large}


def _stored_times(run: Run) -> Times:
    return _document(run).get("times", {})


def touched(run: Run, begun: Origin | None, now: Times | None = None) -> frozenset[str]:
    """Name the large files whose time has changed, so that they may have an edit.

    Args:
        run: a stored run.
        begun: its origin.
        now: today's times; by default those of its files that are found from here.
    """
    then = _stored_times(run)
    now = (
        _times_of(dict.fromkeys(then, "") | (stored(run) or {})) if now is None else now
    )
    now = {k: x for k, x in now.items() if not (begun and k in begun.caches)}
    if then:  # a file that was moved has kept its time
        return frozenset(k for k, x in now.items() if x not in then.values())
    return frozenset(k for k, x in now.items() if begun and x > begun.loading[1])


# --- comparing them ---


def differences(then: Digests, now: Digests) -> str:
    """Name the files that differ between two records; a file may have been moved."""
    return listed(frozenset.union(*changed(then, now)))


def changed(then: Digests, now: Digests) -> tuple[frozenset[str], frozenset[str]]:
    """Return the files that differ between two records, and the unknown code."""
    now = {k: x for k, x in now.items() if k in then or not _variables.is_variable(k)}
    single = {*then.values()} ^ {*now.values()}
    names = frozenset(k for k, x in (*then.items(), *now.items()) if x in single)
    names |= {k for k in then.keys() & now.keys() if then[k] != now[k]}
    unknown = {k for k, x in (*then.items(), *now.items()) if _is_unknown(x)}
    return names - unknown, names & unknown


def known(digests: Digests) -> Digests:
    """Leave out the code that no file describes."""
    return {name: x for name, x in digests.items() if not _is_unknown(x)}


def listed(names: Iterable[str]) -> str:
    """Name the first few files."""
    names = sorted(names)
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return ", ".join(names[:3]) + more


def _is_unknown(digest: str) -> bool:
    return digest.startswith(UNKNOWN)


def is_code(name: str) -> bool:
    """Return whether a name in a record is of a module, or of code without a file."""
    return name.endswith(".py") or bool(own_code.own_names(name))


def is_data(name: str) -> bool:
    """Return whether a name in a record is of a file that is no code."""
    return not (is_code(name) or _variables.is_variable(name))


def without_caches(
    then: Digests, begun: Origin, run: Run, task: Task
) -> tuple[Digests, Digests]:
    """Return a stored record and today's, without the effects of a task's own cache.

    A task that keeps its parsed data reads other files in its second process.
    """
    files = files_of(run, task)

    def is_cache(path: str) -> bool:
        is_made_again = path in files.written and relative(path) in begun.caches
        is_known = is_made_again or files.read[path] in begun.caches.values()
        with contextlib.suppress(OSError):  # a library may have written it in C
            is_known |= begun.loading[0] <= os.path.getctime(path) <= begun.loading[1]
        return is_known

    read = {path: x for path, x in files.read.items() if not is_cache(path)}
    reads_cache = len(read) < len(files.read)
    if (caches(files).items() - begun.caches.items()) & then.items():
        # The run began with a cache, which the task has now made again from its input.
        read = {path: x for path, x in read.items() if relative(path) in then}
    now = _with_named(run, read)

    def counts(name: str, digest: str) -> bool:
        if is_code(name) or name in now or digest in now.values():
            return True
        if not os.path.isfile(name):
            return not reads_cache
        return name not in begun.caches and not _has_digest(name, digest)

    return {name: x for name, x in then.items() if counts(name, x)}, now


def _has_digest(path: str, digest: str) -> bool:
    if ":" in digest or path.endswith(".py"):
        with contextlib.suppress(OSError):
            if _code.parse(path, Path(path).read_bytes()).has_digest(digest):
                return True
    return _digests.is_of_file(digest, os.path.abspath(path))


def edited(digests: Digests) -> list[str]:
    """List the files and variables of a record that are found, and have changed."""

    def has_changed(name: str, digest: str) -> bool:
        if _variables.is_variable(name):
            return _variables.digest(name) not in ("", digest)
        return os.path.isfile(name) and not _has_digest(name, digest)

    return [name for name, x in known(digests).items() if has_changed(name, x)]


def not_reloaded(run: Run) -> list[str]:
    """List a run's files that were edited after an earlier command imported them."""
    code = _code.digests(own_code.own_names(run.identity))
    paths = (x for k, x in modules(run.identity).items() if _code.was_loaded_earlier(k))
    return edited(_relative({path: code[path] for path in paths if path in code}))


def other_versions(runs: Sequence[Result]) -> list[str]:
    """Name each file that differs between finished runs, or has changed since.

    No module is imported, so a file is found only at its path from this folder.
    """
    labels: dict[str, dict[str, set[str]]] = {}  # by file and digest
    for run in runs:
        for name, digest in known(stored(run.run) or {}).items():
            labels.setdefault(name, {}).setdefault(digest, set()).add(run.label)
    lines = []
    for name, versions in labels.items():
        old = [who for digest, who in versions.items() if edited({name: digest})]
        whose = ", ".join(sorted(set().union(*(old or versions.values()))))
        # Runs that use other definitions of one file have other digests.
        uses = {digest.partition(":")[1:] for digest in versions}
        if old:
            lines.append(
                f"{name} changed after runs of {whose} began, so their results may be "
                "outdated. The command that trained them repeats them."
            )
        elif len(versions) > len(uses) and not os.path.isfile(name):
            count = len(versions) - len(uses) + 1
            lines.append(f"the runs of {whose} used {count} versions of {name}.")
    return lines
