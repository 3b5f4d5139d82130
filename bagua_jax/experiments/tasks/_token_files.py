"""Read files of tokens on demand: those of nanoGPT, of llm.c, and of NumPy.

Nothing here grows with the size of the files. Only their headers are read at the start,
and then the windows that a step asks for.
"""

import dataclasses
import glob
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax._internal.text import tabular
from bagua_jax.experiments._digests import files as digests
from bagua_jax.experiments.config.messages import ConfigError, quote

_SUFFIXES = ".bin", ".npy"
_HEADER = np.dtype(("<i4", 256))  # of llm.c: a magic number, a version, the tokens
_LLM_C = {(20240520, 1): np.dtype("<u2"), (20240801, 7): np.dtype("<u4")}
_HELD_OUT_SHARE = 1 / 20
_MOST_HELD_OUT = 2**24  # tokens
_PROBED = 256  # tokens at both ends of a file


@dataclasses.dataclass(frozen=True)
class Stretch:
    """Consecutive tokens of one file.

    Attributes:
        path: the file.
        dtype: of a token.
        offset: the byte at which the file's first token is.
        start: the position of the stretch's first token in the file.
        count: its tokens.
    """

    path: Path
    dtype: np.dtype
    offset: int
    start: int
    count: int

    def read(self, at: int, count: int, vocabulary: int) -> np.ndarray:
        """Return ``count`` tokens from a position in the stretch, as int32.

        Raises:
            ConfigError: if the file has become shorter, or if a token is not below
                ``vocabulary``. A lookup would take another token in silence.
        """
        first = self.start + at
        byte = self.offset + first * self.dtype.itemsize
        tokens = np.fromfile(self.path, self.dtype, count, offset=byte)
        if len(tokens) < count:
            raise _cut(self.path, f"it has lost its end, from token {first:,} or later")
        if tokens.min() < 0 or tokens.max() >= vocabulary:
            place = int(np.argmax((tokens < 0) | (tokens >= vocabulary)))
            cure = "Set vocabulary to the size of your tokenizer's."
            raise ConfigError(
                f"vocabulary: tokens must be from 0 to {vocabulary - 1:,}, but "
                f"{quote(str(self.path))} has {int(tokens[place]):,} at position "
                f"{first + place:,}. {cure}"
            )
        return tokens.astype(np.int32)


