"""Robust means: how many Byzantine workers they tolerate, and the noise they add."""

import functools

import jax.numpy as jnp
import numpy as np

from bagua_jax import aggregators
from bagua_jax.experiments.studies.measure import average
from experiments.predictions.rows import Rule, add, exact, row

__all__: list[str] = []

BOUNDED = {
    "median": aggregators.median(),
    "trimmed mean": aggregators.trimmed_mean(0.25),
    "centered clipping": aggregators.centered_clip(1.0),
}


def most_borne(aggregator, n):
    """Return how many of n workers can send huge values without ruining the result."""
    for hostile in range(n + 1):
        rows = jnp.zeros((n, 3)).at[:hostile].set(1e9)
        if not jnp.abs(aggregator.combine(rows)).max() < 1e3:
            return hostile - 1
    return n


def add_breakdown(name, aggregator):
    sizes = [1, 2, 3, 8, 21]
    add(
        f"breakdown point: {name}",
        "C.2",
        f"number of hostile workers, of n = {sizes}, that cannot move it far",
        Rule("equal"),
        lambda: [aggregator.breakdown(n) for n in sizes],
        lambda effort: exact([most_borne(aggregator, n) for n in sizes]),
        name == "median",
    )


for _name, _aggregator in BOUNDED.items():
    add_breakdown(_name, _aggregator)


@row("C.2", Rule("equal", 1e-6), lambda: [f * 0.5 / 8 for f in (1, 2, 3)])
def push_on_a_clipped_mean(effort):
    """Among n values, f = 1, 2, 3 outliers shift a mean with clip radius r by f r/n."""
    aggregator = aggregators.centered_clip(0.5, rounds=1)
    rows = [jnp.zeros((8, 1)).at[:f].set(1e6) for f in (1, 2, 3)]
    return exact([aggregator.combine(own)[0] for own in rows])


@functools.cache
def variance_of_median(n):
    """Return the variance of the median of n normal draws."""
    x = np.linspace(-9, 9, 20_001)
    density = np.exp(-(x**2) / 2) / np.sqrt(2 * np.pi)
    below = np.concatenate([[0], np.cumsum((density[1:] + density[:-1]) / 2)])
    below *= x[1] - x[0]
    middle = density * (below * (1 - below)) ** ((n - 1) // 2)
    return (x**2 * middle).sum() / middle.sum()


@row("C.2", Rule("equal", 1e-4), quick=False)
def noise_that_a_median_lets_through():
    """Variance of a median of n = 3, 5, 9 normal gradients, times n."""
    sizes = [3, 5, 9]

    def measure(effort):
        rng = np.random.default_rng(7)
        found = []
        for n in sizes:
            drawn = jnp.asarray(rng.standard_normal((n, 100_000 * effort), np.float32))
            found.append(n * np.asarray(aggregators.median().combine(drawn)) ** 2)
        return average(np.stack(found, -1))

    return lambda: [n * variance_of_median(n) for n in sizes], measure
