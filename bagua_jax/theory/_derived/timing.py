"""Find how the steps of an algorithm follow each other: a period, or random rounds."""

import contextlib
import itertools
import math
from typing import NamedTuple

import numpy as np

from bagua_jax.theory._derived import probes
from bagua_jax.theory._derived.probes import Prober, Record
from bagua_jax.theory._derived.step import NoPredictionError

HORIZONS = 4096, 32768
"""Steps that are run. A warm-up may take a half of them, and a period a quarter."""

_MAX_DEPENDENT = 64  # steps that may share their random draws
_SALTS = np.random.default_rng(1).integers(1, 2**32, 256)


class Timing(NamedTuple):
    """The order of an algorithm's steps.

    Attributes:
        record: of the first steps, with one period after the warm-up if there is one.
        warmup: steps before they repeat.
        period: steps after which they repeat; ``None`` if they do not.
        random_round: steps whose draws are independent of all others; 0 without draws.
        has_fixed_draw: whether it draws once, and then repeats the same steps.
        has_fresh_draws: whether new draws keep changing its steps.
    """

    record: Record
    warmup: int
    period: int | None
    random_round: int = 0
    has_fixed_draw: bool = False
    has_fresh_draws: bool = False


def find(prober: Prober, rate: float, steps: int | None = None) -> Timing:
    """Find the timing of all steps, or of this many.

    Raises:
        NoPredictionError: if a step is not linear, or if all steps are asked for and
            they do not repeat.
    """
    prober.run(rate, np.arange(32))  # finds most of the data quickly
    is_random, has_fixed_draw = _is_random(prober, rate)
    keys = probes.frozen(_SALTS[0]) if is_random else probes.REAL
    if steps is not None and not (is_random or prober.step.rereads_batch):
        return Timing(
            prober.run(rate, np.arange(steps + 1)), 0, None, 0, has_fixed_draw
        )
    warmup, period, why, record = 0, None, "", None
    for horizon in HORIZONS if steps is None else [max(HORIZONS[0], 2 * steps)]:
        record = prober.run(rate, np.arange(horizon), keys)
        warmup, period = _repeats(prober, record.prints)
        why = f"its steps still change after step {horizon // 2:,}"
        if period and is_random:
            period = _period_for_all_draws(prober, rate, record, warmup, period)
        if period and steps is None:
            if late := _late_change(prober, rate, record, period, keys):
                period, why = None, f"its step {late:,} differs from the earlier ones"
        if period:
            break
    if period is None and steps is None:
        raise NoPredictionError(
            f"{why}, as under a schedule or with a period above {HORIZONS[-1] // 4:,} "
            "steps, so no limit is known. theory.trajectory predicts each step"
        )
    assert record is not None
    length = 0
    if is_random:
        length = _independent_steps(prober, rate, period or 1)
        period = period and length
    elif prober.step.rereads_batch:
        length = period or 1
    return Timing(record, warmup, period, length, has_fixed_draw, is_random)


def again(prober: Prober, rate: float, known: Timing) -> Timing:
    """Find the timing at another rate; quickly, if it begins like a known one."""
    assert known.period
    count = min(max(32, 2 * known.warmup + 4 * known.period), len(known.record.prints))
    is_random = known.random_round and not known.has_fixed_draw
    keys = probes.frozen(_SALTS[0]) if is_random else probes.REAL
    record = prober.run(rate, np.arange(count), keys)
    if _repeats(prober, record.prints) == _repeats(prober, known.record.prints[:count]):
        return known._replace(record=record)
    return find(prober, rate)


def visit(prober: Prober, rate: float, times: list[int]) -> None:
    """Test linearity in the first steps and at these times, by setting the counters."""
    later = np.array([t for t in times if t >= 4], int)
    while True:
        with contextlib.suppress(probes.MoreDataError):
            record = prober.run(rate, np.arange(4), is_test=True)
            if len(later):
                clocks = _clocks_at(record.clocks, 1, later)
                prober.run(rate, later, clocks=clocks, is_test=True)
            return


def _same(prober: Prober, a: np.ndarray, b: np.ndarray, seen: np.ndarray) -> np.ndarray:
    """Compare fingerprints [..., 12], relative to the largest of ``seen``."""
    slack = probes.tolerance(prober.step) / 4 * abs(seen).max(0)
    return (abs(a - b) <= slack).all(-1)


