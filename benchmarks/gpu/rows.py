"""What the parts share: sizes, the clock, and the rows that they yield.

A row has a ``name``, a ``verdict``, and a ``result`` in words. Its other keys hold the
numbers for the file.
"""

import math
import statistics
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from benchmarks.hiding import model as hiding

Row = dict[str, Any]
PASSED, MEASURED, NOT_RUN, FAILED = "passed", "measured", "not run", "FAILED"


class Size(NamedTuple):
    """The problem sizes of one run of the benchmark."""

    elements: int  # length of the vector that the codecs compress
    cases: int  # the most cases of a part
    study: str  # of benchmarks.one_gpu
    decoder: hiding.Size  # the model of the whole steps
    images: tuple[int, int] = (2, 2)  # workers of a convolution, and the batch of each
    network: str = ""  # between the hosts
    ports: int = 1


SIZES = {
    "tiny": Size(10_000, 2, "tiny", hiding.Size(3, 32, 16, 16, 64, 16)),
    "small": Size(1_000_000, 99, "small", hiding.Size(4, 256, 128, 128, 512)),
    "medium": Size(2**27, 99, "medium", hiding.Size(8, 1024, 4096, 1024), (16, 32)),
    "full": Size(2**28, 99, "gpt2", hiding.Size(), (16, 32)),
}


def size_for(device: Any) -> str:
    """Name the largest size that fits on a device."""
    if device.platform == "cpu":
        return "small"
    return "full" if device.memory_stats()["bytes_limit"] > 50e9 else "medium"


def tried(name: str, measure: Callable[..., Row], *args: Any) -> Row:
    """Return a named row of results, or a row with the error if measuring fails."""
    try:
        return {"name": name, "verdict": MEASURED, **measure(*args)}
    except Exception as error:  # mostly from XLA: out of memory, or no kernel
        said = " ".join(str(error).split())[:300]
        return failed(name, f"{type(error).__name__}: {said}")


def failed(name: str, why: str) -> Row:
    return {"name": name, "verdict": FAILED, "result": why}


def not_run(name: str, why: str) -> Row:
    return {"name": name, "verdict": NOT_RUN, "result": why}


def judged(error: float, limit: float, reference: str) -> Row:
    """Judge a relative error; NaN fails."""
    return {
        "verdict": PASSED if error < limit else FAILED,
        "result": f"{error:.1e} from {reference}; limit {limit:g}",
        "error": error,
    }


def seconds(run: Callable[[], Any]) -> float:
    """Time a call: the median over five groups of calls, each queued without waits."""
    out = jax.block_until_ready(run())
    start = time.perf_counter()
    jax.block_until_ready(run())
    calls = min(max(int(0.02 / (time.perf_counter() - start)), 1), 100)
    groups = []
    for _ in range(5):
        start = time.perf_counter()
        for _ in range(calls):
            out = run()
        jax.block_until_ready(out)
        groups.append((time.perf_counter() - start) / calls)
    return statistics.median(groups)


def bytes_of(tree: Any) -> int:
    return sum(math.prod(x.shape) * x.dtype.itemsize for x in jax.tree.leaves(tree))
