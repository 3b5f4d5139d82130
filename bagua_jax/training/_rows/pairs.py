"""Compare two traces of one function, for different numbers of rows."""

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend import source_info_util
from jax.extend.core import ClosedJaxpr  # pyright: ignore[reportPrivateImportUsage]

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.system import own_code
from bagua_jax.training._exchange.dimensions import shape_of

_POWERS = 1, -1, 2, -2  # of the ratio of the rows, that a constant may have
_DEEPEST_STACK = 200  # frames
_ON_COPIES = kinds.OwnPrimitive("on_copies")


class Problem(NamedTuple):
    """An operation in which rows meet, other than a sum or an extreme.

    Attributes:
        reason: what it does, as a predicate such as ``"sorts the rows"``.
        equations: the operation, and then the calls and loops around it.
        number: grows with the place of the operation in its program.
    """

    reason: str
    equations: tuple[Any, ...] = ()
    number: int = 0

    def inside(self, eqn: Any) -> "Problem":
        """Add an equation around the known ones."""
        return self._replace(equations=(*self.equations, eqn))

    def describe(self) -> str:
        """Name the operation, the user's line, and the reason."""
        if not self.equations:
            return f"it {self.reason}"
        place = filter(
            None, [self.equations[0].primitive.name, users_line(self.equations)]
        )
        return f"{' at '.join(place)} {self.reason}"


def users_line(equations: Sequence[Any]) -> str:
    """Return the user's line of an operation, given it and the equations around it."""
    stacks = [
        source_info_util.summarize(eqn.source_info, _DEEPEST_STACK).splitlines()
        for eqn in equations
    ]
    lines = [line for stack in stacks for line in reversed(stack)]
    own = [x for x in lines if not own_code.is_installed(x.rsplit(":", 2)[0])]
    return "".join((own or lines)[:1])


class RowsMeet(Exception):
    """The result of a program depends on an operation in which its rows meet."""

    def __init__(self, problem: Problem):
        super().__init__(problem)
        self.problem = problem


class Unpaired(RowsMeet):
    """Two traces differ in more than their lengths and their constants."""


def unpaired(*equations: Any) -> Unpaired:
    """Describe the first equations in which two traces differ."""
    reason = "is traced in another way for another number of rows"
    return Unpaired(Problem(reason, equations))


def equations(few: Any, more: Any) -> Sequence[tuple[Any, Any]]:
    """Pair the equations of two open jaxprs, without those inside of them.

    Raises:
        Unpaired: if their operations, or the ranks of their arrays, differ.
    """
    for a, b in zip(few.eqns, more.eqns, strict=False):
        is_derived = forms.is_rewritten(a) or forms.is_rewritten(b) or is_on_copies(a)
        is_alike = a.primitive is b.primitive or is_derived
        is_alike &= len(a.invars) == len(b.invars)
        if not is_alike or _kinds(a.outvars) != _kinds(b.outvars):
            raise unpaired(b)
    shorter, longer = sorted([few.eqns, more.eqns], key=len)
    if len(shorter) < len(longer):
        raise unpaired(longer[len(shorter)])
    ends = [_kinds([*x.constvars, *x.invars, *x.outvars]) for x in (few, more)]
    if ends[0] != ends[1]:
        raise unpaired()
    return list(zip(few.eqns, more.eqns, strict=True))


def _kinds(variables: Sequence[Any]) -> list[tuple]:
    return [(len(shape_of(v)), getattr(v.aval, "dtype", None)) for v in variables]


def known_forms(few: Any, more: Any) -> tuple[forms.Known, forms.Known] | None:
    """Return the forms of two equations, if they have bodies that can be read."""
    first = forms.nested(few)
    if not isinstance(first, forms.Known):
        return None
    second: Any = forms.nested(more)
    if type(first) is not type(second) or len(first.bodies) != len(second.bodies):
        raise unpaired(more)
    meshes = [x.mesh.shape for x in (first, second) if isinstance(x, forms.ShardMap)]
    if meshes and meshes[0] != meshes[1]:
        raise unpaired(more)
    return first, second


def row_dimensions(few: Any, more: Any) -> list[int]:
    """Return the dimensions in which two variables differ."""
    short, long = shape_of(few), shape_of(more)
    if short == long:
        return []
    return [d for d, (a, b) in enumerate(zip(short, long, strict=True)) if a != b]


def shapes(eqn: Any) -> list[tuple[int, ...]]:
    """Return the shapes of an equation's operands, and then those of its results."""
    return list(map(shape_of, [*eqn.invars, *eqn.outvars]))


def resized(aval: Any, shape: tuple[int, ...]) -> Any:
    """Return a type with another shape, and without axes that may not divide it."""
    if getattr(aval, "shape", ()) == shape:
        return aval
    if hasattr(aval, "inner_aval"):
        return aval.update(inner_aval=resized(aval.inner_aval, shape))
    return ShapedArray(shape, aval.dtype, weak_type=aval.weak_type)


def body_with(body: forms.Body, eqns: list, consts: list, **ends: list) -> forms.Body:
    """Return a body with other equations, constants and variables."""
    held = {"consts": consts} if getattr(body.jaxpr, "consts", None) else {}
    return forms.Body(body.jaxpr.replace(eqns=eqns, **ends, **held), consts)


def closed(body: forms.Body) -> Any:
    """Return a body as a closed jaxpr."""
    return ClosedJaxpr(*body)


def on_copies(eqn: Any) -> Any:
    """Mark an equation of a worker: its twin must run, on copies of the rows."""
    return eqn.replace(primitive=_ON_COPIES, params={})


def is_on_copies(eqn: Any) -> bool:
    """Return whether an equation comes from :func:`on_copies`."""
    return eqn.primitive is _ON_COPIES


def is_integers(x: Any) -> bool:
    """Return whether a parameter of a primitive is an integer, or tuples of them."""
    if type(x) is tuple:
        return all(map(is_integers, x))
    return isinstance(x, int | np.integer)


def ratio(few: Any, more: Any, n: int | Fraction) -> Fraction | None:
    """Return the positive factor from one constant to the other, if there is one.

    A factor that is a power of n up to rounding is that power. That of two integers is
    an integer.
    """
    if few is more:
        return Fraction(1)
    dtype = getattr(few, "dtype", None) or np.asarray(few).dtype
    if np.shape(few) or not jnp.issubdtype(dtype, jnp.number):
        is_flag = dtype == np.bool_ and not np.shape(few)
        return Fraction(1) if is_flag and bool(few) == bool(more) else None
    if not all(getattr(x, "is_fully_addressable", True) for x in (few, more)):
        return None
    if np.asarray(few).tobytes() == np.asarray(more).tobytes():
        return Fraction(1)
    if jnp.issubdtype(dtype, jnp.integer):
        factor = Fraction(int(more), int(few)) if few else Fraction(0)
        return factor if factor > 0 and factor.denominator == 1 else None
    if not jnp.issubdtype(dtype, jnp.floating) or not float(few):
        return None
    found = float(more) / float(few)
    rounding = 2 * float(jnp.finfo(dtype).eps)
    for power in _POWERS:
        if math.isclose(found, n**power, rel_tol=rounding):
            return Fraction(n) ** power
    return Fraction(found) if 0 < found < math.inf else None
