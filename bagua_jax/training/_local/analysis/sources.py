"""Find what each array of a step's new state is computed from.

Sets of the state's arrays are integers, with a bit for
each. Products with zero have no sources, so the gradient of a frozen weight has none
after clipping. Neither has a scalar predicate, because a guard trains nothing.
"""

import functools
import math
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._local.analysis import marks

_SAME_VALUES = kinds.COPIES | kinds.RESHAPES | kinds.SLICES
_KEEP = (_SAME_VALUES | kinds.MOVES | kinds.SIGNED_SUMS) - {"gather"}
_KEEP |= {"clamp", "max", "min", "select_n"}
_KEEP_ZEROS = _KEEP | {"abs", "reduce_sum", "sign", "sqrt", "square"}
_PRODUCTS = kinds.CONTRACTIONS | {"and", "mul"}
_ROOTS = "pow", "rsqrt", "sign", "sqrt"
_MOST_ELEMENTS = 2**22  # of a constant that is read, because it may be a mask of zeros


class Sources(NamedTuple):
    """What a value is computed from. The defaults are those of an unknown constant.

    Attributes:
        kept: the arrays that reach it only through sums, choices and moves.
        scaled: those that reach it through other elementwise operations.
        mixed: those whose elements are combined on the way, as by a layer.
        bent: those of ``scaled`` that pass a root or a sign, or are divided by one.
        has_data: whether a batch or a random draw reaches it.
        has_gradient: whether a backward pass does.
        has_zeros: whether it may have elements that are zero.
        has_others: whether it may have others.
    """

    kept: int = 0
    scaled: int = 0
    mixed: int = 0
    bent: int = 0
    has_data: bool = False
    has_gradient: bool = False
    has_zeros: bool = True
    has_others: bool = True

    @property
    def direct(self) -> int:
        """The arrays that reach it element by element."""
        return self.kept | self.scaled


_ZERO = Sources(has_others=False)
_NOTHING = Sources(has_zeros=False, has_others=False)


def find(jaxpr: Any, count: int) -> list[Sources]:
    """Return the sources of each new array of a state.

    Args:
        jaxpr: from the arrays of the state and the inputs, to those of the new state.
        count: the number of the state's arrays.
    """
    inputs = [Sources(kept=1 << k) for k in range(count)]
    # A scalar input is a setting, such as a learning rate.
    inputs += [Sources(has_data=bool(x.shape)) for x in jaxpr.in_avals[count:]]
    return _run(forms.Body.of(jaxpr), inputs)[:count]


def without_data(new: Sequence[Sources]) -> set[int]:
    """Return the arrays that no data reaches, in any number of steps."""
    left = set(range(len(new)))
    reached = 0
    while found := {
        k for k in left if new[k].has_data or (new[k].direct | new[k].mixed) & reached
    }:
        left -= found
        reached |= sum(1 << k for k in found)
    return left


def read_by_others(new: Sequence[Sources], arrays: set[int]) -> set[int]:
    """Return those of some arrays that any other array is computed from."""
    others = _join([x for k, x in enumerate(new) if k not in arrays])
    return {k for k in arrays if (others.direct | others.mixed) >> k & 1}


def _join(values: Sequence[Sources]) -> Sources:
    fields = zip(_NOTHING, *values, strict=True)
    return Sources._make(functools.reduce(operator.or_, field) for field in fields)


def _constant(x: Any) -> Sources:
    """Look at numbers and masks; other arrays may be large, or in other processes."""
    dtype = getattr(x, "dtype", type(x))
    is_small = math.prod(np.shape(x)) <= _MOST_ELEMENTS
    is_number = is_small and jnp.issubdtype(dtype, jnp.number)
    is_here = getattr(x, "is_fully_addressable", not hasattr(x, "sharding"))
    if is_here and (is_number or jnp.issubdtype(dtype, jnp.bool_)):
        values = np.asarray(x)
        return Sources(has_zeros=not values.all(), has_others=bool(values.any()))
    return Sources()


def _run(body: forms.Body, inputs: Sequence[Sources]) -> list[Sources]:
    consts = list(map(_constant, body.consts))
    return jaxprs.evaluate(body.jaxpr, consts, inputs, _equation, _constant)


def _equation(eqn: Any, xs: list[Sources]) -> Sequence[Sources]:
    if kinds.is_identity(eqn):
        return xs
    if isinstance(form := forms.nested(eqn), forms.Known):
        xs = [_NOTHING, *xs[1:]] if isinstance(form, forms.Cond) else xs
        results = jaxprs.settle(form, xs, _join, _run)[1]
    else:
        results = [_operation(eqn, xs)] * len(eqn.outvars)
    if "transpose(" in str(eqn.source_info.name_stack):
        return [x._replace(has_gradient=x.has_others) for x in results]
    return results


def _operation(eqn: Any, xs: list[Sources]) -> Sources:
    name = eqn.primitive.name
    if name in _SAME_VALUES:
        return xs[0]
    if name == "select_n" and len(xs) == 3 and xs[0].has_zeros != xs[0].has_others:
        return xs[2] if xs[0].has_others else xs[1]
    if _is_zero(name, xs):
        return _ZERO
    if all(map(_is_predicate, eqn.outvars)):
        return Sources()
    whole = _join(xs)._replace(has_zeros=True, has_others=True)
    inside = eqn, *forms.equations_in(eqn)
    if any(forms.is_generator(e) or marks.reads_more_than_inputs(e) for e in inside):
        whole = whole._replace(has_data=True)
    if name in _KEEP:
        return whole
    if name in kinds.ELEMENTWISE:
        is_bent = name in _ROOTS or (name == "div" and xs[1].bent)
        is_bent = is_bent and eqn.invars[name == "div"].aval.shape
        bent = whole.direct if is_bent else whole.bent
        return whole._replace(kept=0, scaled=whole.direct, bent=bent)
    return whole._replace(kept=0, scaled=0, bent=0, mixed=whole.direct | whole.mixed)


def _is_zero(name: str, xs: list[Sources]) -> bool:
    zeros = [not x.has_others for x in xs]
    if name in _PRODUCTS:
        return any(zeros)
    if name == "div":
        return zeros[0]
    return name in _KEEP_ZEROS and all(zeros[name == "select_n" :])


def _is_predicate(var: Any) -> bool:
    return getattr(var.aval, "dtype", None) == jnp.bool_ and not var.aval.shape