def _repeats(prober: Prober, prints: np.ndarray) -> tuple[int, int | None]:
    """Return the warm-up and the period of fingerprints."""
    count = len(prints)
    back = _same(prober, prints[-2 : -2 - count // 4 : -1], prints[-1], prints)
    late, scale = np.arange(count // 2, count), abs(prints).max(0, keepdims=True)
    # A few unusual steps, such as those of a rare coin, rule out most periods.
    rare = late[~_same(prober, prints[late], prints[-1], scale)][:64]
    for period in (1 + np.flatnonzero(back)).tolist():
        due = prints[count - 1 - (count - 1 - rare) % period]
        if not _same(prober, prints[rare], due, scale).all():
            continue
        # Compare with the last period, so that a slow drift adds up.
        last = count - 1 - (count - 1 - np.arange(count)) % period
        differing = np.flatnonzero(~_same(prober, prints, prints[last], prints))
        if (warmup := int(differing.max(initial=-1)) + 1) <= count // 2:
            return warmup, period
    return 0, None


def _is_random(prober: Prober, rate: float) -> tuple[bool, bool]:
    """Return whether steps draw their matrices, and whether a run draws them once."""
    if prober.step.has_draws:
        for horizon in (512, HORIZONS[0], HORIZONS[-1]):
            a, b = (
                prober.run(rate, np.arange(horizon), probes.salted(salt)).prints
                for salt in (0, _SALTS[0])
            )
            differs = ~_same(prober, a, b, a)
            if differs.sum() >= 16:
                is_fixed = differs[horizon // 2 :].any() and all(
                    _repeats(prober, prints)[1] for prints in (a, b)
                )
                return not is_fixed, bool(is_fixed)
        if differs.any():
            raise NoPredictionError(
                f"chance decides only {differs.sum()} of {len(differs):,} steps, which "
                "is too rare for an estimate"
            )
    return False, prober.step.starts_with_draws


def _period_for_all_draws(
    prober: Prober, rate: float, record: Record, warmup: int, period: int
) -> int | None:
    """Find a multiple of the period that also holds in branches of other draws."""
    times = np.arange(max(len(_SALTS), 8 * period))
    keys = probes.frozen(np.resize(_SALTS, len(times)))

    def prints(t):
        return prober.run(rate, t + times, keys, record.clocks[t : t + 1]).prints

    first = prints(warmup)
    for multiple in range(period, max(period, _MAX_DEPENDENT) + 1, period):
        if _same(prober, first, prints(warmup + multiple), first).all():
            return multiple
    return None


def _late_change(
    prober: Prober, rate: float, record: Record, period: int, keys: np.ndarray
) -> int | None:
    """Set the counters to late times; return one whose step breaks the period."""
    numbers = prober.step.whole_numbers()
    marks = {*numbers, *(2**k for k in range(24))}
    for a, b in itertools.combinations_with_replacement(numbers[-8:], 2):
        marks |= {a + b, a * b}
    count = len(record.prints)
    times = np.unique(np.add.outer(sorted(marks), np.arange(-2, 3)))
    times = times[(count <= times) & (times < 2**30)]
    prints = prober.run(
        rate, times, keys, _clocks_at(record.clocks, period, times)
    ).prints
    expected = record.prints[count - 1 - (count - 1 - times) % period]
    differing = times[~_same(prober, prints, expected, record.prints)]
    return int(differing[0]) if len(differing) else None


def _clocks_at(clocks: np.ndarray, period: int, times: np.ndarray) -> np.ndarray:
    """Extrapolate the counters to later times; keys and the like keep their values."""
    count = len(clocks)
    late = clocks[count // 2 :][::-period][::-1]
    moves = np.diff(late, axis=0)
    is_whole = (late == late.round()).all(0)
    is_monotone = (moves >= 0).all(0) | (moves <= 0).all(0)
    is_even = np.isclose(moves, moves[0], rtol=1e-3, atol=0).all(0)
    is_counter = (is_whole & is_monotone) | is_even
    base = count - 1 - (count - 1 - times) % period
    periods = (times - base) // period
    ahead = np.outer(periods, np.where(is_counter, moves.mean(0), 0))
    if span := len(moves) // 2:  # a power such as beta^t approaches its limit
        earlier, later = np.diff(late[::-span][2::-1], axis=0)
        q = later / earlier
        rest = later * q * (1 - q ** (periods[:, None] / span)) / (1 - q)
        ahead = np.where(is_monotone & ~is_counter & (0 < q) & (q < 1), rest, ahead)
    return clocks[base] + np.where(is_whole, ahead.round(), ahead)


def _independent_steps(prober: Prober, rate: float, period: int) -> int:
    """Return the shortest multiple of the period whose draws affect no later step."""
    times = np.arange(max(HORIZONS[0], min(128 * period, HORIZONS[-1])))
    a, b = (prober.run(rate, times, probes.salted(salt)) for salt in _SALTS[:2])
    # If steps are independent, these signs are fair coins, and independent too.
    signs = np.sign(a.prints - b.prints)
    signs[_same(prober, a.prints, b.prints, a.prints)] = 0
    for length in range(period, max(period, _MAX_DEPENDENT) + 1, period):
        if not _is_correlated(signs, length) and not _remembers(
            prober, rate, a, b, length
        ):
            return length
    raise NoPredictionError(
        "its steps are random and depend on the draws of earlier steps, as with a "
        "random message that is decoded later. An estimate needs independent rounds"
    )


def _is_correlated(signs: np.ndarray, length: int) -> bool:
    """Return whether steps of different rounds are correlated, as by shared keys."""
    phase = np.arange(len(signs)) % length
    for lag in range(1, min(length, _MAX_DEPENDENT) + _MAX_DEPENDENT):
        crosses = (phase + lag >= length)[:-lag]
        early, late = signs[:-lag][crosses], signs[lag:][crosses]
        # Up to `length` products may be equal, which widens their sum by the root.
        spread = np.sqrt(min(lag, length) * (abs(early).T @ abs(late)))
        if (abs(early.T @ late) > 6 * spread).any():
            return True
    return False


def _remembers(prober: Prober, rate: float, a: Record, b: Record, length: int) -> bool:
    """Return whether a round's steps depend on draws that the clock has kept."""
    starts = np.flatnonzero((a.clocks != b.clocks).any(1)[::length]) * length
    times = np.arange(max(32, 2 * length))
    keys = probes.frozen(np.resize(_SALTS, len(times)))
    for t in starts[:: math.ceil((len(starts) + 1) / 8)]:
        one, other = (
            prober.run(rate, t + times, keys, record.clocks[t : t + 1]).prints
            for record in (a, b)
        )
        if not _same(prober, one, other, one).all():
            return True
    return False
