"""Exact values that need a special problem or measurement."""

import functools
import math
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import algorithms, compressors, theory, topologies
from bagua_jax.experiments.studies.measure import AXIS, average, simulate, with_sgd
from bagua_jax.experiments.studies.predictions.channels import additive, bernoulli
from bagua_jax.theory import compression, mixing, modes, moments, rates
from experiments.predictions.mean_square import choco_gossip
from experiments.predictions.rows import (
    AT_MOST,
    SIDES,
    Rule,
    exact,
    identity,
    join,
    row,
)

__all__: list[str] = []

MONTE_CARLO = Rule("equal", 1e-5)
N = 8
RING = topologies.ring(N)


# --- synchronous ----------------------------------------------------------------------


def heavy_ball(learning_rate):
    tx = algorithms.gradient_allreduce(axis_name=AXIS)
    return optax.chain(tx, optax.sgd(learning_rate, momentum=0.5))


@row(
    "C.1",
    MONTE_CARLO,
    lambda: modes.gradient_allreduce(N, 1.0, 0.5, momentum=0.5).variance[0] / N,
)
def heavy_ball_variance(effort):
    """The steady-state variance of SGD with momentum matches its closed form.

    It is gamma sigma^2 (1 + b)/(n h (1 - b)(2 (1 + b) - gamma h)), for momentum b =
    1/2, n workers, learning rate gamma, curvature h, and gradient noise of variance
    sigma^2.
    """
    x = simulate(
        heavy_ball,
        steps=120,
        start=np.zeros((N, 32)),
        sigma=1.0,
        knobs=(0.5,),
        replicas=48 * effort,
    )
    return average((x[:, 40:, 0] ** 2).mean((1, 2)))


# --- compressed gradients -------------------------------------------------------------


PRIVATE = compressors.randk(0.25, mask="private")
diana = with_sgd("diana", compressor=PRIVATE)


@row("C.1", AT_MOST, lambda: 1e-9, quick=False)
def diana_comes_to_the_optimum(effort):
    """Squared distance to the optimum after 200 steps; without DIANA it exceeds 1."""
    problem = theory.quadratic(4, [1.0] * 32, zeta=2.0, seed=1)
    x = simulate(
        diana,
        steps=200,
        start=np.ones((4, 32)),
        target=problem.target,
        knobs=(0.3,),
        replicas=32 * effort,
    )
    return average((x[:, -1, 0].astype(np.float64) ** 2).sum(-1))


marina = with_sgd("marina", compressor=PRIVATE, probability=0.3)


@row("C.1", MONTE_CARLO)
def marina_path():
    """The squared error after 2, 4, 8 steps matches a recursion of 3 second moments."""
    a, n, times = 0.3, 4, [2, 4, 8]
    problem = theory.quadratic(n, [1.0] * 32, zeta=2.0, seed=1)

    def predict():
        step = moments.marina(a, 3.0 / n, 0.3)
        now, path = np.array([32.0, 0.0, 0.0]), []
        for _ in range(times[-1] + 1):
            path.append(now[0])
            now = step @ now
        return [path[t] for t in times]

    def measure(effort):
        x = simulate(
            marina,
            steps=times[-1],
            start=np.ones((n, 32)),
            target=problem.target,
            knobs=(a,),
            replicas=256 * effort,
        )
        return average((x[:, times, 0].astype(np.float64) ** 2).sum(-1))

    return predict, measure


ef21 = with_sgd("ef21", compressor=compressors.topk(0.2))


def model_and_tracker(params, state):
    return params, optax.tree.get(state, "tracker")


