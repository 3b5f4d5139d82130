"""Find the collectives of a jaxpr."""

from collections.abc import Sequence
from typing import Any

from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import kinds
from bagua_jax._internal.jaxprs.forms import (
    Cond,
    While,
    all_equations,
    axes_of,
    called,
    nested,
)
from bagua_jax._internal.replication import varying_axes


def exchanges(jaxpr: Any, axes: Sequence[str]) -> bool:
    """Return whether a jaxpr has a collective over the workers."""
    return any(
        is_collective(eqn, axes) or any(exchanges(inner, axes) for inner in called(eqn))
        for eqn in jaxpr.eqns
    )


def exchanges_over_all(jaxpr: Any, axes: Sequence[str]) -> bool:
    """Return whether one collective spans all these axes, and is not a sum."""
    return any(
        all(is_collective(eqn, [axis]) for axis in axes)
        for eqn in all_equations(jaxpr)
        if eqn.primitive.name not in kinds.PSUMS
    )


def exchanges_on_own_condition(jaxpr: Any, axes: Sequence[str]) -> bool:
    """Return whether a collective is in a branch whose condition is typed varying."""
    for eqn in jaxpr.eqns:
        bodies = [inner for inner in called(eqn) if exchanges(inner, axes)]
        if bodies and _has_own_condition(eqn, axes):
            return True
        if any(exchanges_on_own_condition(inner, axes) for inner in bodies):
            return True
    return False


def branches_on_own_condition(jaxpr: Any, axes: Sequence[str]) -> bool:
    """Return whether any branch or loop has a condition that is typed varying."""
    return any(_has_own_condition(eqn, axes) for eqn in all_equations(jaxpr))


def _has_own_condition(eqn: Any, axes: Sequence[str]) -> bool:
    match form := nested(eqn):
        case Cond():
            conditions = eqn.invars[:1]
        case While():
            conditions = form.test.jaxpr.outvars
        case _:
            conditions = []
    return any(varying_axes(x.aval) & {*axes} for x in conditions)


def pointless_collective(
    jaxpr: Any, suspects: Sequence[bool], axes: Sequence[str]
) -> str | None:
    """Find a collective over values that are equal on all workers.

    The inputs of the jaxpr are equal on all workers, so a value can differ between
    workers only if it depends on ``axis_index``.

    Args:
        jaxpr: a per-worker jaxpr from ``jax.make_jaxpr``.
        suspects: for each input, whether to report collectives over values that depend
            on it.
        axes: names of the workers' axes.

    Returns:
        The name of the first such collective's primitive, or ``None``.
    """
    found: list[str] = []

    def walk(jaxpr, inputs):
        # Map each value to two flags: whether it differs between workers, and whether
        # it depends on an input that `suspects` marks.
        known = dict(zip(jaxpr.invars, inputs, strict=True))
        for eqn in jaxpr.eqns:
            reads = [
                (False, False) if isinstance(v, Literal) else known.get(v, (False,) * 2)
                for v in eqn.invars
            ]
            differs = any(d for d, _ in reads)
            suspect = any(s for _, s in reads)
            name = eqn.primitive.name
            if name == "axis_index":
                differs = True
            elif is_collective(eqn, axes):
                if suspect and not differs:
                    found.append(name)
            for inner in called(eqn):
                # In loops and branches any value may depend on any input.
                one_by_one = len(inner.invars) == len(reads) and not differs
                merged = [(differs, suspect)] * len(inner.invars)
                walked = walk(inner, reads if one_by_one else merged)
                differs = differs or any(d for d, _ in walked)
                suspect = suspect or any(s for _, s in walked)
            known.update(dict.fromkeys(eqn.outvars, (differs, suspect)))
        return [
            (False, False) if isinstance(v, Literal) else known.get(v, (False,) * 2)
            for v in jaxpr.outvars
        ]

    walk(jaxpr, [(False, bool(s)) for s in suspects])
    return found[0] if found else None


def is_collective(eqn: Any, axes: Sequence[str]) -> bool:
    """Return whether an operation communicates over one of these axes."""
    is_silent = eqn.primitive.name in kinds.SILENT
    return not is_silent and not set(axes).isdisjoint(axes_of(eqn))
