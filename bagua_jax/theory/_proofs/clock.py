"""Run a program operation by operation, and prove that its steps repeat.

Each value carries its *drift*: what every further period adds to it. It is 0 for a
value that repeats, the period for a counter, and NaN if it is unknown. If a period
gives each leaf of the state the drift that it began with, and no drift reaches the
data, then by induction all periods are equal. So no schedule or late switch is missed.
A random key that is new in every period has an infinite drift.
"""

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.jaxprs import forms, kinds, running
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs import blocks, coins, loops, operations
from bagua_jax.theory._proofs.blocks import Blocks
from bagua_jax.theory._proofs.program import (
    MOVES,
    ORACLE,
    Compressors,
    Program,
    is_float,
)

Oracle = Callable[[Compressors | None, np.ndarray, list[Any]], list[Any]]
"""``compressors, keys, arrays -> results``, as for ``ORACLE``."""

SAME_KEY = (
    "it can compress different vectors with the same random key, so their errors are "
    "not independent, as omega= assumes. Fold the step's count into the key, split it "
    "for each compression, and use bagua_jax.worker_key"
)
SHARED_MASK = (
    "it compresses different vectors with the same random key, as with a shared mask, "
    "so their errors are not independent. Give randk mask=private. In a custom step, "
    "use a new key for each step, worker and compression"
)
SAME_COIN = str(
    coins.refusal("the key of its coin can occur again, so it is not fresh")
)
LAST_PHASE = (
    "Pass the method of its last phase, with constant settings and a short period"
)

MAX_PERIOD = 128
_USUAL_PERIOD = 32
_WARMUPS = 2, 16, 128
_FRESH = math.inf
_OF_KEYS = "random_clone", "random_split", "random_unwrap", "random_wrap"
_LAST_COUNTS = 2**31 - 1, 2**32 - 1, 2**63 - 1  # optax's counters stop here
_MAX_DRIFT = 1024  # a number that grows faster may be a hash, which overflows
_ORDERS = kinds.COMPARISONS | {"min", "max", "sign"}


class _Value(NamedTuple):
    """An array, blocks, keys, a coin, or ``None`` for data that is left out."""

    array: Any
    drift: float = 0.0


def start(program: Program, params: Sequence[Blocks] | None = None) -> list[Any]:
    """Return the leaves after ``init``; without parameters, those of the clock."""

    def refuse(*_: Any) -> list[Any]:
        raise NoPredictionError(
            "it compresses in init. Start from zeros or from the model"
        )

    values = [*map(_Value, params or [None] * len(program.params))]
    return [x.array for x in _Run(refuse, None).body(program.init, values)]


def step(
    program: Program,
    leaves: Sequence[Any],
    gradients: Sequence[Blocks],
    oracle: Oracle,
    side: coins.Side,
) -> list[Any]:
    """Return the leaves after one side of a step."""
    values = _Run(oracle, side).step(program, [*map(_Value, leaves)], gradients)
    return [x.array for x in values]


def find_period(program: Program) -> tuple[int, int]:
    """Return a step and a period with which the steps from there repeat for ever.

    A period above ``MAX_PERIOD`` is found only if the step counts modulo that number.
    """
    clocks = [[*map(_Value, start(program))]]

    def at(step: int) -> list[_Value]:
        while len(clocks) <= step:
            clocks.append(_tick(program, clocks[-1])[0])
        return clocks[step]

    def among(periods: Iterable[int]) -> tuple[int, int] | None:
        for warmup, period in itertools.product(_WARMUPS, periods):
            if _repeats(program, at(warmup), at(warmup + period), period):
                return warmup, period
        return None

    if short := among(range(1, _USUAL_PERIOD + 1)):
        return short
    modulus = _modulus(program, *clocks[-2:])
    counted = [modulus] if _USUAL_PERIOD < modulus <= _MAX_DRIFT else []
    if long := among(counted) or among(range(_USUAL_PERIOD + 1, MAX_PERIOD + 1)):
        return long
    refusal = f"its steps do not repeat with a period of at most {MAX_PERIOD}"
    if modulus > _MAX_DRIFT:
        raise NoPredictionError(
            f"{refusal}. It divides its step count by {modulus:,}, as with so many "
            "local steps, or steps in a stage of a schedule. Pass fewer local steps, "
            "and constant settings"
        )
    raise NoPredictionError(
        f"{refusal} after a warm-up of fewer than {_WARMUPS[-1]} steps, as under a "
        f"schedule, with a late switch, or with a longer period. {LAST_PHASE}"
    )


