"""Let each sum over rows count n times, and give a program the whole batch's constants.

The factors are applied as late as possible. Each value has a *pending factor*: the
law's value is that factor times the computed one. A mean divides a sum with the factor
n by a constant with the factor n, so a step that takes only means stays as it was
traced. Any other factor is applied before the first operation that is not linear, which
XLA fuses with it. A float with a narrow range gets no pending factor, except as the
result of a sum, because it could overflow or vanish where the plain step's does not.
"""

import functools
import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.core import ShapedArray
from jax.extend.core import Literal, Var

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._rows import pairs, places, shards
from bagua_jax.training._rows.facts import Action, Fact, Role
from bagua_jax.training._rows.pairs import Problem, RowsMeet
from bagua_jax.training._rows.reading import Reading

Factor = Fraction | int | None
"""A pending factor. That of zeros is ``None``, because any factor is right for them."""

_ALL = slice(None)
_FIRST = slice(1)
# For each operation, the operands whose common positive factor is that of its result.
_SCALED_BY: dict[str, slice] = {
    **dict.fromkeys(kinds.MOVES | kinds.EXTREMES | kinds.COPIES | kinds.PSUMS, _FIRST),
    **dict.fromkeys(kinds.SIGNED_SUMS | kinds.JOINS | kinds.COMPARISONS, _ALL),
    **dict.fromkeys("abs conj cumsum fft imag real reduce_sum".split(), _FIRST),
    **dict.fromkeys("reduce_window_sum select_and_scatter_add".split(), _FIRST),
    **dict.fromkeys("all_gather all_to_all ppermute reduce_scatter".split(), _FIRST),
    **dict.fromkeys(("clamp", "complex", "max", "min"), _ALL),
    **dict.fromkeys(("scatter", *kinds.SCATTERED_SUMS), slice(0, 3, 2)),
    "dynamic_update_slice": slice(2),
    "select_n": slice(1, None),
}
_PRODUCTS = "mul", "dot_general", "conv_general_dilated"


class _Value(NamedTuple):
    """A value of the new program; ``exact`` is the law's literal, if it is one."""

    atom: Any
    factor: Factor = 1
    exact: Any = None


class Scaled(NamedTuple):
    """A body, and the pending factors of its results."""

    body: forms.Body
    factors: list[Factor]


class Scaler:
    """Rewrites bodies; one that needs no change stays the same object."""

    def __init__(self, n: int):
        self.n = n
        self._known: dict[tuple, Scaled] = {}

    def body(
        self,
        reading: Reading,
        given: Sequence[Factor],
        wanted: Sequence[Factor] | None = None,
    ) -> Scaled:
        """Rewrite a body.

        Args:
            reading: its reading.
            given: the pending factors of its inputs.
            wanted: those that its first results must have; ``None`` leaves one as it
                is.
        """
        key = reading, tuple(given), tuple(wanted or ())
        if key not in self._known:
            self._known[key] = _Writer(self, reading).run(given, wanted or ())
        return self._known[key]


def _common(factors: Sequence[Factor]) -> Factor:
    known = set(factors) - {None}
    return 1 if len(known) > 1 else next(iter(known), None)


