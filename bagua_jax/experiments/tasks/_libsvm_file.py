"""Read the files of LIBSVM: on each line a label, and pairs ``index:value``."""

import bz2
import codecs
import contextlib
import gzip
import io
import itertools
import json
import lzma
import os
import re
import stat
import sys
import zlib
from collections.abc import Iterator
from typing import IO, Any

import numpy as np

from bagua_jax._internal.text import decoding

_OPENERS = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}
_NUMBER = rb"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"
_LINE = re.compile(rb"%s(?:\s+(?:\d+|qid):%s)*+" % (_NUMBER, _NUMBER))
_UNREADABLE = (OSError, EOFError, lzma.LZMAError, zlib.error)
_ARCHIVES = {b"PK\x03\x04": "zip", b"\x28\xb5\x2f\xfd": "zstd", b"7z\xbc\xaf": "7z"}
_LINES_TO_RECOGNIZE = 20
_MAX_INDEX = 2**31 - 1
_BLOCK_BYTES = 2**20
_SAMPLE_BYTES = 2**24  # of text, after which the rest of a file is estimated
_MARGIN = 1.25  # an estimate must exceed a limit by this factor
_SLOW_BYTES = 10**8  # of text, which take many seconds to read


def _unpacked(raw: io.BufferedReader) -> Any:
    """Return the content of a file; its first bytes tell its compression."""
    start = raw.peek(8)
    opener = next((f for x, f in _OPENERS.items() if start.startswith(x)), None)
    return opener(raw) if opener else raw


def _require_size(path: str, max_bytes: int, max_values: int) -> None:
    """Refuse too large a file without keeping it, and mostly without reading it all."""
    if stat.S_ISFIFO(os.stat(path).st_mode):  # a pipe can be read only once
        return
    size = values = 0
    with open(path, "rb") as raw:
        file, packed = _unpacked(raw), os.fstat(raw.fileno()).st_size
        while block := file.read(_BLOCK_BYTES):
            size += len(block)
            values += block.count(b":") + block.count(b"\n")
            if size > (values + 1) * _BLOCK_BYTES:
                raise OSError("it has megabytes without a line like `+1 3:0.5 7:1`")
            whole = max(1, packed / max(1, raw.tell()))
            at_least = max(1, whole / _MARGIN) if size >= _SAMPLE_BYTES else 1
            too_long = max(packed, size * at_least) > max_bytes
            if too_long or values * at_least > max_values:
                raise OSError(
                    "judging by its beginning, it has at least "
                    f"{size * whole / 1e9:,.3g} GB of text with "
                    f"{values * whole / 1e6:,.0f} million values, and this machine's "
                    f"memory allows {max_bytes / 1e9:,.3g} GB and "
                    f"{max_values / 1e6:,.0f} million. Use fewer rows"
                )
    if size > _SLOW_BYTES:
        print(f"reading {size / 1e6:,.0f} MB of text from {path}", file=sys.stderr)


@contextlib.contextmanager
def _opened(path: str, only_start: bool = False) -> Iterator[IO[bytes]]:
    """Open a file, or its first megabyte, after its byte order mark."""
    with open(path, "rb") as raw:
        file = _unpacked(raw)
        if only_start:
            head = file.read(_BLOCK_BYTES)
            if file.read(1):  # do not end inside a pair
                head = head.rpartition(b" ")[0] or head
            file = io.BufferedReader(io.BytesIO(head))  # type: ignore[arg-type]
        start = file.peek(3)
        for kind in (kind for x, kind in _ARCHIVES.items() if start.startswith(x)):
            raise OSError(f"it is packed with {kind}. Unpack it first")
        if b"\0" in start or re.search(rb"\r[^\r\n]", start):  # scikit-learn fails
            file = io.BytesIO(decoding.text_of(file.read(), path).encode())
        elif start.startswith(codecs.BOM_UTF8):
            file.read(3)
        yield file


def _lines(path: str, only_start: bool = False) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the text of each line that is more than a comment."""
    with _opened(path, only_start) as file:
        for number, line in enumerate(file, 1):
            if text := line.partition(b"#")[0].strip():
                yield number, text


def advice(path: str) -> str:
    """Name the task for a file that begins like one of LIBSVM; else return ``""``."""
    try:
        lines = _lines(path, only_start=True)
        first = [x for _, x in itertools.islice(lines, _LINES_TO_RECOGNIZE)]
    except (*_UNREADABLE, ValueError):
        return ""
    if not (all(map(_LINE.fullmatch, first)) and any(b":" in x for x in first)):
        return ""
    is_plain = re.fullmatch(r"(?![\d.]+$)[\w./-]+", path)
    name = path if is_plain else json.dumps(path, ensure_ascii=False)
    return f"{path} has the format of LIBSVM. Write `task: libsvm(path={name})`."


def read(*paths: str, max_bytes: int, max_values: int) -> list[tuple[Any, np.ndarray]]:
    """Read files with the features of the first one; others could get no weight.

    Args:
        *paths: the files.
        max_bytes: limit on the text of a file, after unpacking.
        max_values: limit on its labels and pairs.

    Returns:
        For each file the features, a sparse matrix [N, d], and the labels, [N].

    Raises:
        ValueError: if a file cannot be read; the message names it, and the line.
    """
    from sklearn.datasets import load_svmlight_file

    found = []
    for path in paths:
        try:
            _require_size(path, max_bytes, max_values)
            with _opened(path) as file:
                x, y, *_ = load_svmlight_file(file, zero_based=True)  # type: ignore[arg-type]
        except _UNREADABLE as error:
            reason = getattr(error, "strerror", None) or error
            raise ValueError(f"{path} cannot be read: {reason}.") from None
        except (ValueError, OverflowError) as error:
            raise ValueError(_describe_fault(path, str(error))) from None
        if not (np.isfinite(x.data).all() and np.isfinite(y).all()):
            raise ValueError(_describe_fault(path, "A value is not finite."))
        if not x.nnz:
            raise ValueError(f"{path}: has no line like `+1 3:0.5 7:1`.")
        found.append((x, y))
    # LIBSVM counts features from 1, and scikit-learn writes them from 0.
    first = min(1, *(x.indices.min() for x, _ in found))
    width = found[0][0].shape[1]
    for x, _ in found:
        x.resize(x.shape[0], width)
    return [(_without_columns(x, first), y) for x, y in found]


def _without_columns(x: Any, count: int) -> Any:
    """Drop the first, empty columns. Slicing would allocate an array per column."""
    shape = x.shape[0], x.shape[1] - count
    return type(x)((x.data, x.indices - count, x.indptr), shape)


def _describe_fault(path: str, otherwise: str) -> str:
    for number, line in _lines(path):
        if not _LINE.fullmatch(line):
            return (
                f"{path}, line {number}: must be a label and pairs index:value, such "
                f"as `+1 3:0.5 7:1`; got {line[:60].decode(errors='replace')!r}."
            )
        indices = [int(x) for x in re.findall(rb"\s(\d+):", line)]
        if indices != sorted({*indices}):
            return f"{path}, line {number}: its indices must increase."
        if indices and indices[-1] > _MAX_INDEX:
            return (
                f"{path}, line {number}: an index may be at most {_MAX_INDEX:,}, got "
                f"{indices[-1]:,}."
            )
    return f"{path}: {otherwise}"
