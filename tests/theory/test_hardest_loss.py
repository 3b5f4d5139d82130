"""Search for a run above a proved bound, by gradient ascent through the real code.

Each worker's loss has one parameter, and a piecewise linear gradient with slopes in
[-1, 1]. The search also chooses the noise level and each contractive error. The gap and
zeta of each loss are exact. The winner is measured again, with fresh draws and coins.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax.theory._by_name import AXIS, update, with_sgd
from tests.theory.test_nonconvex import prove
from tests.theory.test_nonconvex_runs import hardest
from tests.theory.test_worst_case import mean

pytestmark = pytest.mark.release

WORKERS = 4
STEPS = 19
KNOTS = 24
STARTS = 12  # of the search; each is one parameter of the model
DRAWS = 16
ROUNDS = 120
MIDDLE = KNOTS // 2  # the knot of the first model


def first_guess(rate):
    normal = np.random.default_rng(0).standard_normal
    return {
        "log width": np.log(rate * np.geomspace(0.2, 10, STARTS)),
        "common": normal((STARTS, KNOTS)),
        "own": 0.1 * normal((WORKERS, STARTS, KNOTS)),
        "first": 0.3 + normal((WORKERS, STARTS)),
        "sigma": normal(STARTS),
        "errors": 1 + normal((WORKERS, STEPS, STARTS)),
    }


def integral(slopes, width):
    """Return the values [..., STARTS, KNOTS + 1] that are 0 at the first model."""
    sums = jnp.cumulative_sum(slopes * width[:, None], axis=-1, include_initial=True)
    return sums - sums[..., MIDDLE, None]


def gradient_at(knots, width, x):
    """Interpolate; beyond the knots the slope is 1."""
    place = x / width + MIDDLE
    inside = jnp.clip(place, 0, KNOTS)
    left = jnp.minimum(inside.astype(int), KNOTS - 1)
    low, high = (knots[np.arange(STARTS), k] for k in (left, left + 1))
    return low + (high - low) * (inside - left) + (place - inside) * width


def gap_of(knots, width):
    before = knots[:, :-1]
    after = knots[:, 1:]
    loss = integral((before + after) / 2, width)
    turns = (before < 0) & (after > 0)
    dips = turns * before**2 * width[:, None] / 2 / jnp.where(turns, after - before, 1)
    left = loss[:, :1] - jnp.maximum(knots[:, :1], 0) ** 2 / 2
    right = loss[:, -1:] - jnp.minimum(knots[:, -1:], 0) ** 2 / 2
    return -jnp.hstack([loss[:, :-1] - dips, left, right]).min(1)


def shares_of_the_bound(found, make, guess, key):
    """Return run / bound for each length and start, as a mean over draws."""
    width = jnp.exp(guess["log width"])
    slopes = jnp.clip(jnp.sin(guess["common"]) + 0.3 * guess["own"], -1, 1)
    knots = integral(slopes, width) + guess["first"][..., None]
    has_noise = np.isfinite(found.sigma_factor)

    def of_worker(seed, own, signs, errors):
        gradient = functools.partial(gradient_at, own, width)
        extra = {"gradient_fn": gradient, "full_gradient_fn": gradient}

        def step(carry, inputs):
            x, state = carry
            sign, error = inputs
            noisy = gradient(x) + has_noise * guess["sigma"] * sign
            move, state = update(make(seed, jnp.sin(error)), noisy, state, x, extra)
            return (x + move, state), gradient_at(knots.mean(0), width, mean(x)) ** 2

        x = jnp.zeros(STARTS)
        return jax.lax.scan(step, (x, make(seed, 0).init(x)), (signs, errors))[1]

    def of_draw(key):
        of_seed, of_noise = jax.random.split(key)
        run = functools.partial(of_worker, jax.random.randint(of_seed, (), 0, 2**30))
        signs = jax.random.rademacher(of_noise, guess["errors"].shape, float)
        return jax.vmap(run, axis_name=AXIS)(knots, signs, guess["errors"])[0]

    squares = jax.lax.map(of_draw, jax.random.split(key, DRAWS)).mean(0)
    t = np.arange(1, STEPS + 1)[:, None]
    bound = found.gap_factor * gap_of(knots.mean(0), width) / found.learning_rate
    bound += (found.zeta_factor * t + found.zeta_transient) * knots.var(0).max(1)
    if has_noise:
        bound += (found.sigma_factor * t + found.sigma_transient) * guess["sigma"] ** 2
    return jnp.cumsum(squares, 0) / bound


def search(found, make):
    """Return the largest run / bound that was found, and its standard error."""
    adam = optax.adam(optax.linear_schedule(0.1, 0, ROUNDS))

    def objective(guess, key):
        shares = shares_of_the_bound(found, make, guess, key)
        return -shares.max(0).sum(), shares

    @jax.jit
    def ascend(guess, state, number):
        slopes, shares = jax.grad(objective, has_aux=True)(
            guess, jax.random.key(number)
        )
        moves, state = adam.update(jax.tree.map(jnp.nan_to_num, slopes), state)
        return optax.apply_updates(guess, moves), state, shares

    guess = jax.tree.map(jnp.asarray, first_guess(found.learning_rate))
    state = adam.init(guess)
    for number in range(ROUNDS):
        guess, state, _ = ascend(guess, state, number)
    fresh = np.array([ascend(guess, state, ROUNDS + k)[2].ravel() for k in range(100)])
    winner = fresh[25:, np.nanargmax(fresh[:25].mean(0))]
    return winner.mean(), winner.std() / len(winner) ** 0.5


def contraction(delta, direction):
    def compress(key, x, state):
        return x - (1 - delta) ** 0.5 * direction * x, state

    return hardest(delta=delta)._replace(compress=compress)


CASES = {  # the algorithm, its options, and further arguments of the proof
    "momentum": ("gradient_allreduce", {}, {"momentum": 0.5}),
    "ring": ("decentralized", {"topology": "ring"}, {}),
    "directed": ("decentralized", {"topology": "one_peer_exponential"}, {}),
    "tracking": ("gradient_tracking", {"topology": "ring"}, {}),
    "late": ("delayed_gradients", {"staleness": 2}, {}),
    "warm-up": ("local_sgd", {"local_steps": 4, "warmup_steps": 3}, {}),
    "scaffold": ("scaffold", {"local_steps": 3}, {}),
    "feedback": ("ef_sgd", {}, {"delta": 0.5}),
    "ef21": ("ef21", {}, {"delta": 0.5}),
    "diana": ("diana", {"seed": 0}, {"omega": 1}),
    "coin": ("scaffnew", {"local_steps": 1, "probability": 0.4, "seed": 0}, {}),
    "coin in a period": (
        "scaffnew",
        {"local_steps": 2, "probability": 0.7, "seed": 0},
        {},
    ),
    "coin and compressor": (
        "marina",
        {"probability": 0.4, "seed": 0},
        {"omega": 1, "sigma": 0},
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_hardest_loss_comes_near_the_bound_and_stays_below_it(case):
    name, options, given = CASES[case]
    for rate in 0.1, 0.03, 0.01:  # a false proof is likeliest at the largest
        found = prove(
            name, workers=WORKERS, learning_rate=rate, steps=STEPS, **options, **given
        )
        if found.bound < np.inf:
            break

    def make(seed, direction):
        drawn = {"seed": seed} if "seed" in options else {}
        if "delta" in given:
            drawn["compressor"] = contraction(given["delta"], direction)
        if "omega" in given:
            drawn["compressor"] = hardest(omega=given["omega"])
        return with_sgd(name, options | drawn, rate, given.get("momentum"))

    with jax.numpy_rank_promotion("allow"):
        share, error = search(found, make)
    print(f"{case}: run / bound = {share:.3f} ± {error:.3f}")
    assert error < 0.02
    assert 0.5 < share <= 1 + 1e-4 + 4 * error
