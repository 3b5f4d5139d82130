"""Derive a worker's program from two traces with more rows.

JAX leaves out operations for a dimension of length 1, so the trace of one row cannot be
paired with that of the batch. Lengths are affine functions of the number of rows, so
two longer traces determine them.
"""

import dataclasses
from collections.abc import Iterator
from fractions import Fraction
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax.extend.core import Literal, Var

from bagua_jax._internal.jaxprs import forms
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import pairs
from bagua_jax.training._rows.pairs import Problem, RowsMeet

_UNEVEN = Problem("cannot be divided into so few rows")


def shrunk(whole: Any, double: Any, n: int, own: Any) -> forms.Body:
    """Return the program for 1/n of the rows, with the equations of ``whole``.

    Args:
        whole: the closed jaxpr for all rows.
        double: that for twice as many; the two must be paired.
        n: the number of workers.
        own: JAX's trace for 1/n of the rows. Kernels cannot be derived, and are taken
            from it.

    Raises:
        RowsMeet: if a length would not be an integer.
    """
    return _Shrinker(n, own).body(forms.Body.of(whole), forms.Body.of(double))


class _Shrinker:
    def __init__(self, n: int, own: Any):
        self._n = n
        self._opaque = list(_opaque_equations(forms.Body.of(own).jaxpr))
        self._known: dict[tuple[int, int], forms.Body] = {}

    def body(self, whole: forms.Body, double: forms.Body) -> forms.Body:
        key = id(whole.jaxpr), id(double.jaxpr)
        if key in self._known:
            return self._known[key]
        count = len(self._opaque)
        body = self._body(whole, double)
        if len(self._opaque) == count:
            self._known[key] = body
        return body

    def _body(self, whole: forms.Body, double: forms.Body) -> forms.Body:
        variables: dict[Any, Any] = {}

        def atom(a: Any, b: Any) -> Any:
            if isinstance(a, Literal):
                return Literal(self._constant(a.val, b.val), self._type(a, b))
            if a not in variables:
                is_same = shape_of(a) == shape_of(b)
                variables[a] = a if is_same else Var(self._type(a, b))
            return variables[a]

        def atoms(a: Any, b: Any, field: str) -> list:
            return list(map(atom, getattr(a, field), getattr(b, field)))

        eqns = []
        for eqn, twin in zip(whole.jaxpr.eqns, double.jaxpr.eqns, strict=True):
            try:
                ends = {key: atoms(eqn, twin, key) for key in ("invars", "outvars")}
                eqns.append(self._equation(eqn, twin, eqn.replace(**ends)))
            except RowsMeet as error:
                raise RowsMeet(error.problem.inside(eqn)) from None
        fields = "constvars", "invars", "outvars"
        ends = {key: atoms(whole.jaxpr, double.jaxpr, key) for key in fields}
        consts = list(map(self._constant, whole.consts, double.consts))
        return forms.Body(whole.jaxpr.replace(eqns=eqns, **ends), consts)

    def _equation(self, eqn: Any, twin: Any, new: Any) -> Any:
        """Give ``new``, which has a worker's variables, fitting parameters."""
        if both := pairs.known_forms(eqn, twin):
            form, other = both
            bodies = list(map(self.body, form.bodies, other.bodies))
            form = forms.with_bodies(form, bodies)
            if isinstance(form, forms.Scan) and isinstance(other, forms.Scan):
                length = self._integers(form.length, other.length)
                form = dataclasses.replace(form, length=length)
            return forms.with_form(new, form)
        is_opaque = forms.nested(eqn) is not None or _has_types(eqn)
        source = self._take_opaque(new) if is_opaque else None
        if _shapes(new) == _shapes(eqn):
            return new
        if is_opaque:
            if source is None:
                raise RowsMeet(_UNEVEN)
            return new.replace(params=source.params)
        changed = {
            key: self._integers(x, twin.params[key])
            for key, x in eqn.params.items()
            if pairs.is_integers(x)
        }
        return new.replace(params=eqn.params | changed)

    def _take_opaque(self, new: Any) -> Any | None:
        """Return the next such operation of JAX's own trace that has these shapes."""
        for k, eqn in enumerate(self._opaque):
            if eqn.primitive is new.primitive and _shapes(eqn) == _shapes(new):
                return self._opaque.pop(k)
        return None

    def _type(self, a: Any, b: Any) -> Any:
        if shape_of(a) == shape_of(b):
            return a.aval
        shape = self._integers(shape_of(a), shape_of(b))
        if min(shape) < 0:
            raise RowsMeet(_UNEVEN)
        return a.aval.update(shape=shape)

    def _affine(self, whole: Any, double: Any) -> Fraction:
        return whole - (double - whole) * Fraction(self._n - 1, self._n)

    def _integers(self, whole: Any, double: Any) -> Any:
        if whole == double:
            return whole
        if type(whole) is tuple:
            return tuple(map(self._integers, whole, double))
        own = self._affine(int(whole), int(double))
        if own.denominator > 1:
            raise RowsMeet(_UNEVEN)
        return int(own)

    def _constant(self, whole: Any, double: Any) -> Any:
        """Return a worker's constant, if it is a power of the rows or affine in them.

        Otherwise it stays that of the batch, which the law gives it in any case.
        """
        if np.shape(whole) != np.shape(double):
            shape = self._integers(np.shape(whole), np.shape(double))
            return np.asarray(whole)[tuple(map(slice, shape))]
        factor = pairs.ratio(whole, double, 2)
        if factor == 1 or np.shape(whole) or not _is_real(whole):
            return whole
        dtype = np.asarray(whole).dtype
        if factor in (Fraction(1, 2), Fraction(1, 4)):
            own = float(whole) * self._n ** (1 if factor == 0.5 else 2)
        elif float(whole).is_integer() and float(double).is_integer():
            own = self._affine(int(whole), int(double))
        else:
            own = float(whole) / self._n if factor == 2 else float(whole)
        is_exact = own == int(own) or jnp.issubdtype(dtype, jnp.floating)
        return np.array(float(own), dtype) if is_exact and own >= 0 else whole


def _is_real(x: Any) -> bool:
    dtype = getattr(x, "dtype", type(x))
    return jnp.issubdtype(dtype, jnp.floating) or jnp.issubdtype(dtype, jnp.integer)


def _has_types(eqn: Any) -> bool:
    """Return whether the parameters of an operation hold the types of its results."""
    return "callback" in eqn.primitive.name or eqn.primitive.name == "ffi_call"


def _opaque_equations(jaxpr: Any) -> Iterator[Any]:
    for eqn in jaxpr.eqns:
        form = forms.nested(eqn)
        if isinstance(form, forms.Known):
            for body in form.bodies:
                yield from _opaque_equations(body.jaxpr)
        elif form is not None or _has_types(eqn):
            yield eqn


def _shapes(eqn: Any) -> list[tuple[int, ...]]:
    return list(map(shape_of, [*eqn.invars, *eqn.outvars]))
