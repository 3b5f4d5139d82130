"""Apply a step without noise to one vector, so that no matrix is formed.

The second moments of such a run are the squares of its mean. Three more runs go along,
whose gradients get the perturbations u, v and u + v. If the steps are linear, the
effect of the last is the sum of the other two.
"""

import functools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.theory._derived.probes import REAL
from bagua_jax.theory._derived.rows import Rows
from bagua_jax.theory._derived.step import Step, quick_jit
from bagua_jax.theory.problems import Quadratic

_POOL = 13  # perturbations, used in turn
_STEPS_PER_CALL = 1024  # Ctrl-C is answered between calls


def follow(
    step: Step,
    problem: Quadratic | Rows,
    rate: float,
    x: np.ndarray,
    times: Sequence[int],
    places: np.ndarray,
) -> tuple[np.ndarray, float]:
    """Return entries of the step's vector after increasing numbers of steps from x.

    ``places`` chooses them, and the first result is [times, *places.shape].

    The second result is by which share of the models the perturbations fail to add up.
    It is NaN if they are not finite.
    """
    if isinstance(problem, Rows):
        slopes, at_optimum = problem.mean[..., :-1], problem.mean[..., -1]
    else:
        slopes, at_optimum = problem.curvature, problem.gradient(problem.optimum)
    optimum = problem.optimum
    size = abs(slopes).max() * abs(x - optimum).max() + abs(at_optimum).max()
    u, v = (size or 1.0) * np.random.default_rng(0).normal(size=(2, _POOL, *x.shape))
    offsets = at_optimum + np.stack([0 * u, u, v, u + v], 1)
    given = jax.device_put((slopes, optimum, offsets))
    advance = quick_jit(functools.partial(_advance, step))
    vectors = np.tile(quick_jit(step.start)(rate, x), (4, 1))
    found = np.empty((len(times), *places.shape))
    miss = 0.0
    done = 0
    for k, time in enumerate(counted(times, "theory: point {} of {}")):
        while done < time:
            end = min(time, done + _STEPS_PER_CALL)
            vectors = np.asarray(advance(rate, given, vectors, done, end))
            done = end
        plain, first, second, both = models = vectors[:, : step.params]
        found[k] = vectors[0, places]
        error = abs(both - first - second + plain).max()
        miss = np.maximum(miss, error / (abs(models).max() or 1.0))
    return found, float(miss)


def _advance(step: Step, rate, given, vectors, begin, end):
    slopes, optimum, offsets = given
    keys = jnp.asarray(REAL)

    def one(vector, offset, clock):
        params = vector[: step.params]
        away = params.reshape(step.n, -1) - optimum
        curved = slopes * away if slopes.ndim == 2 else (slopes * away[:, None]).sum(2)
        new = step(rate, vector, (curved + offset).ravel(), keys, clock)
        return jnp.concatenate([params + new[: step.params], new[step.params :]])

    def of_all(t, vectors):
        offset = jax.lax.dynamic_index_in_dim(
            offsets, jax.lax.rem(t, _POOL), keepdims=False, allow_negative_indices=False
        )
        return jax.vmap(one, (0, 0, None))(vectors, offset, vectors[0])

    return jax.lax.fori_loop(begin, end, of_all, vectors)
