"""Measure how much time an elastic program loses when one of four workers dies.

python -m benchmarks.elastic recovery    seconds from a kill to the next step
python -m benchmarks.elastic soak        a kill every 30 s, against an undisturbed run

The soak fails if a loss differs from that of the undisturbed run. It reports the
completed steps as a share of the steps that the same run would complete without deaths.
That number is estimated from the run's speed between deaths, because the speed of a
shared machine changes from one run to the next.
"""

import argparse
import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks" / "results" / "elastic.json"
CASES = (
    "perceptron:gradient_allreduce",
    "perceptron:bytegrad",
    "perceptron:diloco",
    "transformer:gradient_allreduce",
    "transformer:bytegrad",
)


def work(case: str) -> None:
    """Train as one worker; rank 0 writes a line for each step."""
    import jax
    import numpy as np
    import optax

    import bagua_jax
    from bagua_jax import algorithms, elastic
    from bagua_jax._internal.patches.shared_programs import is_busy
    from bagua_jax.experiments.tasks._gpt import GPT
    from bagua_jax.experiments.tasks.images import read_images

    model, name = case.split(":")
    if model == "perceptron":  # 101,770 parameters
        (x, y), size = read_images("mnist5k"), 240
        x = x.reshape(len(x), -1).astype(np.float32) / x.max()

        def start(key):
            shapes = ((784, 128), (128, 10))
            return [
                (jax.random.normal(key, s) / 20, jax.numpy.zeros(s[1])) for s in shapes
            ]

        def logits(params, x):
            (a, b), (c, d) = params
            return jax.nn.relu(x @ a + b) @ c + d
    else:  # 10.7 million parameters, on random bytes
        gpt = GPT(vocabulary=256, width=384, heads=6, layers=6)
        tokens = np.random.default_rng(0).integers(0, 256, (1000, 33), np.int32)
        x, y, size, start, logits = (
            tokens[:, :-1],
            tokens[:, 1:],
            12,
            gpt.init,
            gpt.logits,
        )

    def loss_fn(params, x, y):
        return optax.softmax_cross_entropy_with_integer_labels(
            logits(params, x), y
        ).mean()

    def train(world):
        workers = bagua_jax.Workers.devices()
        options = {
            "bytegrad": {"block": None, "error_feedback": "both"},
            "diloco": {"local_steps": 20},
        }
        exchange = getattr(algorithms, name)(
            axis_name="workers", **options.get(name, {})
        )
        is_local, adam = name == "diloco", optax.adam(1e-3)
        tx = optax.chain(adam, exchange) if is_local else optax.chain(exchange, adam)

        def init(key):
            params = start(key)
            params = bagua_jax.worker_local(params, "workers") if is_local else params
            return params, tx.init(params)

        def step(state, x, y):
            params, opt_state = state
            loss, grads = bagua_jax.value_and_grad(loss_fn, "workers")(params, x, y)
            updates, opt_state = tx.update(grads, opt_state, params)
            return (optax.apply_updates(params, updates), opt_state), loss

        def own(k, count):
            rows = np.random.default_rng(k).integers(0, len(x), size)
            rows = np.split(rows, count)[world.rank % count][None]
            return x[rows], y[rows]

        def batch(k):
            return workers.stack(own(k, world.count))

        key = jax.random.key(0)
        loop = workers.loop(init, step, init_args=(key,), inputs=batch(0))
        state = world.begin(loop, key, ahead=lambda count: own(0, count))
        began = time.time()
        with open("steps.txt", "a", buffering=1) as file:
            for k in world.steps(10**9):
                state, loss = loop.step(state, *batch(k))
                done = time.time()
                world.keep(state)
                if world.rank == 0:
                    kept, value = time.time() - done, workers.rows(loss)[0]
                    file.write(f"{began} {k} {done} {kept} {value} {is_busy():d}\n")

    elastic.run(train)


class Step(NamedTuple):
    """A training step, as rank 0 logged it.

    ``world`` is the time at which the current group of workers started, ``time`` is the
    time at which the step ended, and ``keep`` is the seconds spent in `world.keep`.
    """

    world: float
    number: float
    time: float
    keep: float
    loss: float
    is_compiling: float  # 1 while the step for one worker fewer is being compiled


class Run:
    """A launcher, and the steps that its workers have taken."""

    def __init__(self, process: subprocess.Popen, folder: Path):
        self.process, self.folder = process, folder

    def steps(self) -> list[Step]:
        """Read all steps so far."""
        if self.process.poll() is not None:
            sys.exit(f"the launcher has ended:\n{(self.folder / 'out').read_text()}")
        lines = (self.folder / "steps.txt").read_text().split("\n")[:-1]
        return [Step(*map(float, line.split())) for line in lines]

    def first(self, condition) -> Step:
        """Wait for the first step that satisfies the condition, and return it."""
        while not (found := next(filter(condition, self.steps()), None)):
            time.sleep(0.3)
        return found

    def kill(self, rank: int) -> float:
        """Kill the worker of this rank in the current group; return the time."""
        (path,) = self.folder.glob("runs/*/processes/events.jsonl")
        events = map(json.loads, path.read_text().splitlines())
        *_, world = (event for event in events if event["event"] == "world")
        with contextlib.suppress(ProcessLookupError):
            os.kill(world["members"][rank]["pid"], signal.SIGKILL)
        return time.time()


