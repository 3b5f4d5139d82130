"""Write the table of docs/gpu_traffic.md: GPU memory, and the bytes that are sent.

``python -m benchmarks.gpu_choice`` traces each algorithm for its state and its bytes,
and reads the compiled counts that ``benchmarks.gpu_traffic`` has stored.
"""

import functools
import re
import warnings

import jax

from bagua_jax import Workers, wire
from bagua_jax.experiments._advice import gpu_memory
from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.experiments._setup import catalog
from benchmarks import gpu_sizes, gpu_traffic

WORKERS = 64
LEAF = jax.ShapeDtypeStruct((4096, 4096), "float32")
PAGE = gpu_traffic.HOME / "docs" / "gpu_traffic.md"
HEAD = (
    "| with AdamW | GB per billion parameters | on 8 x 8 with `owners` | bytes sent |\n"
    "| --- | ---: | ---: | ---: |\n"
)


def state(name: str, options: dict, shape: tuple[int, ...]) -> float:
    """Count bytes per parameter of the parameters, AdamW and the algorithm."""
    make = functools.partial(catalog.relaxation, survey.run_of(name, options, shape[0]))
    own = gpu_memory.state_bytes(make, LEAF, shape) / LEAF.size
    return own + (4 if catalog.entry(name).is_optimizer else 12)


def sent(name: str, options: dict) -> float:
    """Count the bytes per parameter that a worker sends in a mean step."""
    place = Workers.abstract(WORKERS)
    step, args, specs = survey.program(name, options, LEAF, place)
    traced = place.spmd(step, in_specs=specs).trace(*args)
    lowered = traced.lower(lowering_platforms=("cpu",))
    return wire.intended(lowered).bytes_per_worker / LEAF.size


def line(row: str) -> str:
    """Return a row of the table."""
    name, options = gpu_traffic.arguments(row)
    compiled = gpu_sizes.stored()[row, "llama8b", WORKERS]
    if options.get("local_steps", 1) > 1:
        row = survey.label(survey.FIRST[name])
    memory = gpu_memory.with_owners(name, options, (8, 8))
    small = options | {"memory": memory} if memory else options
    states = state(name, options, (WORKERS,)), state(name, small, (8, 8))
    gigabytes = [f"{x + compiled['temporary']:.0f}" for x in states]
    cells = f"`{row}`", *gigabytes, f"{sent(name, options):.2f}"
    return f"| {' | '.join(cells)} |\n"


def main() -> None:
    warnings.simplefilter("ignore", UserWarning)  # about convergence
    table = HEAD + "".join(map(line, gpu_sizes.ROWS[1:]))
    page = PAGE.read_text("utf-8")
    page = re.sub(r"\| with AdamW \|.*\n(\|.*\n)*", table, page)
    PAGE.write_text(page, "utf-8")
    print(table, end="")


if __name__ == "__main__":
    main()
