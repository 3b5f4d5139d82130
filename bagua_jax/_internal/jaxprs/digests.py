"""Digest what a traced program computes, with all of its constants.

The digest of a value is that of its operation and its inputs. So names, calls of
``jit``, unused values and the order of independent statements do not count. Neither do
custom derivatives: digest the program after it is differentiated.
"""

import dataclasses
import enum
import functools
import hashlib
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Literal, Primitive

from bagua_jax._internal.jaxprs import forms

_BLOCK = 2**20  # elements that are copied at once
_DROPPED_BITS = 29  # of float64, which leaves the 24 significant bits of float32


@dataclasses.dataclass(frozen=True)
class Digest:
    """The digest of a program; it is equal in all processes with the same libraries.

    Attributes:
        exact: of its operations, types and constants.
        coarse: the same, with constants as :func:`of_rounded` reads them.
        opaque: the operations whose code it does not show, such as ``pure_callback``.
        files: the source files that were running when its operations were traced.
    """

    exact: str
    coarse: str
    opaque: frozenset[str]
    files: frozenset[str]


def of(closed: Any) -> Digest:
    """Digest the result of ``jax.make_jaxpr``.

    >>> def exact(f): return of(jax.make_jaxpr(f)(1.0)).exact
    >>> exact(jnp.sin) == exact(jax.jit(lambda y: jnp.sin(y))) != exact(jnp.cos)
    True
    """
    body = forms.Body.of(closed)
    reader = _Reader(of_array)
    exact = reader.program(body)
    coarse = _Reader(of_rounded).program(body) if reader.has_float64 else exact
    return Digest(exact, coarse, frozenset(reader.opaque), frozenset(reader.files))


def of_values(*values: object) -> str:
    """Digest values that their ``repr`` describes in full."""
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:16]


def of_array(x: Any) -> str:
    """Digest the dtype, the shape and every element of an array, also one of keys."""
    if isinstance(x, jax.Array) and jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
        return of_values(str(x.dtype), of_array(jax.random.key_data(x)))
    x = np.asarray(x)
    if x.dtype.hasobject:
        return of_values(x.tolist())
    digest = hashlib.sha256(f"{x.dtype}{x.shape}".encode())
    for block in _blocks(x):
        digest.update(np.ravel(block).view(np.uint8).data)
    return digest.hexdigest()[:16]


def is_float64(x: Any) -> bool:
    """Return whether an array holds real or complex numbers of double precision."""
    return isinstance(x, float) or getattr(x, "dtype", None) in ("f8", "c16")


def of_rounded(x: Any) -> str:
    """Digest float64 without its last bits, which depend on BLAS's threads and kernels.

    >>> of_rounded(0.1 + 0.2) == of_rounded(0.3) != of_rounded(0.3000001)
    True
    >>> of_rounded(1e-60) != of_rounded(2e-60)  # float32 would make both zero
    True
    """
    if not is_float64(x):
        return of_array(x)
    x = np.asarray(x)
    digest = hashlib.sha256(f"{x.dtype}{x.shape}".encode())
    for block in _blocks(x):
        bits = np.ravel(block).view(np.uint64) + 2 ** (_DROPPED_BITS - 1)
        digest.update((bits >> _DROPPED_BITS).data)
    return digest.hexdigest()[:16]


def _blocks(x: np.ndarray) -> Iterator[np.ndarray]:
    """Cut an array of any layout into small views, in the order of its elements."""
    if x.size <= _BLOCK:
        yield x
    else:
        for part in np.array_split(x, 2) if len(x) > 1 else x:
            yield from _blocks(part)


