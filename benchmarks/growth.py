"""How the costs of a step grow with the workers and the model, for every algorithm.

``python -m benchmarks.growth`` builds a step for each row of docs/algorithms.md. The
step runs the algorithm and its optimizer, and updates a model that is one square
matrix. It is lowered for 8 to 1,024 workers and for up to a billion parameters, to
count the bytes that it sends and to predict the time on a network. For some of these
sizes it is also compiled, to measure its temporary memory. Nothing runs. Every number
is saved at once, and the next call continues from there; pass ``--all`` or names of
algorithms to start again.

Writes benchmarks/results/growth.json, the page docs/algorithms.md and its figure, and
exits with status 1 if an algorithm's costs grow faster than the formula in its tests.
Bytes may always grow linearly with the number of parameters N. Temporary memory may
grow no faster than the gathered payloads. An index into a vector of more than 65,536
elements takes 32 bits instead of 16, which the formulas include.
"""

import argparse
import dataclasses
import importlib
import inspect
import json
import math
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from bagua_jax.entries import Contract
from bagua_jax.experiments._advice.catalog import survey
from bagua_jax.experiments._setup import catalog
from experiments import algorithm_table

HOME = Path(__file__).parents[1]
RESULT = HOME / "benchmarks" / "results" / "growth.json"
PAGE = HOME / "docs" / "algorithms.md"
FIGURE = HOME / "docs" / "figures" / "growth.png"

WORKERS = (8, 32, 128, 512, 1024)
# Widths of the matrix: 0.26, 17 and 1,074 million parameters.
WIDTHS = (512, 4096, 32768)
FEW, MANY, SMALL, LARGE = WORKERS[0], WORKERS[-1], WIDTHS[0], WIDTHS[-1]
NETWORK = "100gbit"
# The results of benchmarks.memory.
MEMORY = HOME / "benchmarks" / "results" / "memory.json"
# The numbers of workers, and the bytes of the model, in benchmarks.memory.
MODEL = 60 * 2**20
SLACK = 0.05  # tolerance of an exponent, for padding, headers and (n - 1) / n

Found = dict[str, dict[str, float]]  # keyed by "{workers}x{width}"


def at(workers: int, width: int) -> str:
    """Return the key of a number of workers and a width in the results."""
    return f"{workers}x{width}"


# --- measuring ------------------------------------------------------------------------


def program(row: survey.Surveyed, place: Any, width: int) -> tuple[Any, tuple]:
    """Return the jitted step of a model that is one matrix, and its arguments."""
    import jax
    import jax.numpy as jnp

    params = {"matrix": jax.ShapeDtypeStruct((width, width), jnp.float32)}
    step, args, specs = survey.program(row.algorithm, row.options, params, place)
    return place.spmd(step, in_specs=specs), args


def count(row: survey.Surveyed, workers: int, width: int) -> dict[str, float]:
    """Count what a worker sends on a step, and predict how long that takes."""
    from bagua_jax import Workers, network, wire

    step, args = program(row, Workers.abstract(workers), width)
    lowered = step.trace(*args).lower(lowering_platforms=("cpu",))
    sent = wire.intended(lowered)
    # Use the links alone: NCCL's sockets would not fill them.
    links = dataclasses.replace(network.preset(NETWORK, workers), nccl=None)
    time = network.communication_time(sent, links)
    return {
        "bytes": sent.bytes_per_worker,
        "messages": sent.messages_per_worker,
        "seconds": time.seconds,
    }


def compile_memory(row: survey.Surveyed, workers: int, width: int) -> dict[str, float]:
    """Compile a step; return the bytes it needs besides arguments and results."""
    import jax

    from bagua_jax import Workers

    place = Workers.devices(workers, devices=jax.devices("cpu"))
    step, args = program(row, place, width)
    memory = step.lower(*args).compile().memory_analysis()
    return {"temporary": memory.temp_size_in_bytes}


def tasks() -> Iterator[tuple[Callable[..., dict[str, float]], str, int, int]]:
    """Yield (function, result key, workers, width) to measure, extreme sizes first."""
    for workers in (FEW, MANY, *WORKERS[1:-1]):
        yield count, "seconds", workers, LARGE
        if workers == MANY:
            yield count, "seconds", FEW, SMALL
    for width in WIDTHS[1:-1]:
        yield count, "seconds", FEW, width
    for width in (SMALL, LARGE):
        yield compile_memory, "temporary", FEW, width


