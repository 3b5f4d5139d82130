"""Save and load arrays that span processes; each process writes its own shards.

The folder has one NumPy file per process, ``0-of-2.npz``. Its entry ``index`` lists the
shards in that file. Any number of processes can read the arrays back, with any
sharding. A folder that orbax wrote is read through ``old_versions``.
"""

import errno
import functools
import json
import math
import os
import re
import shutil
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from bagua_jax import processes
from bagua_jax._internal.old_versions.runs import orbax_files
from bagua_jax._internal.system import durable, nfs
from bagua_jax.processes import _shared_folder

__all__ = ["Shard", "Stored", "find", "join", "place_like", "read", "write"]

Index = tuple[slice, ...]
_FILE_NAME = re.compile(r"\d+-of-\d+\.npz")
_ALIGNMENT = 64  # bytes, as XLA aligns buffers on a CPU


class Stored(NamedTuple):
    """An array that is stored in files and read on demand.

    Attributes:
        shape: shape of the whole array.
        dtype: dtype of its elements.
        part: reads a slice of it into memory.
    """

    shape: tuple[int, ...]
    dtype: np.dtype
    part: Callable[[Index], np.ndarray]


def write(folder: Path, arrays: Mapping[str, Any]) -> None:
    """Write arrays, and return when the files of all processes are on disk.

    Args:
        folder: a folder for these arrays only. Files that a killed program left there
            are replaced.
        arrays: by name; each process writes its own shards of an array. Arrays that
            every process holds whole are written once.

    Raises:
        OSError: in every process, if one of them cannot write its file.

    Communication:
        Every process must call it; they wait for one another.
    """

    def prepare() -> None:
        nfs.refresh(folder)
        shutil.rmtree(folder, ignore_errors=True)
        if folder.exists():
            raise FileExistsError(errno.EEXIST, "it cannot be emptied", str(folder))
        durable.make_folders(folder)

    processes.from_first(prepare, OSError)
    nfs.refresh(folder)
    failure = None
    try:
        path = _file_of(jax.process_index(), folder)
        with open(path, "wb") as file:
            _write_shards(file, arrays)
            durable.flush(file)
        durable.sync(folder)
    except OSError as error:
        failure = error
    if jax.process_count() > 1:
        own = (failure.errno or errno.EIO) if failure else 0
        codes = multihost_utils.process_allgather(np.int32(own))
        process = int(np.argmax(codes != 0))
        code = int(codes[process])
        if process and code == errno.ENOENT:
            raise _shared_folder.not_shared(folder, process) from failure
        if code and failure is None:
            reason = f"process {process} could not write its file: {os.strerror(code)}"
            failure = OSError(code, reason)
    if failure is not None:
        raise failure


def _file_of(process: int, folder: Path) -> Path:
    return folder / f"{process}-of-{jax.process_count()}.npz"


def _write_shards(file: Any, arrays: Mapping[str, Any]) -> None:
    index, shards = [], {}
    for name, array in arrays.items():
        for start, data in _shards_to_save(array):
            entry = {"name": name, "shape": array.shape, "dtype": array.dtype.name}
            index.append(entry | {"start": start, "size": data.shape})
            shards[str(len(shards))] = data
    np.savez(file, index=json.dumps(index), **shards)


def _shards_to_save(array: Any) -> Iterator[tuple[list[int], Any]]:
    """Yield the shards that this process writes, and where each begins."""
    if not isinstance(array, jax.Array) or array.is_fully_addressable:
        if processes.is_first():
            yield [0] * np.ndim(array), array
        return
    for shard in array.addressable_shards:
        if shard.replica_id == 0:
            yield [each.start or 0 for each in shard.index], shard.data


