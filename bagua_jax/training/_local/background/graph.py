"""The operations of an algorithm in one step, without the branches that it skips."""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal import jaxprs, replication
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax.training._local.background import counting
from bagua_jax.training._per_worker import meshes

# What a value depends on: arrays on the devices, arrays on the host, other workers.
DEVICE, HOST, MESSAGE = 1, 2, 4
_LARGEST_MASK = 4096  # elements; it has one for each layer


@dataclasses.dataclass(eq=False, repr=False)
class Value:
    """An array on one device.

    Attributes:
        shape: its shape.
        dtype: its dtype.
        axes: the mesh axes over which it varies.
        reads: what it depends on.
        is_known: whether it holds integers that follow from the counters alone.
        op: the operation that computes it; ``None`` for inputs and constants.
        constant: its value, if it is a constant.
    """

    shape: tuple[int, ...]
    dtype: Any
    axes: frozenset[str] = frozenset()
    reads: int = 0
    is_known: bool = False
    op: "Op | None" = None
    constant: Any = None


@dataclasses.dataclass(eq=False, repr=False)
class Op:
    """An operation; ``number`` grows in the order of the program."""

    number: int
    name: str
    params: Mapping[str, Any]
    run: Callable[..., Sequence[Any]]
    inputs: Sequence[Value]
    outputs: Sequence[Value] = ()
    is_nested: bool = False


class Graph:
    """A jaxpr for certain values of its counters.

    Attributes:
        outputs: the outputs. One that nothing changes is an input itself.
    """

    def __init__(
        self, jaxpr: Any, inputs: Sequence[Value], now: counting.Counters, axes: Any
    ):
        """Read a jaxpr, whose collectives use ``axes``."""
        self._now, self._axes, self._numbers = now, axes, itertools.count()
        self._decisions: dict[Value, np.ndarray] = {}
        self.outputs = self._run(forms.Body.of(jaxpr), inputs)

    def fits(self, now: counting.Counters) -> bool:
        """Return whether a step with these counters takes the same branches."""
        return all(np.array_equal(now[x], was) for x, was in self._decisions.items())

    def _decide(self, x: Value) -> np.ndarray:
        self._decisions[x] = self._now[x]
        return self._decisions[x]

    def _run(self, body: forms.Body, inputs: Sequence[Value]) -> list[Value]:
        consts = list(map(_constant, body.consts))
        return jaxprs.evaluate(body.jaxpr, consts, inputs, self._equation, _constant)

    def _equation(self, eqn: Any, xs: list[Value]) -> Sequence[Value]:
        form, outputs = forms.nested(eqn), None
        if isinstance(form, forms.Call):
            outputs = self._run(form.body, xs)
        elif isinstance(form, forms.Cond) and not form.platforms and xs[0].is_known:
            index, operands = form.split(xs)
            outputs = self._run(form.bodies[int(self._decide(index))], operands)
        elif isinstance(form, forms.While) and not form.is_batched:
            outputs = self._at_most_once(form, xs)
        elif eqn.primitive.name == "select_n" and len(xs) == 3:
            outputs = self._select(*xs)
        elif eqn.primitive.name == "random_unwrap" and (op := xs[0].op):
            outputs = op.inputs if op.name == "random_wrap" else None  # a stored key
        return self._keep(eqn, xs) if outputs is None else outputs

    def _at_most_once(self, form: forms.While, xs: list[Value]) -> list[Value] | None:
        """Resolve a loop that stands for a branch, as ``branches.update_if`` makes."""
        of_test, of_body, carry = form.split(xs)
        for is_first in (True, False):
            (goes_on,) = self._run(form.test, of_test + carry)
            if not goes_on.is_known:
                return None
            if not self._decide(goes_on):
                return carry
            if is_first:
                carry = self._run(form.body, of_body + carry)
        return None

    def _select(self, mask: Value, no: Value, yes: Value) -> list[Value] | None:
        """Resolve a choice between whole arrays, or between their layers."""
        if not mask.is_known or not mask.reads or (no.is_known and yes.is_known):
            return None
        is_by_row = True
        while mask.op and mask.op.name in ("broadcast_in_dim", *kinds.RETYPINGS):
            is_by_row &= mask.op.params.get("broadcast_dimensions", (0,))[:1] == (0,)
            mask = mask.op.inputs[0]
        if np.prod(mask.shape) > _LARGEST_MASK:
            return None
        chosen = self._decide(mask)
        if chosen.all() or not chosen.any():
            return [yes if chosen.any() else no]
        rows = np.flatnonzero(chosen).tolist()
        stride = rows[1] - rows[0] if rows[1:] else 1
        is_by_row &= chosen.size == len(chosen) == no.shape[0]
        if not is_by_row or rows != list(range(rows[0], rows[-1] + 1, stride)):
            return None
        at = slice(rows[0], rows[-1] + 1, stride)
        chosen = chosen.reshape(-1, *[1] * (len(no.shape) - 1))
        cases = [self._right_in(at, yes, {}), no]
        return [self._add("where", lambda *xs: [jnp.where(chosen, *xs)], cases, no)]

    def _right_in(self, at: slice, x: Value, done: dict[Value, Value]) -> Value:
        """Return a value that is x in some rows, and reads only these on the host."""
        if x in done or not x.shape or not x.reads & HOST or x.is_known:
            return done.get(x, x)
        op, rows = x.op, range(x.shape[0])[at]
        shapes = {y.shape for y in op.inputs} if op else set()
        if op and op.name in kinds.ARITHMETIC and shapes <= {(), x.shape}:
            parts = [self._right_in(at, y, done) for y in op.inputs]
            done[x] = self._add(op.name, op.run, parts, x)
            return done[x]
        nearest = np.clip(
            (np.arange(x.shape[0]) - at.start) // at.step, 0, len(rows) - 1
        )

        def cut(whole):
            return [lax.slice_in_dim(whole, at.start, at.stop, at.step)]

        def spread(part):  # XLA fuses this, and then merges in place
            return [jnp.take(part, nearest, 0, mode="clip")]

        like = dataclasses.replace(x, shape=(len(rows), *x.shape[1:]))
        done[x] = self._add("spread", spread, [self._add("slice", cut, [x], like)], x)
        return done[x]

    def _keep(self, eqn: Any, xs: list[Value]) -> list[Value]:
        """Add an equation as it is."""
        name, inner = eqn.primitive.name, list(forms.equations_in(eqn))
        sends = any(is_collective(e, self._axes) for e in (eqn, *inner))
        is_known = not (sends or inner or eqn.effects or name == "platform_index")
        is_known &= all(x.is_known for x in xs) and name != "axis_index"
        outputs = [
            Value(
                v.aval.shape,
                v.aval.dtype,
                replication.varying_axes(v.aval),
                MESSAGE * sends,
                is_known and counting.is_countable(v.aval.dtype),
            )
            for v in eqn.outvars
        ]
        run = functools.partial(_bind, eqn)
        op = Op(next(self._numbers), name, eqn.params, run, xs, outputs, bool(inner))
        return _link(op)

    def _add(self, name: str, run: Callable, xs: list[Value], like: Value) -> Value:
        """Add an operation of our own, with one output."""
        outputs = [Value(like.shape, like.dtype, like.axes)]
        return _link(Op(next(self._numbers), name, {}, run, xs, outputs))[0]


