"""Compute each weight's gradient in the order in which the weight is stored.

JAX differentiates ``x @ w`` into a product and a transposition. XLA normally folds the
two by swapping the operands, but not if the product has an axis of workers. It would
copy each gradient. So the operands are swapped here. A wrong choice costs that copy,
and never changes a number.
"""

import math
from collections.abc import Sequence
from typing import Any

from jax import lax
from jax.extend.core import Literal

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.mesh_axes import to_layout, to_spec
from bagua_jax.training._exchange import dimensions
from bagua_jax.training._exchange.dimensions import shape_of

Place = tuple[int, ...]
"""The identities of the equations that hold an equation, and then its own."""

# The dimension of a value that becomes the last one of a gradient, if there is one.
_Inner = int | None


def to_swap(jaxpr: Any, count: int) -> frozenset[Place]:
    """Find the products whose left operand gives a gradient its last dimension.

    Args:
        jaxpr: an open jaxpr.
        count: how many of its last outputs are gradients.
    """
    found: set[Place] = set()

    def walk(jaxpr: Any, ends: Sequence[_Inner], path: Place) -> list[_Inner]:
        inner: dict[Any, int] = {}

        def note(variables, dims):
            for var, dim in zip(variables, dims, strict=True):
                if dim is not None and not isinstance(var, Literal):
                    inner.setdefault(var, dim)

        note(jaxpr.outvars, ends)
        for eqn in reversed(jaxpr.eqns):
            outs, place = list(map(inner.get, eqn.outvars)), (*path, id(eqn))
            if all(dim is None for dim in outs):
                continue
            if isinstance(form := forms.nested(eqn), forms.Scan):
                carry, ys = outs[: form.num_carry], outs[form.num_carry :]
                layers = [dim - 1 if dim else None for dim in ys]
                *whole, xs = form.split(walk(form.body.jaxpr, carry + layers, place))
                stacks = [None if dim is None else dim + 1 for dim in xs]
                note(eqn.invars, sum(whole, []) + stacks)
            elif isinstance(form, forms.Known):
                is_loop = isinstance(form, forms.While)  # its test has other outputs
                for body in [form.body] if is_loop else form.bodies:
                    inputs = form.inputs_of(body, eqn.invars)
                    note(inputs, walk(body.jaxpr, outs, place))
            elif eqn.primitive.name in kinds.CONTRACTIONS:
                if _can_swap(eqn) and _in_operand(eqn, 0, outs) is not None:
                    found.add(place)
            elif kinds.is_copy(eqn):
                note(eqn.invars, outs)
            elif form is None:
                operands = range(len(eqn.invars))
                note(eqn.invars, [_in_operand(eqn, i, outs) for i in operands])
        return list(map(inner.get, jaxpr.invars))

    others = len(jaxpr.outvars) - count
    gradients = map(shape_of, jaxpr.outvars[others:])
    walk(jaxpr, [*[None] * others, *(_with_stride(s, 1) for s in gradients)], ())
    return frozenset(found)


def swapped(eqn: Any) -> tuple[Any, list[int]]:
    """Return a ``dot_general`` for swapped operands, and the order that undoes this."""
    contracted, batched = eqn.params["dimension_numbers"]
    ndim = len(shape_of(eqn.outvars[0]))
    first = len(batched[0])
    left = len(shape_of(eqn.invars[0])) - len(contracted[0]) - first
    order = [*range(first), *range(first + left, ndim), *range(first, first + left)]
    params = eqn.params | {"dimension_numbers": (contracted[::-1], batched[::-1])}
    if isinstance(params["precision"], tuple):
        params["precision"] = params["precision"][::-1]
    if (sharding := params["out_sharding"]) is not None:
        layout = to_layout(sharding, ndim)
        spec = to_spec(tuple(layout[dim] for dim in order))
        params["out_sharding"] = sharding.update(spec=spec)
    swap = eqn.replace(invars=eqn.invars[::-1], params=params)
    return swap, list(map(order.index, range(ndim)))


def _can_swap(eqn: Any) -> bool:
    """Return whether both operands are treated alike."""
    is_dot = eqn.primitive.name == "dot_general"
    return is_dot and not isinstance(eqn.params["precision"], lax.DotAlgorithm)


def _in_operand(eqn: Any, operand: int, outs: Sequence[_Inner]) -> _Inner:
    """Find the dimension of an operand that becomes the marked one of an output."""
    pairs = zip(eqn.outvars, outs, strict=True)
    var, at = next((var, at) for var, at in pairs if at is not None)
    old, new = shape_of(eqn.invars[operand]), shape_of(var)
    if eqn.primitive.name == "reshape":
        return _with_stride(old, math.prod(new[at + 1 :]))
    dims = (d for d in range(len(old)) if dimensions.follow(eqn, operand, d, new) == at)
    return next(dims, None)


def _with_stride(shape: tuple[int, ...], stride: int) -> _Inner:
    """Find the dimension along which elements at this distance are neighbours."""
    dims = reversed(range(len(shape)))
    return next((dim for dim in dims if math.prod(shape[dim:]) > stride), None)