def _modulus(program: Program, now: list[_Value], later: list[_Value]) -> int:
    """Return the least multiple of all numbers by which a step divides its counters."""
    drifts = _drifts(program, now, later)
    values = [_Value(x.array, d) for x, d in zip(now, drifts, strict=True)]
    _, runs = _tick(program, values)
    return math.lcm(*(modulus for run in runs for modulus in run.moduli))


def _tick(program: Program, values: list[_Value]) -> tuple[list[_Value], list["_Run"]]:
    """Advance the clock, which must do the same on all sides of the coins."""
    values = [_Value(None) if i in program.data else x for i, x in enumerate(values)]
    runs = []
    results = []
    for side in coins.sides():
        runs.append(_Run(lambda _, __, arrays: [None] * len(arrays), side))
        results.append(runs[-1].step(program, values, [None] * len(program.params)))
    for i in program.live:
        first, *others = sides = [result[i] for result in results]
        if isinstance(first.array, coins.Coin) or (
            i not in program.data
            and any(_difference(first.array, x.array) for x in others)
        ):
            raise coins.refusal(f"{program.names[i]} remembers a coin for a later step")
        values[i] = _Value(first.array, _common([x.drift for x in sides]))
    return values, runs


def _repeats(
    program: Program, now: list[_Value], later: list[_Value], period: int
) -> bool:
    """Return whether the steps between two states are repeated for ever."""
    drifts = _drifts(program, now, later)
    while True:
        values = [_Value(x.array, d) for x, d in zip(now, drifts, strict=True)]
        stale = []
        for _ in range(period):
            values, runs = _tick(program, values)
            if any(r.changes for r in runs) or any(
                values[i].drift for i in program.data
            ):
                return False
            stale += [run.stale_key for run in runs if run.stale_key]
        if stale:
            raise NoPredictionError(stale[0])
        kept = [_common([d, x.drift]) for d, x in zip(drifts, values, strict=True)]
        if np.array_equal(kept, drifts, equal_nan=True):
            return True
        drifts = kept


def _drifts(program: Program, now: list[_Value], later: list[_Value]) -> list[float]:
    """Return what each leaf of the clock has gained between two states."""
    drifts = [0.0] * len(now)
    for i in set(program.live) - set(program.data):
        drifts[i] = _difference(now[i].array, later[i].array)
    return drifts


def _difference(a: Any, b: Any) -> float:
    if isinstance(a, Blocks) or isinstance(b, Blocks):
        a, b = (x.values for x in blocks.aligned([Blocks.of(a), Blocks.of(b)]))
    is_key = isinstance(a, jax.Array)
    if is_key:
        a, b = (np.asarray(jax.random.key_data(x)) for x in (a, b))
    if np.array_equal(a, b):
        return 0.0
    if not (_can_count(a) and _can_count(b)):
        return math.nan
    drift = _common(b.astype(float) - a)
    is_key |= a.dtype == np.uint32 and a.ndim > 1 and math.isnan(drift)  # untyped
    return _FRESH if is_key and (a != b).any(-1).all() else drift


def _can_count(x: Any) -> bool:
    """Return whether an array has whole numbers, in a type that does not wrap soon."""
    return isinstance(x, np.ndarray) and x.itemsize >= 4 and not np.any(x % 1)


