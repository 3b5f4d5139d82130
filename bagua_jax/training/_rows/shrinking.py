"""Derive a worker's program from two traces with more rows.

Lengths are affine functions of the number of rows, so two traces determine them. A
length that the workers cannot divide stays that of the whole batch, and so does a value
in which rows have met. Such an array holds n copies of a worker's rows.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator
from fractions import Fraction
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import DropVar, Literal, Var

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import kernels, pairs, shards
from bagua_jax.training._rows.pairs import Problem, RowsMeet, Unpaired
from bagua_jax.training._rows.reading import Reading

_UNEVEN = Problem("cannot be divided into so few rows")


def shrunk(
    reading: Reading, n: int, own: Callable[[], Any]
) -> tuple[forms.Body, list[Any]]:
    """Return a worker's program, and the loops and products on copies.

    Args:
        reading: of the programs for all rows, and for twice as many.
        n: the number of workers.
        own: returns JAX's trace for 1/n of the rows, or ``None``. A kernel that has its
            shapes built in is taken from it, or else runs on copies.

    Raises:
        Unpaired: if a ``shard_map`` could not divide so few rows.
    """
    shrinker = _Shrinker(n, own, may_copy=True)
    return shrinker.body(reading), shrinker.repeated


def as_written(reading: Reading, n: int) -> forms.Body:
    """Do the same for a step that runs without the law, and so never on copies."""
    return _Shrinker(n, lambda: None, may_copy=False).body(reading)


class _Shrinker:
    def __init__(self, n: int, own: Callable[[], Any], *, may_copy: bool):
        self.repeated: list[Any] = []
        self._n = n
        self._own = own
        self._may_copy = may_copy
        self._known: dict[Reading, forms.Body] = {}
        self._taken = 0  # kernels

    @functools.cached_property
    def _own_kernels(self) -> list[Any]:
        own = self._own()
        return [] if own is None else list(_kernels_in(own.jaxpr))

    def body(self, reading: Reading) -> forms.Body:
        if reading in self._known:
            return self._known[reading]
        taken = self._taken
        body = self._body(reading)
        if self._taken == taken:
            self._known[reading] = body
        return body

    def _body(self, reading: Reading) -> forms.Body:
        whole, double = reading.few, reading.more
        variables: dict[Any, Any] = {}

        def atom(a: Any, b: Any) -> Any:
            if isinstance(a, Literal):
                aval = pairs.resized(a.aval, self._shape(shape_of(a), shape_of(b)))
                return Literal(self._constant(a.val, b.val), aval)
            if a not in variables:
                shape = self._shape(shape_of(a), shape_of(b))
                has_met = self._may_copy and reading.facts[a].problem
                kind = DropVar if isinstance(a, DropVar) else Var
                is_same = has_met or shape == shape_of(a)
                variables[a] = a if is_same else kind(pairs.resized(a.aval, shape))
            return variables[a]

        def atoms(a: Any, b: Any, *fields: str) -> dict[str, list]:
            return {x: list(map(atom, getattr(a, x), getattr(b, x))) for x in fields}

        eqns = []
        both = zip(whole.jaxpr.eqns, double.jaxpr.eqns, strict=True)
        for k, (eqn, twin) in enumerate(both):
            try:
                new = eqn.replace(**atoms(eqn, twin, "invars", "outvars"))
                eqns.append(self._equation(reading, k, new))
            except RowsMeet as error:
                raise type(error)(error.problem.inside(eqn)) from None
        ends = atoms(whole.jaxpr, double.jaxpr, "constvars", "invars", "outvars")
        consts = [
            a
            if shape_of(var) and shape_of(var) == np.shape(a)
            else self._constant(a, b)
            for a, b, var in zip(
                whole.consts, double.consts, ends["constvars"], strict=True
            )
        ]
        return pairs.body_with(whole, eqns, consts, **ends)

    def _equation(self, reading: Reading, k: int, new: Any) -> Any:
        """Give ``new``, which has a worker's variables, fitting parameters."""
        eqn, twin = reading.few.jaxpr.eqns[k], reading.more.jaxpr.eqns[k]
        if self._may_copy and reading.have_met(eqn):
            return self._on_copies(new)
        if own := shards.of(twin):
            is_own = map(tuple.__ne__, pairs.shapes(new), pairs.shapes(eqn))
            own = own._replace(is_own=tuple(is_own))
            form: Any = forms.nested(eqn)
            if own.shards > 1 and not own.needs_no_others(form):
                raise Unpaired(_UNEVEN)
            return forms.with_form(new, dataclasses.replace(form, own=own))
        if k in reading.inner:
            return self._nested(reading.inner[k], eqn, twin, new)
        if _has_copies(eqn, twin, new):
            # Copies hold the parts of a concatenation in turn, and so have no seam.
            if eqn.primitive.name == "split" and eqn.params != twin.params:
                raise Unpaired(_UNEVEN)
            if eqn.primitive.name in kinds.CONTRACTIONS:
                self.repeated.append(eqn)
            return self._on_copies(new)
        if pairs.shapes(new) == pairs.shapes(eqn):
            return new
        params = self._parameters(eqn, twin)
        if params is not None and kernels.is_kernel(eqn):
            params = params if _accepts(new, params) else self._take_kernel(new)
        return self._on_copies(new) if params is None else new.replace(params=params)

    def _nested(self, readings: list[Reading], eqn: Any, twin: Any, new: Any) -> Any:
        form: Any = forms.nested(eqn)
        other: Any = forms.nested(twin)
        if isinstance(form, forms.Scan) and form.length != other.length:
            (length,) = self._shape((form.length,), (other.length,))
            if length == form.length:
                self.repeated.append(eqn)
                return self._on_copies(new)
            if any(shape_of(x)[0] != length for x in new.outvars[form.num_carry :]):
                raise Unpaired(_UNEVEN)
            form = dataclasses.replace(form, length=length)
        bodies = list(map(self.body, readings))
        if isinstance(form, forms.ShardMap):
            inside = _shares(bodies[0].jaxpr, readings[0].few.jaxpr)
            if inside != _shares(new, eqn):
                raise Unpaired(_UNEVEN)
        return forms.with_form(new, forms.with_bodies(form, bodies))

    def _on_copies(self, new: Any) -> Any:
        if not self._may_copy:
            raise Unpaired(_UNEVEN)
        return pairs.on_copies(new)

    def _parameters(self, eqn: Any, twin: Any) -> dict[str, Any] | None:
        """Return a worker's parameters; ``None`` if one would not be an integer."""
        changed = {
            key: self._integers(x, twin.params[key])
            for key, x in eqn.params.items()
            if pairs.is_integers(x)
        }
        return eqn.params | changed if pairs.is_integers((*changed.values(),)) else None

    def _take_kernel(self, new: Any) -> dict[str, Any] | None:
        """Return the parameters of the next kernel with these shapes in JAX's trace."""
        for k, eqn in enumerate(self._own_kernels):
            if eqn.primitive is new.primitive and pairs.shapes(eqn) == pairs.shapes(
                new
            ):
                self._taken += 1
                return self._own_kernels.pop(k).params
        return None

    def _shape(
        self, whole: tuple[int, ...], double: tuple[int, ...]
    ) -> tuple[int, ...]:
        if whole == double:
            return whole
        least = 1 if self._may_copy else 0  # no copies can be made of nothing
        both = zip(whole, self._integers(whole, double), strict=True)
        return tuple(old if own is None or own < least else own for old, own in both)

    def _affine(self, whole: Any, double: Any) -> Fraction:
        return whole - (double - whole) * Fraction(self._n - 1, self._n)

    def _integers(self, whole: Any, double: Any) -> Any:
        if whole == double:
            return whole
        if type(whole) is tuple:
            return tuple(map(self._integers, whole, double))
        own = self._affine(int(whole), int(double))
        return int(own) if own.denominator == 1 else None

    def _constant(self, whole: Any, double: Any) -> Any:
        """Return a worker's constant, if it is a power of the rows or affine in them.

        Otherwise it stays that of the batch, which the law gives it in any case.
        """
        if np.shape(whole) != np.shape(double):
            shape = self._shape(np.shape(whole), np.shape(double))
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


