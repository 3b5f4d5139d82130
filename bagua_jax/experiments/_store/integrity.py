"""Files with checksums: journals of records, JSON documents and texts.

Journals
    A :class:`Journal` is a JSON Lines file. Each line has three extra keys after the
    record's own: ``run``, the key of the run; ``format``, the format number from
    ``formats.FORMAT``; and ``check``, the beginning of the SHA-256 of
    the previous line's check and this line. This identifies the first line that was
    altered, lost, repeated, or copied from another file or run. Every record is written
    twice, to the file and to its copy in ``copies/``, and damage in one of them is
    repaired from the other.

Marks
    A mark is the number of records in a journal, and the check of the last one.
    Checkpoints and summaries store the marks that the journals had when they were
    written.

Documents
    A JSON object has its checksum in its last key, ``seal``. A text has it in a comment
    at its end.

Format 2 wrote no format numbers, and is read in the same way. Format 1 had no
checksums: :mod:`bagua_jax._internal.old_versions.runs.format_1` reads it.

If a process is killed or the power fails, the last line of a journal may be
incomplete; it is dropped. Everything else counts as damage. The checksums find damage
and mistakes, not forgery.
"""

import contextlib
import errno
import hashlib
import json
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import IO, Any, NamedTuple

from bagua_jax._internal.old_versions import formats
from bagua_jax._internal.system import durable
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments.config.messages import RunError

__all__ = [
    "COMMENT",
    "CONFIG",
    "COPIES",
    "Document",
    "Journal",
    "METRICS",
    "Mark",
    "Newer",
    "Records",
    "RunError",
    "SUMMARY",
    "TIMING",
    "Unchecked",
    "check_of",
    "glance",
    "peek",
    "read",
    "read_document",
    "read_text",
    "replacing",
    "write_document",
    "write_text",
    "write_whole",
]

CONFIG, METRICS, TIMING = "config.yaml", "metrics.jsonl", "timing.jsonl"
SUMMARY = "summary.json"
"""Files in the folder of a run."""

COPIES = "copies"
"""Folder with second copies of the config and the records."""

PATIENCE_S = 10.0
"""Seconds to wait for a free file descriptor."""

_NO_CHECKSUM_MESSAGE = "has no checksum, so its end may be missing"
COMMENT = "# sha256: "
"""Prefix of the checksum in the last line of a text file."""

Mark = tuple[int, str]
"""Number of records in a journal, and the checksum of the last one."""


class Unchecked(RunError):
    """A file has no checksum: format 1 wrote it, or its end is missing."""


class Newer(RunError):
    """A later version wrote a file in a format that this version cannot read."""


def check_of(*parts: str | bytes) -> str:
    """Return the first 16 hex digits of the SHA-256 of the joined texts."""
    return _check(b"".join(x.encode() if isinstance(x, str) else x for x in parts))


def _check(text: bytes) -> str:
    return hashlib.sha256(text).hexdigest()[:16]


def replacing(path: Path) -> contextlib.AbstractContextManager[IO[bytes]]:
    """Open a file that replaces another once it is complete and on disk.

    It waits if there is no free file descriptor.

    Raises:
        OSError: if it cannot be written. The old file is then unchanged.
    """
    # With a fixed name, the next attempt reuses the file that a killed one has left.
    return durable.replacing(path, part=f"{path}.part", patience_s=PATIENCE_S)


def write_whole(path: Path, text: str) -> None:
    """Write a text file atomically; it is on disk when this returns.

    Raises:
        OSError: if it cannot be written; the message names the file.
    """
    try:
        durable.make_folders(path.parent)
        with replacing(path) as file:
            file.write(text.encode())
    except OSError as error:
        raise _write_error(path, error) from error


def _write_error(path: Path, error: OSError) -> OSError:
    cure = "remove the cause"
    if durable.lacks_space(error):
        cure = "free some space"
    elif error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        cure = "make the folder writable"
    return OSError(
        f"{path} cannot be written: {error.strerror}. Earlier data is safe: {cure}, "
        "and run the same command again."
    )


# --- records ---