def _common(numbers: Any) -> float:
    distinct = np.unique(numbers)
    return float(distinct[0]) if len(distinct) == 1 else math.nan


def _value(x: Any, drift: float = 0.0) -> _Value:
    """Keep all floats in float64: the proof is about real numbers."""
    is_key = isinstance(x, jax.Array) and jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
    if is_key or x is None or isinstance(x, Blocks):
        return _Value(x, drift)
    return _Value(np.asarray(x, float if is_float(x) else None), drift)


def _drift(name: str, inputs: list[_Value]) -> float | None:
    """Return the drift of an operation's results; ``None`` if they break the period."""
    (a, da), (b, db) = [*inputs, _value(0)][:2]
    if name in MOVES or name in _OF_KEYS or name == "convert_element_type":
        return da
    if name in ("random_fold_in", "random_seed"):
        return _FRESH if abs(da) > 0 or abs(db) > 0 else math.nan
    if name in ("gather", "dynamic_slice") and not any(x.drift for x in inputs[1:]):
        return da
    if name in ("concatenate", "stack"):
        return _common([x.drift for x in inputs])
    if name in ("add", "sub", "neg"):
        return {"add": da + db, "sub": da - db, "neg": -da}[name]
    if name == "select_n" and not da:
        cases = np.unique(Blocks.of(a).values)
        return _common([inputs[1 + int(k)].drift for k in cases])
    if not all(isinstance(x.array, np.ndarray) for x in inputs):
        return math.nan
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


