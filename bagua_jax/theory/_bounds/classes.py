"""Replace the compressors of a transform by their classes, which their facts state."""

import functools
from collections.abc import Callable
from typing import Any

import jax

from bagua_jax.compressors import Compressor, identity
from bagua_jax.theory._by_name import AXIS
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs import members, program, reading
from bagua_jax.theory._proofs.program import Compressors

Replace = Callable[[str, Compressor], Compressor]
"""``argument, compressor ->`` the compressor that the method gets instead."""

Make = Callable[[Replace], Any]
"""Returns the whole update, as an optax transform on the axis ``AXIS``."""


class Classes:
    """The classes of the compressors that a transform uses for a model.

    Attributes:
        assumptions: a sentence for each.

    Raises:
        NoPredictionError: if the facts of one state no class.
    """

    def __init__(self, make: Make, model: Any, workers: int):
        self._make = make
        self._classes: dict[tuple[str, str], Compressors] = {}
        self.assumptions: list[str] = []
        for name, (compressor, lengths) in _uses(make, model, workers).items():
            own = members.least_class(" ".join(name), compressor, lengths)
            self._classes[name] = own
            if own.error:
                self.assumptions.append(_assumption(compressor, own))

    @property
    def are_random(self) -> bool:
        """Whether one of the compressors draws random numbers."""
        return any(each.needs_fresh_keys for each in self._classes.values())

    def make(self, *, is_longer: bool = False) -> Any:
        """Return the transform with stand-ins; they may have a longer payload."""

        def replace(argument: str, compressor: Compressor) -> Compressor:
            own = self._classes.get((argument, compressor.facts.name))
            if own is None or not own.error:
                return identity()._replace(facts=compressor.facts)
            other = own.with_other_bytes(is_longer=is_longer)
            return other._replace(facts=compressor.facts)  # so code takes its branches

        return self._make(replace)


def _uses(
    make: Make, model: Any, workers: int
) -> dict[tuple[str, str], tuple[Compressor, set[int]]]:
    """Return the compressors by argument and name, with their vectors' lengths."""
    uses = {}

    def watched(argument: str, compressor: Compressor) -> Compressor:
        members.require_stateless(compressor)

        def compress(key, x, state):
            name = argument, compressor.facts.name
            uses.setdefault(name, (compressor, set()))[1].add(x.size)
            return x, state

        return identity()._replace(compress=compress, facts=compressor.facts)

    trace = functools.partial(
        jax.make_jaxpr, axis_env=[(AXIS, workers)], return_shape=True
    )
    try:
        with reading.tracing(model):
            program.traced(lambda: make(watched), model, trace)
    except (AttributeError, LookupError, TypeError) as error:
        raise NoPredictionError(
            f"its step fails with a stand-in for the compressor ({error}). Read a "
            "payload only with the compressor's decompress"
        ) from error
    return uses


def _assumption(compressor: Compressor, own: Compressors) -> str:
    facts = compressor.facts
    if own.omega:
        kind = f"unbiased (omega = {own.omega:.4g}), with independent draws"
    else:
        kind = f"contractive (delta = {own.delta:.6g})"
    return f"{facts.name} is {kind}{f', for {facts.assumes}' * bool(facts.assumes)}"
