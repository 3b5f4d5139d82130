"""Correctness and speed of this package on GPUs, in at most twelve minutes.

``python -m benchmarks.gpu`` has seven parts, each in a separate process, so that a
crash, an out-of-memory error or a hang ends only one of them:

- **results**: does the GPU keep our roundings to 16 bits, and the precision of convex
  problems? Its compiler would drop both by default.
- **devices**: ``diagnostics.check_devices()``, with collectives between all GPUs.
- **codecs**: how fast are the compressors compared with a copy of their vector?
- **updates**: how long does one worker take to encode, decode and apply a gradient of
  a decoder of 1.3 billion parameters?
- **predictions**: what times does XLA's cost model predict for the same programs?
- **convolutions**: are the grouped convolutions of simulated workers slower than loops?
- **sorts**: how long do the sorts of top-k take, against other ways to select?

An eighth part needs several GPUs and up to 40 minutes, and runs only if it is named:

- **steps**: how long do the steps of ``benchmarks.hiding`` take, and what is predicted?
  On a cluster: ``srun python -m benchmarks.gpu --parts steps --gpus 32 --network ib400
  --ports 8``.

Needs the repository with the extras ``cuda``, ``experiments`` and ``testing``. Prints
tables and writes benchmarks/results/gpu_NAME.json, where NAME is the device's name.
Without a GPU the same code runs on the CPU in a smaller size, as a test of the code
alone. The exit status is 1 if a result is wrong, or if a part ends early.
"""

import argparse
import functools
import json
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec as P
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from bagua_jax import (
    Workers,
    compressors,
    diagnostics,
    planning,
    processes,
    worker_local,
)
from bagua_jax._internal.system.machine import keep_freed_memory, processor
from bagua_jax.experiments.tasks._gpt import GPT, GPT_1B, recomputed
from benchmarks import gpu_choices, gpu_results
from benchmarks.codecs import CODECS
from benchmarks.hiding import measured
from benchmarks.hiding import model as hiding
from benchmarks.large import AXIS, EXCHANGES, placed

HOME = Path(__file__).parents[1]
RESULTS = HOME / "benchmarks" / "results"
# If a codec's throughput is below this share of the throughput of a plain copy, a
# custom kernel may be worthwhile.
SLOW = 0.7


class Size(NamedTuple):
    """The problem sizes of one run of the benchmark."""

    elements: int  # length of the vector that the codecs compress
    codecs: int  # the most codecs to time
    model: GPT
    length: int  # tokens of the backward pass
    programs: int  # the most programs of a part to time
    decoder: hiding.Size  # the model of the whole steps
    network: str = ""  # between the hosts
    ports: int = 1
    images: tuple[int, int] = (2, 2)  # workers of a convolution, and the batch of each


SIZES = {
    "tiny": Size(
        10_000,
        2,
        GPT(64, 32, 2, 1, jnp.bfloat16),
        16,
        1,
        hiding.Size(3, 32, 16, 16, 64, 16),
    ),
    "small": Size(
        1_000_000,
        99,
        GPT(512, 256, 4, 4, jnp.bfloat16),
        128,
        99,
        hiding.Size(4, 256, 128, 128, 512),
    ),
    "full": Size(2**28, 99, GPT_1B, 2048, 99, hiding.Size(), images=(16, 32)),
}
BACKWARD = "backward pass"
# The programs of a step. Algorithms that encode only on one step in thirty, such as
# diloco, are left out.
PROGRAMS = (
    "gradient_allreduce",
    "bytegrad, feedback",
    "signs, feedback",
    "top 0.1 %",
    "powersgd, rank 4",
    "demo",
    BACKWARD,
)


# --- measuring ------------------------------------------------------------------------


def seconds(run: Callable[[], Any]) -> float:
    """Time a call: the median over five groups of calls, each queued without waits."""
    out = jax.block_until_ready(run())
    start = time.perf_counter()
    jax.block_until_ready(run())
    calls = min(max(int(0.05 / (time.perf_counter() - start)), 1), 100)
    groups = []
    for _ in range(5):
        start = time.perf_counter()
        for _ in range(calls):
            out = run()
        jax.block_until_ready(out)
        groups.append((time.perf_counter() - start) / calls)
    return statistics.median(groups)