@row("C.1", AT_MOST)
def ef21_lyapunov_function_falls():
    """In every step, EF21's Lyapunov function shrinks at least by the proven factor.

    The function is f - f* + gamma/theta mean|h_i - grad f_i|^2. Here f* is the smallest
    loss, gamma the learning rate, h_i the tracker of worker i, and theta comes from
    rates.ef21_constants.
    """
    rng = np.random.default_rng(3)
    problem = theory.quadratic(4, rng.uniform(0.2, 1, (4, 10)), zeta=2.0, seed=3)
    roots = np.sqrt((problem.curvature.max(1) ** 2).mean())
    smoothness = float(problem.curvature.mean(0).max())
    mu = problem.strong_convexity
    gamma = rates.ef21_learning_rate(0.2, smoothness, float(roots), mu).value

    def measure(effort):
        x, tracker = simulate(
            ef21,
            steps=150,
            start=np.ones((4, 10)),
            curvature=problem.curvature,
            target=problem.target,
            knobs=(gamma,),
            observe=model_and_tracker,
        )
        x, tracker = x[0, :-1].astype(np.float64), tracker[0, 1:].astype(np.float64)
        theta, _ = rates.ef21_constants(0.2)
        off = ((tracker - problem.gradient(x)) ** 2).sum(-1).mean(-1)
        gap = (x[:, 0] - problem.optimum) ** 2 @ problem.curvature.mean(0) / 2
        psi = gap + gamma / theta * off
        return exact((psi[1:] / psi[:-1]).max())

    return lambda: rates.ef21_rate(gamma, mu).value, measure


# --- frozen 1-bit Adam ----------------------------------------------------------------


def one_bit_adam(learning_rate):
    return algorithms.one_bit_adam(
        learning_rate,
        axis_name=AXIS,
        warmup_steps=1,
        b1=0.9,
        b2=0.0,
        compressor=compressors.identity(),
        revise_variance=False,
    )


@row("C.1", Rule("equal", 1e-4, 1e-6))
def frozen_one_bit_adam_is_heavy_ball():
    """Once its second moment v is frozen, 1-bit Adam follows the heavy-ball method.

    The characteristic polynomial is z^2 - (1 + b1 - (1 - b1) gamma h/sqrt(v)) z + b1,
    for momentum b1, learning rate gamma and curvature h. At step t, the correction of
    the momentum's bias divides gamma by 1 - b1^t.
    """
    gamma, h, times = 0.1, 0.5, [2, 5, 20, 60]

    def predict():
        # The first step is Adam's: m = (1 - b1) g, v = g^2, x moves by gamma sign(g).
        g = h * 2.0
        x, m = 2.0 - gamma, 0.1 * g
        path = [2.0, x]
        state = np.array([x, m])
        for t in range(2, times[-1] + 1):
            rate = gamma / (1 - 0.9**t)
            model = modes.frozen_adam(2, h, rate, second_moment=g**2, b1=0.9)
            state = model.transition[0] @ state
            path.append(float(state[0]))
        return [path[t] for t in times]

    def measure(effort):
        x = simulate(
            one_bit_adam,
            steps=times[-1],
            start=np.full((2, 4), 2.0),
            curvature=h,
            knobs=(gamma,),
        )
        return exact(x[0, times, 0, 0])

    return predict, measure


# --- PowerSGD on one matrix -----------------------------------------------------------


def matrix_of(singular_values, rows, columns, seed=5) -> np.ndarray:
    """Return a matrix with given singular values."""
    rng = np.random.default_rng(seed)
    left = np.linalg.qr(rng.standard_normal((rows, rows)))[0]
    right = np.linalg.qr(rng.standard_normal((columns, columns)))[0]
    k = len(singular_values)
    return left[:, :k] * singular_values @ right[:, :k].T


@functools.partial(jax.jit, static_argnums=1)
def power_iterations(matrix, rank):
    """Compress one matrix 20 times; return the results, [20, rows, columns]."""
    tx = algorithms.powersgd(axis_name=AXIS, rank=rank, min_compression=1.0)

    def worker(_) -> Any:
        def step(state, _):
            # Reset the error after each step, to turn error feedback off.
            found, state = tx.update(matrix, state)
            return optax.tree.set(state, error=jnp.zeros_like(matrix)), found

        return jax.lax.scan(step, tx.init(matrix), None, length=20)[1]

    return jax.vmap(worker, axis_name=AXIS)(jnp.arange(2.0))[0]


@row("C.1", Rule("equal", 2e-3))
def powersgd_angle():
    """The angle to the top two singular vectors shrinks by (s3/s2)^2 per step.

    s2 and s3 are the second and third singular values. The factor applies to the
    tangent of the angle.
    """
    s = np.array([3.0, 2.0, 1.0, 0.5])

    def measure(effort):
        m = matrix_of(s, 20, 12)
        found = np.asarray(power_iterations(jnp.asarray(m, jnp.float32), 2))
        left = np.linalg.svd(m)[0][:, :2]
        tangents = []
        for estimate in found.astype(np.float64):
            basis = np.linalg.svd(estimate)[0][:, :2]
            cosine = np.linalg.svd(left.T @ basis)[1][-1]
            tangents.append(math.sqrt(1 / cosine**2 - 1))
        return exact(tangents[7] / tangents[6])

    return lambda: compression.subspace_contraction(s, 2), measure