class Records(NamedTuple):
    """The undamaged records of a journal.

    Attributes:
        path: path of the file.
        records: the records as they were written.
        checks: the checksum of each record.
        fault: names the file, line and damage of the first record that is damaged in
            both copies; empty if there is none.
        mended: like ``fault``, but for a record that is damaged in only one copy.
        newer: whether the fault is a format number that this version cannot read.
    """

    path: Path
    records: list[dict[str, Any]]
    checks: list[str]
    fault: str = ""
    mended: str = ""
    newer: bool = False

    def differ_from(self, mark: Mark) -> str:
        """Return why the records do not match a mark, or an empty string."""
        count, check = mark
        if count > len(self.records):
            short = f"{self.path} ends after line {len(self.records)}, of {count}"
            return self.fault or short
        if count and self.checks[count - 1] != check:
            return f"{self.path} belongs to another execution of this run"
        return ""

    def first(self, count: int) -> "Records":
        """Return only the first ``count`` records."""
        return self._replace(records=self.records[:count], checks=self.checks[:count])


_as_json = json.JSONEncoder(allow_nan=False, check_circular=False).encode


def read(path: Path, run: str) -> Records:
    """Read a journal, or its copy if that has more undamaged records.

    A command parses the same bytes only once, so its callers share the records, and
    must not edit them.

    Args:
        path: path of the file, which may be missing.
        run: the run's key.

    Raises:
        Newer: if a later version wrote a line in a newer format.
    """
    text, again = map(_bytes_of, (path, _copy_path(path)))
    own = _parse_once(path, text, run)
    if again == text and not own.fault:
        return own
    copy = _parse_journal(_copy_path(path), again, path.name, run)
    best, other = (own, copy) if len(own.checks) >= len(copy.checks) else (copy, own)
    if own.newer and copy.newer:  # if only one copy is newer, it counts as damaged
        raise Newer(f"{best.fault}.")
    if best.fault:
        faults = (own.fault, copy.fault)
        return best._replace(path=path, fault="; ".join(filter(None, faults)))
    mended = other.fault
    if len(other.checks) < len(best.checks) and not mended:
        mended = f"{other.path} ends after line {len(other.checks)}"
        mended += f", of {len(best.checks)}"
    return best._replace(path=path, mended=mended)


def peek(path: Path) -> list[dict[str, Any]]:
    """Read a journal without checks, to show the progress of a run."""
    found = []
    try:
        for line in path.read_bytes().splitlines():
            found.append(json.loads(line))
    except (FileNotFoundError, ValueError):
        pass
    return found


def _copy_path(path: Path) -> Path:
    return path.parent / COPIES / path.name


def _encode_record(
    record: Mapping[str, Any],
    run: str,
    before: str,
    number: int | None = formats.FORMAT,
) -> tuple[str, str]:
    """Encode a record as a line in file format ``number``; also return its checksum.

    The checksum does not cover the format number, which format 2 does not have. So a
    journal that is converted to a new format keeps its checksums, and the checkpoints
    that refer to them stay valid.
    """
    text = _as_json({**record, "run": run})
    check = _check((before + text).encode())
    stated = "" if number is None else f', "format": {number}'
    return f'{text[:-1]}{stated}, "check": "{check}"}}\n', check


def _as_written(path: Path) -> bytes:
    """Read a text file whose line ends git or an editor may have turned into CRLF."""
    text = path.read_bytes()
    return text.replace(b"\r\n", b"\n") if b"\r" in text else text  # `in` is faster


def _bytes_of(path: Path) -> bytes:
    try:
        return _as_written(path)
    except FileNotFoundError:
        return b""


def _parse_once(path: Path, text: bytes, run: str) -> Records:
    """Parse a file, unless this command has parsed it with the same contents."""
    if not caches.is_in_a_command():
        return _parse_journal(path, text, path.name, run)
    digest = run + _check(text)
    known: dict[Path, tuple[str, Records]] = caches.command().journals
    if path not in known or known[path][0] != digest:
        known[path] = digest, _parse_journal(path, text, path.name, run)
    _, journal = known[path]
    return journal.first(len(journal.records))  # in lists of their own


def _parse_intact(path: Path, lines: list[bytes], name: str, run: str) -> Records:
    """Check the first lines as bytes, and parse them in one call.

    It stops at a damaged line, or at one with another format number than the first.
    """
    first, fault = _decode_line(lines[0] if lines else b"", run, name)
    if fault:
        return Records(path, [], [])
    of_run = f', "run": {json.dumps(run)}'.encode()
    stated = f', "format": {first["format"]}' if "format" in first else ""
    added = of_run + f'{stated}, "check": "'.encode()
    before = name.encode()
    bodies = []
    checks = []
    for line in lines:
        body, _, end = line.rpartition(added)
        check = _check(b"%b%b%b}" % (before, body, of_run))
        before = check.encode()
        if end != before + b'"}':
            break
        bodies.append(body + b"}")
        checks.append(check)
    return Records(path, json.loads(b"[%b]" % b",".join(bodies)), checks)


