"""Write docs/algorithms.md, and the numbers that ``bagua-jax list`` shows.

``python -m experiments.algorithm_table`` compiles the step of each algorithm for a
model with ResNet-50's 25,557,032 parameters and eight workers, and counts the
collectives. Numbers that exist already are kept. The page also has the stored results
of ``benchmarks.memory``, ``benchmarks.compile`` and ``benchmarks.growth``.
"""

import argparse
import json
import math
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from bagua_jax._internal.baselines import IN_COMMON, IN_CONFIGS, Baseline
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments._advice.catalog.survey import (
    SURVEY,
    WORKERS,
    Surveyed,
    label,
    measure,
    read,
)

_PAGE_PATH = Path("docs/algorithms.md")
_RESULTS = Path("benchmarks/results")


# --- costs, from the results of benchmarks --------------------------------------------


class Costs(NamedTuple):
    """Measured and counted costs of a configuration; NaN where there is no result."""

    memory: float = math.nan
    """Memory besides the arguments, in copies of the parameters."""
    compiling: float = math.nan
    """Compile time, relative to Adam on averaged gradients."""
    compiling_flattened: float = math.nan
    """Relative compile time when wrapped in :func:`bagua_jax.flattened`."""
    growth: float = math.nan
    """Bytes sent with 1,024 workers, relative to those with 8."""
    crossing: float = math.inf
    """Number of workers above which the algorithm sends more than an all-reduce."""
    seconds: float = math.nan
    """Predicted communication time with 1,024 workers."""


_KEY_8, _KEY_1024 = "8x32768", "1024x32768"  # workers x matrix width, in growth.json
_LEAVES = "300"  # leaves of the model in compile.json
ADAM = "optax.adam after lax.pmean"


def costs(results: Path = _RESULTS) -> dict[str, Costs]:
    """Read the costs of all configurations from the results of benchmarks.

    Args:
        results: folder with ``memory.json``, ``compile.json`` and ``growth.json``.
            Without these files there are no costs.

    Returns:
        Costs by :func:`label`.
    """

    def stored(name: str) -> dict[str, dict[str, Any]]:
        path = results / f"{name}.json"
        return json.loads(path.read_text("utf-8")) if path.exists() else {}

    memory, compiling, growth = map(stored, ("memory", "compile", "growth"))
    mean = growth.get("gradient_allreduce", {})

    def relative(name: str, how: str) -> float:
        own = compiling.get(name, {}).get(how, {}).get(_LEAVES)
        if not own:
            return math.nan
        # Divide by the compile time of Adam. Older results do not include it, so use
        # the separate entry ADAM for them.
        adam = own.get("adam") or compiling[ADAM]["effort"][_LEAVES]["seconds"]
        return own["seconds"] / adam

    found = {}
    for name in map(label, SURVEY):
        sent = growth.get(name, {})
        more: dict[str, float] = {}
        if {_KEY_8, _KEY_1024} <= sent.keys():
            first, last = (
                sent[at]["bytes"] / mean[at]["bytes"] for at in (_KEY_8, _KEY_1024)
            )
            more["growth"] = sent[_KEY_1024]["bytes"] / sent[_KEY_8]["bytes"]
            more["seconds"] = sent[_KEY_1024]["seconds"]
            # If the bytes grow faster than those of an all-reduce, model their ratio as
            # a power of the number of workers, and find where it equals 1.
            if last > 1.5 * first:
                power = math.log(last / first) / math.log(1024 / 8)
                more["crossing"] = 1024 * last ** (-1 / power)
        found[name] = Costs(
            memory.get(name, {}).get("8", {}).get("donated", math.nan),
            relative(name, "effort"),
            relative(name, "flat"),
            **more,
        )
    return found


# --- the page -------------------------------------------------------------------------

