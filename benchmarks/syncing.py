"""Time `saving.save` with and without its syncs to the disk."""

import argparse
import contextlib
import os
import statistics
import tempfile
import time
from unittest import mock

import jax.numpy as jnp

from bagua_jax import Workers, saving


def seconds_to_save(megabytes: int, top: str, *, syncs: bool) -> float:
    size = megabytes * 250_000
    loop = Workers.simulate(1).loop(lambda: jnp.ones(size), lambda x: x, inputs=())
    state, times = loop.init(), []
    with contextlib.nullcontext() if syncs else mock.patch.object(os, "fsync"):
        for _ in range(5):
            with tempfile.TemporaryDirectory(dir=top) as folder:
                begun = time.perf_counter()
                saving.save(f"{folder}/1", state, loop)
                times.append(time.perf_counter() - begun)
    return statistics.median(times)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", default=".", help="a folder on the disk to measure")
    top = parser.parse_args().folder
    print("   MB  ms with syncs  ms without")
    for megabytes in (1, 100):
        synced, plain = (
            seconds_to_save(megabytes, top, syncs=x) for x in (True, False)
        )
        print(f"{megabytes:5}  {1e3 * synced:13.1f}  {1e3 * plain:10.1f}")


if __name__ == "__main__":
    main()
