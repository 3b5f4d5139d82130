"""Run a program operation by operation, and prove that its steps repeat.

Each value carries its *drift*: what every further period adds to it. It is 0 for a
value that repeats, the period for a counter, and NaN if it is unknown. If a period
gives each leaf of the state the drift that it began with, and no drift reaches the
data, then by induction all periods are equal. So no schedule or late switch is missed.
"""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.jaxprs import forms, running
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs.program import MOVES, ORACLE, Program, is_float

Oracle = Callable[[np.ndarray, np.ndarray, bool], np.ndarray]
"""``vectors, tags, is_gradient -> results``, as for ``ORACLE``."""

_LAST_COUNTS = 2**31 - 1, 2**32 - 1, 2**63 - 1  # optax's counters stop here
_MAX_DRIFT = 1024  # a number that grows faster may be a hash, which overflows
_ORDERS = "lt", "le", "gt", "ge", "eq", "ne", "min", "max", "sign"

# JAX would compile each of these for each shape.
_IN_NUMPY: dict[str, Callable[..., Any]] = {
    "add": np.add,
    "sub": np.subtract,
    "mul": np.multiply,
    "neg": np.negative,
    "lt": np.less,
    "eq": np.equal,
    "ne": np.not_equal,
    "select_n": lambda which, *cases: np.choose(which, cases),
}


class _Value(NamedTuple):
    array: Any
    drift: float = 0.0


def start(program: Program, params: Sequence[Any], oracle: Oracle) -> list[Any]:
    """Return the leaves after ``init``."""
    return [x.array for x in _run(program.init, [*map(_value, params)], oracle, [])]


def step(
    program: Program, leaves: Sequence[Any], gradients: Sequence[Any], oracle: Oracle
) -> list[Any]:
    """Return the leaves after a step."""
    values, _ = _step(program, [*map(_value, leaves)], gradients, oracle)
    return [x.array for x in values]


def repeats(program: Program, now: list[Any], later: list[Any], period: int) -> bool:
    """Return whether the steps between two states are repeated for ever."""
    drifts = [0.0] * len(now)
    for i in set(program.live) - set(program.data):
        drifts[i] = _difference(now[i], later[i])
    while True:
        values = [*map(_Value, now, drifts)]
        for _ in range(period):
            gradients = now[: len(program.params)]
            values, changes = _step(program, values, gradients, lambda x, *_: x)
            if changes or any(values[i].drift for i in program.data):
                return False
        kept = [_common([d, x.drift]) for d, x in zip(drifts, values, strict=True)]
        if np.array_equal(kept, drifts, equal_nan=True):
            return True
        drifts = kept


def _difference(a: Any, b: Any) -> float:
    if not isinstance(a, np.ndarray):  # a key
        return math.nan
    if np.array_equal(a, b):
        return 0.0
    return _common(b.astype(float) - a) if _can_count(a) and _can_count(b) else math.nan


def _can_count(x: Any) -> bool:
    """Return whether an array has whole numbers, in a type that does not wrap soon."""
    return isinstance(x, np.ndarray) and x.itemsize >= 4 and not np.any(x % 1)


def _common(numbers: Any) -> float:
    distinct = np.unique(numbers)
    return float(distinct[0]) if len(distinct) == 1 else math.nan


def _value(x: Any, drift: float = 0.0) -> _Value:
    """Keep all floats in float64: the proof is about real numbers."""
    if jnp.issubdtype(getattr(x, "dtype", int), jax.dtypes.prng_key):
        return _Value(x, drift)
    return _Value(np.asarray(x, float if is_float(x) else None), drift)


def _step(
    program: Program, values: list[_Value], gradients: Sequence[Any], oracle: Oracle
) -> tuple[list[_Value], bool]:
    """Return the new values, and whether a later period may decide differently."""
    changes: list[bool] = []
    results = _run(program.step, [*values, *map(_value, gradients)], oracle, changes)
    new = dict(zip(program.live, results, strict=True))
    return [new.get(i, old) for i, old in enumerate(values)], any(changes)


