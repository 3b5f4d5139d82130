"""Time ``bagua-jax run digits`` until its first step has ended.

``python -m benchmarks.start`` compares that time with two costs that every JAX program
has: ``import jax`` in a new process, and compiling (tracing, lowering, and running XLA
or reading its cache). With a warm cache the goal is at most 1.3 times their sum.
"""

import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time

REPEATS = 9
IMPORT = "import jax, time; print(time.time())"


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
    from bagua_jax.experiments.runs._processes import supervise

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


def main() -> None:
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


if __name__ == "__main__":
    main()