def copy_rate(elements: int) -> float:
    """Return the bytes per second that copying a vector reads and writes."""
    x, copy = jnp.ones(elements), jax.jit(jnp.copy)
    return 2 * x.nbytes / seconds(lambda: copy(x))


def size_of(tree: Any) -> int:
    """Count the bytes of a tree."""
    return sum(math.prod(x.shape) * x.dtype.itemsize for x in jax.tree.leaves(tree))


def tried(name: str, measure: Callable[..., dict], *args: Any) -> dict[str, Any]:
    """Return a named row of results, or a row with the error if measuring fails."""
    try:
        return {"name": name, **measure(*args)}
    except Exception as error:  # mostly from XLA: out of memory, or no kernel
        said = " ".join(str(error).split())[:300]
        return {"name": name, "failed": f"{type(error).__name__}: {said}"}


# --- correctness ----------------------------------------------------------------------


def results(size: Size) -> Iterator[dict[str, Any]]:
    """Run each case of ``benchmarks.gpu_results`` on this device and on the CPU."""
    for name, case in (gpu_results.ROUNDINGS | gpu_results.PRODUCTS).items():
        yield tried(name, _distance_to_cpu, {name: case})


def _distance_to_cpu(cases: Mapping[str, gpu_results.Case]) -> dict[str, float]:
    workers = Workers.simulate(gpu_results.WORKERS)
    with jax.default_device(jax.devices("cpu")[0]):
        expected = gpu_results.run(cases, workers)
    return {"apart": gpu_results.distance(expected, gpu_results.run(cases, workers))}


def devices(size: Size) -> Iterator[dict[str, Any]]:
    """Check all devices. The check prints its own table, and raises if it fails."""
    diagnostics.check_devices()
    yield {"name": "check_devices", "devices": jax.device_count()}


# --- codecs ---------------------------------------------------------------------------


def codecs(size: Size) -> Iterator[dict[str, Any]]:
    """Time every codec of ``benchmarks.codecs``, and a copy of the same vector."""
    yield {"name": "copy", "rate": copy_rate(size.elements)}
    x = jax.random.normal(jax.random.key(0), (size.elements,))
    for name in list(CODECS)[: size.codecs]:
        yield tried(name, _coded, name, x)


def _coded(name: str, x: jax.Array) -> dict[str, float]:
    """Return the bytes per second (vector plus payload) of encoding and decoding."""
    factory, arguments = CODECS[name]
    codec, key = compressors.REGISTRY[factory](*arguments), jax.random.key(1)
    state = codec.init(x)
    encode = jax.jit(lambda key, x, state: codec.compress(key, x, state)[0])
    like = jax.ShapeDtypeStruct(x.shape, x.dtype)
    decode = jax.jit(lambda payload: codec.decompress(payload, like))
    payload = encode(key, x, state)
    least = x.nbytes + size_of(payload)
    return {
        "encode": least / seconds(lambda: encode(key, x, state)),
        "decode": least / seconds(lambda: decode(payload)),
    }


# --- a large model's update -----------------------------------------------------------


class Program(NamedTuple):
    """A step of one worker, to time on this device and to compile for a named chip."""

    step: Callable[[Any, Any], Any]  # per-worker function of a state and an input
    state: Callable[[], Any]
    input: Callable[[], Any]
    specs: tuple[Any, Any]
    donated: tuple[int, ...]  # (0,) if the step updates the state in place


WORKER = Workers.abstract(1)