def _parse_journal(path: Path, text: bytes, name: str, run: str) -> Records:
    """Read the lines of a file up to the first damaged one."""
    lines = text.split(b"\n")[:-1]
    found = _parse_intact(path, lines, name, run)
    intact = len(found.checks)
    before = found.checks[-1] if intact else name
    for number, line in enumerate(lines[intact:], intact + 1):
        record, fault = _decode_line(line, run, before)
        if reason := formats.newer(record):
            return found._replace(fault=f"{path}, line {number}, {reason}", newer=True)
        if fault:
            return found._replace(fault=f"{path}, line {number}, {fault}")
        before = record["check"]
        found.records.append({k: v for k, v in record.items() if k not in _ADDED_KEYS})
        found.checks.append(before)
    return found


_ADDED_KEYS = ("run", "format", "check")


def _decode_line(line: bytes, run: str, before: str) -> tuple[dict[str, Any], str]:
    """Return the record of a line with its added keys, and any damage in it."""
    try:
        record = json.loads(line)
    except (ValueError, RecursionError):
        return {}, "is damaged"
    if not isinstance(record, dict):
        return {}, "is damaged"
    if "run" not in record or "check" not in record:
        return record, _NO_CHECKSUM_MESSAGE
    if record["run"] != run:
        return record, f"belongs to another run, {record['run']!r}; this one is {run!r}"
    own = {k: v for k, v in record.items() if k not in _ADDED_KEYS}
    try:
        known = [None, *range(3, formats.FORMAT + 1)]
        number = record.get("format")
        expected = _encode_record(own, run, before, number)[0].encode()
    except ValueError:  # a number that is not finite
        return record, "is damaged"
    if line + b"\n" != expected or number not in known:
        return record, "was altered, or a line before it is missing or repeated"
    return record, ""


class Journal:
    """A file to which records are appended.

    A journal can be passed as the ``log`` file of
    :func:`bagua_jax.asynchrony.PairGossip`.

    Args:
        path: path of the file; an existing one is replaced.
        run: the run's key.
        records: the first records.
        durable: whether records are on disk when :meth:`append` returns. Otherwise they
            survive the end of this process, but not a crash of the system.

    Raises:
        OSError: if it cannot be written.

    Attributes:
        mark: the number of records so far, and the checksum of the last one.
    """

    def __init__(
        self,
        path: Path,
        run: str,
        records: Iterable[Mapping[str, Any]] = (),
        *,
        durable: bool = True,
    ):
        self.path, self._run, self._durable = path, run, durable
        text, self.mark = self._encode_records(records, (0, path.name))
        for place in (path, _copy_path(path)):
            write_whole(place, text)
        self._files = [open(x, "ab", buffering=0) for x in (path, _copy_path(path))]

    def __enter__(self) -> "Journal":
        return self

    def __exit__(self, *error: Any) -> None:
        self.close()

    def close(self) -> None:
        """Close the files."""
        for file in self._files:
            file.close()

    def _encode_records(
        self, records: Iterable[Mapping[str, Any]], mark: Mark
    ) -> tuple[str, Mark]:
        count, check = mark
        lines = []
        for record in records:
            line, check = _encode_record(record, self._run, check)
            lines.append(line)
        return "".join(lines), (count + len(lines), check)

    def append(self, records: Iterable[Mapping[str, Any]]) -> None:
        """Append records to the file and its copy; on failure, none are appended.

        Raises:
            OSError: if they cannot be written.
        """
        text, mark = self._encode_records(records, self.mark)
        before = [os.fstat(file.fileno()).st_size for file in self._files]
        try:
            for file in self._files:
                rest = memoryview(text.encode())
                while rest:
                    rest = rest[file.write(rest) :]
            if self._durable:
                self.sync()
        except OSError as error:
            for file, size in zip(self._files, before, strict=True):
                with contextlib.suppress(OSError):
                    file.truncate(size)
            raise _write_error(self.path, error) from error
        self.mark = mark

    def write(self, text: str) -> None:
        """Append records from JSON Lines."""
        self.append(json.loads(line) for line in text.splitlines())

    def flush(self) -> None:
        """Do nothing: the files are unbuffered."""

    def sync(self) -> None:
        """Flush the files to disk."""
        for file in self._files:
            durable.flush(file)

    def save(self) -> None:
        """Put all records on disk, also if the journal is not ``durable``.

        Raises:
            OSError: if that fails; it names the file and a cure.
        """
        try:
            self.sync()
        except OSError as error:
            raise _write_error(self.path, error) from error

    def reread(self) -> list[dict[str, Any]]:
        """Read the records back.

        Raises:
            RunError: if another program has changed them.
        """
        found = read(self.path, self._run)
        if fault := found.differ_from(self.mark):
            raise RunError(f"{fault}: another program writes to this folder.")
        return found.records


