"""Compile time of a step of every algorithm, against Adam on averaged gradients.

``python -m benchmarks.compile`` compiles a step for eight workers with XLA:CPU, for
every example of the registry. It counts how many instructions and kernels each
additional parameter leaf adds. ``--leaves 100 300 1000`` also measures CPU time and
memory, each in a separate process, with the state per leaf and in buckets
(`bagua_jax.flattened`). Earlier results are kept; pass ``--all`` or names of algorithms
to measure again.

Compile time is proportional to the instructions. Kernels are compiled to machine code,
about 30 ms each, and identical kernels are compiled once. If each additional leaf adds
new kernels, a thousand identical layers are compiled one by one. The goal is at most
three times the time of Adam.

Writes benchmarks/results/compile.json and the page docs/algorithms.md.
"""

import argparse
import itertools
import json
import multiprocessing
import re
import resource
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import bagua_jax
from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.experiments._setup import catalog
from experiments import algorithm_table

HOME = Path(__file__).parents[1]
RESULT = HOME / "benchmarks" / "results" / "compile.json"
PAGE = HOME / "docs" / "algorithms.md"
WORKERS = 8
ADAM = algorithm_table.ADAM
ROWS = {survey.label(row): row for row in survey.SURVEY}
# Two numbers of leaves; the difference gives the cost per leaf. With fewer, XLA's
# fusions and the method of top-k still change with the size of a bucket.
FEW, MORE = 32, 44


class Size(NamedTuple):
    """How large an optimized program is."""

    instructions: int
    kernels: int  # distinct kernels that are compiled to machine code


def program(
    name: str, leaves: int, wrap: Callable[..., Any] | None = None
) -> tuple[Any, tuple[Any, ...]]:
    """Return an algorithm's step and its arguments, for leaves [64, 64] and [64]."""
    import jax
    import jax.numpy as jnp
    import optax

    from bagua_jax import Workers

    shapes = [(64,) if k % 2 else (64, 64) for k in range(leaves)]
    params = {
        f"leaf{k:04}": jax.ShapeDtypeStruct(shape, jnp.float32)
        for k, shape in enumerate(shapes)
    }
    place = Workers.devices(WORKERS, devices=jax.devices("cpu"))
    if name != ADAM:
        row = ROWS[name]
        step, args, specs = survey.program(
            row.algorithm, row.options, params, place, wrap
        )
        return place.spmd(step, in_specs=specs), args

    adam = optax.adam(1e-3)

    def by_hand(state, grads):
        params, opt_state = state
        mean = jax.tree.map(lambda g: jax.lax.pmean(g, place.axis_name), grads)
        updates, opt_state = adam.update(mean, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    grads = {
        key: jax.ShapeDtypeStruct((WORKERS, *x.shape), x.dtype)
        for key, x in params.items()
    }
    state = params, jax.eval_shape(adam.init, params)
    specs = jax.tree.map(lambda x: jax.P(), state), place.spec
    return place.spmd(by_hand, in_specs=specs), (state, grads)


def size(text: str) -> Size:
    """Count the instructions and distinct kernels in an optimized HLO text."""
    found = re.findall(r"^%(\S+) \(.*?\{$(.*?)^\}", text, re.M | re.S)
    bodies = {name: _without_names(body) for name, body in found}
    fused = re.findall(r" fusion\(.*?kind=k(?!Custom).*?calls=%([\w.-]+)", text)
    return Size(text.count(" = "), len({bodies[name] for name in fused}))


def _without_names(body: str) -> str:
    """Replace instruction names by numbers, in the order in which they appear."""
    names: dict[str, str] = {}
    body = re.sub(r", metadata=\{[^}]*\}", "", body)
    return re.sub(r"%[\w.-]+", lambda m: names.setdefault(m[0], str(len(names))), body)


def count(name: str, leaves: int) -> Size:
    """Return the size of an algorithm's step with this many leaves; compile quickly."""
    quick = {"xla_backend_optimization_level": 0}
    step, args = program(name, leaves)
    compiled = step.lower(*args).compile(compiler_options=quick)
    return size(compiled.as_text())


def growth(name: str) -> dict[str, float]:
    """Return the instructions and kernels that one more leaf of a known shape adds."""
    few, more = count(name, FEW), count(name, MORE)
    each = ((b - a) / (MORE - FEW) for a, b in zip(few, more, strict=True))
    instructions, kernels = (round(number, 2) for number in each)
    return {"instructions": instructions, "kernels": kernels, "first": few.kernels}


def effort(name: str, leaves: int, flat: bool) -> dict[str, float]:
    """Return CPU seconds and MiB of tracing, lowering and compiling a step.

    Adam's compile time is measured right afterwards for comparison, because a shared
    machine is sometimes a third slower than usual.
    """
    first, args = program(ADAM, 2)
    first.lower(*args).compile()  # warm up, so that no setup is timed

    def seconds(step, args) -> float:
        started = time.process_time()
        step.lower(*args).compile()
        return round(time.process_time() - started, 2)

    step, args = program(name, leaves, bagua_jax.flattened if flat else None)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    own = seconds(step, args)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    return {
        "seconds": own,
        "adam": seconds(*program(ADAM, leaves)),
        "MiB": round(peak / 1024, 1),
    }


def _on_cpu() -> None:
    import jax

    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", WORKERS)
    jax.config.update("jax_enable_compilation_cache", False)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--all", action="store_true", help="measure everything again")
    parser.add_argument(
        "--leaves", nargs="*", default=[], help="also time these numbers of leaves"
    )
    parser.add_argument(
        "--flat", action="store_true", help="time only with the state in buckets"
    )
    parser.add_argument("algorithms", nargs="*", help="measure these again")
    arguments = parser.parse_args()
    for name in arguments.algorithms:
        catalog.entry(name)  # raises if the algorithm is unknown
    kept = json.loads(RESULT.read_text()) if RESULT.exists() else {}
    numbers = {}
    for name in (ADAM, *ROWS):
        again = name in ROWS and ROWS[name].algorithm in arguments.algorithms
        nothing = {"growth": {}, "effort": {}, "flat": {}}
        is_kept = name in kept and not (again or arguments.all)
        numbers[name] = kept[name] if is_kept else nothing

    fork = multiprocessing.get_context("fork")
    for name, row in numbers.items():
        ways = {}
        if name == ADAM or not arguments.flat:
            ways["effort"] = False
        if name != ADAM and not ROWS[name].entry.by_leaf:
            ways["flat"] = True
        with fork.Pool(1, _on_cpu, maxtasksperchild=1) as alone:
            if "kernels" not in row["growth"]:
                row["growth"] = alone.apply(growth, (name,))
            for n, (how, flat) in itertools.product(arguments.leaves, ways.items()):
                if n not in row[how]:
                    row[how][n] = alone.apply(effort, (name, int(n), flat))
        print(name, row, flush=True)
        RESULT.write_text(json.dumps(numbers, indent=1) + "\n")
        algorithm_table.write_page(PAGE, RESULT.parent)


if __name__ == "__main__":
    main()
