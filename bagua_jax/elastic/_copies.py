"""Copies of a training state in the host's memory, which outlive their process.

Every process writes a file for each copy. The file holds the per-worker state of the
process's own workers (their *rows* of the stacked arrays), and its share of the
replicated values. A copy is valid only when all processes have written their files,
because a process that dies in a collective can leave others with a wrong result.
Files are synced, which costs nothing in memory, and keeps copies on a disk whole.
"""

import contextlib
import errno
import json
import math
import shutil
import time
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from bagua_jax import saving
from bagua_jax._internal.system import durable
from bagua_jax.elastic._copy_files import FOLDER, File, Mark, files, name_of, newest
from bagua_jax.processes.shard_files import Shard, join, place_like
from bagua_jax.training.loops import Loop
from bagua_jax.training.workers import Workers

_ALIGNMENT = 64  # bytes
_CHUNK_BYTES = 2**20  # bytes that are sent to other hosts at a time


class Copies:
    """Writes copies of one process's part of a state.

    A process overwrites its oldest file, because that takes a quarter of the time of
    writing a new file.

    Args:
        folder: holds the copies of all processes on this host.
        world: the number of the current world (one set of workers that train together),
            greater than all earlier ones.
        workers: the workers that hold the state.
        peers: the processes on this host, which share the folder; by default all.

    Example:
        >>> import tempfile
        >>> import jax.numpy as jnp
        >>> from bagua_jax import Workers
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     copies = Copies(Path(folder), 1, Workers.simulate(2))
        ...     for step in range(10, 50, 10):
        ...         _ = copies.write(step, {"x": jnp.full((2, 3), step)})
        ...     newest(Path(folder))
        Mark(world=1, step=40)
    """

    def __init__(
        self,
        folder: Path,
        world: int,
        workers: Workers,
        peers: Collection[int] | None = None,
    ):
        self._folder, self._world, self._workers_shape = folder, world, workers.shape
        self._rank, self._count = jax.process_index(), jax.process_count()
        self._peers = frozenset(range(self._count) if peers is None else peers)

    def write(
        self,
        step: int,
        state: Any,
        about: Mapping[str, Any] | None = None,
        whole: Mark | None = None,
    ) -> float:
        """Write this process's file of a copy, atomically.

        Args:
            step: the number of steps taken.
            state: tree of arrays. It can be donated when this returns.
            about: JSON metadata that is stored with the state, such as positions in
                other files.
            whole: the newest copy that all processes have written; older files are
                reused. By default it is the newest complete copy in the folder.

        Returns:
            The time taken, in seconds.

        Raises:
            OSError: if there is no room.
        """
        began = time.perf_counter()
        state = jax.block_until_ready(saving.to_arrays(state))
        parts = [
            (path, x, part)
            for number, (path, x) in enumerate(state.items())
            for part in _shards_to_save(x, number, self._peers)
        ]
        for _, _, part in parts:
            part.data.copy_to_host_async()
        rows = [
            {
                "name": path,
                "shape": x.shape,
                "dtype": x.dtype.name,
                "start": [each.start or 0 for each in part.index],
                "size": part.data.shape,
            }
            for path, x, part in parts
        ]
        metadata = {"workers": self._workers_shape, "about": about or {}, "parts": rows}
        header = json.dumps(metadata).encode()
        header += b" " * (-(len(header) + 8) % _ALIGNMENT)
        name = name_of(Mark(self._world, step), self._rank, self._count)
        temporary = self._folder / f"{self._rank}.writing"
        old = self._prune_old_files(whole or newest(self._folder))
        if old:
            old.path.rename(temporary)
            durable.sync(self._folder)  # its old name must not return with new data
        try:
            with open(temporary, "r+b") if old else open(temporary, "wb") as file:
                file.write(len(header).to_bytes(8, "little") + header)
                for _, _, part in parts:
                    data = np.ascontiguousarray(part.data).reshape(-1).view(np.uint8)
                    file.write(data.data)
                    file.write(bytes(-data.size % _ALIGNMENT))
                file.truncate()
            durable.replace(temporary, self._folder / name)
        except OSError as error:
            temporary.unlink(missing_ok=True)
            if error.errno != errno.ENOSPC:
                raise
            size = shutil.disk_usage(self._folder).total
            raise OSError(
                f"elastic: {self._folder.parent} has {size / 1e6:.0f} MB in all, which "
                "is too little for copies of the training state. Give a container more "
                f"shared memory with --shm-size, or name another folder in {FOLDER}."
            ) from error
        return time.perf_counter() - began

    def _prune_old_files(self, whole: Mark | None) -> File | None:
        """Remove this process's obsolete files, except one that is returned for reuse.

        The first process of a host is also responsible for the files of ranks that are
        not on this host.
        """
        old = [
            file
            for file in files(self._folder)
            if whole and file.mark < whole
            if self._rank
            == (file.rank if file.rank in self._peers else min(self._peers))
        ]
        if old:  # another process may not have synced its name in the whole copy yet
            durable.sync(self._folder)
        for file in old[1:]:
            file.path.unlink()
        return old[0] if old else None


def _shards_to_save(x: jax.Array, leaf: int, peers: Collection[int]) -> Iterator[Any]:
    """Yield the shards that this process writes.

    If several devices of a host hold the same values, only one of them writes. The
    writer changes from leaf to leaf, so that they share the work.
    """
    holders: dict[Any, list[Any]] = {}
    for device, index in x.sharding.devices_indices_map(x.shape).items():
        if device.process_index in peers:
            holders.setdefault(_hashable_index(index), []).append(device)
    for shard in x.addressable_shards:
        devices = holders[_hashable_index(shard.index)]
        if devices[leaf % len(devices)] == shard.device:
            yield shard


