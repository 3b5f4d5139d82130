"""Find the parts of a worker's program that can run without the other workers.

A *phase* is a stretch of equations. Phases that need all workers, because they
communicate, alternate with phases that need none. :mod:`.simulating` decides what
runs in turn; this module only knows the order of equations, and the arrays between.
"""

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms, sizes

Equations = list[Any]
_EFFECTS = object()  # an equation with effects reads and writes it, so they keep order


def split(
    equations: Equations,
    needs_all: Callable[[Any], bool],
    is_model: Callable[[Any], bool],
) -> list[Equations]:
    """Order equations so that as few collectives as possible interrupt the model.

    A mean of the loss, for example, moves from the middle of a gradient to its end.

    Args:
        equations: those of a jaxpr.
        needs_all: whether an equation needs all workers at once.
        is_model: whether one of the others belongs to the model.

    Returns:
        The phases. Those at odd positions have no equation that needs all workers, and
        the others have no more than what these equations wait for.
    """
    ready: dict[Any, int] = {}  # the first phase that can read a value
    phases: list[Equations] = []
    for eqn in equations:
        phase = max((ready.get(x, 0) for x in _reads(eqn)), default=0)
        if needs_all(eqn):
            phase += phase % 2
        elif is_model(eqn):
            phase += 1 - phase % 2
        ready.update(dict.fromkeys(_writes(eqn), phase))
        while len(phases) <= phase:
            phases += [[], []]
        phases[phase].append(eqn)
    place = {id(eqn): k for k, eqn in enumerate(equations)}
    for k in range(0, len(phases), 2):
        phases[k], others = _with_sources(phases[k], filter(needs_all, phases[k]))
        phases[k + 1] = sorted(others + phases[k + 1], key=lambda e: place[id(e)])
    return phases


def cut_out(
    phase: Equations, is_model: Callable[[Any], bool], read_later: set[Any]
) -> tuple[Equations, Equations]:
    """Divide a phase into the model and the equations that can follow it.

    The model ends where it leaves the fewest bytes to them. After a backward pass,
    these are the gradients.

    Args:
        phase: equations, of which at least one belongs to the model.
        is_model: whether an equation must be in the first part.
        read_later: the variables that are read after the phase.
    """
    places = [k for k, eqn in enumerate(phase) if is_model(eqn)]
    first = places[0]
    last_read = {x: k for k, eqn in enumerate(phase) for x in _reads(eqn)}
    last_read |= dict.fromkeys(read_later, len(phase))
    growth = [0] * (len(phase) + 1)
    for k, eqn in enumerate(phase[first:], first):
        for x in eqn.outvars:
            growth[k] += sizes.of_variable(x)
            growth[last_read.get(x, k)] -= sizes.of_variable(x)
    left = list(itertools.accumulate(growth))  # the bytes after each equation
    last = min(range(places[-1], len(phase)), key=left.__getitem__)
    return _with_sources(phase, phase[first : last + 1])


def variables(atoms: Sequence[Any]) -> list[Any]:
    """Leave out the literals."""
    return [x for x in atoms if not isinstance(x, Literal)]


def read_by(equations: Iterable[Any]) -> set[Any]:
    """Return the variables that some equations read."""
    return {x for eqn in equations for x in variables(eqn.invars)}


def inputs_of(equations: Equations) -> list[Any]:
    """Return the variables that some equations read, and that others have written."""
    written = {x for eqn in equations for x in eqn.outvars}
    read = (x for eqn in equations for x in variables(eqn.invars))
    return [x for x in dict.fromkeys(read) if x not in written]


def _with_sources(
    equations: Equations, chosen: Iterable[Any]
) -> tuple[Equations, Equations]:
    """Return the chosen equations with those that they wait for; and the others."""
    members = set(map(id, chosen))
    needed: set[Any] = set()
    for eqn in reversed(equations):
        if id(eqn) in members or not needed.isdisjoint(_writes(eqn)):
            members.add(id(eqn))
            needed.update(_reads(eqn))
    return (
        [eqn for eqn in equations if id(eqn) in members],
        [eqn for eqn in equations if id(eqn) not in members],
    )


def _reads(eqn: Any) -> list[Any]:
    return variables(eqn.invars) + [_EFFECTS] * forms.has_effects(eqn)


def _writes(eqn: Any) -> list[Any]:
    return [*eqn.outvars] + [_EFFECTS] * forms.has_effects(eqn)
