"""Memory traffic of a step of every algorithm, in the program compiled for H100s.

``python -m benchmarks.gpu_traffic`` compiles exchange, AdamW and the update of the
parameters, and counts kernels and the bytes that they read and write. Nothing runs on
a GPU. Needs ``bagua-jax[experiments,plan-gpu]``, and about 2 s for each row.

Without arguments it compiles all rows, and writes benchmarks/results/gpu_traffic.json
and the table in docs/gpu_traffic.md. Rows that are named as in a config, such as
``"diloco(local_steps=30)"``, or just ``diloco``, are only printed.
"""

import argparse
import functools
import json
import math
import re
import warnings
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax
from rich.console import Console
from rich.progress import track

from bagua_jax import Workers, planning, worker_local
from bagua_jax._internal.columns import columns
from bagua_jax.experiments._catalog import survey
from bagua_jax.experiments.config import (
    AlgorithmConfig,
    ExperimentConfig,
    OptimizerConfig,
    catalog,
)
from bagua_jax.experiments.config.strict_yaml import read_call_text
from bagua_jax.planning._kernels import Kernel, kernels, traffic
from bagua_jax.planning.compiling import _optimized_hlo

HOME = Path(__file__).parents[1]
RESULT = HOME / "benchmarks" / "results" / "gpu_traffic.json"
PAGE = HOME / "docs" / "gpu_traffic.md"
ROWS = (
    *map(survey.label, survey.SURVEY),
    "compressed_mean(compressor=blockwise(8))",
    "compressed_mean(compressor=blockwise(8, keep_zero=true))",
    "compressed_mean(compressor=mxfp8)",
)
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


MODELS = {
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


@functools.cache
def program(row: str, model: str = "leaf", workers: int = 8) -> str:
    """Compile a step with AdamW for H100s, eight in a node; return its HLO."""
    options = read_call_text(row) if "(" in row else {"name": row}
    name = options.pop("name")
    options = options or dict(survey.FIRST[name].options)
    config = ExperimentConfig(
        "traffic",
        "quadratic",
        algorithms=(AlgorithmConfig(name, arguments=options, may_diverge=True),),
        optimizer=OptimizerConfig("adamw", 3e-4),
        workers=workers,
    )
    (run,) = catalog.resolve(config)
    tx = catalog.transform(run, "workers", layers="layers")

    def init():
        params = zeros(model)
        if catalog.entry(name).own_params:
            params = worker_local(params, "workers")
        return params, tx.init(params)

    def step(state, inputs):
        # In training a kernel writes the gradients, and they may be overwritten. XLA
        # would copy an argument of the program before it sums it in place.
        with jax.named_scope(BACKWARD):
            grads = jax.lax.optimization_barrier(jax.tree.map(jnp.negative, inputs))
        updates, opt_state = tx.update(grads, state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    place = Workers.abstract(workers)
    cluster = planning.Cluster.parse(f"{-(-workers // 8)}x{min(workers, 8)}:h100")
    inputs = place.spmd(lambda: worker_local(zeros(model), "workers"))
    args = jax.eval_shape(place.spmd(init)), jax.eval_shape(inputs)
    specs = place.specs(init), place.spec
    lowered = planning.lower(step, args, cluster, in_specs=specs, donate_argnums=0)
    return _optimized_hlo(lowered, cluster)


def counted(hlo: str, step: Any = "busiest") -> list[Kernel]:
    return [kernel for kernel in kernels(hlo, step) if BACKWARD not in kernel.path]


def measure(row: str, model: str = "leaf", workers: int = 8) -> dict[str, float]:
    """Count kernels and bytes per parameter of a step that exchanges, and of others."""
    hlo, count = program(row, model, workers), parameters(model)
    busiest, quietest = counted(hlo), counted(hlo, "quietest")
    return {
        "kernels": sum(kernel.runs for kernel in busiest),
        "bytes": round(traffic(busiest) / count, 1),
        "between": round(traffic(quietest) / count, 1),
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
    add("--model", choices=MODELS, default="leaf", help="shapes of the parameters")
    add("--workers", type=int, default=8, help="1 to 8, or a multiple of 8")
    add("--top", type=int, default=0, help="list so many kernels with the most traffic")
    add("--between", action="store_true", help="list those of a step between exchanges")
    given = parser.parse_args()
    if given.workers < 1 or given.workers > 8 and given.workers % 8:
        parser.error(
            f"--workers must be 1 to 8 or a multiple of 8; got {given.workers}"
        )
    where = given.model, given.workers
    warnings.simplefilter("ignore", UserWarning)  # about convergence, not traffic
    bar = Console(stderr=True)
    rows = track(given.rows or ROWS, "compiling", console=bar, transient=True)
    try:
        results = {row: measure(row, *where) for row in rows}
    except (ValueError, planning.CompileError) as error:
        parser.exit(1, f"{error}\n")
    for row in results if given.top else ():
        step = "quietest" if given.between else "busiest"
        print(profile(row, *where, step, given.top))
    print(columns(cells(results), "<>>>"))
    print(
        f"{parameters(given.model):,} float32 parameters, {given.workers} H100s, jax "
        f"{jax.__version__}; counted, not run. AdamW alone needs 28 bytes."
    )
    if not given.rows and where == ("leaf", 8):
        RESULT.write_text(json.dumps(results, indent=1) + "\n", "utf-8")
        PAGE.write_text(with_table(PAGE.read_text("utf-8"), results), "utf-8")


if __name__ == "__main__":
    main()