def needed(
    outputs: Sequence[Value], is_given: Callable[[Value], bool] = lambda x: False
) -> tuple[list[Value], list[Op]]:
    """Return the inputs and the operations, in order, that compute these values."""
    inputs, ops, seen, pending = [], set(), set(), list(outputs)
    while pending:
        if (x := pending.pop()) in seen or x.constant is not None:
            continue
        seen.add(x)
        if x.op is None or is_given(x):
            inputs.append(x)
        else:
            ops.add(x.op)
            pending.extend(x.op.inputs)
    return inputs, sorted(ops, key=lambda op: op.number)


def compute(outputs: Sequence[Value], given: Mapping[Value, Any]) -> list[jax.Array]:
    """Run the operations that lead from the given arrays to these values."""
    known = dict(given)

    def read(values):
        return [x.constant if x.constant is not None else known[x] for x in values]

    for op in needed(outputs, given.__contains__)[1]:
        known.update(zip(op.outputs, op.run(*read(op.inputs)), strict=True))
    return list(map(jnp.asarray, read(outputs)))


def _link(op: Op) -> list[Value]:
    for y in op.outputs:
        y.op = op
        for x in op.inputs:
            y.reads |= x.reads
    return list(op.outputs)


def _constant(x: Any) -> Value:
    dtype = jax.typeof(x).dtype
    if not jnp.issubdtype(dtype, jax.dtypes.prng_key):
        x = np.array(x, dtype)  # made again, because its type names the traced mesh
    return Value(x.shape, dtype, is_known=counting.is_countable(dtype), constant=x)


def _bind(eqn: Any, *xs: Any) -> list[Any]:
    """Run an equation on the present mesh, which may be that of other devices."""
    mesh, params = jax.sharding.get_abstract_mesh(), dict(eqn.params)
    params |= {key: None for key in ("sharding", "out_sharding") if key in params}
    names = str(eqn.source_info.name_stack)
    with jax.named_scope(names), eqn.ctx.manager, meshes.tracing_on(mesh):
        out = eqn.primitive.bind(*xs, **eqn.primitive.get_bind_params(params))
    return out if eqn.primitive.multiple_results else [out]