_PAGE = """\
# All algorithms

<!-- Written by `make tables`; do not edit it. -->

Each name below is a function of `bagua_jax.algorithms`, and an entry of a config's `algorithms`. One command explains it:

```text
$ bagua-jax list bytegrad
bytegrad, of algorithms
Replace each worker's gradient by the mean, exchanged in 8 bits.
...
position: before the optimizer
B/param: 1.86
...
```

{families}

With gossip and local steps, workers have different parameters. `bagua-jax list NAME` and the
docstring of each algorithm have its equations, communication, state, source, and differences
from the original. [Choose an algorithm](choose.md) says which suits which network.

## Baselines

{in_common}
`bagua-jax list QSGD` gives a method's paper, and any differences from it.

| method | in a config |
|---|---|
{baselines}

## What each one costs

Each row can be one line of a config file. All numbers come from compiled programs of one step,
the optimizer included:

- **MB sent** and **messages**: by one of {workers} workers per step, after any warm-up and
  averaged over the period of a schedule, for the shapes of ResNet-50 ({parameters:,} float32
  parameters in 161 leaves). The **share** is relative to the exact mean, which sends
  8d(n-1)/n bytes, {dense:.1f} MB.
- **Growth**: bytes with 1,024 workers, relative to those with 8.
- **Memory** is the temporary memory on CPUs, in copies of the parameters, if the state is donated
  (60 MiB in six buckets, {workers} workers). To see what fits on a GPU, use [`what-if`](gpu_traffic.md#what-fits).
- **Compile time** for 300 leaves, relative to `optax.adam` after `lax.pmean`; **flat** is the
  same with `bagua_jax.flattened`.

Memory and compile time are those of XLA for CPUs (AMD EPYC, 2 busy cores, jax 0.12.2).

| algorithm | MB sent | share | messages | growth | memory | compile time | flat |
|---|---:|---:|---:|---:|---:|---:|---:|
{rows}

## Other names and other libraries

Libraries in brackets implement a part of the algorithm. The list was made from their source code
and documentation; please report omissions. Tests compare each algorithm with its NumPy version
in `tests/oracles`.

| algorithm | known as | other libraries |
|---|---|---|
{names}

## More workers

![time, memory, bytes and messages over workers and parameters](figures/growth.png)

These gather a payload from every worker, so their traffic grows with the number of workers. That
of an all-reduce hardly does.

| algorithm | sends more than the exact mean from |
|---|---:|
{growing}

From 65,536 parameters on, an algorithm warns if it sends more than the exact mean. `plan="scatter_reduce"` and codecs whose
payloads can be summed do not grow. `compressed_mean` chooses its plan by the compressor alone, and
gathers payloads below half a bit per element. In a hierarchy only the number of nodes counts.

On Ethernet of 100 Gbit/s with one worker per node and 1,024 workers, communication is predicted
to take longer than that of the exact mean for {slower}. Codecs and compute are not included.

## Less memory

On CPUs, algorithms process two buckets at a time, so a larger model or a smaller `bucket_bytes` needs
proportionally less temporary memory. `diloco`, `edit`, `eager_diloco` and `async_model_average`
are exceptions: XLA joins all leaves of their exact mean into one message.
Smaller buckets do not help `scaffnew`, `slowmo` or `one_bit_lamb` either. Algorithms that gather
also keep the payloads of two buckets from all workers. GPUs exchange
[many buckets at once](gpu_traffic.md#how-programs-stay-small), in the order that XLA chooses.

## Faster compilation

Algorithms with six to ten state arrays per leaf compile slowly, because two passes of XLA take
time quadratic in the number of arguments. `flattened` keeps the state in a few buckets instead:

```python
import bagua_jax
from bagua_jax.algorithms import one_bit_adam

tx = bagua_jax.flattened(one_bit_adam(1e-3, axis_name="workers"), "workers")
```

It is for algorithms that do not depend on the borders of leaves; the others have no number under
"flat".

`python -m benchmarks.memory`, `benchmarks.compile` and `benchmarks.growth` measure what is missing
here, and keep more in `benchmarks/results/`: memory for 32 and 128 workers, bytes that a step reads
and writes, kernels and instructions per leaf, and costs of up to a billion parameters.
"""  # noqa: E501


