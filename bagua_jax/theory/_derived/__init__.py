"""Predictions that are read off an algorithm's code.

On a quadratic, a step of a linear algorithm is an affine map of the parameters and
states of all workers. Its results on unit vectors are its matrix.

- ``step`` makes a flat function of a transform;
- ``probes`` tests that it is linear, and ``timing`` finds its period or random rounds;
- ``matrices`` reads the matrices, and ``rounds`` computes their second moments;
- ``rows`` holds the gradients of a loss, and ``minibatches`` their exact noise;
- ``directions`` reduces a round, and ``stability`` finds its factor and its limit;
- ``model`` joins these for a learning rate, and ``conditioning`` warns of rounding;
- ``edge``, ``target`` and ``traffic`` find the largest rate, the steps and the bytes;
- ``curves`` predicts one training run, with ``noise_free`` if it needs no matrices.
"""

import contextlib
import math
from collections.abc import Iterator, Sequence

import jax
import numpy as np

from bagua_jax._internal.patches import cpu_backend
from bagua_jax._internal.patches.numpy_constants import enable_x64
from bagua_jax._internal.warning import warn
from bagua_jax.theory._derived import conditioning, edge, rounds, traffic
from bagua_jax.theory._derived import target as targets
from bagua_jax.theory._derived.model import Code, Model
from bagua_jax.theory._derived.stability import STABLE
from bagua_jax.theory._derived.step import ROUNDED_CONSTANTS, Make, NoPredictionError
from bagua_jax.topologies import _drawn

__all__ = ["Code", "Make", "NoPredictionError", "paths", "predictions", "reading"]

Found = tuple[np.ndarray, np.ndarray | None]
"""Values, and their standard errors if they are estimates."""


_LIMITS = [1, 2, 4, 5]  # floor, consensus, gap and gradient in the result of `_limit`


def predictions(
    code: Code,
    rates: Sequence[float],
    target: float | None,
    known_limit: float | None = None,
    is_scan: bool = False,
) -> list[Found]:
    """Return a ``Prediction``'s first six fields, gap and gradient, for each rate.

    A ``known_limit`` saves the search for the largest learning rate. In a scan, the
    rate 0 does not stand for average consensus.
    """
    conditioning.require_resolved(code, rates)
    found = {}
    with reading("predict") as notes:
        for rate in sorted(set(rates), reverse=True):
            found[rate] = code.at(rate, lambda x: _limit(x, target, notes, is_scan))
        is_random = any(errors is not None for _, errors, _ in found.values())
        try:
            if known_limit is None:
                largest = edge.largest_rate(code, is_random)
            else:
                largest = known_limit, 0.0
        except ValueError as error:
            notes.add(f"largest_learning_rate is NaN, because at another rate {error}.")
            largest = math.nan, math.nan
    results = {}
    for rate, (values, errors, times) in found.items():
        if doubt := conditioning.doubt_of_floor(code, rate, values[1]):
            warn(f"predict: {doubt}")
            values[_LIMITS] = math.nan
        with enable_x64(False), _on_the_cpu(), jax.numpy_rank_promotion("allow"):
            sent = traffic.bytes_per_step(
                lambda rate=rate: code.make(rate), code.problem.n, code.problem.d, times
            )
        if errors is not None:
            errors = np.insert(errors, 3, [largest[1], 0.0])
        results[rate] = np.insert(values, 3, [largest[0], sent]), errors
    return [results[rate] for rate in rates]


def paths(code: Code, rates: Sequence[float], steps: int) -> list[dict[int, Found]]:
    """Return, for each learning rate and by time, the results of :func:`estimate`."""

    def use(model: Model) -> dict[int, Found]:
        _note_draws(model, notes)
        return {t: estimate(model, energies) for t, energies in model.path(steps)}

    with reading("predict") as notes:
        return [code.at(rate, use, steps=steps) for rate in rates]


@contextlib.contextmanager
def reading(caller: str) -> Iterator[set[str]]:
    """Compute in float64 on the CPU, allow overflows, and warn once of each note."""
    notes: set[str] = set()
    with (
        enable_x64(),
        _on_the_cpu(),
        jax.numpy_rank_promotion("allow"),
        jax.numpy_dtype_promotion("standard"),
        jax.debug_nans(False),
        np.errstate(all="ignore"),
        _one_thread(),
        _drawn.watching() as graphs,
    ):
        yield notes
    for name in graphs.drawn:
        notes.add(
            f"the result is exact for one draw of the graph {name}: the one that a "
            "training run uses. simulate draws a graph for each replica, unless you "
            "give the graph a seed."
        )
    for note in sorted(notes):
        warn(f"{caller}: {note}")


def _on_the_cpu() -> contextlib.AbstractContextManager[object]:
    """Choose the CPU: a TPU has no full float64, and a GPU gives other last bits."""
    if jax.default_backend() != "cpu":
        return jax.default_device(cpu_backend.first_device())
    return contextlib.nullcontext()