def program(name: str, size: Size, model: GPT) -> Program:
    """Make the named program: a model update, or the backward pass before it."""

    def parameters():
        key = jax.random.key(0, impl="rbg")  # threefry takes seconds to compile
        return model.init(key)

    if name == BACKWARD:
        tokens = jnp.ones((1, size.length + 1), jnp.int32)

        def loss(params, tokens):
            logits = model.logits(params, tokens[:, :-1], recomputed)
            per_token = optax.softmax_cross_entropy_with_integer_labels
            return per_token(logits, tokens[:, 1:]).mean()

        def gradient(params, tokens):
            return jax.grad(loss)(worker_local(params, AXIS), tokens)

        specs = P(), WORKER.spec
        own = lambda: worker_local(tokens, AXIS)  # noqa: E731
        return Program(gradient, parameters, own, specs, donated=())

    place, factory = EXCHANGES[name]
    tx = placed(place, factory(axis_name=AXIS, bucket_bytes=64 * 2**20))

    def init():
        params = parameters()
        return params, tx.init(params)

    def gradients():
        return worker_local(jax.tree.map(lambda x: 1e-3 * x, parameters()), AXIS)

    def update(state, grads):
        params, opt = state
        updates, opt = tx.update(grads, opt, params)
        return optax.apply_updates(params, updates), opt

    specs = WORKER.specs(init), WORKER.spec
    return Program(update, init, gradients, specs, donated=(0,))


def updates(size: Size) -> Iterator[dict[str, Any]]:
    """Time the programs, with as many layers as fit into the device's memory."""
    yield {"name": "copy", "rate": copy_rate(size.elements)}
    for name in PROGRAMS[: size.programs]:
        yield tried(name, _timed, name, size)


def _timed(name: str, size: Size) -> dict[str, Any]:
    room = (jax.devices()[0].memory_stats() or {}).get("bytes_limit", math.inf)
    workers, layers = Workers.devices(1), size.model.layers
    while True:
        it = program(name, size, size.model._replace(layers=layers))
        state, given = workers.spmd(it.state), workers.spmd(it.input)
        step = workers.spmd(it.step, it.specs, donate_argnums=it.donated)
        shapes = jax.eval_shape(state), jax.eval_shape(given)
        compiled = step.lower(*shapes).compile()
        m = compiled.memory_analysis()
        own = m.argument_size_in_bytes + m.output_size_in_bytes
        needed = own - m.alias_size_in_bytes + m.temp_size_in_bytes
        if needed < 0.95 * room or layers == 1:
            break
        layers //= 2
    now, grads = state(), given()

    def run():
        nonlocal now
        out = compiled(now, grads)
        now = out if it.donated else now
        return out

    found = {"layers": layers, "gb": needed / 1e9, "least": own}
    return found | {"seconds": seconds(run)}


# --- predictions ----------------------------------------------------------------------


def predictions(size: Size) -> Iterator[dict[str, Any]]:
    """Ask XLA's cost model for the time of the same programs."""
    kind = jax.devices()[0].device_kind.lower()
    chip = next((chip for chip in planning.GPUS if chip in kind), "h100")
    names = PROGRAMS[: size.programs]
    # Use at most four threads, because each compilation needs gigabytes of memory.
    with ThreadPoolExecutor(min(os.cpu_count() or 1, 4)) as pool:
        yield from pool.map(lambda n: tried(n, _predicted, n, size, chip), names)


def _predicted(name: str, size: Size, chip: str) -> dict[str, Any]:
    """Compile a program ahead of time for a named chip, and predict its time.

    XLA records a schedule only for programs that communicate. So the worker is a pair
    of devices that do the same work and all-reduce one number. The time spent waiting
    for that all-reduce is subtracted.
    """
    it = program(name, size, size.model)

    def paired(state, given, number):
        return it.step(state, given), jnp.sum(number)

    compiled = planning.compile(
        paired,
        (
            *map(jax.eval_shape, map(WORKER.spmd, (it.state, it.input))),
            jax.ShapeDtypeStruct((2,), jnp.float32),
        ),
        planning.Cluster.parse(f"2:{chip}"),
        in_specs=(*it.specs, P()),
        shards={"pair": 2},
        shard_specs=(P(), P(), P("pair")),
        donate_argnums=it.donated,
    )
    line = planning.timeline(compiled)
    busy = (line.end - line.exposed) / 1e6
    return {"chip": chip, "layers": size.model.layers, "seconds": busy}


