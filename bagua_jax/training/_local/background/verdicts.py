"""Tell all processes in the same call that an exchange was skipped.

A step must not wait for an exchange in the background before it needs the result. And a
process that stops earlier than the others would leave them waiting in a later exchange.
So a verdict is read in the first step that needs a result of its exchange.
"""

from typing import NamedTuple

import jax

from bagua_jax.training._local.background.graph import DEVICE, Value
from bagua_jax.training._local.background.plan import Plan


class Verdict(NamedTuple):
    """The workers whose parameters were not finite when an exchange began.

    Attributes:
        call: the call in which it began.
        failed: [n] bool, in all processes.
    """

    call: int
    failed: jax.Array


class Verdicts:
    """The verdicts that no step has needed yet."""

    def __init__(self) -> None:
        self._pending: list[Verdict] = []
        self._written: dict[Value, int] = {}  # the call of the last writing exchange

    def add(self, verdict: Verdict) -> None:
        """Take the verdict of an exchange that has begun."""
        self._pending.append(verdict)

    def needed(self, plan: Plan, call: int, is_in_background: bool) -> list[Verdict]:
        """Follow a step, and return the verdicts of the exchanges that it waits for."""
        if not self._pending:
            return []
        last = -1 if is_in_background else call
        before = dict(self._written)
        for program in plan.programs:
            calls = [before.get(x, -1) for x in program.sources]
            if program is plan.exchange:
                calls.append(call)
                self._written |= dict.fromkeys(program.targets, call)
            if any(x.reads == DEVICE for x in program.targets):
                last = max([last, *calls])
        self._written |= {x: before.get(y, -1) for x, y in plan.renamed.items()}
        found = [x for x in self._pending if x.call <= last]
        self._pending = self._pending[len(found) :]
        return found
