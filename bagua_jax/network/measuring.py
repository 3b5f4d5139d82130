"""Measure the time of collectives, codecs and a copy on the available workers."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax import processes
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.compressors import Compressor
from bagua_jax.network.calibration import Timing, swaps
from bagua_jax.network.collectives import BOTH_WAYS
from bagua_jax.primitives import bare_collective, worker_local
from bagua_jax.training._per_worker import meshes
from bagua_jax.training.workers import Workers

__all__ = ["EXCHANGES", "LONGEST", "time_codecs", "time_exchanges"]

EXCHANGES: Mapping[str, tuple[str, str]] = {
    "collective-permute": ("collective-permute", "float32"),
    f"collective-permute {BOTH_WAYS}": ("collective-permute", "float32"),
    "all-reduce": ("all-reduce", "float32"),
    "all-reduce f16": ("all-reduce", "float16"),
    "reduce-scatter": ("reduce-scatter", "float32"),
    "all-gather": ("all-gather", "uint8"),
    "all-to-all": ("all-to-all", "uint8"),
}
"""The collective of each measurement, and the dtype in which the library sends it."""

LONGEST = 0.25
"""Once a collective takes longer than this many seconds, larger sizes are skipped."""
_MIN_SECONDS = 0.05  # minimum duration of a repeat
_MAX_CALLS = 20  # maximum number of collectives in a repeat

Say = Callable[[str, float], None]
"""Progress callback: ``say(name of the measurement, share of the work done)``."""


class _Benchmark(NamedTuple):
    kind: str
    operand_bytes: int
    run: Callable[[], Any]
    calls: int  # per repeat


def time_exchanges(
    workers: Workers,
    sizes: Sequence[int],
    *,
    per_node: int = 1,
    repeats: int = 7,
    say: Say = lambda what, share: None,
) -> list[Timing]:
    """Measure every kind of collective between all workers.

    Measurements are interleaved, so that background load affects all equally. Each
    repeat begins with a collective that is not measured: it synchronizes the workers,
    and wakes up idle links. Every process must call this function in the same way.

    Args:
        workers: at least two workers on real devices, with one mesh axis.
        sizes: bytes of the vector, ascending; rounded to whole elements. Larger sizes
            are skipped once a collective takes ``LONGEST`` seconds.
        per_node: workers per node, which have consecutive numbers.
        repeats: number of measurements for each size.
        say: called with the progress.

    Returns:
        Measurements for :func:`bagua_jax.network.fit_network`.

    Communication:
        For each size, each collective runs 2 to 21 times per repeat; the faster it is,
        the more often it runs.
    """
    meshes.require_own_devices(workers, "time_exchanges")
    n = workers.num_workers
    work = {kind: (*how, _ring_pairs(range(n), n)) for kind, how in EXCHANGES.items()}
    both = f"collective-permute {BOTH_WAYS}"
    work[both] = (*EXCHANGES[both], tuple(swaps(n)))
    if 1 < per_node < n:
        firsts, every = range(0, n, per_node), range(n)
        in_node = [(i, i // per_node * per_node + (i + 1) % per_node) for i in every]
        permute = EXCHANGES["collective-permute"]
        work["inside"] = (*permute, tuple(in_node))
        work["between"] = (*permute, _ring_pairs(firsts, n, per_node))
        work["nodes"] = (*permute, _ring_pairs(every, n, per_node))
    timed: list[_Benchmark] = []
    for done, (kind, (collective, dtype, pairs)) in enumerate(work.items()):
        for size in sizes:
            say(f"{kind}, {size:,} bytes", 0.3 * done / len(work))
            found = _make_benchmark(workers, kind, collective, dtype, pairs, size)
            timed.append(found)
            if found.calls == 1 and _time_on_process_0(found.run) > LONGEST:
                break
    seconds = np.zeros((repeats, len(timed)))
    for k in range(repeats):
        for i, bench in enumerate(timed):
            say(f"{bench.kind}, {bench.operand_bytes:,} bytes", 0.3 + 0.7 * k / repeats)
            bench.run()
            start = time.perf_counter()
            for _ in range(bench.calls):
                bench.run()
            seconds[k, i] = (time.perf_counter() - start) / bench.calls
    slowest = np.max(processes.fetch(seconds[None]), axis=0)
    return [
        Timing(bench.kind, bench.operand_bytes, tuple(slowest[:, i].tolist()))
        for i, bench in enumerate(timed)
    ]


def _ring_pairs(
    sources: Sequence[int], n: int, step: int = 1
) -> tuple[tuple[int, int], ...]:
    return tuple((i, (i + step) % n) for i in sources)


def _make_benchmark(workers, kind, collective, dtype, pairs, size) -> _Benchmark:
    """Compile a collective; choose how often a repeat runs it."""
    n, axis = workers.num_workers, workers.axes[0]
    elements = max(1, size // (n * np.dtype(dtype).itemsize))
    # Each worker passes the whole vector, except to an all-gather, whose result is n
    # times as long as its input.
    if collective != "all-gather":
        elements *= n

    def make_input():
        # Use values as small as real gradients. Half of them are subnormal in float16,
        # which makes arithmetic slow.
        x = 1e-4 * jax.random.normal(jax.random.key(0), (elements,))
        return worker_local(x.astype(dtype), axis)

    x = workers.spmd(make_input)()

    def exchange(x):
        return bare_collective(x, collective, axis_name=axis, pairs=pairs)

    program = workers.spmd(exchange, in_specs=workers.spec).lower(x).compile()

    def run():
        return jax.block_until_ready(program(x))

    run()
    calls = min(max(round(_MIN_SECONDS / _time_on_process_0(run)), 1), _MAX_CALLS)
    return _Benchmark(kind, elements * np.dtype(dtype).itemsize, run, calls)


def _time_on_process_0(run: Callable[[], Any]) -> float:
    """Time one call; every process returns the time measured by process 0."""
    start = time.perf_counter()
    run()
    seconds = time.perf_counter() - start
    return processes.from_first(lambda: seconds)


def time_codecs(
    workers: Workers,
    codecs: Sequence[Compressor],
    elements: int = 2**20,
    *,
    repeats: int = 7,
    say: Say = lambda what, share: None,
) -> dict[str, float]:
    """Measure codecs and a copy on all workers at the same time, without sending.

    Args:
        workers: workers on real devices, with one mesh axis.
        codecs: compressors.
        elements: length of the float32 vector that each worker encodes and decodes.
        repeats: number of measurements; the median time of the slowest worker is used.
        say: called with the progress.

    Returns:
        Seconds per element to compress and decompress, by ``compressor.facts.name``;
        the key ``"copy"`` has the time of a plain copy.
    """
    meshes.require_own_devices(workers, "time_codecs")
    axis = workers.axes[0]

    def make_input():
        x = jax.random.normal(jax.random.key(0), (elements,))
        return worker_local(x, axis)

    def program(codec: Compressor | None):
        def encode_and_decode(x):
            if codec is None:
                return x + 1
            payload, _ = codec.compress(jax.random.key(1), x, codec.init(x))
            payload = jax.tree.map(lambda leaf: stored(leaf, on="all"), payload)
            return codec.decompress(payload, x)

        return workers.spmd(encode_and_decode, in_specs=workers.spec)

    x, found = workers.spmd(make_input)(), {}
    for done, codec in enumerate((None, *codecs)):
        name = codec.facts.name if codec else "copy"
        say(name, done / (len(codecs) + 1))
        compiled = program(codec).lower(x).compile()
        jax.block_until_ready(compiled(x))
        seconds = np.zeros(repeats)
        for k in range(repeats):
            begin = time.perf_counter()
            jax.block_until_ready(compiled(x))
            seconds[k] = time.perf_counter() - begin
        slowest = np.max(processes.fetch(np.array([np.median(seconds)])))
        found[name] = float(f"{slowest / elements:.3g}")
    return found
