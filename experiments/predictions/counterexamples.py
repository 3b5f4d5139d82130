"""Counterexamples: problems that signs and top-k cannot solve without feedback."""

import functools

import jax.numpy as jnp
import numpy as np

from bagua_jax import algorithms, compressors
from bagua_jax.experiments.studies.measure import AXIS, average, simulate, with_sgd
from experiments.predictions.rows import AT_MOST, exact, identity, row

__all__: list[str] = []

QUARTILE = -0.6744897501960817  # lower quartile of the standard normal distribution
SKEW = 0.5  # eps in the functions kink and least_squares
BEZNOSIKOV = np.array([[-3, 2, 2], [2, -3, 2], [2, 2, -3]], np.float32)


def signs(learning_rate):
    """Step along the sign of the gradient."""
    return algorithms.signum(learning_rate, axis_name=AXIS, momentum=0.0)


GATHER = {"plan": "all_gather"}
LARGEST = {"compressor": compressors.topk(1 / 3), **GATHER}
fed_back_signs = with_sgd(
    "compressed_mean", compressor=compressors.sign("l1"), **GATHER
)
top1 = with_sgd("compressed_mean", error_feedback="none", unsafe=True, **LARGEST)
top1_fed_back = with_sgd("compressed_mean", **LARGEST)
top1_ef21 = with_sgd("ef21", compressor=compressors.topk(1 / 3))


def skewed(x, h, b, noise):
    """Return a noisy gradient of f(x) = x/4: 4 with probability 1/4, else -1."""
    del h, b
    return jnp.where(noise < QUARTILE, 4.0, -1.0) + 0 * x


def kink(x, h, b, noise):
    """Return a subgradient of eps |x1 + x2| + |x1 - x2|."""
    del h, b, noise
    along = jnp.where(x[0] + x[1] >= 0, 1.0, -1.0) * jnp.ones(2)
    across = jnp.where(x[0] - x[1] >= 0, 1.0, -1.0) * jnp.array([1.0, -1.0])
    return SKEW * along + across


def least_squares(x, h, b, noise):
    """Return the gradient of <a, x>^2 for a random a = +-(1, -1) + eps (1, 1)."""
    del h, b
    a = jnp.where(noise[0] > 0, 1.0, -1.0) * jnp.array([1.0, -1.0]) + SKEW
    return 2 * jnp.dot(a, x) * a


def beznosikov(x, a, b, noise):
    """Return the gradient of <a_i, x>^2 + |x|^2/4."""
    del b, noise
    return 2 * jnp.dot(a, x) * a + x / 2


ONE = np.ones((1, 2), np.float32)


@row("C.2", identity(0.0), lambda: [0.5, -0.25])
def signs_drift_the_wrong_way(effort):
    """Per step, signSGD moves gamma/2 uphill, and error feedback gamma/4 downhill.

    The gradient is 4 with probability 1/4, else -1. gamma is the learning rate.
    """
    gamma, steps = 0.01, 400
    drift = []
    for make in (signs, fed_back_signs):
        x = simulate(
            make,
            steps=steps,
            start=np.zeros((1, 1)),
            sigma=1.0,
            knobs=(gamma,),
            replicas=256 * effort,
            gradient=skewed,
        )
        drift.append(x[:, -1, 0, 0] / (gamma * steps))
    return average(np.stack(drift, -1))


@row("C.2", identity(1e-5), lambda: [2.0, 2.0])
def signs_keep_x1_plus_x2_of_a_kink(effort):
    """On |x1 + x2|/2 + |x1 - x2|, signSGD from (1, 1) never changes x1 + x2 = 2."""
    x = simulate(signs, steps=300, start=ONE, knobs=(0.0078125,), gradient=kink)
    total = x[0, :, 0].sum(-1)
    return exact([total.min(), total.max()])


@functools.cache
def run_least_squares(make, gamma):
    return simulate(
        make, steps=3000, start=ONE, sigma=1.0, knobs=(gamma,), gradient=least_squares
    )[0, :, 0]


@row("C.2", identity(1e-5), lambda: [2.0, 2.0])
def signs_keep_x1_plus_x2_of_least_squares(effort):
    """On <a, x>^2 with random a = +-(1, -1) + (1, 1)/2, signSGD keeps x1 + x2 = 2."""
    total = run_least_squares(signs, 0.0078125).sum(-1)
    return exact([total.min(), total.max()])


@row("C.2", AT_MOST, lambda: 1e-10)
def error_feedback_solves_least_squares(effort):
    """Error feedback takes x from (1, 1) to the optimum in 3000 steps of size 0.01."""
    return exact(np.linalg.norm(run_least_squares(fed_back_signs, 0.01)[-1]))


@functools.cache
def run_beznosikov(make):
    x = simulate(
        make,
        steps=600,
        start=np.ones((3, 3)),
        curvature=BEZNOSIKOV,
        knobs=(0.01,),
        gradient=beznosikov,
    )
    return np.asarray(x[0, :, 0], np.float64)


@row("C.2", identity(2e-6), lambda: np.full(100, 1 + 11 * 0.01 / 6))
def top_1_grows_without_feedback(effort):
    """On Beznosikov's example, each top-1 step multiplies x by 1 + 11 gamma/6.

    Worker i minimizes <a_i, x>^2 + |x|^2/4 from (1, 1, 1), with learning rate gamma.
    """
    x = run_beznosikov(top1)[:101, 0]
    return exact(x[1:] / x[:-1])


@row("C.2", AT_MOST, lambda: [0.05, 0.05])
def top_1_converges_with_feedback(effort):
    """With error feedback or EF21, |x| falls from 1.7 to at most 0.05 in 600 steps."""
    ends = [run_beznosikov(make)[-1] for make in (top1_fed_back, top1_ef21)]
    return exact([np.linalg.norm(x) for x in ends])


@row("C.2", identity(1e-5))
def l2_scaled_signs_exceed_a_sparse_vector():
    """Signs of a one-hot vector have error 2 - 2/sqrt(d) (l2 scale) or 1 - 1/d (l1).

    The error is squared and relative; the vector has d = 64 elements.
    """

    def measure(effort):
        x = jnp.zeros(64).at[5].set(3.0)
        found = []
        for scale in ("l2", "l1"):
            c = compressors.sign(scale)
            decoded = c.decompress(c.compress(None, x, ())[0], x)
            found.append(float(jnp.sum((decoded - x) ** 2) / 9))
        return exact(found)

    def predict():
        deltas = [compressors.sign(scale).facts.delta for scale in ("l2", "l1")]
        return [1 - delta(64) for delta in deltas if delta is not None]

    return predict, measure