# --- the library's choices against their alternatives ---------------------------------


def convolutions(size: Size) -> Iterator[dict[str, Any]]:
    """Time the gradients of the convolutions of simulated workers, in several ways."""
    for side, channels in gpu_choices.LAYERS[: size.programs]:
        name = f"{size.images[0]} workers, {side} x {side} x {channels}"
        yield tried(name, _raced, gpu_choices.convolution, *size.images, side, channels)


def sorts(size: Size) -> Iterator[dict[str, Any]]:
    """Time the selection of ``topk(0.01)`` for simulated workers, in several ways."""
    elements = size.elements // 128
    for rows in gpu_choices.ROWS[: size.programs]:
        yield tried(f"{rows} x {elements:,}", _raced, gpu_choices.top_k, rows, elements)


def _raced(make: Callable[..., gpu_choices.Ways], *sizes: int) -> dict[str, Any]:
    args, ways = make(*sizes)
    calls = {name: functools.partial(jax.jit(f), *args) for name, f in ways.items()}
    return {"seconds": {name: seconds(call) for name, call in calls.items()}}


# --- whole steps on all devices -------------------------------------------------------


def steps(size: Size) -> Iterator[dict[str, Any]]:
    """Measure and predict the cases of ``benchmarks.hiding``."""
    for case in [*hiding.CASES][: 2 * size.programs]:
        yield tried(
            str(case), measured.row, size.decoder, case, size.network, size.ports
        )


# --- running each part in its own process ---------------------------------------------


def work(part: str, size: str | None, gpus: int, network: str, ports: int) -> None:
    """Run a part of the benchmark, and print each result as soon as it is measured."""
    keep_freed_memory()  # otherwise a copy's time on a CPU includes page faults
    if gpus:
        processes.start(gpus)
    device = jax.devices()[0]
    size = size or ("small" if device.platform == "cpu" else "full")
    about = {"device": device.device_kind, "platform": device.platform, "size": size}
    print(json.dumps(about | {"process": jax.process_index()}), flush=True)
    for row in PARTS[part].rows(SIZES[size]._replace(network=network, ports=ports)):
        print(json.dumps(row), flush=True)


def start(part: str, size: str | None, minutes: float, *flags: str) -> dict[str, Any]:
    """Run a part in a process; return its rows, and the reason if it ended early."""
    command = [sys.executable, "-m", "benchmarks.gpu", "--work", part, *flags]
    command += ["--size", size] if size else []
    environment = {"XLA_PYTHON_CLIENT_MEM_FRACTION": "0.95", **os.environ}
    if (wanted := environment.get("JAX_PLATFORMS")) and "cpu" not in wanted:
        environment["JAX_PLATFORMS"] = f"{wanted},cpu"  # the results need both
    limit, begun, why = 60 * minutes * PARTS[part].share, time.monotonic(), None
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as said:
        try:
            done = subprocess.run(
                command,
                stdout=out,
                stderr=said,
                cwd=HOME,
                env=environment,
                timeout=limit,
            )
            said.seek(0)
            if done.returncode:
                last = said.read().strip().splitlines()[-1:]
                why = f"exit status {done.returncode}: {''.join(last)[:300]}"
        except subprocess.TimeoutExpired:
            why = f"not ready after {limit:.0f} s"
        out.seek(0)
        lines = out.readlines()
    # check_devices and libraries of collectives print there, too.
    printed = "".join(line for line in lines if line[0] != "{")
    whole = [line for line in lines if line[0] == "{" and line.endswith("\n")]
    about, *rows = map(json.loads, whole or ["{}"])
    spent = round(time.monotonic() - begun, 1)
    return {
        "about": about,
        "rows": rows,
        "printed": printed,
        "failed": why,
        "seconds": spent,
    }


def has_passed(parts: Mapping[str, Any]) -> bool:
    """Return whether every part has ended by itself, and every result is right."""
    rows = parts["results"]["rows"] if "results" in parts else []
    is_right = all(row.get("apart", math.inf) < gpu_results.TOLERANCE for row in rows)
    return is_right and not any(part["failed"] for part in parts.values())


