"""Warn of a schedule that a run is too short for."""

import jax
import numpy as np
import optax

from bagua_jax._internal.compiling import compile_once
from bagua_jax._internal.jaxprs import sizes
from bagua_jax._internal.warning import warn

_LAST_COUNT = 2**30
_POINTS = 256
_NEAR = 0.01  # a share of the highest rate


@jax.disable_jit(False)
@jax.debug_nans(False)
@jax.debug_infs(False)
def warn_if_unfinished(schedule: optax.Schedule, steps: int, what: str) -> None:
    """Warn if a schedule comes to a constant rate only after ``steps`` updates.

    One that decays for ever has no end, and neither has one that repeats.
    """
    if not 0 < steps < _LAST_COUNT // 2**6:
        return
    during = np.linspace(0, steps, _POINTS)
    after = np.geomspace(steps, _LAST_COUNT, _POINTS)
    counts = np.stack([during, after]).round().astype(np.int32)
    try:
        traced = jax.make_jaxpr(schedule)(counts[0, 0])
        if traced.effects or sizes.operations_in_loop(traced) == np.inf:
            return  # a loop may take as many turns as its count, and a callback may log
        rates = compile_once(jax.jit(jax.vmap(jax.vmap(schedule))).lower(counts))(
            counts
        )
    except Exception:  # if it cannot be traced, the step shows that with its line
        return
    rates = np.asarray(rates, float)
    if rates.shape != counts.shape or not np.isfinite(rates).all():
        return
    later = rates[1]
    last, end = later[0], later[-1]
    only_underflows = ((later != 0) & (abs(later) < 1e-20)).any()
    has_end = (later[-_POINTS // 4 :] == end).all() and not only_underflows
    if has_end and abs(last - end) > _NEAR * abs(rates).max():
        end = end if abs(end) > 1e-6 * abs(rates).max() else 0  # but for rounding
        warn(
            f"{what} is at {last:.3g} after the run's {steps:,} updates, and does not "
            f"reach its end of {end:.3g}. Shorten its warm-up or its decay, or train "
            "longer."
        )
