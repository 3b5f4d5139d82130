"""The rules of operations whose inside cannot be read or changed.

A kernel is assumed to treat each row alone. What a backward pass returns without rows
is the gradient of a weight that they share, and so a sum. Of any other result without
rows nothing is known, so such a kernel runs *on copies*: it gets a worker's rows n
times. That is the law itself, at n times the cost.
"""

import math
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
from jax.extend.core import DropVar, Literal

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange import dimensions
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import loops, operations, orders, pairs, places, shards
from bagua_jax.training._rows.facts import NO_ROLE, Fact, Meets, Order, Role
from bagua_jax.training._rows.operations import Context

ON_COPIES = Role(is_on_copies=True)


def is_kernel(eqn: Any) -> bool:
    """Return whether an operation is one that :mod:`.operations` has no rule for."""
    if isinstance(forms.nested(eqn), forms.Kernel | forms.Unknown):
        return True
    name = eqn.primitive.name
    has_rule = name.startswith(("random_", "rng_")) or name in operations.EQUINOX_TESTS
    return not (has_rule or kinds.is_ordinary(eqn) or forms.axes_of(eqn))


def read(
    eqn: Any, twin: Any, xs: Sequence[Fact], context: Context
) -> tuple[list[Fact], Role]:
    """Do the work of :func:`.operations.read` for a kernel, or a worker's own shard."""
    own = shards.of(eqn) or shards.of(twin)
    is_given = own is not None or pairs.is_on_copies(eqn)
    made = list(map(pairs.row_dimensions, eqn.outvars, twin.outvars))
    if any(x.running for x in xs):
        raise Meets(loops.CARRIED)
    if context.is_in_loop and any(x.order for x in xs):
        raise Meets(operations.PAIRED)
    if any(x.partial for x in xs):
        raise Meets(operations.OF_SHARD)
    for x, var in zip(xs, eqn.invars, strict=True):
        if x.place and not places.is_spread(x, var):
            raise Meets(operations.PLACED)
    # The other trace has shown that the rows of an operation on copies are in order.
    given = [x.order for x in xs if x.order]
    order = Order() if pairs.is_on_copies(eqn) else orders.of_all(given)
    role = NO_ROLE if own else ON_COPIES if is_given else _role(eqn, twin, context)

    def result(k: int, dims: list[int]) -> Fact:
        if own and (problem := own.problems[k]):
            return Fact(problem=problem.inside(eqn))
        if len(dims) > 1:
            raise Meets(operations.PAIRED)
        group = _group(eqn, xs, k)
        if dims:
            return Fact(order, group)
        return Fact(group=group, partial=context.axes if given else frozenset())

    return list(map(result, range(len(made)), made)), role


def _role(eqn: Any, twin: Any, context: Context) -> Role:
    """Choose whether a kernel runs on copies, or which of its results are sums."""
    has_rows = any(map(pairs.row_dimensions, eqn.invars, twin.invars))
    both = enumerate(zip(eqn.outvars, twin.outvars, strict=True))
    totals = [k for k, (a, b) in both if _is_number(a) and shape_of(a) == shape_of(b)]
    loses_rows, counts_rows = _inside(eqn, twin)
    if not has_rows:
        needs_copies = counts_rows
    elif forms.is_backward(eqn, context.is_backward):
        # A kernel that has reduced the rows to a loss may divide by their number.
        has_scalar = any(map(_is_scalar, eqn.invars))
        needs_copies = counts_rows or (has_scalar and context.follows_copies)
    else:
        needs_copies = counts_rows or loses_rows or bool(totals)
    if needs_copies and any(map(operations.is_ref, eqn.invars)):
        raise Meets("combines rows through a jax.Ref")
    if needs_copies:
        return ON_COPIES
    sums = [k for k in totals if has_rows and places.is_float(eqn.outvars[k])]
    return Role(sums=tuple(sums))


def _is_number(var: Any) -> bool:
    """Return whether a result is read, and is no scratch space or random state."""
    dtype = getattr(var.aval, "dtype", jnp.uint8)
    is_bits = jnp.issubdtype(dtype, jnp.unsignedinteger)
    return not (is_bits or isinstance(var, DropVar) or 0 in shape_of(var))


def _is_scalar(var: Any) -> bool:
    return places.is_float(var) and math.prod(shape_of(var)) == 1


def _inside(eqn: Any, twin: Any) -> tuple[bool, bool]:
    """Return whether a program inside loses the rows, and whether it counts them."""

    def numbers(inner: Any) -> list[str]:
        return [repr(v.val) for v in inner.invars if isinstance(v, Literal)]

    def differ(few: Sequence[Any], more: Sequence[Any]) -> bool:
        return [*map(shape_of, few)] != [*map(shape_of, more)]

    loses_rows = False
    for a, b in zip(forms.equations_in(eqn), forms.equations_in(twin), strict=False):
        if a.primitive is not b.primitive or numbers(a) != numbers(b):
            return True, True
        loses_rows |= differ(a.invars, b.invars) and not differ(a.outvars, b.outvars)
    return loses_rows, False


def _group(eqn: Any, xs: Sequence[Fact], k: int) -> int | None:
    """Find the dimension that counts groups in output k."""
    shape = shape_of(eqn.outvars[k])
    grouped = [(at, x.group) for at, x in enumerate(xs) if x.group is not None]
    found = (dimensions.follow(eqn, at, group, shape) for at, group in grouped)
    return next((dim for dim in found if dim is not None), None)
