"""Time ``bagua-jax run`` until its first step has ended, and on a second try.

``python -m benchmarks.start`` compares the first step of ``digits`` with two costs that
every JAX program has: ``import jax`` in a new process, and compiling (tracing,
lowering, and running XLA or reading its cache). With a warm cache the goal is at most
1.3 times their sum.

With ``--second-try`` it prints the CPU time of whole commands: with an empty cache, and
then with another learning rate. A script in plain JAX is the floor for ``digits``.
"""

import argparse
import compileall
import json
import math
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

REPEATS = 9
IMPORT = "import jax, time; print(time.time())"
HERE = Path(__file__).resolve().parent
CONFIGS = "digits", "stragglers", "federated"
RATES = "0.05", "0.03"


def covered(spans: list[tuple[float, float]]) -> float:
    """Return the length of the union of intervals, so that nested traces count once."""
    total, reached = 0.0, -math.inf
    for start, end in sorted(spans):
        total += max(0.0, end - max(start, reached))
        reached = max(reached, end)
    return total


def run_until_first_step(folder: str) -> None:
    """Run the command in this process; after its first step, print times and exit."""
    from bagua_jax.experiments import __main__, cli
    from bagua_jax.experiments._jobs import supervise

    parse, spans = cli.parse, []

    def on_span(event: str, start: float, end: float, **_) -> None:
        if event.startswith("/jax/core/compile/"):
            spans.append((start, end))

    def parse_and_listen(argv: list[str]):
        command = parse(argv)
        import jax  # the command, too, imports it after parsing

        jax.monitoring.register_event_time_span_listener(on_span)
        return command

    def on_heartbeat(phase: str, label: str = "", step: int = 0) -> None:
        if phase == "step" and step == 2:  # sent before the second step
            print(json.dumps([covered(spans), time.time()]), flush=True)
            os._exit(0)

    cli.parse, supervise.beat = parse_and_listen, on_heartbeat
    sys.argv = ["bagua-jax", "run", "digits"]
    os.chdir(folder)
    __main__.main()


def last_line(code: str, cache: str):
    """Run code in a new process, and parse its last line of output as JSON."""
    environment = os.environ | {"BAGUA_JAX_CACHE": cache}
    printed = subprocess.check_output([sys.executable, "-c", code], env=environment)
    return json.loads(printed.splitlines()[-1])


def measure(cache: str) -> tuple[float, float, float]:
    """Return the seconds of the import, of compiling, and until the first step."""
    started = time.time()
    importing = last_line(IMPORT, cache) - started
    with tempfile.TemporaryDirectory() as folder:
        code = f"from benchmarks import start; start.run_until_first_step({folder!r})"
        started = time.time()
        compiling, stepped = last_line(code, cache)
    return importing, compiling, stepped - started


def cpu_seconds(words: list[str], folder: Path, checkout: Path) -> float:
    """Run Python with a checkout's package, and with a folder as its cache."""
    folder.mkdir(exist_ok=True)
    variables = {k: x for k, x in os.environ.items() if "COMPILATION_CACHE" not in k}
    variables |= {"BAGUA_JAX_CACHE": str(folder), "PYTHONPATH": str(checkout)}
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.check_output([sys.executable, *words], cwd=folder, env=variables)
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before


def second_try(configs: list[str], against: Path | None, top: Path) -> None:
    """Print two rows for each config; the versions take turns."""
    checkouts = {"this": HERE.parent} | (
        {"other": against.resolve()} if against else {}
    )
    for checkout in checkouts.values():  # as pip does; or else each try would
        compileall.compile_dir(checkout / "bagua_jax", quiet=1)
    print("config      try    plain JAX, s  this version, s  other version, s  ratio")
    for number, config in enumerate(configs):
        for name, rate in zip(("first", "second"), RATES, strict=True):
            by_hand = ""
            if config == "digits":
                words = [str(HERE / "_digits_by_hand.py"), rate]
                by_hand = f"{cpu_seconds(words, top / 'by_hand', HERE.parent):.1f}"
            words = ["-m", "bagua_jax.experiments", "run", config]
            words += ["--optimizer.learning-rate", rate]
            this, *other = (
                cpu_seconds(words, top / f"{number}-{version}", checkout)
                for version, checkout in checkouts.items()
            )
            compared = "".join(f" {x:17.1f} {this / x:6.2f}" for x in other)
            print(
                f"{config:11} {name:6} {by_hand:>12} {this:16.1f}{compared}", flush=True
            )


def first_step() -> None:
    """Print a row for an empty cache, and the medians of runs with a warm one."""
    with tempfile.TemporaryDirectory() as cache:
        cold, *warm = (measure(cache) for _ in range(1 + REPEATS))
    medians = map(statistics.median, zip(*warm, strict=True))
    print("cache  import jax, s  compiling, s  first step, s  ratio")
    for name, (importing, compiling, first) in (("empty", cold), ("warm", medians)):
        ratio = first / (importing + compiling)
        print(
            f"{name:5} {importing:14.2f} {compiling:13.2f} {first:14.2f} {ratio:6.2f}"
        )


def main() -> None:
    """Print the table that the flags ask for."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--second-try",
        nargs="*",
        metavar="CONFIG",
        help=f"names or absolute paths; by default {', '.join(CONFIGS)}",
    )
    parser.add_argument("--against", type=Path, help="a checkout of another version")
    given = parser.parse_args()
    if given.second_try is None and given.against is None:
        return first_step()
    with tempfile.TemporaryDirectory() as top:
        second_try(given.second_try or [*CONFIGS], given.against, Path(top))


if __name__ == "__main__":
    main()
