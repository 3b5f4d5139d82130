"""Prove from its program that a function treats each sample of a batch alone.

The function is traced for two batch sizes. Both programs must be the same but for their
lengths, and no operation may act along the samples, or be one that is not known here.
"""

import math
from collections.abc import Callable
from fractions import Fraction
from typing import Any

import jax
import numpy as np
from jax.core import Tracer
from jax.extend.core import ClosedJaxpr, Literal  # pyright: ignore[reportPrivateImportUsage]

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.rewriting import without_dead_code
from bagua_jax.training._rows import pairs, reading
from bagua_jax.training._rows.facts import Action
from bagua_jax.training._rows.pairs import Problem, RowsMeet

_KNOWN = kinds.ELEMENTWISE | kinds.REDUCTIONS | kinds.MOVES | kinds.WINDOWS
_KNOWN |= kinds.CUMULATIVE | {"conv_general_dilated", "dot_general", "iota"}
_KNOWN |= {"bitcast_convert_type", "fft", "scatter", "scatter-add", "sort", "top_k"}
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

    def trace(count: int) -> Any:
        def resized(x):
            dtype = jax.dtypes.canonicalize_dtype(x.dtype, allow_extended_dtype=True)
            return jax.ShapeDtypeStruct((count, *x.shape[1:]), dtype)

        traced = jax.make_jaxpr(fn)(jax.tree.map(resized, batch))
        return ClosedJaxpr(*without_dead_code(traced))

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
    try:
        found = reading.read(part, whole, Fraction(count, size))
        found.require_lawful()
    except pairs.Unpaired:
        return _BY_SIZE
    except RowsMeet as error:
        return error.problem.describe()
    if any(x.group is not None or (x.order and x.order.seams) for x in found.outputs):
        return "a reshape or a concatenation changes the order of the samples"
    return _doubt(found)


def _doubt(found: reading.Reading) -> str:
    """Say why a program that keeps the law of local steps may yet combine samples."""
    eqns = found.few.jaxpr.eqns, found.more.jaxpr.eqns
    for k, (eqn, twin, role) in enumerate(zip(*eqns, found.roles, strict=True)):
        ends = [*eqn.invars, *eqn.outvars], [*twin.invars, *twin.outvars]
        if k in found.inner and k not in found.counters:
            for reason in filter(None, map(_doubt, found.inner[k])):
                return reason
        elif any(map(pairs.row_dimensions, *ends)) and not kinds.is_copy(eqn):
            is_known = eqn.primitive.name in _KNOWN and role.action is Action.APART
            if not is_known or role.as_written or _counts_samples(eqn, twin):
                return Problem("may combine samples", (eqn,)).describe()
    constants = _constants(found.few), _constants(found.more)
    return "" if all(map(_equal, *constants)) else _BY_SIZE


def _counts_samples(eqn: Any, twin: Any) -> bool:
    dims = pairs.row_dimensions(eqn.outvars[0], twin.outvars[0])
    return eqn.primitive.name == "iota" and eqn.params["dimension"] in dims


def _constants(body: forms.Body) -> list[Any]:
    atoms = [*(x for eqn in body.jaxpr.eqns for x in eqn.invars), *body.jaxpr.outvars]
    return [*body.consts, *(x.val for x in atoms if isinstance(x, Literal))]


def _equal(x: Any, y: Any) -> bool:
    if x is y or isinstance(x, Tracer) or isinstance(y, Tracer):
        return x is y
    return np.asarray(x).tobytes() == np.asarray(y).tobytes()
