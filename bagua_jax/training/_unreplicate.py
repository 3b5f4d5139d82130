"""Make one copy of a ``jax.pmap`` state, on the host and leaf by leaf."""

import hashlib
import time
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import processes
from bagua_jax._internal import warning
from bagua_jax.processes import coordinator

_SECONDS_TO_WARN = 20
_SECONDS_TO_FAIL = 3600
_EVERY_PROCESS = (
    "Every process must call it, so call it before `if jax.process_index() == 0:`."
)
_CALLS = "bagua_jax.unreplicate"  # in the coordinator's store: a count for each process


def unreplicate[State](state: State) -> State:
    """Return one copy of a ``jax.pmap`` state, to save or to evaluate.

    It replaces ``flax.jax_utils.unreplicate`` and ``x[0]``, which return the first
    device's copy. With error feedback, gossip or local steps the devices' states
    differ, and a restart from the first one loses the others' progress.

    Floating leaves that differ are averaged over all devices of all processes. Equal
    leaves keep their bits. Integers and random keys that differ come from the first
    device of the first process. A restart from the result is not bit-exact; for that,
    see docs/checkpoints.md.

    Args:
        state: any tree whose arrays have the shape [devices, ...], as ``jax.pmap``
            takes and returns them. Other leaves are returned as they are. Call it
            outside of ``jit`` and ``pmap``.

    Returns:
        The same tree with JAX arrays [...] of the same dtypes, equal in all processes.
        NumPy arrays stay NumPy arrays.

    Raises:
        ValueError: if the arrays have no device axis, or are traced.
        RuntimeError: if another process does not call it within an hour. It warns
            after 20 seconds.

    Communication:
        Every process must call it. They gather 32 bytes for each leaf, and all-reduce
        the leaves that differ between them. On CPUs, jax 0.12.1 waits forever unless
        all call it from the same line.

    Example:
        >>> step = jax.pmap(lambda w: {"w": w, "count": 7})
        >>> one = unreplicate(step(np.float32([[0, 1], [1, 3]])))
        >>> one["w"].tolist(), int(one["count"])
        ([0.5, 2.0], 7)
    """
    arrays = [
        (f"state{jax.tree_util.keystr(path)}", x)
        for path, x in jax.tree.leaves_with_path(state)
        if _is_array(x)
    ]
    if not arrays:
        return state
    _require_device_axis(arrays)
    has_others = processes.count() > 1
    if has_others:
        _wait_for_the_others()
    with jax.transfer_guard("allow"), jax.set_mesh(None):
        copies = [_of_devices(_rows_on_host(x)) for _, x in arrays]
        merged = iter(_of_processes(copies) if has_others else copies)
        return jax.tree.map(
            lambda x: _typed_like(next(merged), x) if _is_array(x) else x, state
        )


def _is_array(x: object) -> bool:
    return isinstance(x, jax.Array | np.ndarray | np.generic)


def _is_key(x: Any) -> bool:
    return jnp.issubdtype(x.dtype, jax.dtypes.prng_key)


def _require_device_axis(arrays: Sequence[tuple[str, Any]]) -> None:
    """Raise unless the first axis of all named arrays runs over the devices."""
    if any(isinstance(x, Tracer) for _, x in arrays):
        raise ValueError(
            "unreplicate: the state must hold values, but it is traced. Call it "
            "outside of jit and pmap; inside of pmap, use jax.lax.pmean."
        )
    count = jax.local_device_count()
    placed = [x for _, x in arrays if isinstance(x, jax.Array)]
    spanning = [x for x in placed if x.sharding.num_devices > 1]
    for x in spanning or placed:
        is_on_a_mesh = isinstance(x.sharding, NamedSharding)
        if is_on_a_mesh and x.sharding.shard_shape(x.shape)[:1] == (1,):
            count = x.sharding.num_devices  # pmap may use only some of the devices
    faults = [
        f"{name} has the shape {x.shape}"
        for name, x in arrays
        if x.shape[:1] != (count,)
    ]
    if len(spanning) == len(arrays) and all(x.is_fully_replicated for x in spanning):
        faults.append("every device holds the whole arrays")
    if faults:
        raise ValueError(
            f"unreplicate: every array needs a leading device axis of length {count}, "
            f"but {faults[0]}. Pass the state as jax.pmap returns it, before any "
            "other unreplicate or device_get. For a data_parallel step use "
            "step.loop.average(state), and for local_training step.average(state)."
        )