# --- printing the results -------------------------------------------------------------

Lines = list[tuple[str, ...]]


def _results(rows: list[dict], parts: Mapping) -> tuple[Lines, str]:
    lines: Lines = [("case", "relative distance to the CPU")]
    lines += [(row["name"], f"{row['apart']:.1e}") for row in rows]
    limit = gpu_results.TOLERANCE
    wrong = [row["name"] for row in rows if not row["apart"] < limit]
    return lines, f"Wrong by more than {limit:g}: {', '.join(wrong) or 'none'}."


def _codecs(rows: list[dict], parts: Mapping) -> tuple[Lines, str]:
    copy = _copy(parts["codecs"])
    lines: Lines = [("codec", "encode, GB/s", "of a copy", "decode, GB/s", "of a copy")]
    slow = []
    for row in rows:
        cells = [row["name"]]
        for what in ("encode", "decode"):
            cells += [f"{row[what] / 1e9:.1f}", f"{row[what] / copy:.0%}"]
            slow += [f"{row['name']} ({what})"] * (row[what] < SLOW * copy)
        lines.append(tuple(cells))
    note = f"A copy: {copy / 1e9:.1f} GB/s. Below {SLOW:.0%} of it: "
    return lines, note + (", ".join(slow) or "none") + "."


def _updates(rows: list[dict], parts: Mapping) -> tuple[Lines, str]:
    copy = _copy(parts["updates"])
    lines: Lines = [("program", "layers", "GB", "ms", "of a copy's rate")]
    for row in rows:
        share = row["least"] / row["seconds"] / copy
        ms = f"{1e3 * row['seconds']:.1f}"
        shown = (str(row["layers"]), f"{row['gb']:.1f}", ms, f"{share:.0%}")
        lines.append((row["name"], *shown))
    return lines, "The last column counts arguments and results, once each."


def _predictions(rows: list[dict], parts: Mapping) -> tuple[Lines, str]:
    measured = {r["name"]: r for r in parts.get("updates", {}).get("rows", ())}
    device = parts["predictions"]["about"]["device"]
    lines: Lines = [("program", "chip", "predicted, ms", f"{device}, ms", "ratio")]
    for row in rows:
        took = measured.get(row["name"], {})
        same = took.get("layers") == row["layers"]
        ms, ratio = f"{1e3 * took['seconds']:.1f}" if same else "", ""
        if same and row["chip"] in device.lower():
            ratio = f"{took['seconds'] / row['seconds']:.2f}"
        predicted = f"{1e3 * row['seconds']:.2f}"
        lines.append((row["name"], row["chip"], predicted, ms, ratio))
    return lines, "A ratio is shown only if the predicted chip is this device."


def _ways(rows: list[dict], parts: Mapping) -> tuple[Lines, str]:
    ways = [*rows[0]["seconds"]]
    lines: Lines = [("case", *(f"{way}, ms" for way in ways), "first / fastest")]
    for row in rows:
        ms = [1e3 * row["seconds"][way] for way in ways]
        lines.append((row["name"], *(f"{x:.2f}" for x in (*ms, ms[0] / min(ms)))))
    return lines, "On GPUs the library takes the first way."


def _steps(rows: list[dict], parts: Mapping) -> tuple[Lines, str]:
    kinds = "measured", "predicted"
    best = {
        hiding.Case(*r["case"]): [min(r[k].values(), default=math.nan) for k in kinds]
        for r in rows
    }
    lines: Lines = [
        (
            "step",
            "measured, ms",
            "predicted, ms",
            "measured, to plain",
            "predicted, to plain",
        )
    ]
    for case, times in best.items():
        shares = np.divide(times, best.get(case.plain, math.nan))
        cells = [*(f"{1e3 * t:.1f}" for t in times), *(f"{x:.2f}" for x in shares)]
        lines.append((str(case), *(cell.replace("nan", "") for cell in cells)))
    note = f"Each at its best flags; predictions are for {rows[0]['cluster']}."
    why = dict.fromkeys(row["unpredicted"] for row in rows if "unpredicted" in row)
    return lines, escape(" Not predicted: ".join([note, *why]))