@contextlib.contextmanager
def launched(case: str, flags: str) -> Iterator[Run]:
    """Start a run, and wait for its first step."""
    launch = [sys.executable, "-m", "bagua_jax.experiments", "launch", *flags.split()]
    worker = [sys.executable, "-m", "benchmarks.elastic", "work", "--cases", case]
    with tempfile.TemporaryDirectory() as name, open(f"{name}/out", "w") as out:
        Path(name, "steps.txt").touch()
        env = os.environ | {"PYTHONPATH": str(ROOT)}
        words = [*launch, "--", *worker]
        with subprocess.Popen(words, cwd=name, env=env, stdout=out, stderr=out) as ours:
            try:
                run = Run(ours, Path(name))
                run.first(bool)
                yield run
            finally:
                ours.terminate()


def cost_of_death(run: Run) -> dict[str, float]:
    """Kill a worker; measure the time until training resumes and catches up."""
    killed = run.kill(1)
    again = run.first(lambda step: step.world > killed)
    reached = max(step.number for step in run.steps() if step.world < killed)
    return {
        "next step, s": again.time - killed,
        "caught up, s": run.first(lambda step: step.number > reached).time - killed,
        "steps repeated": reached + 1 - again.number,
    }


def recovery(cases: list[str]) -> dict[str, dict[str, float]]:
    """Kill two workers, one after the other. A spare replaces only the first."""
    rows = {}
    for case in cases:
        print(f"{case} ...", flush=True)
        with launched(case, "--elastic 3:4 --spares 1") as run:
            run.first(lambda step: not step.is_compiling)
            for then in ("a spare", "three go on"):
                time.sleep(3)
                rows[f"{case}, {then}"] = row = cost_of_death(run)
                print(f"  {then}: {row['next step, s']:.1f} s", flush=True)
    return rows


def soak(case: str, seconds: float, calm: float, every: float) -> dict[str, dict]:
    """Kill a random worker periodically. A spare replaces it; a new spare starts."""
    flags, deaths = "--elastic 4:4 --spares 1 --restarts 100000", int(seconds // every)
    with launched(case, flags) as run:
        time.sleep(calm)
        usual = run.steps()
    with launched(case, flags) as run:
        began, chance = run.first(bool).time, random.Random(0)
        for k in range(deaths):
            time.sleep(max(0, began + (k + 0.5) * every - time.time()))
            run.kill(chance.randrange(4))
            print(f"death {k + 1} of {deaths}", flush=True)
        time.sleep(max(0, began + seconds - time.time()))
        steps = run.steps()
    losses = {step.number: step.loss for step in steps}
    common = [step for step in usual if step.number in losses]
    if wrong := [step for step in common if losses[step.number] != step.loss]:
        sys.exit(f"the loss of step {wrong[0].number:.0f} differs between the two runs")
    span = usual[-1].time - usual[0].time
    worlds = [[*own] for _, own in itertools.groupby(steps, lambda step: step.world)]
    busy_s = sum(own[-1].time - own[0].time for own in worlds)
    speed = sum(len(own) - 1 for own in worlds) / busy_s
    row = {
        "deaths": deaths,
        "steps": max(losses),
        "% of undisturbed": 100 * max(losses) / seconds / speed,
        "steps/s": speed,
        "steps/s, no deaths": usual[-1].number / span,
        "equal losses": len(common),
        "% of time in keep": 100 * sum(step.keep for step in usual) / span,
    }
    return {f"{case}, {seconds:g} s": row}


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("what", choices=("recovery", "soak", "work"))
    parser.add_argument("--cases", nargs="+", choices=CASES, metavar="MODEL:ALGORITHM")
    parser.add_argument(
        "--seconds", type=float, default=300, help="duration of the soak"
    )
    parser.add_argument(
        "--calm", type=float, default=60, help="seconds of the run without kills"
    )
    parser.add_argument("--every", type=float, default=30, help="seconds between kills")
    parser.add_argument("--save", action="store_true", help=f"write {RESULTS.name}")
    args = parser.parse_args()
    case = args.cases[0] if args.cases else "perceptron:bytegrad"
    if args.what == "work":
        return work(case)
    if args.what == "soak":
        rows = soak(case, args.seconds, args.calm, args.every)
    else:
        rows = recovery(args.cases or [x for x in CASES if "allreduce" not in x])
    print(" " * 44, *(f"{name:>17}" for name in next(iter(rows.values()))))
    for name, row in rows.items():
        row.update({key: round(value, 2) for key, value in row.items()})
        print(f"{name:44}", *(f"{value:17g}" for value in row.values()))
    if args.save:
        from bagua_jax._internal.system.machine import processor

        saved = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
        saved |= {"processor": processor(), **rows}
        RESULTS.write_text(json.dumps(saved, indent=2) + "\n")


if __name__ == "__main__":
    main()
