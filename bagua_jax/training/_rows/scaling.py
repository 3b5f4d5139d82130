"""Let each sum over rows count n times, and give a program the whole batch's constants.

The factors are applied as late as possible. Each value has a *pending factor*: the
law's value is that factor times the computed one. A mean divides a sum with the factor
n by a constant with the factor n, so a step that takes only means stays as it was
traced. Any other factor is applied before the first operation that is not linear, which
XLA fuses with it.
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
from bagua_jax.training._rows import pairs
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
            if k in self._reading.inner:
                factors = self._nested(k, eqn, xs)
            else:
                factors = self._operation(eqn, twin, xs, self._reading.roles[k])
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
        new = jaxpr.replace(eqns=self._eqns, outvars=outvars)
        return Scaled(forms.Body(new, consts), factors)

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


def _is_inexact(var: Any) -> bool:
    return jnp.issubdtype(var.aval.dtype, jnp.inexact)


def _are_same(new: Sequence[Any], old: Sequence[Any]) -> bool:
    return len(new) == len(old) and all(a is b for a, b in zip(new, old, strict=True))