class _Reader:
    """Reads one program, with those inside of it."""

    def __init__(self, of_constant: Callable[[Any], str]):
        self._of_constant = of_constant
        self.has_float64 = False  # among its constants
        self.opaque: set[str] = set()
        self.files: set[str] = set()
        self._constants: dict[int, tuple[Any, str]] = {}  # the value keeps its address

    def program(self, body: forms.Body) -> str:
        variables = enumerate(body.jaxpr.invars)
        inputs = [of_values("input", k, _type(var.aval)) for k, var in variables]
        effects: list[str] = []
        return of_values(self._outputs(body, inputs, effects), effects)

    def _outputs(
        self, body: forms.Body, inputs: Sequence[str], effects: list[str]
    ) -> list[str]:
        values = dict(zip(body.jaxpr.invars, inputs, strict=True))
        for var, value in zip(body.jaxpr.constvars, body.consts, strict=True):
            values[var] = self._constant(value, var)

        def read(var: Any) -> str:
            is_literal = isinstance(var, Literal)
            return self._constant(var.val, var) if is_literal else values[var]

        for eqn in body.jaxpr.eqns:
            results = self._equation(eqn, [*map(read, eqn.invars)], effects)
            values.update(zip(eqn.outvars, results, strict=True))
        return [*map(read, body.jaxpr.outvars)]

    def _constant(self, value: Any, var: Any) -> str:
        self.has_float64 |= is_float64(var.aval)
        if isinstance(value, int | float | complex):
            return self._of_constant(np.asarray(value).astype(var.aval.dtype))
        if id(value) not in self._constants:
            self._constants[id(value)] = value, self._of_constant(value)
        return self._constants[id(value)][1]

    def _equation(self, eqn: Any, inputs: list[str], effects: list[str]) -> list[str]:
        if traceback := eqn.source_info.traceback:
            self.files.update(code.co_filename for code in traceback.raw_frames()[0])
        form = forms.nested(eqn)
        if isinstance(form, forms.Call):
            return self._outputs(form.body, inputs, effects)
        name = eqn.primitive.name
        if isinstance(form, forms.Scan):
            params = form.num_consts, form.num_carry, form.options, form.body
        else:
            params = eqn.params
        hidden: list[object] = []
        digest = of_values(name, self._described(params, hidden), inputs)
        if forms.called(eqn):  # its functions are rules, and its programs are what runs
            hidden = [x for x in hidden if not _is_function(x)]
        if name in ("random_seed", "random_wrap"):  # the key's type names the generator
            hidden = []
        is_foreign = not _is_known(eqn.primitive) or name == "ffi_call"
        if eqn.outvars and (hidden or is_foreign):
            self.opaque.add(name)
        if forms.has_effects(eqn):
            digest = of_values(digest, len(effects))
            effects.append(digest)
        return [f"{digest} {k} {_type(var.aval)}" for k, var in enumerate(eqn.outvars)]

    def _described(self, x: Any, hidden: list[object]) -> object:
        """Write a parameter as plain values; add what has none to ``hidden``."""
        match x:
            case None | str() | bytes() | int() | float() | enum.Enum() | type():
                return x
            case np.ndarray() | np.generic() | jax.Array():
                return of_array(x)
            case _ if hasattr(getattr(x, "jaxpr", x), "eqns"):
                return self.program(forms.Body.of(x))
            case tuple() | list():
                return [self._described(part, hidden) for part in x]
            case Mapping() | Set():
                parts = x.items() if isinstance(x, Mapping) else x
                return sorted(repr(self._described(part, hidden)) for part in parts)
        if _is_function(x) or " at 0x" in repr(x):
            hidden.append(x)
            return None
        return repr(x)


def _is_function(x: object) -> bool:
    return callable(x) or hasattr(x, "call_wrapped")


def _type(aval: Any) -> str:
    return f"{getattr(aval, 'dtype', '')}{getattr(aval, 'shape', '')}"


_found_primitives: set[Primitive] = set()


@functools.cache
def _is_known(primitive: Primitive) -> bool:
    """Return whether it is JAX's or ours. What others compute is in their rules."""
    if primitive not in _found_primitives:  # its module may be newer than the search
        _found_primitives.update(
            value
            for name, module in [*sys.modules.items()]
            if name.startswith(("jax.", "bagua_jax."))
            for value in [*getattr(module, "__dict__", {}).values()]
            if isinstance(value, Primitive)
        )
    return primitive in _found_primitives
