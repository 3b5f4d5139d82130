"""No run is above its proved bound: on hard losses, on quadratics, of drawn methods."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import compressors, experiments, theory
from bagua_jax.theory._by_name import AXIS, update, with_sgd
from tests.theory.test_nonconvex import prove, right_side
from tests.theory.test_worst_case import draw, mean, send, worker

RING = {"topology": "ring"}
GATHERED = {"plan": "all_gather"}

# Each loss is 1-smooth. It has its slope at x for a scale, and its gap / scale^2 at 0.
LOSSES = [
    # The slope peaks at the start, and workers on both sides see the opposite sign.
    (lambda x: jnp.interp(abs(x), jnp.array([0, 3, 5]), jnp.array([1, -2, 0])), 3.5),
    (lambda x: jnp.clip(x + 10, -1, 1), 9.5),  # a long ramp
    (lambda x: abs(x % 4 - 2) - 1, 0.5),  # waves with the curvatures 1 and -1
    (lambda x: x + 1, 0.5),
]


def hardest(delta=None, omega=None):
    """Return a compressor whose error always has the largest allowed size."""

    def compress(key, x, state):
        if omega is None:
            return x - (1 - delta) ** 0.5 * abs(x), state
        return x + omega**0.5 * jax.random.rademacher(key, x.shape) * x, state

    exact = compressors.identity()
    facts = exact.facts._replace(
        linear=False,
        unbiased=delta is None,
        omega=omega and (lambda _: omega),
        delta=delta and (lambda _: delta),
        payload_bytes=lambda _: 1,
    )
    return exact._replace(compress=compress, facts=facts)


def shares_of_the_bound(found, tx, n, sigma, length=400, replicas=64):
    """Return the largest ratio of a run's mean to its bound at each step, for zeta = 1.

    Some bounds are attained, so four standard errors are subtracted from the mean.
    """
    scales = np.geomspace(0.01, 10, 12)[None, :, None]
    shape = len(LOSSES), scales.size, replicas  # each parameter is a run
    tilts = 1.0 * (np.arange(n) < n // 2)
    tilts = (tilts - tilts.mean()) / (tilts.std() or 1)

    def slope(x):
        pairs = zip(LOSSES, x / scales, strict=True)
        return scales * jnp.stack([function(y) for (function, _), y in pairs])

    def run(tilt, signs):
        def step(carry, sign):
            x, state = carry
            move, state = update(tx, slope(x) + tilt + sigma * sign, state, x, {})
            return (x + move, state), slope(mean(x)) ** 2

        start = jnp.zeros(shape)
        return jax.lax.scan(step, (start, tx.init(start)), signs)[1]

    signs = np.random.default_rng(0).choice([-1, 1], (n, length, 1, 1, shape[-1]))
    squares = jax.jit(jax.vmap(run, out_axes=None, axis_name=AXIS))(tilts, signs)
    steps = np.arange(1, length + 1)[:, None, None]
    gaps = np.outer([gap for _, gap in LOSSES], scales**2)
    bounds = right_side(found, steps, gaps, sigma, 1)
    sums = np.cumsum(np.asarray(squares, float), 0)
    surely = sums.mean(-1) - 4 * sums.std(-1) / replicas**0.5
    return (surely / steps / bounds).max((1, 2))


METHODS = {
    "ring": ("decentralized", RING, {}),
    "pairs": ("decentralized", {"topology": "shift_one"}, {}),
    "directed": ("decentralized", {"topology": "one_peer_exponential"}, {}),
    "local": ("local_sgd", {"local_steps": 8}, {}),
    "warm-up": ("local_sgd", {"local_steps": 4, "warmup_steps": 6}, {}),
    "async": ("async_model_average", {"local_steps": 4, "staleness": 2}, {}),
    "late": ("delayed_gradients", {"staleness": 4}, {}),
    "scaffold": ("scaffold", {"local_steps": 4}, {}),
    "tracking": ("gradient_tracking", RING, {}),
    "feedback": ("compressed_mean", GATHERED, {"delta": 0.25}),
    "ef21": ("ef21", {}, {"delta": 0.25}),
    "diana": ("diana", {}, {"omega": 3}),
    "copies": ("low_precision_decentralized", {}, {"omega": 0.01}),
}


@pytest.mark.release
@pytest.mark.parametrize("sigma", [0, 1])
@pytest.mark.parametrize("case", METHODS)
def test_runs_on_hard_losses_stay_below_the_bound_at_every_step(case, sigma):
    name, options, constant = METHODS[case]
    found = prove(name, workers=8, sigma=sigma, **options, **constant)
    codec = {"compressor": hardest(**constant)} if constant else {}
    tx = with_sgd(name, options | codec, found.learning_rate)
    assert 0.4 < shares_of_the_bound(found, tx, 8, sigma).max() <= 1


@pytest.mark.release_except("ring", "late")
@pytest.mark.parametrize("case", ["ring", "late", "tracking", "diana", "pairs"])
def test_exact_trajectories_on_a_quadratic_stay_below_the_bound(case):
    name, options, constant = METHODS[case]
    problem = theory.quadratic(4, np.full(4, 5.0), zeta=2.0, sigma=1.5)
    codec = {"compressor": compressors.randk(0.25, mask="private")} if constant else {}
    path = theory.trajectory(
        name, problem, options | codec, learning_rate=0.01, steps=399, start=0.1
    )
    squares = [5**2 * (energy.total - energy.consensus) for _, energy in path]
    steps = np.array([1, 2, 3, 7, 400])
    losses = {"smoothness": 5, "initial_gap": 0.1, "sigma": 3, "zeta": 2}
    found = prove(
        name, learning_rate=0.01, steps=steps, **losses, **options, **constant
    )
    shares = np.cumsum(squares)[steps - 1] / steps / found.bound
    assert 0.3 < shares.max() <= 1


def test_diana_attains_its_bound_on_a_quadratic():
    n, omega, rate, start = 8, 3, 0.02, 0.01
    alpha = 1 / (1 + omega)
    # The exact second moments of the gradient and of the workers' mean message.
    moments = np.full((2, 2), start**2)
    step = np.array([[1 - rate, 0], [-rate, 1 - alpha]])
    of_error = np.array([rate, rate + alpha])
    spread = 1.0  # of the messages
    squares = []
    for _ in range(1000):
        squares.append(moments[0, 0])
        variance = omega * (moments[1, 1] + spread)
        moments = step @ moments @ step.T + np.outer(of_error, of_error) * variance / n
        spread = (1 - alpha) ** 2 * spread + alpha**2 * variance * (1 - 1 / n)
    losses = {"workers": n, "initial_gap": start**2 / 2, "sigma": 0}
    found = prove("diana", omega=omega, learning_rate=rate, steps=1000, **losses)
    assert 0.99 < np.mean(squares) / found.bound <= 1


def cohort_bound(n, m, **given):
    """The recipe of docs/proofs.md."""
    return prove("fedavg", workers=n, omega=n * (n - m) / (m * (n - 1)), **given).bound


def exact_with_cohorts(n, m, local_steps, learning_rate, steps, sigma, initial_gap):
    """Return E|grad f|^2 [rounds, local steps] for f_i = (x - c_i)^2 / 2, zeta = 1."""
    q = 1 - learning_rate
    decay = q ** (2 * np.arange(local_steps + 1))
    noise = (learning_rate * sigma) ** 2 * (1 - decay) / (1 - q * q)
    of_cohort = (n - m) / (m * (n - 1)) * (1 - q**local_steps) ** 2
    square = 2 * initial_gap
    rows = []
    for _ in range(steps // local_steps):
        rows.append((square * decay + noise / n)[:-1])
        square = square * decay[-1] + noise[-1] / m + of_cohort
    return np.array(rows)


@pytest.mark.release_except("8-2-1-0.1")
@pytest.mark.parametrize(
    ("n", "m", "local_steps", "rate"),
    [(8, 2, 1, 0.1), (8, 7, 5, 0.05), (3, 1, 2, 0.1), (3400, 10, 10, 0.01)],
)
def test_omega_covers_the_exact_value_of_sampled_clients(n, m, local_steps, rate):
    run = {"local_steps": local_steps, "learning_rate": rate, "steps": 30_000}
    exact = exact_with_cohorts(n, m, **run, sigma=1, initial_gap=1).mean()
    assert 0.1 < exact / cohort_bound(n, m, **run) <= 1


@pytest.mark.release
def test_omega_covers_a_config_with_sampled_clients(tmp_path):
    centres = np.repeat([-1.0, 1.0], 4)[:, None]
    problem = theory.from_loss(lambda x, c: ((x - c) ** 2).mean() / 2, 1.0, centres)
    config = {"participation": 2, "steps": 6000, "eval_every": 2, "output": tmp_path}
    (run,) = experiments.run(
        config | {"optimizer": {"name": "sgd", "learning_rate": 0.1}},
        task=problem,
        algorithms=["fedavg(local_steps=2)"],
        figures=False,
    )
    of_server = np.mean([x["eval/gradient_norm_sq"] for x in run.metrics[:-1:2]])
    given = {"local_steps": 2, "learning_rate": 0.1, "steps": 6000}
    given |= {"sigma": 0, "initial_gap": 0.5}
    exact = exact_with_cohorts(8, 2, **given)[:, 0].mean()
    assert of_server == pytest.approx(exact, rel=0.15)  # its standard error is 6 %
    of_all_steps = of_server * (1 + 0.9**2) / 2
    without_sampling = prove("fedavg", workers=8, **given).bound
    assert without_sampling < of_all_steps <= cohort_bound(8, 2, **given)


def drawn_method(rng, n):
    """Return gossip with momentum and error feedback, and periodic weights."""
    period = int(rng.integers(1, 4))
    warmup = int(rng.integers(0, 3))
    weights = rng.uniform(-0.2, 0.9, (warmup + period, 6))
    permutations = np.eye(n)[[rng.permutation(n) for _ in weights]]
    probability = rng.choice([1, 1, 0.7])

    def make(rate, compressor):
        def step(g, state, x):
            t, velocity, residual = state
            phase = jnp.where(t < warmup, period + t, t % period)
            a, b, c, d, e, f = jnp.asarray(weights)[phase]
            other = jnp.tensordot(
                jnp.asarray(permutations)[phase, worker()],
                jax.lax.all_gather(x, AXIS),
                1,
            )
            velocity = a * velocity + b * g + (1 - b) * mean(g)
            message = velocity + c * g + d * residual
            sent = send(compressor, message, t, worker())
            pull = e * (other - x) / 2 + f * (mean(x) - x) * (draw(t, n) < probability)
            return pull - rate * sent, (t + 1, velocity, message - sent)

        return optax.GradientTransformation(lambda x: (0, 0 * x, 0 * x), step)

    return make


@pytest.mark.release
@pytest.mark.parametrize("seed", range(12))
def test_drawn_linear_methods_stay_below_their_bounds(seed):
    rng = np.random.default_rng(seed)
    n = 1 + (seed + 1) % 3
    make = drawn_method(rng, n)
    constant = {"delta": 0.9} if seed % 2 else {"omega": 0.3}
    for rate in 0.3, 0.1, 0.03, 0.003:  # a false proof is likeliest at the largest
        found = prove(make, workers=n, learning_rate=rate, **constant)
        if found.bound < np.inf:
            break
    tx = make(rate, hardest(**constant))
    shares = shares_of_the_bound(found, tx, n, sigma=1)
    assert 0.05 < shares.max() <= 1