class Windows:
    """Rows of consecutive tokens, [N, length] int32, which are read when indexed.

    Rows do not overlap, and each is inside one file.

    Attributes:
        ends: [files] the number of rows up to the end of each file.
        paths: of the files.
    """

    dtype = np.dtype(np.int32)
    ndim = 2

    def __init__(self, stretches: Sequence[Stretch], length: int, vocabulary: int):
        self.ends = np.cumsum([x.count // length for x in stretches], dtype=np.int64)
        self.shape = int(self.ends[-1]), length
        self.paths = [str(x.path) for x in stretches]
        self._stretches = stretches
        self._vocabulary = vocabulary

    def __len__(self) -> int:
        return self.shape[0]

    def __getitem__(self, rows: Any) -> np.ndarray:
        rows = np.asarray(range(len(self))[rows] if isinstance(rows, slice) else rows)
        tokens = [self._row(row) for row in rows.ravel().tolist()]
        return np.array(tokens, self.dtype).reshape(*rows.shape, self.shape[1])

    def _row(self, row: int) -> np.ndarray:
        row = range(len(self))[row]
        file = int(np.searchsorted(self.ends, row, side="right"))
        at = (row - (int(self.ends[file - 1]) if file else 0)) * self.shape[1]
        return self._stretches[file].read(at, self.shape[1], self._vocabulary)


def train_and_test(
    token_files: str, test_files: str, length: int, vocabulary: int
) -> tuple[Windows, Windows]:
    """Open the files of two patterns, in the order of their names.

    A file that both patterns match is only tested on. Without ``test_files``, the last
    twentieth of the tokens is held out, but at most 2^24 of them.

    Raises:
        ConfigError: if a pattern matches nothing, a file is cut or of an unknown kind,
            a token is beyond the vocabulary, or there are too few tokens.
    """
    test_paths = _find("test_files", test_files) if test_files else []
    train_paths = [
        path
        for path in _find("token_files", token_files)
        if not any(map(path.samefile, test_paths))
    ]
    if not train_paths:
        raise ConfigError(
            f"test_files: {quote(test_files)} matches all files of token_files, so "
            "none is left to train on. Without test_files, the end of the data is held "
            "out."
        )
    digests.skim([*map(str, train_paths + test_paths)])
    train = [_open(path, vocabulary) for path in train_paths]
    test = [_open(path, vocabulary) for path in test_paths]
    if not test:
        total = sum(x.count for x in train)
        held_out = min(int(total * _HELD_OUT_SHARE), _MOST_HELD_OUT)
        train, test = _cut_at(train, total - held_out)

    def windows(stretches: list[Stretch], name: str, part: str) -> Windows:
        if not any(x.count >= length for x in stretches):
            most = max((x.count for x in stretches), default=0)
            raise ConfigError(
                f"{name}: a sample needs {length:,} tokens of one file, but {part} has "
                f"at most {most:,} in a file. Use more tokens, or a smaller window."
            )
        return Windows(stretches, length, vocabulary)

    if test_files:
        of_test = "test_files", quote(test_files)
    else:
        of_test = "token_files", "the end of the data, which is held out,"
    return windows(train, "token_files", quote(token_files)), windows(test, *of_test)


def _find(name: str, pattern: str) -> list[Path]:
    path = Path(pattern).expanduser()
    if path.is_dir():
        found = [x for x in path.rglob("*") if x.suffix.lower() in _SUFFIXES]
    elif path.is_file():
        found = [path]
    else:
        found = [*map(Path, glob.glob(str(path), recursive=True))]
    files = [x for x in found if x.is_file() and not digests.is_clutter(str(x))]
    if not files:
        raise ConfigError(
            f"{name}: {quote(pattern)} must be a file, a folder with .bin or .npy "
            "files, or a pattern such as data/train_*.bin. Nothing in "
            f"{quote(os.getcwd())} matches."
        )
    return sorted(files, key=tabular.natural)


def _open(path: Path, vocabulary: int) -> Stretch:
    """Read a file's header, and check its size and the tokens at its ends."""
    size = path.stat().st_size
    with open(path, "rb") as file:
        head = file.read(_HEADER.itemsize)
    numbers = np.frombuffer(head[:12].ljust(12, b"\0"), "<i4").tolist()
    if head.startswith(np.lib.format.MAGIC_PREFIX):
        whole = _of_numpy(path)
    elif any(numbers[0] == magic for magic, _ in _LLM_C):
        whole = _of_llm_c(path, *numbers)
    elif path.suffix.lower() == ".bin":
        whole = _without_header(path, size, vocabulary)
    else:
        raise ConfigError(
            f"token_files: {quote(str(path))} must be a .bin file of nanoGPT or llm.c, "
            "or a .npy file of NumPy. Narrow the pattern; for a text, use `text`."
        )
    found = max(0, size - whole.offset) / whole.dtype.itemsize
    if found < whole.count:
        raise _cut(path, f"it states {whole.count:,} tokens, and has {int(found):,}")
    if found > whole.count:
        raise ConfigError(
            f"token_files: {quote(str(path))} states {whole.count:,} tokens, but has "
            f"room for {int(found):,}. If files were joined, keep them apart."
        )
    if not whole.count:
        raise _cut(path, "it has no tokens")
    probed = min(_PROBED, whole.count)
    first = whole.read(0, probed, vocabulary)
    whole.read(whole.count - probed, probed, vocabulary)
    if not whole.offset and first[::2].all() and not first[1::2].any() and probed > 64:
        raise ConfigError(
            f"token_files: {quote(str(path))} has no header, so its tokens must be "
            "uint16. But every second one is 0, as if they were wider. Save them with "
            "numpy.save, whose files state their type."
        )
    return whole


def _of_numpy(path: Path) -> Stretch:
    npy = np.lib.format
    try:
        with open(path, "rb") as file:
            is_first = npy.read_magic(file) == (1, 0)
            read = npy.read_array_header_1_0 if is_first else npy.read_array_header_2_0
            shape, _, dtype = read(file)
            offset = file.tell()
    except ValueError as error:
        raise _cut(path, f"its header cannot be read ({error})") from None
    if len(shape) != 1 or dtype.kind not in "iu":
        raise ConfigError(
            f"token_files: {quote(str(path))} must hold integers in one dimension, got "
            f"{dtype} of shape {shape}. Save tokens.ravel(), with an integer type."
        )
    return Stretch(path, dtype, offset, 0, shape[0])


def _of_llm_c(path: Path, magic: int, version: int, count: int) -> Stretch:
    if (magic, version) not in _LLM_C:
        raise ConfigError(
            f"token_files: {quote(str(path))} has a header of llm.c with the unknown "
            f"version {version}. Save its tokens with numpy.save."
        )
    return Stretch(path, _LLM_C[magic, version], _HEADER.itemsize, 0, count)


def _without_header(path: Path, size: int, vocabulary: int) -> Stretch:
    if size % 2:
        raise _cut(path, f"it has {size:,} bytes, and each token has two")
    if vocabulary > 2**16:
        raise ConfigError(
            f"token_files: {quote(str(path))} has no header, so its tokens must be "
            f"uint16, which cannot hold a vocabulary of {vocabulary:,}. Save them with "
            "numpy.save, whose files state their type."
        )
    return Stretch(path, np.dtype("<u2"), 0, 0, size // 2)


def _cut(path: Path, reason: str) -> ConfigError:
    return ConfigError(
        f"token_files: {quote(str(path))} is cut: {reason}. Download or write it again."
    )


def _cut_at(stretches: list[Stretch], at: int) -> tuple[list[Stretch], list[Stretch]]:
    """Return the first ``at`` tokens, and the rest."""
    before, after = [], []
    for whole in stretches:
        count = min(max(at, 0), whole.count)
        at -= whole.count
        if count:
            before.append(dataclasses.replace(whole, count=count))
        if count < whole.count:
            rest = whole.count - count
            after.append(dataclasses.replace(whole, start=count, count=rest))
    return before, after