def _has_copies(whole: Any, double: Any, own: Any) -> bool:
    """Return whether an equation has rows that have stayed whole."""
    shapes = zip(*map(pairs.shapes, (whole, double, own)), strict=True)
    return any(a != b and a == c for x in shapes for a, b, c in zip(*x, strict=True))


def _shares(own: Any, whole: Any) -> list[Fraction]:
    """Return a worker's share of each input and output of an equation or a jaxpr."""
    both = zip(pairs.shapes(own), pairs.shapes(whole), strict=True)
    return [Fraction(math.prod(a), math.prod(b) or 1) for a, b in both]


def _accepts(eqn: Any, params: dict[str, Any]) -> bool:
    """Return whether a kernel takes its shapes from its operands, as cuDNN's do."""
    if forms.nested(eqn) is not None:
        return False
    operands = [ShapedArray(shape_of(x), x.aval.dtype) for x in eqn.invars]
    try:
        results, _ = eqn.primitive.abstract_eval(*operands, **params)
    except Exception:
        return False
    results = results if eqn.primitive.multiple_results else [results]
    return [x.shape for x in results] == list(map(shape_of, eqn.outvars))


def _kernels_in(jaxpr: Any) -> Iterator[Any]:
    for eqn in jaxpr.eqns:
        form = forms.nested(eqn)
        if isinstance(form, forms.Known):
            for body in form.bodies:
                yield from _kernels_in(body.jaxpr)
        elif kernels.is_kernel(eqn):
            yield eqn
