"""Measure what the runs of a sweep save by sharing a program, in CPU time.

``python -m benchmarks.shared_runs [PART]`` prints a table for each part:

- ``batches``: ten seeds at once and one after the other, for steps of growing size;
- ``grids``: federated runs beside plain JAX, and the compilations of two grids;
- ``rounds``: a federated round in one call and step by step, for growing models.
"""

import argparse
import contextlib
import dataclasses
import io
import os
import statistics
import subprocess
import sys
import tempfile
import time
from typing import Any
from unittest import mock

import jax
import numpy as np
import optax

from bagua_jax import Workers, experiments
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step import federated, program, stepping
from bagua_jax.experiments._step.federated import at_once
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._train import batched
from benchmarks.federated_by_hand import RATES

SEEDS = 10
# width and batch size
PERCEPTRONS = (32, 10), (1024, 10), (1024, 100), (4096, 10), (16384, 10)
CASES = (  # task, workers, batch size
    ("quadratic", 8, 16),
    ("digits", 4, 4),
    ("digits", 16, 16),
    ("digits", 16, 64),
    ("kjv(width=16)", 8, 1),
)


def milliseconds(own: program.Program, batches: list) -> float:
    """Take steps for a tenth of a second; return the CPU ms per run and step."""
    begun, runs = time.process_time(), 0
    while (spent := time.process_time() - begun) < 0.1:
        jax.block_until_ready(own.step(own.state, own.feed(batches)))
        runs += len(batches)
    return 1000 * spent / runs


def batches_of_runs() -> None:
    """Print a row for each case."""
    print("task           workers  batch     MFLOP  alone, ms  together, ms  speedup")
    for name, n, size in CASES:
        fields = {"experiment": "x", "task": name, "workers": n, "batch_size": size}
        own = config.parse_experiment(fields | {"algorithms": ["bytegrad"]})
        run, workers = catalog.written_out(own.algorithms[0], own), Workers.simulate(n)
        runs = [dataclasses.replace(run, seed=seed) for seed in range(SEEDS)]
        task, data = tasks.with_data(name, 0, n)
        batches = [*map(tasks.Shards.deal(data, n, "iid", size, 0).batch, range(SEEDS))]
        one = program.build(RunParts(run, task), workers, batches[0])
        every = batched.build([RunParts(x, task) for x in runs], workers, batches)
        pairs = [
            (milliseconds(one, batches[:1]), milliseconds(every, batches))
            for _ in range(5)
        ]
        alone, together = map(statistics.median, zip(*pairs, strict=True))
        print(
            f"{name:14} {n:7} {size:6} {batched.flops(run, task) / 1e6:9.2f} "
            f"{alone:10.3f} {together:13.3f} {alone / together:8.1f}",
            flush=True,
        )


def seconds_of_run(source: str, **fields: Any) -> float:
    """Train a config without any output."""
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.redirect_stdout(io.StringIO()),
    ):
        begun = time.process_time()
        experiments.run(source, output=folder, figures=False, **fields)
        return time.process_time() - begun


def seconds_of_process(*words: str) -> float:
    """Run a module in a new process, without the cache of compiled programs."""
    variables = os.environ | {"JAX_ENABLE_COMPILATION_CACHE": "false"}
    begun = sum(os.times()[2:4])
    command = [sys.executable, "-m", *words]
    subprocess.run(command, env=variables, check=True, stdout=subprocess.DEVNULL)
    return sum(os.times()[2:4]) - begun


def local_step() -> tuple[float, float]:
    """Return the seconds of a further local step of FedAvg, and of one in a scan."""
    fields = {"algorithms": ["FedAvg"], "sharding": "iid", "eval_every": 10_000}
    _, short, long = (
        seconds_of_run("federated", rounds=x, **fields) for x in (1, 1, 1001)
    )
    steps = 1000 * 5 * 2 * 5  # rounds, clients, epochs, batches
    task, data = tasks.with_data("digits", 0, 30)
    rows = np.random.default_rng(0).integers(len(data.labels), size=(steps, 10))
    batches = jax.device_put(jax.tree.map(lambda x: x[rows], data.train))
    params = jax.jit(task.init)(jax.random.key(0))

    def step(x, batch):
        return optax.tree.add_scale(x, -0.05, jax.grad(task.loss)(x, batch)), ()

    scan = jax.jit(lambda *x: jax.lax.scan(step, *x)).lower(params, batches).compile()
    begun = time.process_time()
    jax.block_until_ready(scan(params, batches))
    return (long - short) / steps, (time.process_time() - begun) / steps


