"""Memory traffic of a step of every algorithm, in the program compiled for H100s.

``python -m benchmarks.gpu_traffic`` compiles exchange, AdamW and the update of the
parameters, and counts kernels and the bytes that they read and write. Nothing runs on
a GPU. Needs ``bagua-jax[experiments,plan-gpu]``, and a few seconds for each row.

Without arguments it compiles all rows, and writes benchmarks/results/gpu_traffic.json
and the table in benchmarks/gpu_kernels.md. Rows named as in a config, such as
``"diloco(local_steps=30)"``, or just ``diloco``, are only printed.

``--real`` compiles the main algorithms for GPT-2 and Llama-8B with 8, 64 and 512
workers, and also measures compile time and temporary memory, in one or two hours. It
stores each row when it is ready, and skips stored rows unless you name them. Names,
``--model`` and ``--workers`` choose a part. A row with ``memory={owners: [8, 8]}`` runs
in a hierarchy.
"""

import argparse
import contextlib
import functools
import json
import math
import os
import re
import warnings
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.console import Console
from rich.progress import track

from bagua_jax import Workers, planning, worker_local
from bagua_jax._internal.text.columns import columns
from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.experiments._config import (
    AlgorithmConfig,
    ExperimentConfig,
    OptimizerConfig,
)
from bagua_jax.experiments._config.strict_yaml import read_call_text
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.examples import SPECIAL_CASES
from bagua_jax.planning import compiling
from bagua_jax.planning._kernels import Kernel, kernels, traffic
from benchmarks import gpu_sizes

HOME = Path(__file__).parents[1]
RESULT = HOME / "benchmarks" / "results" / "gpu_traffic.json"
PAGE = HOME / "benchmarks" / "gpu_kernels.md"
ROWS = (
    *(survey.label(x) for x in survey.SURVEY if x.algorithm not in SPECIAL_CASES),
    "compressed_mean(compressor=blockwise(8, keep_zero=false))",
    "compressed_mean(compressor=blockwise(8))",
    "compressed_mean(compressor=mxfp8)",
)
OWN_MOMENTUM = "dgc", "ef21_sgdm", "quasi_global_momentum"  # AdamW must have none
BACKWARD = "backward_pass"  # name scope of the kernels that are not counted


def decoder(width: int, layers: int) -> dict[str, Any]:
    """Return the shapes of a decoder whose layers are stacked."""
    layer = {
        "qkv": (width, 3 * width),
        "out": (width, width),
        "up": (width, 4 * width),
        "down": (4 * width, width),
        "norm": (width,),
    }
    stacked = {name: (layers, *shape) for name, shape in layer.items()}
    return {"embed": (32768, width), "layers": stacked}


def gpt2(layers: int = 12, width: int = 768) -> dict[str, Any]:
    """Return the shapes of GPT-2, with separate layers."""
    sides = {"qkv": (1, 3), "out": (1, 1), "up": (1, 4), "down": (4, 1)}
    norm = {"scale": (width,), "bias": (width,)}
    layer = {"ln_1": norm, "ln_2": norm} | {
        name: {"kernel": (rows * width, columns * width), "bias": (columns * width,)}
        for name, (rows, columns) in sides.items()
    }
    return {
        "wte": (50257, width),
        "wpe": (1024, width),
        "ln_f": norm,
        "h": [layer] * layers,
    }


def llama(layers: int = 32, width: int = 4096, wide: int = 14336) -> dict[str, Any]:
    """Return the shapes of Llama 3 with 8 billion parameters, with separate layers."""
    layer = {
        **dict.fromkeys(("q", "o"), (width, width)),
        **dict.fromkeys(("k", "v"), (width, 1024)),
        **dict.fromkeys(("gate", "up"), (width, wide)),
        **dict.fromkeys(("norm1", "norm2"), (width,)),
        "down": (wide, width),
    }
    ends = {"embed": (128256, width), "head": (width, 128256), "norm": (width,)}
    return ends | {"h": [layer] * layers}


MODELS = {
    "gpt2": gpt2(),
    "llama8b": llama(),
    "deep": {"h": [{"up": (1024, 2048)}] * 32},
    "1b": decoder(2048, 24),
    "100m": decoder(1024, 6),
    "unstacked": {f"layer{k}": decoder(1024, 1)["layers"] for k in range(2)},
    "odd": {"embed": (50257, 1600), "layers": {"up": (3, 1001, 4099)}},
    "leaf": {"layers": {"up": (8, 2048, 8192)}},
}


def zeros(model: str) -> Any:
    return jax.tree.map(jnp.zeros, MODELS[model], is_leaf=lambda x: type(x) is tuple)