def _wait_for_the_others() -> None:
    """Meet outside of XLA, where a collective could pair with another one's step."""
    client, index = coordinator.store()
    if client is None:  # the hosts of a TPU need no coordinator
        return
    own = f"{_CALLS}/{index}"
    call = int(dict(client.key_value_dir_get(_CALLS)).get(own, 0)) + 1
    client.key_value_set(own, str(call), allow_overwrite=True)

    def arrive_within(seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            calls = client.key_value_dir_get(_CALLS)
            if sum(int(count) >= call for _, count in calls) == processes.count():
                return True
            time.sleep(0.01)
        return False

    if arrive_within(_SECONDS_TO_WARN):
        return
    warning.warn(f"unreplicate is waiting for the other processes. {_EVERY_PROCESS}")
    if not arrive_within(_SECONDS_TO_FAIL):
        raise RuntimeError(
            f"unreplicate: another process did not call it within {_SECONDS_TO_FAIL} "
            f"seconds. {_EVERY_PROCESS}"
        )


def _rows_on_host(x: Any) -> np.ndarray:
    x = jax.random.key_data(x) if _is_key(x) else x
    if not isinstance(x, jax.Array):
        return x
    if not x.is_fully_addressable:
        return processes.fetch(x)
    # JAX keeps the host's copy for as long as the array lives.
    return np.asarray(jax.device_put(x, may_alias=False))


def _bits(x: np.ndarray) -> np.ndarray:
    return np.ravel(x).view(np.uint8)


def _of_devices(rows: np.ndarray) -> np.ndarray:
    """Merge the rows [devices, ...] of this process; a mean has 32 bits or more."""
    first = np.array(rows[0])
    if not jnp.issubdtype(rows.dtype, jnp.inexact):
        return first
    if all(np.array_equal(_bits(row), _bits(first)) for row in rows[1:]):
        return first
    exact = np.complex128 if np.iscomplexobj(rows) else np.float64
    with np.errstate(invalid="ignore"):  # infinities of both signs give NaN
        return np.asarray(rows.mean(0, dtype=exact), _wide(rows.dtype))


def _wide(dtype: np.dtype) -> np.dtype:
    return dtype if dtype.itemsize >= 4 else np.dtype(np.float32)


def _of_processes(copies: list[np.ndarray]) -> list[np.ndarray]:
    """Merge the copies of all processes, which have equally many devices."""
    own = [[*hashlib.sha256(_bits(x).data).digest()] for x in copies]
    digests = processes.fetch(np.array([own], np.uint8))  # [processes, leaves, 32]
    are_equal = (digests == digests[0]).all((0, 2))

    def merge(x: np.ndarray) -> np.ndarray:
        if jnp.issubdtype(x.dtype, jnp.inexact):
            return _total(x.astype(_wide(x.dtype)) / processes.count())
        return _total(_bits(x) * processes.is_first()).view(x.dtype).reshape(x.shape)

    pairs = zip(copies, are_equal, strict=True)
    return [x if is_equal else merge(x) for x, is_equal in pairs]


def _total(x: np.ndarray) -> np.ndarray:
    """Sum an array over the processes, on one device of each."""
    firsts = [jax.local_devices(k)[0] for k in range(processes.count())]
    mesh = Mesh(firsts, "processes")
    by_process = NamedSharding(mesh, P("processes"))
    rows = jax.make_array_from_process_local_data(by_process, x[None])
    return np.asarray(
        jax.jit(_sum_of_rows, out_shardings=NamedSharding(mesh, P()))(rows)
    )


def _sum_of_rows(rows: jax.Array) -> jax.Array:
    return rows.sum(0, dtype=rows.dtype)


def _typed_like(x: np.ndarray, rows: Any) -> Any:
    if _is_key(rows):
        return jax.random.wrap_key_data(jax.device_put(x), dtype=rows.dtype)
    x = x.astype(rows.dtype, copy=False)
    return jax.device_put(x) if isinstance(rows, jax.Array) else x
