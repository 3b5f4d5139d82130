"""Measure the share of a run in two processes that agreeing on signals takes.

A vote is one more number in a message that is sent anyway, and one message of its own
ends a run. That one is timed in the run, with its compilation. The cost of the number
is the difference between messages with and without it, times the number of votes.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from unittest import mock

import numpy as np

from bagua_jax import processes
from bagua_jax._internal.system.children import free_addresses
from bagua_jax.experiments import cli
from bagua_jax.experiments._step import devices
from bagua_jax.experiments._step.federated import epochs
from bagua_jax.experiments._train import loop

RUNS = {
    "steps": "digits --workers 2 --steps 500 --algorithms gradient_allreduce",
    "rounds": "federated --rounds 20 --algorithms SCAFFOLD",
}


def timed(owner, name: str, seconds: list[float]):
    """Return a patch that appends the seconds of a function's calls to a list."""
    function = getattr(owner, name)

    def call(*args):
        begun = time.perf_counter()
        result = function(*args)
        seconds.append(time.perf_counter() - begun)
        return result

    return mock.patch.object(owner, name, call)


def seconds_of_one_more_number() -> float:
    seconds = []
    with timed(processes, "fetch", seconds):
        for size in (3, 4) * 200:
            processes.fetch(np.zeros((1, size), np.float32))
    return max(0.0, min(seconds[1::2]) - min(seconds[::2]))


def measure(name: str, output: str) -> None:
    last, votes, training = [], [], []
    flags = "--where", "processes", "--no-figures", "--output", output
    with (
        timed(devices, "largest", last),
        timed(loop, "_gather", votes),
        timed(epochs.Epochs, "take", votes),
        timed(loop, "_take_steps", training),
    ):
        if status := cli.main(["run", *RUNS[name].split(), *flags]):
            sys.exit(status)
    # The other process also waits there, while the first one makes the summary.
    added = processes.fetch(np.array(last)).min()
    added += len(votes) * seconds_of_one_more_number()
    print(f"{name:6} {training[0]:8.1f} {len(votes):6} {added / training[0]:9.2%}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--inside", nargs=2, help=argparse.SUPPRESS)
    if inside := parser.parse_args().inside:
        return measure(*inside)
    print("run     seconds  votes  agreeing")
    for name in RUNS:
        host, port = free_addresses(1)[0].split(":")
        env = os.environ | {"WORLD_SIZE": "2", "MASTER_ADDR": host, "MASTER_PORT": port}
        with tempfile.TemporaryDirectory() as output:
            words = (
                sys.executable,
                "-m",
                "benchmarks.stopping",
                "--inside",
                name,
                output,
            )
            both = [
                subprocess.Popen(
                    words,
                    env=env | {"RANK": rank},
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    text=True,
                )
                for rank in "01"
            ]
            (out, err), _ = (process.communicate() for process in both)
        if both[0].returncode:
            sys.exit(err)
        print(out.splitlines()[-1])


if __name__ == "__main__":
    main()
