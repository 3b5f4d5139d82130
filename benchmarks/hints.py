"""What each hint of ``_internal/workarounds/fusion.py`` gains on a CPU.

``python -m benchmarks.hints [PATTERN]`` compiles a program with a module's hint, and
without it. It prints the ratios of CPU time, compile time and temporary memory; above 1
the hint gains. Tests hold the hints that make copies round alike, and those of
``aggregators``, whose sorts are slow. ``--against PYTHON`` instead compares the time of
``bytegrad(block=None)`` with that in an environment with another jax.
"""

import argparse
import functools
import importlib
import inspect
import re
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import Workers, algorithms
from bagua_jax import compressors as C
from bagua_jax._internal.system import machine
from bagua_jax.primitives import vary_like

Program = tuple[Callable[..., Any], tuple[Any, ...]]
LARGE = [(512, 513)] * 4
SMALL = [(64, 65)] * 48
WITHOUT = {
    "hide_constants_on_cpu": lambda numbers: [*map(jnp.int32, numbers)],
    "slices": lambda x, starts, sizes: [
        x[..., start : start + size] for start, size in zip(starts, sizes, strict=True)
    ],
    "zeros_after": lambda shape, dtype, x, on: vary_like(jnp.zeros(shape, dtype), x),
}


def update(name: str, shapes=LARGE, is_simulated=False, **options) -> Program:
    """Return an algorithm's update, with its arguments."""
    workers = Workers.simulate(8) if is_simulated else Workers.devices(2)
    make = algorithms.REGISTRY[name].factory
    if "bucket_bytes" in inspect.signature(make).parameters:
        options["bucket_bytes"] = 2**20
    tx = make(axis_name=workers.axis_name, **options)
    draw = np.random.default_rng(0).standard_normal
    tree = [draw((workers.num_workers, *shape), np.float32) for shape in shapes]
    place = workers.spmd(lambda x: x, workers.spec)

    def step(x, grads):
        updates, state = tx.update(grads, tx.init(x), x)
        return jax.tree.map(jnp.add, x, updates), state

    return workers.spmd(step, workers.spec), (place(tree), place(tree))


def of(name: str, *args, **options) -> Callable[[], Program]:
    """Defer :func:`update`."""
    return functools.partial(update, name, *args, **options)


def mean(make: Callable[..., Any], *args, **options) -> Callable[[], Program]:
    """Defer the update of ``compressed_mean`` with a new compressor."""
    return lambda: update("compressed_mean", compressor=make(*args), **options)


FEEDBACK: dict[str, Any] = {"block": None, "error_feedback": "both"}
HINTS = {
    "compressors.cast:keep_bitcast_on_cpu": mean(C.cast, "bfloat16"),
    "buckets:stored": of("decentralized", SMALL, True),
    "buckets:slices": of("bytegrad", SMALL, block=None),
    "primitives._bundles:slices": of("bytegrad", SMALL),
    "buckets:delay_on_cpu": of("bytegrad", LARGE * 2, block=None),
    "primitives.gossip:stored": of("low_precision_decentralized", SMALL[:8], True),
    "primitives.scatter_reduce:stored": of("bytegrad", **FEEDBACK),
    "primitives.scatter_reduce:zeros_after": mean(C.sign, plan="ring"),
    "primitives.shards:zeros_after": of("bytegrad", **FEEDBACK),
    "primitives.payloads:stored": mean(
        C.minmax_uint8, plan="all_gather", is_simulated=True
    ),
    "compressors._sums:zeros_after": mean(C.sign, plan="all_gather"),
    "primitives._owners:stored": of("bytegrad", block=None),
    "primitives._bundles:stored": mean(C.blockwise, 8, 128, "stochastic", shapes=SMALL),
    "compressors.blockwise:stored_together_on_cpu": of("bytegrad"),
    "compressors._blocks:stored": of("bytegrad", block=100),
    "compressors.cast:stored": mean(
        C.cast, "bfloat16", plan="all_gather", is_simulated=True
    ),
    "compressors.numerics:stored": mean(C.blockwise, 4, 100),
    "compressors.packing:hide_constants_on_cpu": mean(
        C.sign, plan="all_gather", is_simulated=True
    ),
    "compressors.selection:stored": mean(C.topk, 0.01),
    "compressors._sparse:zeros_after": lambda: update(
        "ef21", LARGE * 2, compressor=C.randk(0.01, scaled=False)
    ),
    "algorithms.powersgd:delay_on_cpu": of("powersgd", LARGE * 2),
    "algorithms.powersgd:stored": of("powersgd"),
    "algorithms._one_copy:delay_on_cpu": of("low_precision_decentralized", LARGE * 2),
    "algorithms.cocktail_sgd:zeros_after": of("cocktail_sgd"),
    "_internal.workarounds.products:stored": mean(C.powersgd, 2),
}