def _run(
    body: forms.Body, args: Sequence[_Value], oracle: Oracle, changes: list[bool]
) -> list[_Value]:
    def equation(eqn, inputs):
        if not eqn.outvars:  # it prints
            return []
        if form := forms.nested(eqn):
            return _enter(form, inputs, oracle, changes)
        if eqn.primitive.name == "optimization_barrier":
            return inputs
        if eqn.primitive is ORACLE:
            x, tag = inputs
            result = oracle(x.array, tag.array, eqn.params["is_gradient"])
            return [_Value(result, x.drift and math.nan)]
        results = [*map(_value, _apply(eqn, [x.array for x in inputs]))]
        if not any(x.drift for x in inputs):
            return results
        drift = _drift(eqn.primitive.name, inputs)
        changes.append(drift is None)
        if drift is None or (drift and not all(_can_count(x.array) for x in results)):
            drift = math.nan
        return [x._replace(drift=drift) for x in results]

    consts = [*map(_value, body.consts)]
    return running.evaluate(body.jaxpr, consts, args, equation, _value)


def _apply(eqn: Any, xs: list[Any]) -> list[Any]:
    name, result = eqn.primitive.name, eqn.outvars[0].aval
    xs = [  # a literal may be a Python integer
        x.astype(v.aval.dtype) if isinstance(x, np.ndarray) and not is_float(x) else x
        for x, v in zip(xs, eqn.invars, strict=True)
    ]
    if all(isinstance(x, np.ndarray) for x in xs):
        if name in _IN_NUMPY:
            return [_IN_NUMPY[name](*xs)]
        if name == "convert_element_type" and result.dtype in (np.float32, np.float64):
            return [xs[0].astype(float)]
    if eqn.params.get("preferred_element_type") == np.float32:
        eqn = eqn.replace(params=eqn.params | {"preferred_element_type": None})
    return running.apply(eqn, *xs)


def _drift(name: str, inputs: list[_Value]) -> float | None:
    """Return the drift of an operation's results; ``None`` if they break the period."""
    (a, da), (b, db) = [*inputs, _value(0)][:2]
    if name in MOVES or name == "convert_element_type":
        return da
    if name in ("add", "sub", "neg"):
        return {"add": da + db, "sub": da - db, "neg": -da}[name]
    if name == "select_n" and not da:
        return _common([inputs[1 + int(k)].drift for k in np.unique(a)])
    if not abs(da) + abs(db) <= _MAX_DRIFT:
        return math.nan
    if name in _ORDERS:
        # The order stays if the two move apart.
        if da != db and not np.all(
            ((1.0 * a - b) * (da - db) > 0) | np.isin(b, _LAST_COUNTS)
        ):
            return None
        if name in ("min", "max"):
            return _common(np.where((a < b) == (name == "min"), da, db))
        return 0.0
    if name == "mul" and not is_float(a) and not (da and db):
        return _common(da * b + a * db)
    if not db and (name == "rem" or (name in ("div", "and") and not is_float(a))):
        modulus = 2 ** np.ceil(np.log2(b + 1.0)) if name == "and" else b
        if np.any(da % modulus) or np.any(a * da < 0):
            return None
        return _common(da / b) if name == "div" else 0.0
    return math.nan


def _enter(
    form: Any, inputs: list[_Value], oracle: Oracle, changes: list[bool]
) -> list[_Value]:
    run = functools.partial(_run, oracle=oracle, changes=changes)

    def decided(choice: _Value) -> np.ndarray:
        changes.append(bool(choice.drift))
        return choice.array

    def merged(join: Callable[..., Any], values: Sequence[_Value]) -> _Value:
        arrays, drifts = zip(*values, strict=True)
        return _value(join(*arrays), _common(drifts))

    match form:
        case forms.Call():
            return run(form.body, inputs)
        case forms.Cond():
            index, operands = form.split(inputs)
            return run(form.bodies[int(decided(index))], operands)
        case forms.While():
            of_test, of_body, carry = form.split(inputs)
            while (due := decided(run(form.test, of_test + carry)[0])).any():
                new = run(form.body, of_body + carry)
                if not due.all():  # under vmap, only some workers go on
                    new = [
                        merged(lambda a, b, due=due: jnp.where(due.T, a.T, b.T).T, pair)
                        for pair in zip(new, carry, strict=True)
                    ]
                carry = new
            return carry
        case forms.Scan():
            consts, carry, xs = form.split(inputs)
            order, rows = -1 if form.reverse else 1, []
            for t in range(form.length)[::order]:
                row = [_value(x.array[t], x.drift) for x in xs]
                results = run(form.body, consts + carry + row)
                carry = results[: len(carry)]
                rows.append(results[len(carry) :])
            columns = zip(*rows[::order], strict=True)
            return carry + [merged(lambda *ys: jnp.stack(ys), ys) for ys in columns]
    raise NoPredictionError(f"it has a {type(form).__name__}, which cannot be read")
