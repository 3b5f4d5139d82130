"""Checks of how a training run ends: in float32, and with a real model's gradients."""

from collections.abc import Callable
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.patches.numpy_constants import enable_x64

AXIS = "workers"
LONG_RUN_STEPS = 30_000
DRIFT = 2e-3
"""Allowed move of weights near 1 in a long run: one rounding error in each step."""
EXPLOSION = 30
"""Allowed ratio of the largest updates with uneven and with even gradients."""

_CHANCE = 3  # two runs of a method that rounds or draws can differ by such a factor
_NOISE_PERIOD = 997
_Tree = dict[str, jax.Array]
_Gradient = Callable[[_Tree, jax.Array, jax.Array], _Tree]  # of params, worker, step


def _train(
    tx: optax.GradientTransformation,
    start: _Tree,
    gradient: _Gradient,
    n: int,
    steps: int,
) -> _Tree:
    """Return each simulated worker's parameters after each step: [n, steps, ...]."""
    tx = optax.with_extra_args_support(tx)

    def worker(index):
        def step(carry, t):
            x, state = carry
            extra = extra_args(lambda x: gradient(x, index, t))
            updates, state = tx.update(gradient(x, index, t), state, x, **extra)
            x = cast(_Tree, optax.apply_updates(x, updates))
            return (x, state), x

        return jax.lax.scan(step, (start, tx.init(start)), jnp.arange(steps))[1]

    return jax.vmap(worker, axis_name=AXIS)(jnp.arange(n))


def long_run_errors(
    make: Callable[[], optax.GradientTransformation], n: int, dtype: type
) -> tuple[np.ndarray, np.ndarray]:
    """Train on a quadratic whose curvatures are 1 to 0.001, and 0 in flat directions.

    The workers' slopes and noise add up to zero, so the mean model should reach the
    optimum, and stay at its start where the loss is flat.

    Returns:
        The mean model's root mean square error in each fifth of the run: [5] in the
        curved directions, and [5] in the flat ones.
    """
    rng = np.random.default_rng(0)
    curvature = np.append(np.geomspace(1, 1e-3, 40), np.zeros(24))
    curvature = rng.permutation(curvature).reshape(8, 8)
    optimum = rng.uniform(0.5, 2, (8, 8))
    slopes = rng.normal(0, 0.01, (n, 1, 8, 8))
    slopes = slopes + rng.normal(0, 0.003, (n, _NOISE_PERIOD, 8, 8))
    slopes -= slopes.mean(0)
    # Without common noise, Adam would scale mere rounding errors up to whole steps.
    common = rng.normal(0, 0.003, (_NOISE_PERIOD, 8, 8))
    common[-1] = common[:-1].mean(0)  # so that its running sum is zero on average
    slopes += common - np.roll(common, 1, axis=0)
    start = optimum + 0.1 * np.sqrt(curvature)

    def gradient(x, worker, t):
        slope = jnp.asarray(slopes, dtype)[worker, t % _NOISE_PERIOD]
        return {"w": curvature.astype(dtype) * (x["w"] - optimum.astype(dtype)) + slope}

    with enable_x64(dtype == np.float64):
        tx = make()
        train = jax.jit(
            lambda x: _train(tx, x, gradient, n, LONG_RUN_STEPS),
            # Test suites often turn this off, which doubles the time of so many steps.
            compiler_options={"xla_backend_optimization_level": 2},
        )
        models = np.asarray(train({"w": start.astype(dtype)})["w"])
    errors = (models.mean(0, np.float64) - optimum).reshape(5, -1, 8, 8)
    curved = np.square(errors[..., curvature > 0]).mean((1, 2))
    flat = np.square(errors[..., curvature == 0].mean(1)).mean(1)  # without the noise
    return np.sqrt(curved), np.sqrt(flat)


def require_a_steady_long_run(
    make: Callable[[], optax.GradientTransformation], n: int
) -> None:
    """Assert that a float32 run ends near the float64 run, and does not climb."""
    single = long_run_errors(make, n, np.float32)
    if all(errors[-1] < DRIFT for errors in single):
        return  # this meets both bounds below, whatever float64 gives
    double = long_run_errors(make, n, np.float64)
    for where, errors, exact in zip(("curved", "flat"), single, double, strict=True):
        assert errors[-1] < _CHANCE * exact[-1] + DRIFT, (
            f"after {LONG_RUN_STEPS:,} steps the mean model is {errors[-1]:.2g} off in "
            f"{where} directions in float32, and {exact[-1]:.2g} in float64"
        )
    curved = single[0]
    assert curved[-1] < _CHANCE * curved.min() + DRIFT, (
        f"the mean model's distance from the optimum climbs from {curved.min():.2g} to "
        f"{curved[-1]:.2g} in {LONG_RUN_STEPS:,} steps"
    )


def largest_updates(tx: optax.GradientTransformation, n: int) -> tuple[float, float]:
    """Return the largest update with uneven gradients, and with gradients of size 1.

    Uneven gradients are a million times smaller in one leaf. Rows of an embedding have
    such gradients, or none, until step 150 or 1,500, as those of rare words do.
    """
    rng = np.random.default_rng(0)
    shapes = {"bias": (16,), "embedding": (8, 16), "kernel": (16, 16)}
    start = {k: rng.normal(0, 0.5, x).astype(np.float32) for k, x in shapes.items()}
    noise = {
        k: rng.normal(0, 0.5, (n, _NOISE_PERIOD, *x)).astype(np.float32)
        for k, x in shapes.items()
    }
    first_seen = np.array([0, 0, 0, 0, 150, 1500, 150, 1500], np.int32)[:, None]
    unseen_scale = np.array([1, 1, 1, 1, 1e-6, 1e-6, 0, 0], np.float32)[:, None]

    @jax.jit
    def train(is_even, noise):
        def gradient(x, worker, t):
            scales = {
                "bias": jnp.where(is_even, 1.0, 1e-6),
                "embedding": jnp.where(is_even | (t >= first_seen), 1.0, unseen_scale),
                "kernel": 1.0,
            }
            row = t % _NOISE_PERIOD
            return {k: scales[k] * (x[k] - noise[k][worker, row]) for k in x}

        return _train(tx, jax.tree.map(jnp.asarray, start), gradient, n, 2000)

    def largest(is_even: bool) -> float:
        models = train(is_even, noise).values()
        return float(np.max([np.abs(np.diff(x, axis=1)).max() for x in models]))

    return largest(False), largest(True)


def require_bounded_updates(tx: optax.GradientTransformation, n: int) -> None:
    """Assert that small gradients do not make later updates explode."""
    uneven, even = largest_updates(tx, n)
    assert uneven < EXPLOSION * even, (
        f"the largest update is {uneven:.2g} if some gradients are tiny at first, and "
        f"{even:.2g} if all have the same size"
    )