def compiled(make: Callable[[], Program]) -> tuple[Callable[[], Any], np.ndarray]:
    """Return a call of the program, and its compile seconds and temporary bytes."""
    jax.clear_caches()
    step, (x, grads) = make()
    lowered = jax.jit(step, donate_argnums=0).lower(x, grads)
    compiling = seconds(lowered.compile)
    program = lowered.compile()
    memory = program.memory_analysis().temp_size_in_bytes

    def call():
        nonlocal x
        x, state = program(x, grads)
        return x, state

    return call, np.array([compiling, memory])


def seconds(call: Callable[[], Any]) -> float:
    """Return the CPU time of a call."""
    start = time.process_time()
    jax.block_until_ready(call())
    return time.process_time() - start


def ratios(hint: str) -> list[float]:
    """Compare the program without a hint with the program that has it."""
    path, _, name = hint.partition(":")
    module = importlib.import_module(f"bagua_jax.{path}")
    with mock.patch.object(module, name, WITHOUT.get(name, lambda x, *a, **k: x)):
        plain, plain_costs = compiled(HINTS[hint])
    hinted, costs = compiled(HINTS[hint])
    times = [seconds(plain) / seconds(hinted) for _ in range(15)]
    return [np.median(times), *plain_costs / costs]


def print_default_update() -> None:
    """Print the version of jax, and the least CPU ms of ``bytegrad`` on two devices."""
    jax.config.update("jax_num_cpu_devices", 2)
    machine.keep_freed_memory()
    workers = Workers.devices(2)
    tx = algorithms.bytegrad(axis_name=workers.axis_name, block=None)
    draws = np.random.default_rng(0).standard_normal((2, 5_000_000), np.float32)
    grads = workers.spmd(lambda x: x, workers.spec)(draws)
    step = workers.spmd(lambda g: tx.update(g, tx.init(g))[0], workers.spec)
    print(jax.__version__, 1e3 * min(seconds(lambda: step(grads)) for _ in range(25)))


def compare_versions(other: str) -> None:
    """Time that update with this Python and with another, in three turns."""
    code = "from benchmarks import hints; hints.print_default_update()"
    for _ in range(3):
        times = []
        for python in (sys.executable, other):
            version, ms = subprocess.check_output(
                [python, "-c", code], text=True
            ).split()
            times.append(float(ms))
            print(f"jax {version}: {float(ms):.1f} ms", end=", ")
        print(f"ratio {times[0] / times[1]:.2f}", flush=True)


def main() -> None:
    """Print a row for each hint."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "pattern", nargs="?", default="", help="a part of a hint's name"
    )
    parser.add_argument("--against", metavar="PYTHON", help="one with another jax")
    given = parser.parse_args()
    if given.against:
        compare_versions(given.against)
        return
    jax.config.update("jax_num_cpu_devices", 2)
    print(f"{'without / with':42}   time compile  memory")
    for hint in filter(re.compile(given.pattern).search, HINTS):
        print(f"{hint:41}", *(f"{x:7.2f}" for x in ratios(hint)), flush=True)


if __name__ == "__main__":
    main()
