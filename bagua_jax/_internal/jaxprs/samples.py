"""Prove from its program that a function treats each sample of a batch alone.

The function is traced for two batch sizes. The axis in which a value's two shapes
differ holds its samples. Both programs must be the same otherwise, and no operation may
act along that axis. An operation that is not listed here may do so.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.core import Tracer
from jax.extend.core import JaxprEqn, Literal

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.rewriting import without_dead_code
from bagua_jax._internal.jaxprs.running import at_line_of, describe

# These cannot combine samples without changing the length of their axis, or losing it.
# The moves that can do so have a rule in `_spares` or `_keeps_apart`.
_TOLD_BY_SHAPES = kinds.ELEMENTWISE | kinds.REDUCTIONS | kinds.MOVES
_TOLD_BY_SHAPES |= {"bitcast_convert_type", "dot_general"}
_BY_SIZE = "its program depends on the number of samples"


def dependence(fn: Callable[[Any], Any], batch: Any, size: int) -> str:
    """Say why a function may give a sample another result in a smaller batch.

    Args:
        fn: takes a batch, and returns arrays with an axis of samples.
        batch: a tree of arrays, with samples along the first axis.
        size: samples of the smaller batch.

    Returns:
        A clause that names the operation; ``""`` if the results are the same.

    Example:
        >>> dependence(lambda x: x - x.mean(1, keepdims=True), np.ones((9, 4)), 3)
        ''
        >>> "reduce_sum" in dependence(lambda x: x - x.mean(), np.ones((9, 4)), 3)
        True
    """

    def trace(count: int) -> forms.Body:
        def resized(x):
            dtype = jax.dtypes.canonicalize_dtype(x.dtype, allow_extended_dtype=True)
            return jax.ShapeDtypeStruct((count, *x.shape[1:]), dtype)

        return without_dead_code(jax.make_jaxpr(fn)(jax.tree.map(resized, batch)))

    # JAX traces an axis of length 1 differently.
    size = max(2, size)
    count = max(3, len(jax.tree.leaves(batch)[0]))
    # Without a common divisor, no reshape into groups of samples fits both.
    while math.gcd(count, size) > 1:
        size += 1
    whole = trace(count)
    try:
        part = trace(size)
    except Exception as error:
        return f"for {size:,} samples it raises {type(error).__name__}"
    return _in_body(whole, part)


def _in_body(whole: forms.Body, part: forms.Body) -> str:
    if [x.primitive for x in whole.jaxpr.eqns] != [
        x.primitive for x in part.jaxpr.eqns
    ]:
        return _BY_SIZE
    for reason in filter(None, map(_in_equation, whole.jaxpr.eqns, part.jaxpr.eqns)):
        return reason
    constants = _constants(whole), _constants(part)
    is_same = len(constants[0]) == len(constants[1]) and all(map(_equal, *constants))
    return "" if is_same else _BY_SIZE


def _constants(body: forms.Body) -> list[Any]:
    atoms = [*(x for eqn in body.jaxpr.eqns for x in eqn.invars), *body.jaxpr.outvars]
    return [*body.consts, *(x.val for x in atoms if isinstance(x, Literal))]


def _equal(x: Any, y: Any) -> bool:
    if x is y or isinstance(x, Tracer) or isinstance(y, Tracer):
        return x is y
    return np.asarray(x).tobytes() == np.asarray(y).tobytes()


def _in_equation(whole: JaxprEqn, part: JaxprEqn) -> str:
    match forms.nested(whole), forms.nested(part):
        case forms.Scan(length=steps), forms.Scan(length=fewer) if steps != fewer:
            pass
        case form, other if isinstance(form, forms.Known) and isinstance(
            other, forms.Known
        ):
            return next(filter(None, map(_in_body, form.bodies, other.bodies)), "")
        case _ if _keeps_apart(whole, part):
            return ""
    with at_line_of(whole):
        return f"{describe(whole)()} may combine samples"


def _shapes(eqn: JaxprEqn) -> list[tuple[int, ...]]:
    return [getattr(x.aval, "shape", ()) for x in (*eqn.invars, *eqn.outvars)]


def _keeps_apart(whole: JaxprEqn, part: JaxprEqn) -> bool:
    """Return whether a single operation leaves each sample in its place, and alone."""
    shapes, smaller = _shapes(whole), _shapes(part)
    if shapes == smaller or kinds.is_copy(whole):
        return True
    if [*map(len, shapes)] != [*map(len, smaller)]:
        return False
    axes: dict[int, int] = {}  # by the place among inputs and outputs
    for place, pair in enumerate(zip(shapes, smaller, strict=True)):
        for axis in np.flatnonzero(np.not_equal(*pair)):
            if axes.setdefault(place, int(axis)) != axis:
                return False
    outputs = range(len(whole.invars), len(shapes))
    if not axes.keys() >= {*outputs}:
        return False
    if whole.primitive.name == "reshape":  # samples stay outermost in their axis
        order = [*(whole.params["dimensions"] or range(len(shapes[0])))]
        before = math.prod(shapes[0][k] for k in order[: order.index(axes[0])])
        return before == math.prod(shapes[1][: axes[1]])
    if len({shapes[place][axis] for place, axis in axes.items()}) > 1:
        return False
    inputs = {place: axis for place, axis in axes.items() if place not in outputs}
    if whole.primitive.name == "iota":
        return whole.params["dimension"] != axes[0]
    if not inputs and whole.primitive.name == "tile":
        return shapes[0][axes[1]] == 1
    if not inputs:
        return whole.primitive.name == "broadcast_in_dim"
    return all(_spares(whole, place, axis) for place, axis in inputs.items())


def _spares(eqn: JaxprEqn, operand: int, axis: int) -> bool:
    """Return whether an operation does not act along an axis of an operand."""
    params = eqn.params
    match eqn.primitive.name:
        case "conv_general_dilated":
            is_batch = (operand, axis) == (0, params["dimension_numbers"].lhs_spec[0])
            return is_batch and params["batch_group_count"] == 1
        case name if name in kinds.WINDOWS:
            return params["window_dimensions"][axis] == 1
        case name if name in kinds.CUMULATIVE or name == "top_k":
            return axis != params["axis"]
        case "sort":
            return axis != params["dimension"]
        case "rev":
            return axis not in params["dimensions"]
        case "pad":
            return not any(params["padding_config"][axis])
        case "fft":
            return axis < len(_shapes(eqn)[0]) - len(params["fft_lengths"])
        case "gather":
            return (
                operand == 1 or axis not in params["dimension_numbers"].start_index_map
            )
        case name if name.startswith("scatter"):
            indexed = params["dimension_numbers"].scatter_dims_to_operand_dims
            return operand > 0 or axis not in indexed
        case name:
            return name in _TOLD_BY_SHAPES
