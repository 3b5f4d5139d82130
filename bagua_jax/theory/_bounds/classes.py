"""Replace the compressors of a transform by their classes, which their facts state."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.jaxprs import flow
from bagua_jax.compressors import Compressor, compatibility, identity
from bagua_jax.theory._by_name import AXIS
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs import program, reading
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
            own = self._classes[name] = _class_of(" ".join(name), compressor, lengths)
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
        if compatibility.is_stateful(compressor):
            raise NoPredictionError(
                f"{compressor.facts.name} keeps a state, so no class of compressors "
                "covers it. Use one without a state, such as topk"
            )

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


def _class_of(name: str, compressor: Compressor, lengths: set[int]) -> Compressors:
    """Return the least class that has the compressor for all lengths."""
    facts = compressor.facts
    if facts.range and facts.range[0] > np.finfo(np.float32).tiny:
        raise NoPredictionError(
            f"{facts.name} has no scale, so its facts fail for messages near "
            f"{facts.range[0]:.0e}. Use a format with one, such as fp8, or "
            "cast(bfloat16)"
        )
    if facts.unbiased and facts.omega:
        return Compressors(name, omega=float(max(map(facts.omega, lengths))))
    delta = float(min(map(facts.delta, lengths))) if facts.delta else 0.0
    if not delta > 0:
        raise NoPredictionError(
            f"the facts of {facts.name} state neither omega nor a positive delta. Use "
            "a compressor that has one, such as topk"
        )
    draws = delta < 1 and any(_draws(compressor, d) for d in lengths)
    return Compressors(name, delta=delta, draws=draws)


def _draws(compressor: Compressor, length: int) -> bool:
    """Return whether the payload depends on the key."""
    closed = jax.make_jaxpr(lambda key, x: compressor.compress(key, x, ())[0])(
        jax.random.key(0), jax.ShapeDtypeStruct((length,), jnp.float32)
    )

    def rule(eqn, given):
        return [any(given)] * len(eqn.outvars)

    return any(flow.propagate(closed, [True, False], any, rule))


def _assumption(compressor: Compressor, own: Compressors) -> str:
    facts = compressor.facts
    if own.omega:
        kind = f"unbiased (omega = {own.omega:.4g}), with independent draws"
    else:
        kind = f"contractive (delta = {own.delta:.6g})"
    return f"{facts.name} is {kind}{f', for {facts.assumes}' * bool(facts.assumes)}"