@row("C.1", Rule("equal", 1e-4))
def powersgd_error():
    """The squared error tends to the sum of squares of the dropped singular values."""
    s = np.array([3.0, 2.0, 1.0, 0.5])

    def measure(effort):
        m = matrix_of(s, 20, 12)
        found = np.asarray(power_iterations(jnp.asarray(m, jnp.float32), 2))[-1]
        return exact(((found - m) ** 2).sum())

    return lambda: (s[2:] ** 2).sum(), measure


@row("C.1", Rule("equal", 1e-5), lambda: np.full(3, 3 / 40), quick=False)
def powersgd_on_a_flat_spectrum(effort):
    """Rank 3 keeps 3/40 of the squared norm of an orthogonal 40 x 40 matrix."""
    m = matrix_of(np.ones(40), 40, 40)
    found = np.asarray(power_iterations(jnp.asarray(m, jnp.float32), 3))[:3]
    return exact((found**2).sum((1, 2)) / 40)


# --- gossip ---------------------------------------------------------------------------


def _with_additive_noise(factory, **settings):
    """Simulate gossip from zeros, with noise that does not scale with the vector."""

    def make():
        return factory(additive(1.0), axis_name=AXIS)

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=".* state no omega")
        return simulate(make, start=np.zeros((N, 32)), curvature=0.0, **settings)


@functools.cache
def run_naive_gossip(effort):
    models = _with_additive_noise(
        algorithms.quantized_gossip, steps=80, replicas=48 * effort
    )
    return models.astype(np.float64)


@row("C.1", MONTE_CARLO, lambda: 80 / N)
def naive_gossip_walks(effort):
    """With error variance v, the mean model has variance T v/n after T gossip steps."""
    return average((run_naive_gossip(effort).mean(2)[:, -1] ** 2).mean(-1))


@row("C.1", MONTE_CARLO)
def naive_gossip_stalls():
    """Quantized gossip keeps the squared disagreement v/n sum l^2/(1 - l^2).

    v is the variance of the compression error. The sum is over the eigenvalues l of the
    mixing matrix, except the eigenvalue 1.
    """

    def predict():
        spectrum = mixing.spectrum(RING).eigenvalues
        return (
            modes.quantized_gossip(spectrum).select(slice(1, None)).variance.sum() / N
        )

    def measure(effort):
        x = run_naive_gossip(effort)[:, 40:]
        deviation = x - x.mean(2, keepdims=True)
        return average((deviation**2).mean((1, 2, 3)))

    return predict, measure


def model_and_estimates(params, state):
    return params, params + state.offset


@row("C.1", MONTE_CARLO, quick=False)
def ecd_estimates():
    """After t steps, ECD's model estimates have variance (2v/3)(2t - 1)/(t (t - 1)).

    v is the variance of the compression error, here 1.
    """
    times = [2, 5, 20]
    weight = 1 / 3

    def measure(effort):
        x, mixed = _with_additive_noise(
            algorithms.ecd_psgd,
            steps=times[-1],
            replicas=64 * effort,
            observe=model_and_estimates,
        )
        exactly = np.einsum("ij,rtjd->rtid", RING.mixing_matrix(), x.astype(np.float64))
        off = (mixed - exactly)[:, times] ** 2
        return average(off.mean((2, 3)) / weight)

    return lambda: [moments.ecd_error_variance(t) for t in times], measure


def moniqua():
    return algorithms.moniqua(axis_name=AXIS, theta=1.0, bits=4)


@row("C.1", AT_MOST, lambda: 4 / 3 / (2**4 - 1) + 1e-5, quick=False)
def moniqua_error(effort):
    """With b = 4 bits, a step has an error of at most (4/3) theta/(2^b - 1).

    Each model is recovered with an error of at most theta/(2^b - 1). theta is Moniqua's
    bound on the difference between neighbours' models, here 1.
    """
    start = 5 + np.random.default_rng(0).uniform(-0.5, 0.5, (N, 4000))
    x = simulate(moniqua, steps=1, start=start, curvature=0.0)[0, 1]
    return exact(np.abs(x - RING.mixing_matrix() @ start).max())


