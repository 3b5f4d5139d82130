"""Time the report and the comparisons of a finished sweep of 200 runs; it only prints.

Each command is a fresh process, so its CPU seconds include all imports. To compare with
another version, unpack it (``git archive COMMIT``) and pass its folder as ``--other``.

``--study`` times a small study instead: ``experiments.run``, the same call again,
``theory.simulate``, and a loop in NumPy. No compiled program is read from disk.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from benchmarks import _small_study

SWEEP = (
    "sweep quadratic --experiment grid --steps 200 --eval-every 10 --workers 8 --grid "
    "seed=0..4 algorithms=local_sgd algorithms.local_sgd.local_steps=1,2,4,8 "
    "optimizer.learning_rate=log(0.003,0.3)"
)
HOME = Path(__file__).parents[1]


def seconds(command: str, version: Path, folder: str) -> float:
    """Run a command with the package in ``version``; return its CPU seconds."""
    before = os.times()
    subprocess.run(
        [sys.executable, "-m", "bagua_jax.experiments", *command.split()],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(version.resolve())},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    after = os.times()
    user = after.children_user - before.children_user
    return user + after.children_system - before.children_system


def cpu_seconds(call: Callable[..., object], *args: object) -> float:
    """Return the CPU seconds of a call, with those of the processes that it starts."""
    before = sum(os.times()[:4])
    call(*args)
    return sum(os.times()[:4]) - before


def time_study(lengths: list[int], folder: str) -> None:
    """Print a row for each length in new processes, and then in this one."""
    os.environ["JAX_ENABLE_COMPILATION_CACHE"] = "false"
    peaks = []

    def new(name: str, steps: int) -> None:
        command = [
            sys.executable,
            "-m",
            _small_study.__name__,
            name,
            str(steps),
            folder,
        ]
        peaks.append(int(subprocess.check_output(command)))

    def warm(name: str, steps: int) -> None:
        _small_study.CALLS[name](steps, f"{folder}/warm")

    print(
        "| process | steps | run | again | simulate | NumPy | run / simulate |", end=""
    )
    print(" again / simulate | run, peak MB |\n|---|" + "--:|" * 8)
    for call in new, warm:
        if call is warm:
            _small_study.run(500, f"{folder}/warm", rate=0.1)
        for steps in lengths:
            peaks.clear()
            times = [cpu_seconds(call, x, steps) for x in ("run", *_small_study.CALLS)]
            cells = [call.__name__, f"{steps:,}", *(f"{x:.1f}" for x in times)]
            cells += [f"{x / times[2]:.2f}" for x in times[:2]]
            cells.append(f"{peaks[0] / 1e6:,.0f}" if peaks else "")
            print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    """Train the sweep, and print the best of two times for each command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--other", type=Path, help="the folder of another version")
    parser.add_argument(
        "--study", type=int, nargs="+", metavar="STEPS", help="such as 1000 30000"
    )
    args = parser.parse_args()
    if args.study and (args.other or min(args.study) < 100):
        parser.error("--study needs at least 100 steps, and takes no --other")
    other = args.other
    versions = {"this version": HOME} | ({"other": other} if other else {})
    with tempfile.TemporaryDirectory() as folder:
        if args.study:
            return time_study(args.study, folder)
        print("Training 200 runs ...", flush=True)
        seconds(f"{SWEEP} --part 0/1", other or HOME, folder)
        for command in "report runs", "compare runs", f"{SWEEP} --report-only":
            for name, version in versions.items():
                took = min(seconds(command, version, folder) for _ in range(2))
                print(f"{command.split()[0]:8} {name:13} {took:5.1f} s", flush=True)


if __name__ == "__main__":
    main()