class _Writer:
    """Writes the equations of one body."""

    def __init__(self, scaler: Scaler, reading: Reading):
        self._scaler = scaler
        self._reading = reading
        self._eqns: list[Any] = []
        self._values: dict[Any, _Value] = {}
        self._products: dict[tuple, Any] = {}  # by a variable and its factor
        self._written: dict[Any, Any] = {}  # see `_as_written`

    def run(self, given: Sequence[Factor], wanted: Sequence[Factor]) -> Scaled:
        few, more = self._reading.few, self._reading.more
        jaxpr = few.jaxpr
        consts = []
        both = jaxpr.constvars, few.consts, more.consts, self._reading.constants
        for var, own, whole, fact in zip(*both, strict=True):
            const, factor = self._constant(own, whole, fact)
            consts.append(const)
            self._values[var] = _Value(var, factor)
        for var, factor in zip(jaxpr.invars, given, strict=True):
            self._values[var] = _Value(var, factor)
        for k, (eqn, twin) in enumerate(zip(jaxpr.eqns, more.jaxpr.eqns, strict=True)):
            xs = list(map(self._value, eqn.invars, twin.invars))
            role = self._reading.roles[k]
            factors: list[Factor] = [1] * len(eqn.outvars)
            if role.is_on_copies or pairs.is_on_copies(eqn):
                self._on_copies(eqn, twin, xs)
            elif shards.of(eqn):
                self._emit(eqn, xs, [1] * len(xs))
            elif self._reading.have_met(eqn) and not forms.is_rewritten(eqn):
                xs = [_Value(self._as_written(x)) for x in eqn.invars]
                self._emit(eqn, xs, [1] * len(xs))
            elif k in self._reading.inner:
                factors = self._nested(k, eqn, xs)
            else:
                factors = self._operation(eqn, twin, xs, role)
            if self._reading.first is not None:
                self._keep_as_written(eqn)
            self._values.update(
                (v, _Value(v, x)) for v, x in zip(eqn.outvars, factors, strict=True)
            )
        results = list(map(self._value, jaxpr.outvars, more.jaxpr.outvars))
        for k, factor in enumerate(wanted):
            if factor is not None:
                results[k] = _Value(self._with_factor(results[k], factor), factor)
        outvars = [x.atom for x in results]
        factors = [x.factor for x in results]
        is_same = _are_same(self._eqns, jaxpr.eqns) and _are_same(consts, few.consts)
        if is_same and _are_same(outvars, jaxpr.outvars):
            return Scaled(few, factors)
        return Scaled(
            pairs.body_with(few, self._eqns, consts, outvars=outvars), factors
        )

    def _as_written(self, atom: Any) -> Any:
        """Return an operand of an operation in which rows meet, or have met.

        Its result is the worker's own, such as the median of its losses. So a count or
        an index is that of the worker's rows, and other numbers are those of the law.
        """
        if isinstance(atom, Literal):
            return atom
        if self._is_count(atom):
            return self._written.get(atom, atom)
        return self._with_factor(self._values[atom], 1)

    def _is_count(self, var: Any) -> bool:
        is_small = not shape_of(var) or not places.is_float(var)
        return is_small and self._reading.facts[var].order is None

    def _keep_as_written(self, eqn: Any) -> None:
        """Compute a count again without the law; XLA drops it unless it is read."""
        variables = [x for x in (*eqn.invars, *eqn.outvars) if isinstance(x, Var)]
        is_derived = forms.is_rewritten(eqn) or pairs.is_on_copies(eqn)
        if is_derived or eqn.effects or not all(map(self._is_count, variables)):
            return
        if self._eqns[-1] is not eqn or not self._written.keys().isdisjoint(variables):
            results = [Var(x.aval) for x in eqn.outvars]
            operands = list(map(self._as_written, eqn.invars))
            self._eqns.append(eqn.replace(invars=operands, outvars=results))
            self._written.update(zip(eqn.outvars, results, strict=True))

    def _on_copies(self, eqn: Any, twin: Any, xs: list[_Value]) -> None:
        """Run the plain step's equation on copies of the rows, and keep one copy."""
        operands = []
        for x, like in zip(xs, twin.invars, strict=True):
            atom = self._with_factor(x, 1, eqn)
            if shape_of(atom) != shape_of(like):
                self._eqns.append(_resizing(atom, Var(like.aval)))
                atom = self._eqns[-1].outvars[0]
            operands.append(atom)
        both = list(zip(eqn.outvars, twin.outvars, strict=True))
        results = [a if shape_of(a) == shape_of(b) else Var(b.aval) for a, b in both]
        self._eqns.append(twin.replace(invars=operands, outvars=results))
        for whole, own in zip(results, eqn.outvars, strict=True):
            if whole is not own:
                self._eqns.append(_resizing(whole, own))

    def _constant(self, own: Any, whole: Any, fact: Fact) -> tuple[Any, Factor]:
        """Return the constant to compute with, and its pending factor."""
        if fact.place or fact.problem:
            return own, 1
        if np.shape(own) != np.shape(whole):  # rows that repeat
            return np.asarray(whole)[tuple(map(slice, np.shape(own)))], 1
        factor = pairs.ratio(own, whole, self._scaler.n)
        if factor is None:
            return whole, 1
        return own, 1 if factor == 1 else factor

    def _value(self, atom: Any, twin: Any) -> _Value:
        if not isinstance(atom, Literal):
            return self._values[atom]
        if np.shape(atom.val) != np.shape(twin.val):
            return _Value(atom)
        factor = pairs.ratio(atom.val, twin.val, self._scaler.n)
        if factor is None:
            return _Value(Literal(twin.val, atom.aval))
        if factor == 1:
            return _Value(atom, 1 if np.any(atom.val) else None)
        return _Value(atom, factor, Literal(twin.val, atom.aval))

    def _with_factor(self, x: _Value, factor: Factor, near: Any = None) -> Any:
        """Return the atom of a value with another pending factor."""
        if x.factor is None or factor is None or x.factor == factor:
            return x.atom
        if x.exact is not None and factor == 1:
            return x.exact
        multiple = Fraction(x.factor) / factor
        key = id(x.atom), multiple
        if key not in self._products:
            template = _arithmetic(multiple > 1)
            dtype = x.atom.aval.dtype
            number = np.array(float(max(multiple, 1 / multiple)), dtype)
            operands = [x.atom, Literal(number, ShapedArray((), dtype))]
            result = Var(x.atom.aval)
            product = template.replace(invars=operands, outvars=[result])
            if near is not None:
                product = product.replace(source_info=near.source_info, ctx=near.ctx)
            self._eqns.append(product)
            self._products[key] = result
        return self._products[key]

    def _emit(
        self, eqn: Any, xs: Sequence[_Value], factors: Sequence[Factor], **changes: Any
    ) -> None:
        """Add an equation whose operands get these pending factors."""
        atoms = [self._with_factor(*x, eqn) for x in zip(xs, factors, strict=True)]
        if changes or not _are_same(atoms, eqn.invars):
            eqn = eqn.replace(invars=atoms, **changes)
        self._eqns.append(eqn)

    def _operation(
        self, eqn: Any, twin: Any, xs: list[_Value], role: Role
    ) -> list[Factor]:
        n = self._scaler.n
        if any(xs[k].factor == 1 for k in role.shifts):  # the worker's value is lost
            raise RowsMeet(Problem("shifts rows by the size of the batch", (eqn,)))
        for k in role.as_written:
            xs[k] = _Value(xs[k].atom)
        for k in role.terms:
            xs[k] = _Value(xs[k].atom, _product([xs[k].factor, n]))
        needed, factors = _rule(eqn, [x.factor for x in xs])
        if role.action is Action.SUM and not role.terms:
            factors = [_product([x, n]) for x in factors]
        if role.sums:
            factors = [n if k in role.sums else x for k, x in enumerate(factors)]
        self._emit(eqn, xs, needed, **_whole_parameters(eqn, twin))
        return factors

    def _nested(self, k: int, eqn: Any, xs: list[_Value]) -> list[Factor]:
        form: Any = forms.nested(eqn)
        readings = self._reading.inner[k]
        needed = [x.factor for x in xs]
        rewrite = self._scaler.body
        match form:
            case forms.Scan():
                consts, carry, scanned = form.split(needed)
                counters = self._reading.counters.get(k, ())

                def run(carry, wanted=None):
                    return rewrite(readings[0], consts + carry + scanned, wanted)

                carry = _settled(carry, run)
                scaled = [run(carry, carry)]
                needed = consts + carry + scanned
                factors = list(scaled[0].factors)
                for counter in counters:
                    factors[counter] = self._scaler.n
            case forms.While():
                of_test, of_body, carry = form.split(needed)

                def run(carry, wanted=None):
                    return rewrite(readings[1], of_body + carry, wanted)

                factors = _settled(carry, run)
                scaled = [
                    rewrite(readings[0], of_test + factors),
                    run(factors, factors),
                ]
                needed = of_test + of_body + factors
            case forms.Cond():
                needed[0] = 1
                each = [rewrite(reading, needed[1:]).factors for reading in readings]
                factors = list(map(_common, zip(*each, strict=True)))
                scaled = [rewrite(reading, needed[1:], factors) for reading in readings]
            case _:
                scaled = [rewrite(readings[0], needed)]
                factors = scaled[0].factors
        bodies = [x.body for x in scaled]
        if not _are_same(bodies, [reading.few for reading in readings]):
            eqn = forms.with_form(eqn, forms.with_bodies(form, bodies))
        self._emit(eqn, xs, needed)
        return factors


