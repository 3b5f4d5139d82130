"""Find the operation that first made an invalid value, such as a NaN.

The program runs once more, compiled, with one integer next to each array: the number of
the operation to blame for it. An array without invalid values blames nothing, so a NaN
that the program discards is ignored. Loops, branches and ``shard_map`` are entered.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.core import Tracer
from jax.extend import source_info_util
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import replication
from bagua_jax._internal.jaxprs import forms, kinds, running
from bagua_jax._internal.workarounds import tracing

Test = Callable[[jax.Array], jax.Array]

# The smallest number wins: first operations that compute the value, in their order,
# then inputs, and then operations that get it as a constant or from another worker.
_INPUT = 2**29
_GIVEN = 2**30
_NOTHING = 2**31 - 1
_ONLY_PASS_ON = kinds.COPIES | kinds.MOVES | {"select_n"}


@dataclasses.dataclass(frozen=True)
class Origin:
    """Where an invalid value comes from.

    Attributes:
        name: the primitive, or words for an input.
        line: the innermost line outside of JAX, with its file and function.
        traceback: the calls in which the operation was traced.
        is_constant: whether the program only writes it, as in ``where(ok, x, nan)``.
    """

    name: str
    line: str = ""
    traceback: TracebackType | None = None
    is_constant: bool = False


def find(fn: Callable[..., Any], args: tuple, is_invalid: Test) -> Origin | None:
    """Return the origin of the invalid values in ``fn(*args)``, if there are any.

    >>> def f(x):
    ...     return jnp.where(x > 0, jnp.log(x), 0) + jnp.sqrt(x)
    >>> find(f, (-1.0,), jnp.isnan).name, find(f, (1.0,), jnp.isnan)
    ('sqrt', None)
    """
    search = _Search(is_invalid)

    @jax.jit
    def blame(args):
        body = forms.Body.of(jax.make_jaxpr(lambda: fn(*args))())
        return _first(search.run(body, []))

    with tracing.keeping_lines():
        number = blame(args)
    return None if isinstance(number, Tracer) else search.origin(int(number))


class _Value(NamedTuple):
    x: Any
    blame: Any  # [] int32


def _first(values: Sequence[_Value]) -> jax.Array:
    nothing = jnp.int32(_NOTHING)
    if axes := replication.manual_axes():  # loops and branches need equal types
        nothing = replication.worker_local(nothing, axes)
    return functools.reduce(jnp.minimum, [v.blame for v in values], nothing)


def _merged(values: Sequence[_Value]) -> list[_Value]:
    """Reduce the numbers of all iterations, or of all devices."""
    return [_Value(v.x, jnp.min(v.blame, initial=_NOTHING)) for v in values]


def has_floats(x: Any) -> bool:
    """Return whether x is an array that can hold a NaN."""
    is_array = isinstance(x, jax.Array | np.ndarray)
    return is_array and jnp.issubdtype(x.dtype, jnp.inexact)


class _Search:
    """Runs jaxprs on :class:`_Value`, and numbers their operations."""

    def __init__(self, is_invalid: Test):
        self._is_invalid = is_invalid
        self._operations: list[tuple[str, Any]] = []  # primitives, with their sources

    def origin(self, number: int) -> Origin | None:
        if number == _NOTHING:
            return None
        if number == _INPUT:
            return Origin("the data or the state that the step gets")
        name, source = self._operations[number % _GIVEN]
        return Origin(
            name,
            source_info_util.summarize(source),
            source.traceback and source.traceback.as_python_traceback(),
            is_constant=name in _ONLY_PASS_ON,
        )

    def run(self, body: forms.Body, inputs: Sequence[_Value]) -> list[_Value]:
        nothing = _first([])
        consts = [self._judged(x, nothing, _INPUT) for x in body.consts]
        return running.evaluate(
            body.jaxpr, consts, inputs, self._equation, lambda x: _Value(x, nothing)
        )

    def _judged(self, x: Any, inherited: jax.Array, number: int) -> _Value:
        if not has_floats(x):  # the flags and codes of a message pass the blame on
            return _Value(x, inherited)
        blame = jnp.where(inherited == _NOTHING, number, inherited)
        return _Value(x, jnp.where(self._is_invalid(x).any(), blame, _NOTHING))

    def _equation(self, eqn: Any, inputs: list[_Value]) -> Sequence[_Value]:
        match form := forms.nested(eqn):
            case forms.Call():
                return self.run(form.body, inputs)
            case forms.Cond():
                return running.rebuild(form, self.run, [inputs[0].x, *inputs[1:]])
            case forms.Scan():
                return self._scan(form, inputs)
            case forms.While():
                return self._while(form, inputs)
            case forms.ShardMap():
                with eqn.ctx.manager:
                    return self._shard_map(form, inputs)
        outputs = running.apply(eqn, *(v.x for v in inputs))
        number = self._number(eqn)
        blames = [_first(inputs)] * len(outputs)
        if kinds.is_copy(eqn):
            blames = [v.blame for v in inputs]
        return [self._judged(*x, number) for x in zip(outputs, blames, strict=True)]

    def _number(self, eqn: Any) -> int:
        name = eqn.primitive.name
        is_received = forms.axes_of(eqn) or name == "bitcast_convert_type"
        is_given = is_received or name in _ONLY_PASS_ON
        self._operations.append((name, source_info_util.current()))
        return len(self._operations) - 1 + (_GIVEN if is_given else 0)

    def _scan(self, form: forms.Scan, inputs: list[_Value]) -> list[_Value]:
        consts, carry, xs = form.split(inputs)
        xs = [_Value(v.x, jnp.broadcast_to(v.blame, (form.length,))) for v in xs]
        return _merged(running.rebuild(form, self.run, consts + carry + xs))

    def _while(self, form: forms.While, inputs: list[_Value]) -> list[_Value]:
        of_test, of_body, carry = form.split(inputs)

        def test(carry):
            return jnp.asarray(self.run(form.test, of_test + carry)[0].x)

        def chosen(goes_on, new, old):  # the predicate has the first axes of each array
            mask = lax.broadcast_in_dim(goes_on, old.x.shape, range(goes_on.ndim))
            return _Value(lax.select(mask, new.x, old.x), _first([new, old]))

        def body(carry):
            new = self.run(form.body, of_body + carry)
            if form.is_batched:
                return list(map(functools.partial(chosen, test(carry)), new, carry))
            return new

        return lax.while_loop(lambda carry: test(carry).any(), body, carry)

    def _shard_map(self, form: forms.ShardMap, inputs: list[_Value]) -> list[_Value]:
        def body(*inputs):
            outputs = self.run(form.body, [_Value(v.x, _first([v])) for v in inputs])
            return [_Value(v.x, v.blame[None]) for v in outputs]

        of_devices = P(tuple(a for a in form.mesh.axis_names if a in form.axes))
        mapped = jax.shard_map(
            body,
            in_specs=tuple(_Value(spec, P()) for spec in form.in_specs),
            out_specs=[_Value(spec, of_devices) for spec in form.out_specs],
            **form.options,
        )
        return _merged(mapped(*inputs))
