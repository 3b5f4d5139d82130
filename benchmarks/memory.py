"""Memory and memory traffic of a step of every algorithm, as XLA counts them.

``python -m benchmarks.memory`` compiles a step of each example of the registry for 8,
32 and 128 workers on CPU, without running it. The step runs the algorithm and its
optimizer, and updates a model of 60 MiB whose twelve leaves fill six buckets. Earlier
results are kept; pass ``--all`` or names of algorithms to compile again. Algorithms
that need more than 1.5 copies of the parameters are compiled with smaller buckets, too.

Writes benchmarks/results/memory.json, where all numbers are in copies of a worker's
parameters, and the page docs/algorithms.md:

- ``temporary``: memory besides arguments and results; ``of twelve``: the same with
  twelve buckets instead of six; ``donated``: memory besides the arguments if the state
  is donated.
- ``gathered``: payloads that a worker gathers. Those of two buckets are in memory at
  the same time.
- ``touched``: bytes that the step reads and writes. ``cost_analysis`` counts one
  iteration of each loop, so this includes both an exchange and a warm-up step.
- ``least``: the lower bound of ``touched``, if every argument is read once, every
  result is written once, and gathered payloads are written and read.

``quantized_gossip``, ``ecd_psgd``, ``deep_squeeze`` and ``diana`` decode several
messages of a bucket before they add them. ``relay_sgd``, ``delayed_choco`` and
``zero_one_adam`` join the leaves of three or four trees. With one leaf per bucket this
overhead almost disappears. Rare exchanges run in a loop, whose arguments stay in memory
while it runs.
"""

import argparse
import json
import math
from pathlib import Path

from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.experiments._setup import catalog
from experiments import algorithm_table

HOME = Path(__file__).parents[1]
RESULT = HOME / "benchmarks" / "results" / "memory.json"
PAGE = HOME / "docs" / "algorithms.md"
WORKERS = (8, 32, 128)
SHAPES = {f"layer{i:02}": (1280, 1024) for i in range(12)}
# An algorithm that needs more temporary memory than this, in copies of the parameters,
# is also compiled with small buckets.
MUCH = 1.5
SMALL = {"bucket_bytes": 5 * 2**20}  # one leaf per bucket


def measure(
    row: survey.Surveyed, workers: int, donate_argnums: tuple[int, ...] = ()
) -> dict[str, float]:
    """Compile a step; all numbers are in copies of the parameters."""
    import jax
    import jax.numpy as jnp

    from bagua_jax import Workers, wire

    size = 4 * sum(map(math.prod, SHAPES.values()))
    params = {k: jax.ShapeDtypeStruct(v, jnp.float32) for k, v in SHAPES.items()}
    place = Workers.devices(workers, devices=jax.devices("cpu"))
    step, args, specs = survey.program(row.algorithm, row.options, params, place)
    program = place.spmd(step, in_specs=specs, donate_argnums=donate_argnums)
    compiled = program.lower(*args).compile()
    memory = compiled.memory_analysis()
    own = memory.argument_size_in_bytes + memory.output_size_in_bytes
    gathers = [c for c in wire.count(compiled).collectives if c.kind == "all-gather"]
    received = sum(c.operand_bytes * c.group_size for c in gathers)
    return {
        "temporary": round(memory.temp_size_in_bytes / size, 3),
        "gathered": round(received / size, 3),
        "touched": round(compiled.cost_analysis()["bytes accessed"] / size, 2),
        "least": round((own + 2 * received) / size, 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--all", action="store_true", help="compile everything again")
    parser.add_argument("algorithms", nargs="*", help="compile only these, again")
    arguments = parser.parse_args()
    for name in arguments.algorithms:
        catalog.entry(name)  # raises if the algorithm is unknown

    import jax

    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", max(WORKERS))
    kept = json.loads(RESULT.read_text()) if RESULT.exists() else {}
    numbers = {name: kept.get(name, {}) for name in map(survey.label, survey.SURVEY)}
    chosen, again = arguments.algorithms, arguments.all or arguments.algorithms
    rows = [row for row in survey.SURVEY if not chosen or row.algorithm in chosen]
    for workers in sorted(WORKERS, key=(8, 128, 32).index):
        for row in rows:
            name = survey.label(row)
            known = {} if again else numbers[name].get(str(workers), {})
            found = known or measure(row, workers)
            is_much = workers == WORKERS[0] and found["temporary"] > MUCH
            if is_much and "of twelve" not in found:
                small = row._replace(options={**row.options, **SMALL})
                twelve = measure(small, workers)["temporary"]
                found = {**found, "of twelve": twelve}
            if workers == WORKERS[0] and "donated" not in found:
                donated = measure(row, workers, donate_argnums=(0,))["temporary"]
                found = {**found, "donated": donated}
            if found is not known:
                numbers[name][str(workers)] = found
                print(name, workers, found, flush=True)
                RESULT.write_text(json.dumps(numbers, indent=1) + "\n")
                algorithm_table.write_page(PAGE, RESULT.parent)


if __name__ == "__main__":
    main()