def _settled(first: list[Factor], run: Any) -> list[Factor]:
    """Choose the pending factors of a loop's carry.

    Zeros take the factor of their first change. A carry whose factor would change from
    iteration to iteration gets the factor 1.
    """
    carry = first
    while True:
        new = [_common(pair) for pair in zip(carry, run(carry).factors, strict=False)]
        if new == carry:
            return carry
        carry = new


def _rule(eqn: Any, given: list[Factor]) -> tuple[list[Factor], list[Factor]]:
    """Return the pending factors that the operands need, and those of the results."""
    name, count = eqn.primitive.name, len(eqn.outvars)
    if all(x == 1 for x in given):
        return given, [1] * count
    if _has_narrow_range(eqn):
        return [1] * len(given), [1] * count
    if kinds.is_identity(eqn) or name in kinds.RETYPINGS | kinds.PSUMS:
        return given, given
    if name in _PRODUCTS:
        return given, [_product(given)]
    if name == "div" and _is_inexact(eqn.outvars[0]):
        return given, [_product([given[0], 1 / Fraction(given[1] or 1)])]
    needed: list[Factor] = [1] * len(given)
    if name not in _SCALED_BY or not _keeps_multiples(eqn):
        return needed, [1] * count
    factor = _common(given[_SCALED_BY[name]])
    needed[_SCALED_BY[name]] = [factor] * len(given[_SCALED_BY[name]])
    return needed, [1 if name in kinds.COMPARISONS else factor] * count