def to_markdown(
    numbers: Mapping[str, Mapping[str, float]],
    rows: Sequence[Surveyed] = SURVEY,
    costs: Mapping[str, Costs] | None = None,
) -> str:
    """Return the text of docs/algorithms.md.

    Args:
        numbers: as :func:`measure` returns them, by :func:`label`. A configuration
            without numbers has a question mark.
        rows: the configurations.
        costs: as :func:`costs` returns them. Cells without a result are empty.
    """
    dense, known = numbers["gradient_allreduce"], costs or {}
    lines = []
    for row in rows:
        sent = ("?", "?", "?")
        if counted := numbers.get(label(row)):
            sent = (
                f"{counted['bytes_per_worker'] / 1e6:.3g}",
                f"{counted['bytes_per_worker'] / dense['bytes_per_worker']:.2%}",
                f"{counted['messages_per_worker']:.3g}",
            )
        own = known.get(label(row), Costs())
        cells = (
            _linked(label(row)),
            *sent,
            _format_cell(own.growth, ".3g"),
            _format_cell(own.memory, ".1f"),
            _format_cell(own.compiling, ".1f"),
            _format_cell(own.compiling_flattened, ".1f"),
        )
        lines.append(f"| {' | '.join(cells)} |")
    mean = known.get("gradient_allreduce", Costs())
    growing = sorted((own.crossing, name) for name, own in known.items())
    slower = [
        f"`{k}`" for k, own in known.items() if own.seconds > 1.001 * mean.seconds
    ]
    return _PAGE.format(
        families=families(rows),
        in_common=IN_COMMON,
        baselines="\n".join(map(_baseline_row, IN_CONFIGS)),
        workers=WORKERS,
        parameters=dense["parameters"],
        dense=dense["bytes_per_worker"] / 1e6,
        rows="\n".join(lines),
        names="\n".join(
            f"| {_linked(label(x))} | {x.known_as} | {x.peers} |" for x in rows
        ),
        growing="\n".join(
            f"| {_linked(name)} | {workers:,.0f} workers |"
            for workers, name in growing
            if workers < math.inf
        ),
        slower=", ".join(slower) or "none",
    )


def _baseline_row(x: Baseline) -> str:
    lead = "" if x.is_built_in else "not built in; the nearest is "
    return f"| {x.name} | {lead}`{x.line}` |"


def _linked(configuration: str) -> str:
    """Link a name to its file. Arguments get a line of their own, to save width."""
    name, _, options = configuration.partition("(")
    link = f"[`{name}`](../{REGISTRY[name].factory.__module__.replace('.', '/')}.py)"
    return f"{link}<br>({options}" if options else link


def _format_cell(number: float, form: str) -> str:
    return "" if math.isnan(number) else format(number, form)


def write_page(path: Path = _PAGE_PATH, results: Path = _RESULTS) -> None:
    """Write docs/algorithms.md from stored numbers."""
    path.write_text(to_markdown(read(), costs=costs(results)), "utf-8")


def families(rows: Sequence[Surveyed] = SURVEY) -> str:
    """Return the table of names by family.

    >>> families().splitlines()[2][:63]
    '| gradient side | [`adasum`](../bagua_jax/algorithms/adasum.py)'
    """
    places = {False: "gradient side", True: "local steps"}
    found: dict[str, list[str]] = {
        name: [] for name in ("gradient side", "optimizers", "gossip", "local steps")
    }
    for name in {row.algorithm for row in rows}:
        entry = REGISTRY[name]
        if entry.is_optimizer:
            found["optimizers"].append(name)
        elif entry.family == "gossip":
            found["gossip"].append(name)
        else:
            found[places[entry.own_params]].append(name)
    lines = [
        f"| {family} | {', '.join(map(_linked, sorted(names)))} |"
        for family, names in found.items()
    ]
    return "\n".join(("| family | names |", "|---|---|", *lines))


def main() -> int:
    """Count the traffic of configurations without stored numbers; write the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--page", type=Path, default=_PAGE_PATH)
    numbers = Path("bagua_jax/experiments/_advice/catalog/survey.json")
    parser.add_argument("--numbers", type=Path, default=numbers)
    parser.add_argument("--all", action="store_true", help="count everything again")
    parser.add_argument("algorithms", nargs="*", help="recount these algorithms")
    arguments = parser.parse_args()

    import jax
    from rich.console import Console
    from rich.progress import track

    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", WORKERS)
    kept = json.loads(arguments.numbers.read_text())
    numbers = {}
    for row in track(SURVEY, "compiling", console=Console(stderr=True)):
        name = label(row)
        again = arguments.all or row.algorithm in arguments.algorithms
        numbers[name] = measure(row) if again or name not in kept else kept[name]
    for path, text in (
        (arguments.numbers, json.dumps(numbers, indent=1) + "\n"),
        (arguments.page, to_markdown(numbers, costs=costs())),
    ):
        path.write_text(text, "utf-8")
        print(path)
    return 0


if __name__ == "__main__":
    sys.exit(main())