UNEVEN = topologies.from_matrix(
    np.diag([0.9, 0.5, 0.3, 0.7]) + np.roll(np.diag([0.1, 0.5, 0.7, 0.3]), 1, 0),
    stochastic="column",
)


def push_sum():
    return algorithms.stochastic_gradient_push(axis_name=AXIS, topology=UNEVEN)


def model_and_mass(params, state):
    return params, state.mass


@functools.cache
def run_push_sum():
    return simulate(
        push_sum,
        steps=400,
        start=np.random.default_rng(2).standard_normal((4, 16)),
        curvature=0.0,
        observe=model_and_mass,
    )


@row("C.1", identity(1e-5))
def push_sum_mass():
    """Push-sum masses sum to n, and tend to n times the Perron vector of the graph."""

    def predict():
        values, vectors = np.linalg.eig(UNEVEN.mixing_matrix())
        perron = np.real(vectors[:, np.argmax(np.real(values))])
        return [*(4 * perron / perron.sum()), 4.0, 4.0]

    def measure(effort):
        mass = run_push_sum()[1][0]
        total = mass.sum(1)
        return exact([*mass[-1], total.min(), total.max()])

    return predict, measure


@row("C.1", identity(1e-5), lambda: [0.0, 1.0])
def push_sum_is_unbiased(effort):
    """On a directed graph, the models and their mass-weighted mean tend to the mean."""
    z, mass = run_push_sum()
    mean = z[0, 0].astype(np.float64).mean(0)
    off = np.abs(z[0, -1] - mean).max()
    kept = (mass[0, -1] @ (z[0, -1] / mean)).mean()
    return exact([off, kept / 4])


relay = with_sgd("relay_sgd", 0.2, topology="path")


@row("C.1", identity(2e-5), lambda: 0.0, quick=False)
def relay_sgd_has_no_bias(effort):
    """On a path of 8 workers with different optima, all reach the global optimum."""
    problem = theory.quadratic(N, [1.0, 0.5], zeta=2.0, seed=4)
    x = simulate(
        relay,
        steps=400,
        start=np.zeros((N, 2)),
        curvature=problem.curvature,
        target=problem.target,
    )
    return exact(np.abs(x[0, -1] - problem.optimum).max())


@row("C.1", Rule("equal", 0.0), lambda: mixing.random_matching_energy_factor(8))
def random_matching_energy(effort):
    """Pairing n = 8 workers keeps (n - 2)/(2(n - 1)) of the squared disagreement."""
    graph = topologies.random_matching(8, period=1000 * effort, seed=11)
    return _remaining_energy(graph)


@row("C.1", Rule("equal", 0.0), lambda: mixing.pair_energy_factor(8))
def pair_gossip_energy(effort):
    """One AD-PSGD pair of n = 8 keeps 1 - 1/(n - 1) of the squared disagreement."""
    graph = topologies.random_matching(8, period=1000 * effort, seed=12, pairs=1)
    return _remaining_energy(graph)


def _remaining_energy(graph):
    """Measure the mean fraction of |x|^2 that remains after one mixing step."""
    x = np.array([1.0, -2, 3, -4, 5, -6, 7, -4])
    w = np.stack([graph.mixing_matrix(t) for t in range(graph.period)])
    return average(((w @ x) ** 2).sum(-1) / (x**2).sum())


ALMOST = topologies.ring(N, self_weight=0.34)  # its smallest eigenvalue is -0.32


d2_on_almost_too_eager_a_ring = with_sgd("d2", 0.2, topology=ALMOST)


@row("C.1", Rule("equal", 1e-4), quick=False)
def d2_near_its_limit():
    """D2 converges at the predicted rate if an eigenvalue is just above -1/3.

    -1/3 is D2's stability limit. The rate is the largest modulus of a root of z^2 - l
    (2 - a) z + l (1 - a), where l is that eigenvalue of the mixing matrix, and a is the
    learning rate times the curvature.
    """
    wave = (-1.0) ** np.arange(N)[:, None]

    def predict():
        lowest = mixing.spectrum(ALMOST).smallest
        return np.abs(modes.d2(np.array([1.0, lowest]), 1.0, 0.2).poles[1]).max()

    def measure(effort):
        x = simulate(d2_on_almost_too_eager_a_ring, steps=60, start=wave)
        size = np.abs(x[0, :, 0, 0]).astype(np.float64)
        return exact((size[60] / size[40]) ** (1 / 20))

    return predict, measure


