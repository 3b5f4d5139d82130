"""Tables of ``bagua-jax list``: all names that a config can use."""

import inspect
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import aggregators, compressors, topologies
from bagua_jax._internal import baselines
from bagua_jax.compressors import Compressor
from bagua_jax.experiments import tasks
from bagua_jax.experiments._advice.catalog import stored_lists, survey
from bagua_jax.experiments._setup import by_speed, catalog, optimizers
from bagua_jax.topologies import Topology


class Listed(NamedTuple):
    """A row of ``bagua-jax list``."""

    name: str
    summary: str
    facts: tuple[str, ...] = ()


class Kind(NamedTuple):
    """A table of ``bagua-jax list``: its rows, and headers of the extra columns."""

    rows: Callable[[], list[Listed]]
    facts: tuple[str, ...] = ()
    caption: str = ""


def _doc_summary(thing: Any) -> str:
    line = (inspect.getdoc(thing) or "").partition("\n")[0]
    # Remove formulas from the summary; `bagua-jax list NAME` shows them.
    return re.sub(r":? :math:`[^`]*`", "", line)


def _compressor_rows() -> list[Listed]:
    rows = []
    for name, factory in compressors.REGISTRY.items():
        made = catalog.compressor("cast(bfloat16)" if name == "cast" else name)
        vector = jax.ShapeDtypeStruct((_VECTOR_LENGTH,), jnp.float32)
        sent = made.facts.payload_bytes(vector) / _VECTOR_LENGTH
        rows.append(
            Listed(name, _doc_summary(factory), (f"{sent:.3g}", _format_bound(made)))
        )
    return [*rows, Listed("by_speed", _doc_summary(by_speed.by_speed), ("", ""))]


def _format_bound(made: Compressor | Topology) -> str:
    if isinstance(made, Topology):
        return f"ρ {made.contraction:.3g}"
    facts = made.facts
    for symbol, bound in (("ω", facts.omega), ("δ", facts.delta)):
        if bound is not None:
            value = bound(_VECTOR_LENGTH)
            return f"{symbol} {value:.3g}" if value >= 0 else f"{symbol} ≤ 0"
    return "none known"


def _topology_rows() -> list[Listed]:
    return [
        Listed(
            name,
            _doc_summary(factory),
            (f"{4 * factory(_WORKERS).messages:.3g}", _format_bound(factory(_WORKERS))),
        )
        for name, factory in topologies.REGISTRY.items()
    ]


def _algorithm_rows() -> list[Listed]:
    counted, rows = survey.read(), []
    for name, row in survey.FIRST.items():
        numbers = counted.get(survey.label(row))
        sent = (
            f"{numbers['bytes_per_worker'] / numbers['parameters']:.3g}"
            if numbers
            else "?"
        )
        rows.append(
            Listed(name, _doc_summary(row.entry.factory), (sent, _list_constants(row)))
        )
    return rows


def _list_constants(row: survey.Surveyed) -> str:
    """Return the constants of a configuration's compressor, graph and periods."""
    defaults = {k: p.default for k, p in catalog.parameters(row.algorithm).items()}
    arguments = defaults | dict(row.options)
    made = []
    if isinstance(arguments.get("compressor"), str | Compressor):
        value = arguments["compressor"]
        made.append(catalog.compressor(value) if isinstance(value, str) else value)
    if isinstance(arguments.get("topology"), str):
        made.append(catalog.topology(arguments["topology"], _WORKERS))
    steps = {
        symbol: arguments[name]
        for name, symbol in (("local_steps", "H"), ("staleness", "τ"))
        if isinstance(arguments.get(name), int) and arguments[name]
    }
    parts = [_format_bound(thing) for thing in made]
    parts += [f"{symbol} {value}" for symbol, value in steps.items()]
    return ", ".join(parts)


def _baseline_rows() -> list[Listed]:
    leads = {True: "Write", False: "Not built in; the nearest is"}
    return [
        Listed(x.name, f"{leads[x.is_built_in]} {x.line}") for x in baselines.IN_CONFIGS
    ]


def _summary_rows(registry: Mapping[str, Any]) -> list[Listed]:
    return [Listed(name, _doc_summary(thing)) for name, thing in registry.items()]


_VECTOR_LENGTH, _WORKERS = 2**20, 8
LISTS = {
    "algorithms": Kind(
        _algorithm_rows,
        ("B/param", "constants"),
        "B/param: bytes that each of 8 workers sends per parameter and step, counted "
        "in the compiled program for a model with 25.6 million parameters "
        "(docs/algorithms.md, first configuration). ω: relative variance of its "
        "compressor; δ: share of the squared norm that it keeps at least; ρ: share of "
        "the disagreement that gossip leaves per step; "
        "H: steps between exchanges; τ: staleness.",
    ),
    "baselines": Kind(_baseline_rows, caption=baselines.IN_COMMON),
    "compressors": Kind(
        _compressor_rows,
        ("B/param", "constant"),
        "With default arguments, for a float32 vector of 2^20 elements. ω: unbiased, "
        "E|C(x) - x|² <= ω|x|². δ: E|C(x) - x|² <= (1 - δ)|x|², no contraction if "
        "δ ≤ 0.",
    ),
    "topologies": Kind(
        _topology_rows,
        ("B/param", "constant"),
        "For 8 workers, float32. ρ: factor by which a step shrinks the distance to "
        "consensus, as the geometric mean over a period; 0 means exact consensus after "
        "one period.",
    ),
    "aggregators": Kind(
        lambda: _summary_rows(aggregators.REGISTRY),
        caption="An algorithm's argument `aggregator` replaces the workers' mean.",
    ),
    "tasks": Kind(
        lambda: _summary_rows(tasks.TASKS),
        caption="For your own data and model, write `task: FILE.csv` or "
        "`task: MODULE:FUNCTION`: see docs/own_task.md, or "
        "`python -m pydoc bagua_jax.experiments.tasks`.",
    ),
    "optimizers": Kind(
        lambda: _summary_rows(optimizers.OPTIMIZERS),
        caption=f"As of optax {optax.__version__}. Those of a newer optax work too.",
    ),
    "schedules": Kind(
        lambda: _summary_rows(optimizers.SCHEDULES),
        caption="For learning rates; optax:NAME names a schedule of optax.",
    ),
    "configs": Kind(lambda: [Listed(*row) for row in stored_lists.claims().items()]),
}


def describe(what: str) -> list[Listed]:
    """List everything of one kind, with a summary and facts.

    Args:
        what: a key of ``LISTS``.

    Example:
        >>> [row.name for row in describe("topologies")][:2]
        ['ring', 'complete']
    """
    return LISTS[what].rows()


def compute() -> dict[str, dict[str, Any]]:
    """Compute all tables, in the format that :func:`.stored_lists.read` returns."""
    return {
        name: {
            "facts": [*kind.facts],
            "caption": kind.caption,
            "rows": {row.name: [*row.facts, row.summary] for row in kind.rows()},
        }
        for name, kind in LISTS.items()
    }


if __name__ == "__main__":
    stored_lists.write(compute())