def _one_thread() -> contextlib.AbstractContextManager[object]:
    """Limit BLAS if possible: on a busy machine, its threads wait for each other."""
    try:
        from threadpoolctl import threadpool_limits
    except ImportError:
        return contextlib.nullcontext()
    return threadpool_limits(1, "blas")


def note_rare_rows(model: Model, notes: set[str]) -> None:
    """Note if an estimate may have missed rows that matter."""
    rows = model.reader.rows
    if rows and (length := model.timing.random_round):
        if rows.has_rare_rows(length * model.sample_count(model.samples) // 2):
            notes.add(
                "a few rows cause much of the noise, and the samples may miss them, so "
                "the standard errors can be too small. Use a smaller table, or remove "
                "its outliers."
            )


def _note_draws(model: Model, notes: set[str]) -> None:
    note_rare_rows(model, notes)
    if model.timing.has_fixed_draw:
        notes.add(
            "the algorithm draws random numbers once, or with the same key in every "
            "step, so the prediction holds for this seed only. For new numbers, fold "
            "the step's count into the key."
        )


def _judge_rounding(model: Model, notes: set[str]) -> None:
    """Refuse a limit that a run misses, and name one that it leaves much later."""
    factor = model.factors[0].max()
    if not factor < STABLE:
        return
    settled = max(math.ceil(40 / (1 - factor)), 2 * model.reader.entries.shape[1])
    if not model.drift(settled) < 1e-2:
        raise NoPredictionError(
            "a run drifts away before it has converged, as theory.trajectory shows. "
            f"The usual cause is {ROUNDED_CONSTANTS}"
        )
    if not model.drift(settled + 10**6 // (model.timing.period or 1)) < 1e-3:
        notes.add(
            "a run reaches the floor, but drifts away from it within a million further "
            f"steps. The usual cause is {ROUNDED_CONSTANTS}."
        )


def _error(model: Model, variants: np.ndarray) -> np.ndarray | None:
    return rounds.standard_error(variants) if model.timing.random_round else None


def estimate(model: Model, energies: np.ndarray) -> Found:
    """Return mean, consensus, gap and squared gradient norm from their variants.

    The first standard error is that of the sum of mean and consensus.
    """
    if not model.timing.random_round:
        return energies[0], None
    distances, of_loss = np.hsplit(energies, 2)
    values = np.r_[rounds.unbiased(distances), rounds.unbiased(of_loss)]
    of_total = rounds.standard_error(distances.sum(1))
    return values, np.r_[of_total, rounds.standard_error(energies[:, 1:])]


def _limit(
    model: Model, target: float | None, notes: set[str], is_scan: bool
) -> tuple[np.ndarray, np.ndarray | None, range]:
    """Return rate, floor, consensus, steps, gap, gradient; errors; some rounds."""
    _note_draws(model, notes)
    is_stalled = is_scan and not model.rate and not model.learns
    if not is_stalled:
        _judge_rounding(model, notes)
    period = model.timing.period or 1
    rate, floors = model.factors.max(1) ** (1 / period), model.floors()
    totals = floors[:, :2].sum(1)
    steps = np.full(len(rate), math.nan)
    if target is not None:
        steps = _steps_to(model, target, period, totals)
        if math.isnan(steps[0]):
            notes.add(
                f"the target {target:g} is not reached in {targets.WALKED:,} rounds, "
                "and the state is too large to search further, so steps_to_target is "
                "NaN. If the floor is lower, estimate it from the rate."
            )
    if is_stalled:
        rate = np.maximum(rate, 1.0)
        floors = np.full_like(floors, math.inf)
        totals = np.full_like(totals, math.inf)
    (mean, consensus, *of_loss), _ = estimate(model, floors)
    variants = np.column_stack([rate, totals, floors[:, 1], steps, floors[:, 2:]])
    count = -(-16384 // period) if model.timing.random_round else 1
    times = range(model.warmup, model.warmup + count * period)
    values = np.array([rate[0], mean + consensus, consensus, steps[0], *of_loss])
    return values, _error(model, variants), times


def _steps_to(
    model: Model, target: float, period: int, floors: np.ndarray
) -> np.ndarray:
    """Return the steps to a target for each variant."""
    steps = np.full(len(model.factors), math.inf)
    for t, energies in model.path(model.warmup):
        is_reached = energies[:, :2].sum(1) <= target
        steps = np.minimum(steps, np.where(is_reached, t, math.inf))
    readers = np.concatenate([model.reader.to_mean, model.reader.to_consensus], 1)
    for k in np.flatnonzero(np.isinf(steps)):
        limits = [each[k] for each in model.limits]
        later = targets.first_round(
            limits, readers, target, model.factors[k].tolist(), floors[k]
        )
        steps[k] = model.warmup + period * later
        if not np.isfinite(steps[0]):
            return np.full_like(steps, steps[0])
    return steps