def _hashable_index(index: tuple[slice, ...]) -> tuple[Any, ...]:
    return tuple((s.start, s.stop) for s in index)


# --- reading ---


def distribute(folder: Path, mark: Mark, *, writes: bool) -> None:
    """Send the files of a copy to the hosts of all processes.

    Args:
        folder: holds this host's copies.
        mark: which copy.
        writes: whether this is the process that writes the files of its host.

    Communication:
        Every process must call it. Each file that some host lacks is broadcast.
    """

    def gather(x: Any) -> np.ndarray:
        rows = multihost_utils.process_allgather(np.asarray(x, np.uint32))
        return np.reshape(rows, (jax.process_count(), -1))

    local_files = [file for file in files(folder) if file.mark == mark]
    count = int(gather([local_files[0].count if local_files else 0]).max())
    blocks = {file.rank: file.path.stat().st_size // _ALIGNMENT for file in local_files}
    table = gather([blocks.get(rank, 0) for rank in range(max(count, 1))])
    for rank, sizes in enumerate(table.T):
        if sizes.all() or not sizes.any():
            continue
        path, part = folder / name_of(mark, rank, count), folder / "arriving"
        size = int(sizes.max()) * _ALIGNMENT
        sends = jax.process_index() == int(sizes.argmax())
        receives = writes and rank not in blocks
        with contextlib.ExitStack() as stack:
            source = stack.enter_context(open(path, "rb")) if sends else None
            target = stack.enter_context(open(part, "wb")) if receives else None
            for offset in range(0, size, _CHUNK_BYTES):
                chunk = np.zeros(_CHUNK_BYTES // 4, np.uint32)
                if source:
                    source.readinto(chunk.data)
                chunk = multihost_utils.broadcast_one_to_all(chunk, sends)
                if target:
                    target.write(np.asarray(chunk).tobytes()[: size - offset])
        gather([0])  # fails if a process died, which could have corrupted the bytes
        if receives:
            durable.replace(part, path)
    gather([0])  # barrier: every host has all files


class Copy:
    """A copy of the state, read from the available files of all processes.

    Args:
        folder: holds the copies.
        mark: which copy.
        in_place: whether every process has the same rank and host as a process that
            wrote the copy. Each process then needs only the files of its own host, and
            no worker's state is lost.

    Attributes:
        about: the JSON that each process stored with the copy, by its rank.
        lost: workers whose per-worker state is in no file. This assumes that all
            processes had the same number of workers.
        is_whole: whether all values are available. A state that all workers share is
            complete on each host.
    """

    def __init__(self, folder: Path, mark: Mark, *, in_place: bool = False):
        self.about: dict[int, Any] = {}
        self._shards: dict[str, list[Shard]] = {}
        self._leaf_types: dict[str, tuple[tuple[int, ...], np.dtype]] = {}
        self._workers_shape: Any = ()
        count = 1
        for file in files(folder):
            if file.mark == mark:
                self._workers_shape, count = self._map_file(file), file.count
        each = math.prod(self._workers_shape) // count
        self.lost = tuple(
            rank * each + row
            for rank in range(count)
            if rank not in self.about and not in_place
            for row in range(each)
        )
        self.is_whole = in_place or all(
            sum({tuple(x.start): math.prod(x.size) for x in shards}.values())
            == math.prod(self._leaf_types[path][0])
            for path, shards in self._shards.items()
        )

    def _map_file(self, file: File) -> tuple[int, ...]:
        data = np.memmap(file.path, np.uint8, "r")
        offset = 8 + int.from_bytes(data[:8].tobytes(), "little")
        header = json.loads(data[8:offset].tobytes())
        self.about[file.rank] = header["about"]
        for part in header["parts"]:
            dtype = jax.numpy.dtype(part["dtype"])
            length = math.prod(part["size"]) * dtype.itemsize
            block = data[offset : offset + length].view(dtype).reshape(part["size"])
            shard = Shard(part["start"], part["size"], lambda block=block: block)
            self._shards.setdefault(part["name"], []).append(shard)
            self._leaf_types[part["name"]] = tuple(part["shape"]), dtype
            offset += length + -length % _ALIGNMENT
        return tuple(header["workers"])

    def arrays(self, like: Mapping[str, Any]) -> dict[str, Any]:
        """Return arrays by path, placed as in ``like``, or on the host if not in it.

        Args:
            like: arrays by path, as :func:`bagua_jax.saving.to_arrays` returns them.
        """
        return {
            path: place_like(join(*self._leaf_types[path], shards), like.get(path))
            for path, shards in self._shards.items()
        }

    def state(self, loop: Loop, *init_args: Any) -> Any:
        """Return the state on the workers of a loop; their number may have changed.

        Args:
            loop: the loop that continues the training.
            *init_args: the arguments of ``loop.init``.

        Returns:
            The state, placed as ``loop.init`` places it. Workers whose state is lost
            are treated like the workers in ``gone`` of :func:`bagua_jax.resize`.

        Raises:
            ValueError: if a leaf has another shape or dtype than in the loop's state.
            RuntimeError: if no file of the copy is left.
        """
        if not self.about:
            raise RuntimeError(
                "elastic: all hosts with a copy of the state are lost. Start again "
                "from a checkpoint."
            )
        return saving.assemble(
            "elastic",
            self._workers_shape,
            self.arrays,
            loop,
            *init_args,
            gone=self.lost,
            is_current=True,
        )