def parameters(model: str) -> int:
    shapes = jax.tree.leaves(jax.eval_shape(lambda: zeros(model)))
    return sum(math.prod(x.shape) for x in shapes)


def arguments(row: str) -> tuple[str, dict[str, Any]]:
    """Return the name and the options of a row's algorithm."""
    name, options = read_call_text(row) or (row, {})
    return name, options or dict(survey.FIRST[name].options)


def workers_of(row: str, workers: int) -> Workers:
    """Return flat workers, or nodes of eight if the row's ``owners`` are a pair."""
    memory = arguments(row)[1].get("memory", {}) if "(" in row else {}
    is_pair = np.size(memory.get("owners")) == 2
    return Workers.abstract((-(-workers // 8), min(workers, 8)) if is_pair else workers)


def transform(
    row: str, workers: int, layers: str | None
) -> tuple[optax.GradientTransformation, bool]:
    """Return a row's algorithm with AdamW, and whether the workers' models differ."""
    if row == gpu_sizes.PLAIN:
        mean = optax.stateless(lambda grads, _: jax.lax.pmean(grads, "workers"))
        return optax.chain(mean, optax.adamw(3e-4)), False
    name, options = arguments(row)
    place = workers_of(row, workers)
    rate = options.get("learning_rate", 3e-4)
    b1 = 0 if name in OWN_MOMENTUM else None
    config = ExperimentConfig(
        "traffic",
        "quadratic",
        algorithms=(AlgorithmConfig(name, arguments=options, may_diverge=True),),
        optimizer=OptimizerConfig("adamw", rate, b1=b1),
        workers=place.shape[0],
    )
    (run,) = catalog.resolve(config)
    # The runner's chain would leave out the work of a first update, which users have.
    tx = catalog.relaxation(run, place.axis_name, layers=layers)
    entry = catalog.entry(name)
    if entry.placement == "gradient":
        tx = optax.chain(tx, catalog.optimizer(run, layers))
    elif entry.placement == "weight":
        tx = optax.chain(catalog.optimizer(run, layers), tx)
    elif not entry.is_optimizer:  # it takes the optimizer as an argument
        tx = catalog.transform(run, place.axis_name, layers=layers)
    return tx, entry.own_params


def lower(
    row: str, model: str, workers: int
) -> tuple[jax.stages.Lowered, planning.Cluster]:
    """Lower a step with AdamW for H100s, eight in a node."""
    layers = "layers" if "layers" in MODELS[model] else None
    tx, has_own_params = transform(row, workers, layers)
    place = workers_of(row, workers)

    def init():
        params = zeros(model)
        if has_own_params:
            params = worker_local(params, place.axis_name)
        return params, tx.init(params)

    def step(state, inputs):
        # In training a kernel writes the gradients, and they may be overwritten. XLA
        # would copy an argument of the program before it sums it in place.
        with jax.named_scope(BACKWARD):
            grads = jax.lax.optimization_barrier(jax.tree.map(jnp.negative, inputs))
        updates, opt_state = tx.update(grads, state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    cluster = planning.Cluster.parse(f"{-(-workers // 8)}x{min(workers, 8)}:h100")
    inputs = place.spmd(lambda: worker_local(zeros(model), place.axis_name))
    args = jax.eval_shape(place.spmd(init)), jax.eval_shape(inputs)
    specs = place.specs(init), place.spec
    lowered = planning.lower(
        step, args, cluster, in_specs=specs, axis_name=place.axis_name, donate_argnums=0
    )
    return lowered, cluster


@functools.cache
def program(row: str, model: str = "leaf", workers: int = 8) -> str:
    """Compile a step; return its HLO."""
    return compiling._optimized_hlo(*lower(row, model, workers))


def counted(hlo: str, step: Any = "busiest") -> list[Kernel]:
    return [kernel for kernel in kernels(hlo, step) if BACKWARD not in kernel.path]


def argument_bytes(hlo: str) -> int:
    """Count the bytes of a compiled program's arguments on one device."""
    entry = hlo.partition("\nENTRY ")[2]
    shapes = re.findall(r"= [a-z]+(\d+)\[([\d,]*)\]\S* parameter\(", entry)
    sizes = (int(bits) * math.prod(json.loads(f"[{shape}]")) for bits, shape in shapes)
    return sum(sizes) // 8


def measure(row: str, model: str = "leaf", workers: int = 8) -> dict[str, float]:
    """Count kernels and bytes per parameter of a step that exchanges, and of others."""
    hlo, count = program(row, model, workers), parameters(model)
    busiest, quietest = counted(hlo), counted(hlo, "quietest")
    return {
        "kernels": sum(kernel.runs for kernel in busiest),
        "bytes": round(traffic(busiest) / count, 1),
        "between": round(traffic(quietest) / count, 1),
    }


def measure_size(
    row: str, model: str, workers: int, limit_s: float = math.inf
) -> dict[str, float]:
    """Compile with XLA's default flags and no cache; also count seconds and memory."""
    request, text, _ = compiling._describe(*lower(row, model, workers), None, None)
    start = sum(os.times()[2:4])
    optimized = compiling._run_until_optimized(request | {"flags": []}, text, limit_s)
    if optimized is None:
        raise planning.CompileError(
            f"{row} did not compile. Without --real, XLA says why."
        )
    busiest, count = counted(optimized.hlo), parameters(model)
    return {
        "compile_s": round(sum(os.times()[2:4]) - start, 1),
        "kernels": sum(kernel.runs for kernel in busiest),
        "bytes": round(traffic(busiest) / count, 1),
        "state": round(argument_bytes(optimized.hlo) / count - 4, 1),  # less the input
        "temporary": round(optimized.temporary_bytes / count, 1),
    }


def cells(results: dict[str, dict[str, float]]) -> list[list[str]]:
    rows = [["algorithm", "kernels", "bytes per parameter", "between exchanges"]]
    for row, found in results.items():
        between = (
            "" if found["between"] == found["bytes"] else f"{found['between']:.1f}"
        )
        rows.append([row, f"{found['kernels']:,}", f"{found['bytes']:.1f}", between])
    return rows


def with_table(page: str, results: dict[str, dict[str, float]]) -> str:
    """Replace the table of results in the text of the page."""
    head, *rows = cells(results)
    rows = [head, ["---", *["---:"] * 3], *([f"`{row}`", *rest] for row, *rest in rows)]
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    return re.sub(r"\| algorithm \| kernels \|.*\n(\|.*\n)*", lambda _: table, page)


def profile(row: str, model: str, workers: int, step: str, top: int) -> str:
    """Return a table of the kernels with the most traffic."""
    found = counted(program(row, model, workers), step)
    rows = [["bytes", "runs", "kind", "results", "from"]]
    for kernel in sorted(found, key=lambda k: -traffic([k]))[:top]:
        each = f"{traffic([kernel]) / parameters(model):.2f}"
        shape = re.sub(r"\{[^}]*\}", "", kernel.shape)[:70]
        rows.append([each, str(kernel.runs), kernel.kind, shape, kernel.path[-40:]])
    return f"{row}, {step} step\n{columns(rows, '>><<<')}\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("rows", nargs="*", help="algorithms, as in a config (default: all)")
    add("--model", choices=MODELS, help="shapes of the parameters (default: leaf)")
    add("--workers", type=int, help="1 to 8, or a multiple of 8 (default: 8)")
    add("--real", action="store_true", help="real models, with compile time and memory")
    add("--limit", type=float, default=300, help="seconds for a row of --real")
    add("--top", type=int, default=0, help="list so many kernels with the most traffic")
    add("--between", action="store_true", help="list those of a step between exchanges")
    given = parser.parse_args()
    workers = 8 if given.workers is None else given.workers
    if workers < 1 or workers > 8 and workers % 8:
        parser.error(f"--workers must be 1 to 8 or a multiple of 8; got {workers}")
    if given.real and (given.top or given.between):
        parser.error("--top and --between do not work with --real; use --model gpt2")
    model = given.model or "leaf"
    where = model, workers
    warnings.simplefilter("ignore", UserWarning)  # about convergence, not traffic
    bar = Console(stderr=True)
    rows = track(given.rows or ROWS, "compiling", console=bar, transient=True)
    try:
        if given.real:
            size_of = functools.partial(measure_size, limit_s=given.limit)
            return gpu_sizes.run(size_of, given.rows, given.model, given.workers, PAGE)
        with contextlib.closing(rows):  # or its thread outlives an error
            results = {row: measure(row, *where) for row in rows}
    except (ValueError, planning.CompileError) as error:
        parser.exit(1, f"{error}\n")
    for row in results if given.top else ():
        step = "quietest" if given.between else "busiest"
        print(profile(row, *where, step, given.top))
    print(columns(cells(results), "<>>>"))
    print(
        f"{parameters(model):,} float32 parameters, {workers} H100s, jax "
        f"{jax.__version__}; counted, not run. AdamW alone needs 28 bytes."
    )
    if not given.rows and where == ("leaf", 8):
        RESULT.write_text(json.dumps(results, indent=1) + "\n", "utf-8")
        PAGE.write_text(with_table(PAGE.read_text("utf-8"), results), "utf-8")


if __name__ == "__main__":
    main()
