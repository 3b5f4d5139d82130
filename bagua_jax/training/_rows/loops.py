"""The rules of a loop over rows, whose carry may only be a sum or an extreme."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._rows.facts import Fact, Meets, Running

CARRIED = "carries a value from row to row"
_SUMS = "add", "add_any", "sub", *kinds.SCATTERED_SUMS
_EXTREMES = "and", "max", "min", "or"


def counters(form: forms.Scan, xs: Sequence[Fact]) -> list[int]:
    """Return the carries that count the iterations from 0, as in ``fori_loop``."""
    jaxpr = form.body.jaxpr
    _, first, _ = form.split(xs)
    _, old, _ = form.split(jaxpr.invars)
    makers = {e.outvars[0]: e for e in jaxpr.eqns if e.primitive.name == "add"}

    def counts(start: Fact, before: Any, after: Any) -> bool:
        maker = None if isinstance(after, Literal) else makers.get(after)
        if maker is None or not jnp.issubdtype(before.aval.dtype, jnp.integer):
            return False
        return start.is_zero and maker.invars[0] is before and _is_one(maker.invars[1])

    carries = zip(first, old, jaxpr.outvars, strict=False)
    return [k for k, carry in enumerate(carries) if counts(*carry)]


def _is_one(atom: Any) -> bool:
    return isinstance(atom, Literal) and not np.shape(atom.val) and atom.val == 1


def is_key(var: Any) -> bool:
    """Return whether a value is a key, which a loop may split for each row."""
    is_raw = (var.aval.shape, var.aval.dtype) == ((2,), jnp.uint32)
    return is_raw or jnp.issubdtype(var.aval.dtype, jax.dtypes.prng_key)


def after(eqn: Any, xs: Sequence[Fact]) -> tuple[Running, tuple[int, ...]]:
    """Follow a carry through an operation; also return the operands that it adds."""
    name = eqn.primitive.name
    at = [k for k, x in enumerate(xs) if x.running]
    carries = [x.running for x in xs if x.running]
    if name == "select_n" and at == list(range(1, len(xs))):
        return common(carries), ()
    if len(at) > 1:
        raise Meets(CARRIED)
    (running,) = carries
    if name in _SUMS and (at == [0] or name in ("add", "add_any")):
        term = len(xs) - 1 if at == [0] else 0
        return common([running, running._replace(operation="add")]), (term,)
    if name in _EXTREMES:
        return common([running, running._replace(operation=name)]), ()
    if name in kinds.COPIES:
        return running, ()
    raise Meets(CARRIED)


def common(values: Sequence[Running]) -> Running:
    """Describe a choice between values that one carry has become."""
    operations = {x.operation for x in values} - {""}
    if len({x.carry for x in values}) > 1 or len(operations) > 1:
        raise Meets(CARRIED)
    return Running(values[0].carry, "".join(operations))
