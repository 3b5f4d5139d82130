"""Decide from a compressor's facts which class of compressors it belongs to."""

from collections.abc import Collection

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.jaxprs import flow
from bagua_jax.compressors import Compressor, compatibility
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs.program import Compressors

_LONG = 30_000_000  # elements; the usual ratios keep a whole number of them
_ROUNDING = 1e-9


def require_stateless(compressor: Compressor) -> None:
    """Refuse a compressor with a state."""
    if compatibility.is_stateful(compressor):
        raise NoPredictionError(
            f"{compressor.facts.name} keeps a state, so no class of compressors "
            "covers it. Use one without a state, such as topk"
        )


def least_class(
    argument: str, compressor: Compressor, lengths: Collection[int]
) -> Compressors:
    """Return the least class that has the compressor for all lengths."""
    facts = compressor.facts
    if facts.range and facts.range[0] > np.finfo(np.float32).tiny:
        raise NoPredictionError(
            f"{facts.name} has no scale, so its facts fail for messages near "
            f"{facts.range[0]:.0e}. Use a format with one, such as fp8, or "
            "cast(bfloat16)"
        )
    if facts.unbiased and facts.omega:
        return Compressors(argument, omega=float(max(map(facts.omega, lengths))))
    delta = float(min(map(facts.delta, lengths))) if facts.delta else 0.0
    if not delta > 0:
        raise NoPredictionError(
            f"the facts of {facts.name} state neither omega nor a positive delta. Use "
            "a compressor that has one, such as topk"
        )
    draws = delta < 1 and any(is_random(compressor, d) for d in lengths)
    return Compressors(argument, delta=delta, draws=draws)


def is_random(compressor: Compressor, length: int) -> bool:
    """Return whether the payload depends on the key."""
    closed = jax.make_jaxpr(lambda key, x: compressor.compress(key, x, ())[0])(
        jax.random.key(0), jax.ShapeDtypeStruct((length,), jnp.float32)
    )

    def rule(eqn, given):
        return [any(given)] * len(eqn.outvars)

    return any(flow.propagate(closed, [True, False], any, rule))


def instead_of(
    member: Compressor, stand_in: Compressor, stated: Compressors, *, has_model: bool
) -> Compressor:
    """Give a class's stand-in the facts of a compressor that must be in that class.

    The method then takes the branches that it takes in training, such as sharing a key.
    Each vector that it compresses is checked. Without a model, it reads the constants
    of a long vector.
    """

    def compress(key, x, state):
        _require_within(stated, member, x.size)
        return stand_in.compress(key, x, state)

    facts = member.facts
    if not has_model:
        omega, delta = facts.omega, facts.delta
        facts = facts._replace(
            omega=omega and (lambda _: omega(_LONG)),
            delta=delta and (lambda _: delta(_LONG)),
        )
    return stand_in._replace(compress=compress, facts=facts)


def _require_within(stated: Compressors, member: Compressor, length: int) -> None:
    require_stateless(member)
    own = least_class(stated.argument, member, [length])
    is_biased = stated.delta is None and own.omega is None and own.error > 0
    if is_biased or own.error > stated.error * (1 + _ROUNDING):
        raise NoPredictionError(
            f"{member.facts.name} is not in the class {_constant(stated)}. For "
            f"{length:,} elements it has {_constant(own)}. Pass that instead, and "
            "your model as params="
        )


def _constant(own: Compressors) -> str:
    return f"omega={own.omega:.10g}" if own.delta is None else f"delta={own.delta:.10g}"