def compilations(source: str, field: str, **fields: Any) -> int:
    """Count the compiled steps and counting programs for three values of a field."""
    names = []

    def listen(event: str, duration_secs: float, **details: Any) -> None:
        if "backend_compile" in event:
            names.append(details["fun_name"])

    fields |= {"algorithms": ["bytegrad"], "where": "simulate", "steps": 2}
    jax.monitoring.register_event_duration_secs_listener(listen)
    seconds_of_run(source, sweep={field: [0.01, 0.02, 0.03]}, **fields)
    jax.monitoring.unregister_event_duration_listener(listen)
    return names.count("jit(steps)") + names.count("jit(with_model_state)")


def grids() -> None:
    """Print the cost of grids beside programs that are written by hand."""

    def show(name: str, ours: float, by_hand: float) -> None:
        print(f"{name:48} {ours:6.1f} {by_hand:8.1f} {ours / by_hand:6.1f}", flush=True)

    print(f"{'':48}   ours  by hand  ratio")
    show("a local step of the config federated, us", *(1e6 * x for x in local_step()))
    rate = "optimizer.learning_rate"
    with tempfile.TemporaryDirectory() as folder:
        ours = seconds_of_process(
            *("bagua_jax.experiments", "sweep", "federated", "--algorithms", "FedAdam"),
            *("--output", folder, "--grid", "seed=0..2"),
            f"{rate}={','.join(map(str, RATES))}",
        )
    by_hand = seconds_of_process("benchmarks.federated_by_hand")
    show("a federated grid of 18 runs, s", ours, by_hand)
    print("compiled steps and counting programs:")
    count = compilations("demo", rate)
    print(f"{'  3 learning rates of the MNIST demo':48} {count:6}", flush=True)
    count = compilations("digits", f"{rate}.peak", optimizer="sgd(cosine(0.1))")
    print(f"{'  3 peaks of a schedule':48} {count:6}")


def perceptron(width: int) -> tasks.Task:
    """Return a regression on random data, with ``128 * width`` parameters."""
    rows = np.random.default_rng(0).normal(size=(9000, 64)).astype(np.float32)

    def init(key):
        return list(0.01 * jax.random.normal(key, (2, 64, width)))

    def loss(w, x):
        return ((jax.nn.relu(x @ w[0]) @ w[1].T - x) ** 2).mean()

    data = tasks.Data(rows, np.zeros(len(rows), int), rows[:10])
    return tasks.Task("", init, loss, lambda *_: data, lambda *x: {"loss": loss(*x)})


def seconds_of_step(task: tasks.Task, batch_size: int, *, is_at_once: bool) -> float:
    """Take rounds of FedAvg for half a second, whatever the runner's limits are."""
    own = dataclasses.replace(
        config.load("federated"), batch_size=batch_size, sharding="iid", local_epochs=1
    )
    run = catalog.written_out(own.algorithms[0], own)
    source = stepping.source_of(run, task, task.data(0, run.workers))
    server = federated.server_of(RunParts(run, task), [source])
    assert server is not None
    workers = Workers.simulate(run.taking)
    built = program.build(
        RunParts(run, task), workers, None, roles=server.cohorts, counts=False
    )
    with mock.patch.object(at_once.AtOnce, "pays", return_value=is_at_once):
        take = server.compile(built)
    begun, taken = time.process_time(), 0
    while (spent := time.process_time() - begun) < 0.5:
        take(built.state, taken, 1)
        taken += 1
    return spent / (taken * run.taking * int(source.feed.local_steps(0)))


def rounds() -> None:
    """Print the time of a local step on both paths."""
    print("parameters  batch  step by step, us  in one call, us  speedup")
    for width, size in PERCEPTRONS:
        slow, fast = (
            1e6 * seconds_of_step(perceptron(width), size, is_at_once=x)
            for x in (False, True)
        )
        print(
            f"{128 * width:10,} {size:6} {slow:17.0f} {fast:16.0f} {slow / fast:8.1f}",
            flush=True,
        )


def main() -> None:
    """Print the tables that the command line names, or all."""
    parts = {"batches": batches_of_runs, "grids": grids, "rounds": rounds}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=parts)
    chosen = parser.parse_args().part
    jax.config.update("jax_enable_compilation_cache", False)
    for name in [chosen] if chosen else parts:
        parts[name]()


if __name__ == "__main__":
    main()