class _Run:
    """Runs one side of a step, or ``init``, which has no coins.

    Attributes:
        changes: whether a later period may decide differently.
        stale_key: the refusal for a draw whose key a later period may have again.
        moduli: the whole numbers modulo which it has read a counter.
    """

    def __init__(self, oracle: Oracle, side: coins.Side | None):
        self._oracle = oracle
        self._side = side
        self.changes = False
        self.stale_key = ""
        self.moduli: set[int] = set()

    def step(
        self, program: Program, values: list[_Value], gradients: Sequence[Blocks | None]
    ) -> list[_Value]:
        results = self.body(program.step, [*values, *map(_Value, gradients)])
        new = dict(zip(program.live, results, strict=True))
        return [new.get(i, old) for i, old in enumerate(values)]

    def body(self, body: forms.Body, args: Sequence[_Value]) -> list[_Value]:
        consts = [*map(_value, body.consts)]
        return running.evaluate(body.jaxpr, consts, args, self._equation, _value)

    def _equation(self, eqn: Any, inputs: list[_Value]) -> list[_Value]:
        arrays = [x.array for x in inputs]
        if not eqn.outvars:  # it prints
            return []
        if self._side and coins.is_uniform(eqn):
            key, *limits = inputs
            if key.drift != _FRESH:
                self.stale_key = SAME_COIN
            self.changes |= any(x.drift for x in limits)
            return [_Value(coins.drawn(eqn, *arrays))]
        if form := forms.nested(eqn):
            summed = isinstance(form, forms.Scan) and loops.as_sum(eqn)
            return self.body(summed, inputs) if summed else self._enter(form, inputs)
        if eqn.primitive.name == "optimization_barrier":
            return inputs
        if any(isinstance(x, coins.Coin) for x in arrays) or forms.is_generator(eqn):
            return self._on_coin(eqn, inputs)
        if eqn.primitive is ORACLE:
            _, key, *vectors = inputs
            compressors = eqn.params["compressors"]
            if compressors and compressors.needs_fresh_keys and key.drift != _FRESH:
                self.stale_key = SAME_KEY
            drift = math.nan if any(x.drift for x in vectors) else 0.0
            results = self._oracle(compressors, key.array, arrays[2:])
            return [_Value(x, drift) for x in results]
        if any(x is None for x in arrays):
            results = [_Value(None)] * len(eqn.outvars)
        else:
            results = [*map(_value, operations.apply(eqn, arrays))]
        if not any(x.drift for x in inputs):
            return results
        if eqn.primitive.name == "rem" and _can_count(arrays[1]):
            self.moduli.update(map(int, np.unique(arrays[1])))
        drift = _drift(eqn.primitive.name, inputs)
        self.changes |= drift is None
        lasts = (isinstance(x.array, jax.Array) or _can_count(x.array) for x in results)
        if drift is None or (drift and not all(lasts)):
            drift = math.nan
        return [x._replace(drift=drift) for x in results]

    def _on_coin(self, eqn: Any, inputs: list[_Value]) -> list[_Value]:
        name = eqn.primitive.name
        result = eqn.outvars[0].aval
        is_cast = name == "convert_element_type"
        if name in MOVES or (is_cast and result.dtype in (np.float32, np.float64)):
            return inputs * len(eqn.outvars)
        if name == "select_n" and all(x is inputs[1] for x in inputs[2:]):
            return inputs[1:2]  # under vmap, an operand of a branch
        if self._side and name in ("lt", "le", "gt", "ge"):
            is_first = isinstance(inputs[0].array, coins.Coin)
            coin, threshold = inputs if is_first else inputs[::-1]
            if isinstance(threshold.array, np.ndarray):
                is_below = self._side.is_below(coin.array, self._decided(threshold))
                holds = is_below == (is_first == (name in ("lt", "le")))
                return [_Value(np.broadcast_to(holds, result.shape))]
        raise coins.refusal(f"it has {running.describe(eqn)()}")

    def _decided(self, choice: _Value) -> np.ndarray:
        self.changes |= bool(choice.drift)
        return choice.array

    def _enter(self, form: Any, inputs: list[_Value]) -> list[_Value]:
        match form:
            case forms.Call():
                return self.body(form.body, inputs)
            case forms.Cond():
                index, operands = form.split(inputs)
                return self.body(form.bodies[int(self._decided(index))], operands)
            case forms.While():
                of_test, of_body, carry = form.split(inputs)
                while (
                    due := self._decided(self.body(form.test, of_test + carry)[0])
                ).any():
                    new = self.body(form.body, of_body + carry)
                    carry = [*map(_where, [due] * len(new), new, carry)]
                return carry
            case forms.Scan():
                consts, carry, xs = form.split(inputs)
                order, rows = -1 if form.reverse else 1, []
                for t in range(form.length)[::order]:
                    row = [_row(x, t) for x in xs]
                    results = self.body(form.body, consts + carry + row)
                    carry = results[: len(carry)]
                    rows.append(results[len(carry) :])
                return carry + [*map(_stacked, zip(*rows[::order], strict=True))]
        raise NoPredictionError(f"it has a {type(form).__name__}, which cannot be read")


def _row(x: _Value, index: int) -> _Value:
    if x.array is None or isinstance(x.array, coins.Coin):
        return x
    if isinstance(x.array, Blocks):
        return _Value(operations.row(x.array, index), x.drift)
    return _value(x.array[index], x.drift)


def _stacked(rows: Sequence[_Value]) -> _Value:
    arrays, drifts = zip(*rows, strict=True)
    if any(isinstance(x, coins.Coin) for x in arrays):
        raise coins.refusal("a loop collects its draws")
    if any(x is None for x in arrays):
        return _Value(None, _common(drifts))
    if any(isinstance(x, Blocks) for x in arrays):
        return _Value(operations.stacked([*map(Blocks.of, arrays)]), _common(drifts))
    return _value(jnp.stack(arrays), _common(drifts))


def _where(goes_on: np.ndarray, new: _Value, old: _Value) -> _Value:
    """Advance the carry of a loop in which, under vmap, only some workers go on."""
    if goes_on.all() or not goes_on.any():
        return new if goes_on.all() else old
    return _stacked(
        [_where(x, _row(new, k), _row(old, k)) for k, x in enumerate(goes_on)]
    )