def measure(numbers: dict[str, Found], save: Callable[[], object]) -> None:
    """Run the measurements that are missing in ``numbers``, and save each one."""
    from rich.console import Console
    from rich.progress import track

    rows = {survey.label(row): row for row in survey.SURVEY}
    missing = [
        (measured, name, workers, width)
        for measured, mark, workers, width in tasks()
        for name in rows
        if mark not in numbers[name].get(at(workers, width), {})
    ]
    for measured, name, workers, width in track(
        missing, "lowering and compiling", console=Console(stderr=True)
    ):
        place = numbers[name].setdefault(at(workers, width), {})
        place.update(measured(rows[name], workers, width))
        save()


# --- measured against expected growth -------------------------------------------------


def exponent(first: float, last: float, grown: float) -> float:
    """Return p where last = first * grown^p; return 0 if either value is 0."""
    return math.log(last / first) / math.log(grown) if first and last else 0.0


def stated(row: survey.Surveyed) -> Contract:
    """Return the tested contract with the same communication pattern as a row.

    The plan or the topology determines the pattern. If no contract has the plan and
    topology of the row's example, the algorithm's first contract is used. A name for a
    setting, such as ``ef_sgd``, takes the first contract of its general algorithm.
    """
    parameters = inspect.signature(row.entry.factory).parameters

    def routes(options: Mapping[str, Any]) -> list[Any]:
        usual = {name: p.default for name, p in parameters.items()}
        return [(usual | dict(options)).get(name) for name in ("plan", "topology")]

    sys.path.append(str(HOME / "tests"))
    rows = importlib.import_module("table").ROWS
    contracts = [Contract(*r[1:]) for r in rows if r.algorithm == row.oracle]
    if row.oracle != row.algorithm:  # its plan is fixed, so it has no such argument
        return contracts[0]
    alike = [c for c in contracts if routes(c.options) == routes(row.options)]
    return (alike or contracts)[0]


class Growth(NamedTuple):
    """Exponents p of an algorithm's costs, such as bytes ~ n^p for n workers."""

    bytes: float  # exponent of bytes in the number of workers n
    messages: float
    stated_bytes: float  # the same exponents, from the tests' formulas
    stated_messages: float
    with_model: float  # exponent of bytes in the number of parameters N
    stated_with_model: float

    @property
    def unstated(self) -> list[str]:
        """Name the costs that grow faster than the tests' formula.

        Some formulas hold only for one model size. Therefore bytes may always grow
        linearly with N.
        """
        faster = {
            "bytes with n": self.bytes - self.stated_bytes,
            "messages with n": self.messages - self.stated_messages,
            "bytes with N": self.with_model - max(1, self.stated_with_model),
        }
        return [what for what, excess in faster.items() if excess > SLACK]


def grown(row: survey.Surveyed, found: Found) -> Growth:
    """Fit the exponents of one algorithm from its smallest and largest sizes."""
    few, many = found[at(FEW, LARGE)], found[at(MANY, LARGE)]
    small = found[at(FEW, SMALL)]["bytes"]
    formula = stated(row).sends
    first, last = formula(FEW, (LARGE**2,)), formula(MANY, (LARGE**2,))
    light, _ = formula(FEW, (SMALL**2,))
    return Growth(
        exponent(few["bytes"], many["bytes"], MANY / FEW),
        exponent(few["messages"], many["messages"], MANY / FEW),
        exponent(first[0], last[0], MANY / FEW),
        exponent(first[1], last[1], MANY / FEW),
        exponent(small, few["bytes"], (LARGE / SMALL) ** 2),
        exponent(light, first[0], (LARGE / SMALL) ** 2),
    )


def memory_unstated(memory: Found) -> bool:
    """Return whether memory grows by more than the payloads that workers gather.

    Args:
        memory: the results of :mod:`benchmarks.memory` for one row, keyed by the number
            of workers.
    """
    few, many = memory[min(memory, key=int)], memory[max(memory, key=int)]
    grown = many["temporary"] - few["temporary"]
    return grown > many["gathered"] - few["gathered"] + SLACK