# --- documents ---


class Document(NamedTuple):
    """A JSON object, with the record count and last checksum of related journals."""

    value: dict[str, Any]
    marks: dict[str, Mark]


def write_document(
    path: Path,
    value: Mapping[str, Any],
    run: str,
    marks: Mapping[str, Mark] | None = None,
) -> None:
    """Write a JSON object with its checksum, atomically.

    Args:
        path: path of the file.
        value: JSON, without a key ``seal``.
        run: the run's key.
        marks: record count and last checksum of each related journal, by file name.

    Raises:
        OSError: if it cannot be written.
    """
    seal = {**formats.stamp(), "run": run, "marks": marks or {}}
    write_whole(path, _encode_document(path.name, value, seal))


def _encode_document(
    name: str, value: Mapping[str, Any], seal: Mapping[str, Any]
) -> str:
    check = check_of(name, json.dumps([value, seal], allow_nan=False))
    text = json.dumps({**value, "seal": {**seal, "check": check}}, indent=2)
    return text + "\n"


def read_stamp(path: Path) -> dict[str, Any] | None:
    """Return a document's seal, with its version and format; see `read_document`."""
    sealed = _read_sealed(path)
    return sealed[1] if sealed else None


def _read_sealed(path: Path) -> tuple[dict[str, Any], dict[str, Any]] | None:
    try:
        text = _as_written(path).decode()
        value = json.loads(text)
    except FileNotFoundError:
        return None
    except (ValueError, RecursionError) as error:
        line = getattr(error, "lineno", None)
        raise RunError(f"{path}{f', line {line},' * bool(line)} is damaged") from None
    if not isinstance(value, dict) or not isinstance(value.get("seal"), dict):
        raise Unchecked(f"{path} {_NO_CHECKSUM_MESSAGE}")
    seal = value.pop("seal")
    if reason := formats.newer(seal):
        raise Newer(f"{path} {reason}.")
    seal.pop("check", None)
    try:
        intact = text == _encode_document(path.name, value, seal)
    except ValueError:  # a number that is not finite
        intact = False
    if not intact:
        raise RunError(f"{path} was altered")
    return value, seal


def read_document(path: Path, run: str) -> Document | None:
    """Read a JSON object, and check it.

    Args:
        path: path of the file.
        run: the run's key.

    Returns:
        The object and its marks, or ``None`` if there is no such file.

    Raises:
        RunError: if it was altered, has no checksum, or belongs to another run. The
            message names the file and the fault, but suggests no fix.
    """
    if (sealed := _read_sealed(path)) is None:
        return None
    value, seal = sealed
    found, marks = seal["run"], seal["marks"]
    if found != run:
        raise RunError(f"{path} belongs to another run, {found!r}; this one is {run!r}")
    return Document(
        value, {name: (count, check) for name, (count, check) in marks.items()}
    )


def glance(path: Path) -> dict[str, Any]:
    """Read a JSON object of any version without checks; empty if there is none.

    Raises:
        Newer: if a later version wrote it in a newer format.
    """
    try:
        value = json.loads(path.read_bytes())
    except (FileNotFoundError, ValueError, RecursionError):
        return {}
    if not isinstance(value, dict):
        return {}
    seal = value.pop("seal", value)
    if reason := formats.newer(seal if isinstance(seal, dict) else value):
        raise Newer(f"{path} {reason}.")
    return value


def write_text(path: Path, text: str) -> None:
    """Write a text atomically, with its checksum in a final comment."""
    write_whole(path, f"{text}{COMMENT}{check_of(path.name, text)}\n")


def read_text(path: Path) -> str | None:
    """Read a text that :func:`write_text` wrote.

    Returns:
        The text, or ``None`` if there is no such file.

    Raises:
        RunError: if it was altered or has no checksum.
    """
    try:
        whole = _as_written(path)
    except FileNotFoundError:
        return None
    text, comment, check = whole.rpartition(COMMENT.encode())
    if not comment:
        raise Unchecked(f"{path} {_NO_CHECKSUM_MESSAGE}")
    if check != f"{check_of(path.name, text)}\n".encode():
        raise RunError(f"{path} was altered")
    return text.decode()
