"""Estimate the bytes that XLA sends between the workers for one operation."""

from collections.abc import Sequence
from typing import Any

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax.training._exchange import dimensions
from bagua_jax.training._exchange.crossings import bytes_of
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._exchange.grid import Grid
from bagua_jax.training._exchange.values import Value

# XLA runs these on all rows on every worker.
_NOT_PARTITIONED = ("ffi_call", "fft", "top_k")


def of_sum(eqn: Any, ins: Sequence[Value]) -> int:
    """Count a sum over rows."""
    reduced = 2 * bytes_of(*eqn.outvars)
    if eqn.primitive.name != "scatter-add":
        return reduced
    # In the gradient of logits[jnp.arange(B), labels] each row keeps its own update.
    pairs = zip(ins, eqn.invars, strict=True)
    lengths = {shape_of(var)[v.rows.axis] for v, var in pairs if v.rows}
    if lengths.intersection(shape_of(eqn.outvars[0])):
        return min(reduced, bytes_of(*eqn.invars[1:]))
    return reduced


def of_mixing(eqn: Any, mixed: Sequence[Any]) -> int:
    """Count an operation that moves or combines the rows of the operands ``mixed``."""
    if eqn.primitive.name.startswith(("reduce", "argm", "gather")):
        return min(bytes_of(*mixed), 2 * bytes_of(*eqn.outvars))
    return bytes_of(*mixed)


def of_rows(
    eqn: Any, ins: Sequence[Value], outs: Sequence[Value], is_gathered: bool
) -> int:
    """Count the operands whose rows cannot stay on their workers."""
    having = [(i, v.rows) for i, v in enumerate(ins) if v.rows]
    name, form = eqn.primitive.name, forms.nested(eqn)
    is_opaque = isinstance(form, forms.Kernel) or name.endswith(_NOT_PARTITIONED)
    if is_gathered or is_opaque or is_repeated(eqn, ins):
        return bytes_of(*(eqn.invars[i] for i, _ in having))
    if not having or not outs or form is not None:
        return 0
    shape, rows = shape_of(eqn.outvars[0]), outs[0].rows
    if name == "reshape":
        return 0 if rows or not all(shape) else bytes_of(eqn.invars[0])
    # Such as z @ z.T, or a constraint that divides another axis.
    return sum(
        bytes_of(eqn.invars[i])
        for i, own in having
        if rows and dimensions.follow(eqn, i, own.axis, shape) != rows.axis
    )


def is_repeated(eqn: Any, ins: Sequence[Value]) -> bool:
    """Return whether XLA gathers the rows, and leaves the whole result on each worker.

    That holds for callbacks, and for solves in which the rows are right-hand sides.
    """
    if not any(v.rows for v in ins):
        return False
    if eqn.primitive.name.endswith("callback"):
        return True
    inner = (
        forms.equations_in(eqn) if isinstance(forms.nested(eqn), forms.Unknown) else ()
    )
    is_solve = any(e.primitive.name == "triangular_solve" for e in (eqn, *inner))
    pairs = zip(ins, eqn.invars, strict=True)
    return is_solve and any(len(shape_of(var)) > 1 and not v.rows for v, var in pairs)


def of_collective(eqn: Any, grid: Grid) -> int:
    """Count a collective of the user's own ``shard_map``."""
    if not is_collective(eqn, grid.axes):
        return 0
    is_reduction = eqn.primitive.name.startswith(("psum", "pmax", "pmin"))
    return max(bytes_of(*eqn.invars), bytes_of(*eqn.outvars)) * (1 + is_reduction)


def may_differ(eqn: Any) -> bool:
    """Return whether, in a ``shard_map``, equal inputs may give unequal results."""
    if forms.axes_of(eqn):
        return eqn.primitive.name not in kinds.RETYPINGS | kinds.PSUMS
    return bool(eqn.effects) or forms.nested(eqn) is not None