def faults(numbers: Mapping[str, Found], memory: Mapping[str, Found]) -> list[str]:
    """Return one line per algorithm whose costs grow faster than expected."""
    lines = []
    for row in survey.SURVEY:
        name = survey.label(row)
        what = grown(row, numbers[name]).unstated
        if memory.get(name) and memory_unstated(memory[name]):
            what.append("temporary memory with n")
        lines += [f"`{name}`: {', '.join(what)}"] * bool(what)
    return lines


# --- the figure -----------------------------------------------------------------------


def draw(numbers: Mapping[str, Found], memory: Mapping[str, Found]) -> None:
    """Plot every algorithm's costs, coloured by family; all-reduce is black."""
    from bagua_jax.experiments import studies
    from bagua_jax.experiments._reports.drawing.figures import drawing

    places = [
        ("workers n", WORKERS, [at(n, LARGE) for n in WORKERS]),
        ("parameters N", [w**2 for w in WIDTHS], [at(FEW, w) for w in WIDTHS]),
    ]
    costs = {
        "seconds": "predicted seconds",
        "temporary": "temporary memory, bytes",
        "bytes": "bytes sent",
        "messages": "messages",
    }
    colours = {"mean": "C1", "gossip": "C2", "local steps": "C3"}
    with drawing() as plt:
        figure, panels = plt.subplots(2, 4, figsize=(14, 7))
        for (label, ticks, keys), line in zip(places, panels, strict=True):
            for (cost, title), axes in zip(costs.items(), line, strict=True):
                for row in survey.SURVEY:
                    name = survey.label(row)
                    if cost == "temporary" and label == "workers n":
                        own = memory.get(name, {})
                        points = [(int(n), MODEL * x[cost]) for n, x in own.items()]
                    else:
                        found = numbers[name]
                        points = [
                            (x, found[key][cost])
                            for x, key in zip(ticks, keys, strict=True)
                            if cost in found.get(key, {})
                        ]
                    is_mean = name == "gradient_allreduce"
                    axes.loglog(
                        *zip(*sorted(points), strict=True) if points else ([], []),
                        color="black" if is_mean else colours[row.entry.family],
                        linestyle="-",
                        linewidth=2.5 if is_mean else 0.9,
                        alpha=1 if is_mean else 0.6,
                        marker="." if len(points) == 1 else None,
                        zorder=3 if is_mean else 2,
                    )
                axes.set(xlabel=label, title=title)
                if not any(len(line.get_xdata()) for line in axes.get_lines()):
                    axes.set_axis_off()
                    where = {"transform": axes.transAxes, "ha": "center"}
                    axes.text(0.5, 0.5, "not compiled yet", **where)
        handles = [plt.Line2D([], [], color="black", linewidth=2.5)]
        handles += [plt.Line2D([], [], color=colour) for colour in colours.values()]
        names = ["the exact mean", "means on every step", "gossip", "local steps"]
        figure.legend(handles, names, loc="outside lower center", ncols=4)
        studies.write(figure, FIGURE)


def main() -> int:
    """Run missing measurements, write the page, and list costs that grow too fast."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--all", action="store_true", help="measure everything again")
    parser.add_argument(
        "--page-only", action="store_true", help="use the saved results only"
    )
    parser.add_argument("algorithms", nargs="*", help="measure these again")
    arguments = parser.parse_args()
    for name in arguments.algorithms:
        catalog.entry(name)  # raises if the algorithm is unknown

    import jax

    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", FEW)
    kept = json.loads(RESULT.read_text()) if RESULT.exists() else {}
    again = {row.algorithm for row in survey.SURVEY} if arguments.all else ()
    again = {*again, *arguments.algorithms}
    numbers: dict[str, Found] = {
        name: {} if row.algorithm in again else kept.get(name, {})
        for row in survey.SURVEY
        for name in [survey.label(row)]
    }
    if not arguments.page_only:
        measure(
            numbers, lambda: RESULT.write_text(json.dumps(numbers, indent=1) + "\n")
        )
    memory = json.loads(MEMORY.read_text())
    algorithm_table.write_page(PAGE, RESULT.parent)
    draw(numbers, memory)
    print(PAGE, FIGURE, sep="\n")
    named = faults(numbers, memory)
    print(*(named or ["Nothing grows faster than it must."]), sep="\n")
    return min(1, len(named))


if __name__ == "__main__":
    sys.exit(main())