def _copy(part: Mapping) -> float:
    return next(row["rate"] for row in part["rows"] if "rate" in row)


def show(name: str, parts: Mapping[str, Any], console: Console) -> None:
    """Print the table of a part, and its failures."""
    part = parts[name]
    rows = [r for r in part["rows"] if "failed" not in r and "rate" not in r]
    console.print(f"[bold]{name}[/], {part['seconds']:.0f} s")
    if (tabulate := PARTS[name].table) is None:
        console.out(part["printed"], highlight=False)
    elif rows:
        (heads, *lines), note = tabulate(rows, parts)
        table = Table()
        for k, head in enumerate(heads):
            table.add_column(head, justify="right" if k else "left")
        for line in lines:
            table.add_row(*line)
        console.print(*[table] * bool(lines), note)
    for row in part["rows"]:
        if "failed" in row:
            console.print(f"{row['name']} failed: {row['failed']}", markup=False)
    if part["failed"]:
        console.print(f"{name} ended early: {part['failed']}", markup=False)


class Part(NamedTuple):
    """A part of the benchmark; it is stopped after its share of the time limit."""

    rows: Callable[[Size], Iterator[dict[str, Any]]]
    table: Callable[[list[dict], Mapping], tuple[Lines, str]] | None  # None: it prints
    share: float


PARTS = {
    "results": Part(results, _results, 0.11),
    "devices": Part(devices, None, 0.2),
    "codecs": Part(codecs, _codecs, 0.13),
    "updates": Part(updates, _updates, 0.19),
    "predictions": Part(predictions, _predictions, 0.11),
    "convolutions": Part(convolutions, _ways, 0.16),
    "sorts": Part(sorts, _ways, 0.1),
    "steps": Part(steps, _steps, 40 / 12),
}


def main() -> None:
    """Run the parts one after the other, and save their results."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--size", choices=SIZES, help="full on a GPU, small on a CPU")
    parser.add_argument("--minutes", type=float, default=12.0, help="total time limit")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS][:-1])
    parser.add_argument(
        "--gpus", type=int, default=0, help="of all processes, if several"
    )
    parser.add_argument(
        "--network", default="", help="between hosts: a preset or a file"
    )
    parser.add_argument("--ports", type=int, default=1, help="network cards per host")
    parser.add_argument("--per-node", type=int, default=8, help="GPUs per host")
    parser.add_argument("--output", type=Path, help="write the results to this file")
    parser.add_argument("--work", choices=PARTS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.work:
        if args.gpus and args.network:
            measured.tell_xla(args.gpus, args.per_node, args.network, args.ports)
        work(args.work, args.size, args.gpus, args.network, args.ports)
        return
    if args.gpus and args.parts != ["steps"]:
        parser.error("--gpus needs --parts steps, because the other parts use one host")
    console, parts = Console(), {}
    link = (
        Path(args.network).resolve() if Path(args.network).is_file() else args.network
    )
    flags = f"--gpus={args.gpus}", f"--network={link}", f"--ports={args.ports}"
    flags += (f"--per-node={args.per_node}",)
    for name in args.parts:
        parts[name] = start(name, args.size, args.minutes, *flags)
        if parts[name]["about"].get("process") and not parts[name]["failed"]:
            return  # the first process reports for all
        show(name, parts, console)
    about = next((part["about"] for part in parts.values() if part["about"]), {})
    device = about.get("device", "unknown")
    found = {**about, "machine": processor(), "jax": jax.__version__, "parts": parts}
    name = re.sub(r"\W+", "_", device.lower())
    output = args.output or RESULTS / f"gpu_{name}.json"
    output.write_text(json.dumps(found, indent=1) + "\n")
    console.print(f"{device}: {output}")
    if not has_passed(parts):
        sys.exit(1)


if __name__ == "__main__":
    main()
