"""Find the arrays of a state that a step trains, and those that it stores data in.

An array is *trained* if a differentiated function reads it, and the step then adds a
term to it that comes from a backward pass. So moments, target networks and running
statistics are not, nor is a weight of a loss that follows the size of gradients. A
*buffer* is overwritten in parts.
"""

import dataclasses
from collections.abc import Iterable, Sequence
from typing import Any

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._local.arrays import trees

_WRITES = "dynamic_update_slice", "scatter", "concatenate"


@dataclasses.dataclass(frozen=True)
class Uses:
    """What a value is made of; the sets hold indices of the state's arrays.

    Attributes:
        sources: the arrays that it is a form of, such as a cast or a multiple.
        trained: those to which a gradient was added on the way.
        buffers: those that were overwritten in parts on the way.
        is_gradient: whether it comes from a backward pass, and is no weight yet.
    """

    sources: frozenset[int] = frozenset()
    trained: frozenset[int] = frozenset()
    buffers: frozenset[int] = frozenset()
    is_gradient: bool = False


@dataclasses.dataclass(frozen=True)
class Found:
    """The trained arrays, the buffers, and those that differentiated functions read."""

    trained: frozenset[int]
    buffers: frozenset[int]
    in_loss: frozenset[int]


def find(jaxpr: Any, count: int, weights: Iterable[int]) -> Found:
    """Return how a traced step uses the arrays of its state.

    Args:
        jaxpr: from the arrays of the state and the inputs, to those of the new state.
        count: the number of the state's arrays.
        weights: those that are known to be weights.
    """
    inputs = [Uses(frozenset([k])) for k in range(count)]
    inputs += [Uses()] * (len(jaxpr.in_avals) - count)
    reader = _Reader(frozenset(weights), set())
    new = reader.run(forms.Body.of(jaxpr), inputs)
    return Found(
        trained=frozenset(k for k in range(count) if k in new[k].trained),
        buffers=frozenset(k for k in range(count) if k in new[k].buffers),
        in_loss=frozenset(reader.in_loss),
    )


def _union(*values: Uses) -> Uses:
    return Uses(
        frozenset().union(*(x.sources for x in values)),
        frozenset().union(*(x.trained for x in values)),
        frozenset().union(*(x.buffers for x in values)),
        any(x.is_gradient for x in values),
    )


@dataclasses.dataclass
class _Reader:
    """Runs a jaxpr on :class:`Uses`, with one iteration of each loop."""

    weights: frozenset[int]  # the arrays that are known to be weights
    in_loss: set[int]  # the arrays that differentiated functions have read so far

    def run(self, body: forms.Body, inputs: Sequence[Uses]) -> list[Uses]:
        consts = [Uses()] * len(body.consts)
        return jaxprs.evaluate(
            body.jaxpr, consts, inputs, self._equation, lambda _: Uses()
        )

    def _equation(self, eqn: Any, xs: list[Uses]) -> list[Uses]:
        scopes = str(eqn.source_info.name_stack)
        if "jvp(" in scopes:
            self.in_loss |= _union(*xs).sources
            return [Uses(is_gradient="transpose(" in scopes)] * len(eqn.outvars)
        match form := forms.nested(eqn):
            case forms.Call() | forms.ShardMap() | forms.Scan():
                return self.run(form.body, xs)
            case forms.While():
                return self.run(form.body, form.inputs_of(form.body, xs))
            case forms.Cond():
                return [*map(_union, *(self.run(x, xs[1:]) for x in form.bodies))]
        if kinds.is_identity(eqn):
            return xs
        if any(var.aval.shape for var in eqn.outvars if _is_float(var)):
            xs = list(map(_as_factor, eqn.invars, xs)) if _is_product(eqn) else xs
        result = self._result(eqn.primitive.name, xs)
        if _drops_sign(eqn, xs):
            result = dataclasses.replace(result, is_gradient=False)
        return [result if _is_float(var) else Uses() for var in eqn.outvars]

    def _result(self, name: str, xs: list[Uses]) -> Uses:
        whole = _union(*xs)
        if name.startswith(("reduce_sum", "reduce_m", "dot_", "conv_")):
            return Uses(is_gradient=whole.is_gradient)
        if name in _WRITES:
            written = whole if name == "concatenate" else xs[0]
            return dataclasses.replace(whole, buffers=whole.buffers | written.sources)
        if name not in ("add", "sub"):
            return whole
        # A sum ends a moment's way into the weights, and a buffer's into an average.
        weights = whole.sources & self.in_loss | whole.sources & self.weights
        if whole.is_gradient and weights:
            return Uses(weights, whole.trained | weights)
        return Uses(weights, whole.trained, is_gradient=whole.is_gradient)


def _is_product(eqn: Any) -> bool:
    return eqn.primitive.name in ("mul", "div")


def _as_factor(var: Any, x: Uses) -> Uses:
    """An array is no form of a scalar that multiplies it, such as a loss scale."""
    return x if var.aval.shape else Uses(is_gradient=x.is_gradient)


def _drops_sign(eqn: Any, xs: list[Uses]) -> bool:
    """Return whether a result stays the same if all gradients change their signs."""
    name = eqn.primitive.name
    is_even = name == "integer_pow" and eqn.params["y"] % 2 == 0
    is_square = name in ("mul", "dot_general") and all(x.is_gradient for x in xs)
    return name in ("abs", "square") or is_even or is_square


def _is_float(var: Any) -> bool:
    return hasattr(var.aval, "dtype") and trees.is_float(var.aval)