choco_with_shrinking_steps = with_sgd(
    "choco_sgd",
    lambda t: 1 / (t + 1),
    compressor=compressors.sign("l1"),
    consensus_step_size=0.3,
)


@row("C.1", MONTE_CARLO, quick=False)
def choco_sgd_has_the_rate_of_parallel_sgd():
    """With signs and step sizes 1/(t + 1), the mean model has variance 1/(n t)."""
    times = [10, 160]

    def measure(effort):
        x = simulate(
            choco_with_shrinking_steps,
            steps=times[-1],
            start=np.zeros((N, 32)),
            sigma=1.0,
            replicas=64 * effort,
        )
        return average((x[:, times].astype(np.float64).mean(2) ** 2).mean(-1))

    return lambda: [1 / (N * t) for t in times], measure


# --- error feedback with decayed or rounded errors ------------------------------------


def constant(x, curvature, target, noise):
    del x, curvature, noise
    return target


@functools.cache
def remembering(memory):
    keep = bernoulli(0.25, scaled=False)
    feedback = {"error_feedback": "worker", "memory": memory}
    options = {"compressor": keep, "plan": "all_gather", **feedback}
    return with_sgd("compressed_mean", 1.0, **options)


def _applied_gradient_fraction(memory, effort):
    """Return the mean step along a constant gradient, relative to the gradient."""
    x = simulate(
        remembering(memory),
        steps=400,
        start=np.zeros((4, 32)),
        target=1.0,
        gradient=constant,
        replicas=32 * effort,
    ).astype(np.float64)
    return average((x[:, 100, 0] - x[:, 400, 0]).mean(-1) / 300)


@row("C.1", Rule("equal", 1e-5))
def errors_that_fade_lose_a_part():
    """If residuals decay by r, q/(1 - r (1 - q)) of a constant gradient is applied.

    q = 1/4 is the probability that an element is sent, and r = 0.5, 0.95, 1.
    """
    decays = [0.5, 0.95, 1.0]

    def measure(effort):
        found = [
            _applied_gradient_fraction(algorithms.Memory(decay=decay), effort)
            for decay in decays
        ]
        return join(found)

    return lambda: [0.25 / (1 - decay * 0.75) for decay in decays], measure


@row("C.1", Rule("equal", 1e-5), lambda: 1.0, quick=False)
def errors_in_8_bits_lose_nothing(effort):
    """Errors stored in 8 bits, rounded at random, lose none of a constant gradient."""
    memory = algorithms.Memory(dtype="int8")
    return _applied_gradient_fraction(memory, effort)


# --- local steps ----------------------------------------------------------------------


local_sgd = with_sgd("local_sgd", local_steps=5)


@row("C.1", Rule("equal", 1e-5, 1e-6))
def local_sgd_fixed_point():
    """Local SGD tends to the mean of the optima, weighted by 1 - (1 - gamma h_i)^H.

    Worker i has its own optimum and curvature h_i, and takes H = 5 local steps with
    learning rate gamma.
    """
    rng = np.random.default_rng(6)
    problem = theory.quadratic(N, rng.uniform(0.1, 1, (N, 4)), zeta=2.0, seed=6)

    def predict():
        return modes.local_sgd_fixed_point(problem.curvature, problem.target, 0.5, 5)

    def measure(effort):
        x = simulate(
            local_sgd,
            steps=300,
            start=np.zeros((N, 4)),
            curvature=problem.curvature,
            target=problem.target,
            knobs=(0.5,),
        )
        return exact(x[0, -1, 0])

    return predict, measure


scaffnew = with_sgd("scaffnew", 0.5, local_steps=5)


@row("C.1", identity(2e-5), lambda: 0.0, quick=False)
def scaffnew_comes_to_the_optimum(effort):
    """With 5 local steps, Scaffnew reaches the optimum although workers differ."""
    rng = np.random.default_rng(6)
    problem = theory.quadratic(N, rng.uniform(0.1, 1, (N, 4)), zeta=2.0, seed=6)
    x = simulate(
        scaffnew,
        steps=1000,
        start=np.zeros((N, 4)),
        curvature=problem.curvature,
        target=problem.target,
    )
    return exact(np.abs(x[0, -1] - problem.optimum).max())