def _has_narrow_range(eqn: Any) -> bool:
    """Return whether a result has fewer bits of exponent than float32."""
    wide = jnp.finfo(jnp.float32).nexp
    floats = [x.aval.dtype for x in eqn.outvars if places.is_float(x)]
    bits = [eqn.params.get("exponent_bits", wide), *(jnp.finfo(x).nexp for x in floats)]
    return min(bits) < wide


def _keeps_multiples(eqn: Any) -> bool:
    if eqn.primitive.name == "convert_element_type":
        old, new = eqn.invars[0], eqn.outvars[0]
        return _is_inexact(new) or (not _is_inexact(old) and new.aval.dtype != bool)
    if eqn.primitive.name == "gather":
        filler = eqn.params["fill_value"]
        return not filler or math.isnan(filler)
    return True


def _product(factors: Sequence[Factor]) -> Factor:
    if None in factors:
        return None
    product = math.prod(factors)  # type: ignore[arg-type]
    return 1 if product == 1 else product


def _whole_parameters(eqn: Any, twin: Any) -> dict[str, Any]:
    """Take the plain step's integers for an operation without rows, as ``x**B``."""
    different = {
        key: twin.params[key]
        for key, x in eqn.params.items()
        if pairs.is_integers(x) and x != twin.params[key]
    }
    if not different:
        return {}
    variables = [*eqn.invars, *eqn.outvars], [*twin.invars, *twin.outvars]
    has_rows = any(map(pairs.row_dimensions, *variables))
    return {} if has_rows else {"params": eqn.params | different}


@functools.cache
def _arithmetic(is_product: bool) -> Any:
    """Return the equation of a product or a quotient, as this JAX writes it."""
    scalar = jax.ShapeDtypeStruct((), jnp.float32)
    return jax.make_jaxpr(lax.mul if is_product else lax.div)(scalar, scalar).eqns[0]


def _resizing(old: Any, new: Any) -> Any:
    """Return an equation that repeats or cuts an array, to the shape of another."""
    call = _resizer(shape_of(old), old.aval.dtype, shape_of(new))
    return call.replace(invars=[old], outvars=[new])


@functools.lru_cache
def _resizer(old: tuple[int, ...], dtype: Any, new: tuple[int, ...]) -> Any:
    def copies_of_rows(x: jax.Array) -> jax.Array:
        for d, length in enumerate(new):
            x = lax.concatenate([x] * math.ceil(length / max(old[d], 1)) or [x], d)
        return lax.slice(x, [0] * len(new), new)

    traced = jax.make_jaxpr(jax.jit(copies_of_rows))(jax.ShapeDtypeStruct(old, dtype))
    return traced.eqns[0]


def _is_inexact(var: Any) -> bool:
    return jnp.issubdtype(var.aval.dtype, jnp.inexact)


def _are_same(new: Sequence[Any], old: Sequence[Any]) -> bool:
    return len(new) == len(old) and all(a is b for a, b in zip(new, old, strict=True))