def read(folder: Path, like: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Read arrays.

    Args:
        folder: written by :func:`write`, or by orbax.
        like: arrays by name. For a JAX array, each process reads its own shards, with
            that sharding. If ``None``, everything is read into host memory.

    Raises:
        ValueError: if a file is missing or damaged.
        ImportError: if orbax wrote them and tensorstore is not installed.
    """
    found = find(folder)
    return {name: place_like(found[name], x) for name, x in (like or found).items()}


def place_like(stored: Stored, like: Any) -> Any:
    """Read an array with the sharding of ``like``; without one, into host memory."""
    if getattr(like, "sharding", None) is None:
        return stored.part((slice(None),) * len(stored.shape))
    cache: dict[str, np.ndarray] = {}  # replicas request the same slice

    def part(index: Any) -> np.ndarray:
        if str(index) not in cache:
            cache[str(index)] = stored.part(index)
        return cache[str(index)]

    return jax.make_array_from_callback(stored.shape, like.sharding, part)


def find(folder: Path) -> dict[str, Stored]:
    """List the arrays of a folder by name, without reading them.

    Raises:
        ValueError, ImportError: as :func:`read`.
    """
    nfs.refresh(folder)
    if (older := orbax_files.find(folder)) is not None:
        return {name: Stored(*array) for name, array in older.items()}
    files = sorted(x for x in folder.glob("*") if _FILE_NAME.fullmatch(x.name))
    found: dict[str, dict[str, Any]] = {}
    count = int(files[0].stem.rpartition("-")[2]) if files else 1
    if len(files) != count:
        raise ValueError(f"{folder} has {len(files)} of {count} files of arrays.")
    # Cache the last shard, because consecutive slices may read the same one.
    load = functools.lru_cache(maxsize=1)(_load_array)
    shards: dict[str, list[Shard]] = {}
    for file in files:
        for number, entry in enumerate(json.loads(str(_load_array(file, "index")))):
            data = functools.partial(load, file, str(number))
            own = shards.setdefault(entry["name"], [])
            own.append(Shard(entry["start"], entry["size"], data))
            found[entry["name"]] = entry
    return {
        name: join(tuple(entry["shape"]), jnp.dtype(entry["dtype"]), shards[name])
        for name, entry in found.items()
    }


def _load_array(file: Path, entry: str) -> np.ndarray:
    """Read one array of a file; NumPy verifies its checksum."""
    try:
        with np.load(file) as arrays:
            return arrays[entry]
    except (zipfile.BadZipFile, KeyError, EOFError) as error:
        raise ValueError(f"{file} is damaged: {error}") from None


class Shard(NamedTuple):
    """A block of an array: its offset, its shape, and a function that loads it."""

    start: list[int]
    size: list[int]
    load: Callable[[], np.ndarray]


def join(shape: tuple[int, ...], dtype: np.dtype, shards: list[Shard]) -> Stored:
    """Assemble an array from its shards; elements without a shard are 0."""

    def part(index: Index) -> np.ndarray:
        bounds = [s.indices(size)[:2] for s, size in zip(index, shape, strict=True)]
        found = aligned_zeros([stop - start for start, stop in bounds], dtype)
        for start, size, load in shards:
            overlap = [
                (max(low, at), min(high, at + length))
                for (low, high), at, length in zip(bounds, start, size, strict=True)
            ]
            if all(low < high for low, high in overlap):
                into = _relative_slices(overlap, [low for low, _ in bounds])
                data = load().view(dtype)  # NumPy's files have no name for bfloat16
                found[into] = data[_relative_slices(overlap, start)]
        return found

    return Stored(shape, dtype, part)


def aligned_zeros(shape: Sequence[int], dtype: np.dtype) -> np.ndarray:
    """Return zeros that ``jax.device_put`` can use on a CPU without copying them."""
    size = math.prod(shape) * np.dtype(dtype).itemsize
    buffer = np.zeros(size + _ALIGNMENT, np.uint8)
    return np.ndarray(shape, dtype, buffer, -buffer.ctypes.data % _ALIGNMENT)


def _relative_slices(bounds: Sequence[tuple[int, int]], origin: Sequence[int]) -> Index:
    return tuple(
        slice(low - at, high - at)
        for (low, high), at in zip(bounds, origin, strict=True)
    )