def sparta():
    return algorithms.sparta(axis_name=AXIS, ratio=0.25)


@row("C.1", MONTE_CARLO)
def sparta_energy():
    """Averaging 1/4 of the parameters t times leaves (3/4)^t of the disagreement.

    The disagreement is the squared distance of the models from their mean.
    """
    times = [1, 4, 12]
    start = np.random.default_rng(3).standard_normal((N, 32))

    def measure(effort):
        x = simulate(
            sparta, steps=times[-1], start=start, curvature=0.0, replicas=200 * effort
        ).astype(np.float64)
        distance_sq = ((x - x.mean(2, keepdims=True)) ** 2).sum((2, 3))
        return average(distance_sq[:, times] / distance_sq[:, :1])

    return lambda: [0.75**t for t in times], measure


def slowmo(outer_learning_rate):
    tx = algorithms.slowmo(
        axis_name=AXIS,
        local_steps=3,
        learning_rate=0.5,
        outer_momentum=0.5,
        outer_learning_rate=outer_learning_rate,
    )
    return optax.chain(optax.sgd(0.5), tx)


def diloco(outer_learning_rate):
    tx = algorithms.diloco(
        axis_name=AXIS,
        local_steps=3,
        outer_learning_rate=outer_learning_rate,
        outer_momentum=0.9,
    )
    return optax.chain(optax.sgd(0.5), tx)


def _largest_stable_outer_rate(model: Any) -> float:
    return modes.largest_stable(lambda k: model(k).stable, 10.0)


def _growth_around_threshold(make, threshold):
    x = simulate(
        make,
        steps=240,
        start=np.ones((2, 1)),
        knobs=(np.array([0.98, 1.02]) * threshold,),
        replicas=2,
    )
    size = np.abs(x[:, ::3, 0, 0]).astype(np.float64)
    return exact(size[:, -20:].sum(1) / size[:, -40:-20].sum(1))


@row("C.1", SIDES)
def slowmo_outer_threshold():
    """With momentum b = 1/2, outer rates below 2 (1 + b)/s are stable (s = 7/8).

    The local steps of a round cover s = 1 - (1 - gamma h)^H = 7/8 of the distance to
    the optimum (H = 3 steps of size gamma = 1/2, curvature h = 1).
    """

    def model(k):
        return modes.slowmo(
            2, 1.0, 0.5, local_steps=3, outer_momentum=0.5, outer_learning_rate=k
        )

    def predict():
        return _largest_stable_outer_rate(model)

    return predict, lambda effort: _growth_around_threshold(slowmo, predict())


@row("C.1", SIDES)
def diloco_outer_threshold():
    """Outer rates below (2 + 2b)/((1 + 2b) s) are stable for b = 0.9 and s = 7/8.

    b is the outer momentum. The local steps of a round cover s = 7/8 of the distance to
    the optimum.
    """

    def model(k):
        return modes.diloco(
            2, 1.0, 0.5, local_steps=3, outer_learning_rate=k, outer_momentum=0.9
        )

    def predict():
        return _largest_stable_outer_rate(model)

    return predict, lambda effort: _growth_around_threshold(diloco, predict())


# --- CHOCO without gradients ----------------------------------------------------------


@row("C.1", MONTE_CARLO, quick=False)
def choco_gossip_path():
    """Squared disagreement after 3, 8 and 16 steps of CHOCO gossip on a ring of 8.

    Each element is sent with probability 1/2, and the consensus step size is 0.5.
    """
    start = np.random.default_rng(8).standard_normal((N, 32))
    times = [3, 8, 16]

    def predict():
        spectrum = mixing.spectrum(RING)
        model = modes.choco_sgd(
            spectrum.eigenvalues,
            0.0,
            0.0,
            consensus_step_size=0.5,
            message=compression.Message(0.5, 0.25),
        )
        path = moments.ModeMoments(model).energies(spectrum.to_modes(start))
        found = [
            energies.consensus for _, energies in zip(range(17), path, strict=False)
        ]
        return [found[t] for t in times]

    def measure(effort):
        x = simulate(
            choco_gossip,
            steps=times[-1],
            start=start,
            curvature=0.0,
            knobs=(0.5,),
            replicas=192 * effort,
        )[:, times].astype(np.float64)
        deviation = x - x.mean(2, keepdims=True)
        return average((deviation**2).sum(-1).mean(-1))

    return predict, measure
