"""Helpers that run transforms on noisy problems or on given updates."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import oracles
from jax.flatten_util import ravel_pytree
from jax.sharding import PartitionSpec as P
from oracles import Sgd, buckets

import bagua_jax
from bagua_jax import Workers, compressors
from bagua_jax.algorithms import REGISTRY

AXIS = "workers"
STEPS = 50
# This tolerance allows for 50 steps of rounding errors from different summation orders,
# in states with values of about 1.
ATOL = 1e-5
SGD = Sgd(0.1, momentum=0.5)


def half() -> compressors.Compressor:
    """Return C(x) = x / 2, which is contractive, inexact and free of rounding ties."""
    whole = compressors.identity()
    return whole._replace(
        compress=lambda key, x, state: (0.5 * x, state),
        facts=whole.facts._replace(
            name="half", unbiased=False, omega=None, delta=lambda d: 0.75
        ),
    )


def halve(x):
    return np.float32(0.5) * x


def claims_unbiased(compressor: compressors.Compressor, omega: float = 1.5):
    """Mark a deterministic compressor as unbiased; the equations stay the same."""
    facts = compressor.facts._replace(unbiased=True, omega=lambda d: omega, delta=None)
    return compressor._replace(facts=facts)


def per_worker(step, n=4):
    """Compile a per-worker function and run it on n simulated workers."""
    return jax.jit(jax.vmap(step, axis_name=AXIS, axis_size=n))


# --- noisy heterogeneous problems, for transforms and oracles -------------------------


class Problem:
    """A noisy quadratic problem that is different on each worker.

    At step t, worker i has the gradient ``h[i] @ (x - b[i]) + noise[i, t]``. There are
    n workers and d parameters, which start at x0.

    Shapes: x0 [d], h [n, d, d], b [n, d], noise [n, steps, d]. ``tree`` is a tree of
    zeros that gives the structure of the parameters. The other attributes are for
    oracles: the learning rate of plain SGD, and the positions of the leaves in the flat
    vector.
    """

    lr = 0.1
    sgd = Sgd(lr)

    def __init__(self, tree, x0, h, b, noise):
        self.tree, self.x0 = tree, np.broadcast_to(x0, b.shape)
        self.n, self.steps, _ = noise.shape
        self.data = {"h": h, "b": b, "noise": noise}

    def slope(self, x, h, b, noise):
        """Return the gradient at x, for one worker or for all workers."""
        return (h @ (x - b)[..., None])[..., 0] + noise

    def gradient(self, x, t):
        return self.slope(x, **{**self.data, "noise": self.data["noise"][:, t]})

    @property
    def shapes(self):
        return [leaf.shape for leaf in jax.tree.leaves(self.tree)]

    @property
    def leaves(self):
        """The positions of each leaf in the flat vector."""
        sizes = [math.prod(shape) for shape in self.shapes]
        return np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])

    def buckets(self, bucket_bytes=None):
        """Return the positions of each bucket; by default there is a single bucket."""
        sizes = [len(leaf) for leaf in self.leaves]
        scale = self.x0.itemsize // 4  # buckets.indices assumes float32
        return buckets.indices(sizes, (bucket_bytes or 2**30) // scale)

    def matrices(self, algorithm, options):
        """Return the positions, shape and initial basis of each compressed matrix."""
        tx = REGISTRY[algorithm].factory(**options, axis_name=AXIS)
        leaves, structure = jax.tree.flatten(jax.tree.map(jnp.asarray, self.tree))
        bases = tx.init(structure.unflatten(leaves)).basis
        bases, found = structure.flatten_up_to(bases), []
        for at, shape, basis in zip(self.leaves, self.shapes, bases, strict=True):
            if basis is not None and basis.size > 1:
                layers = np.asarray(basis).reshape(-1, *basis.shape[-2:])
                columns = len(layers[0]) if algorithm == "powersgd" else shape[-1]
                for layer, q in zip(np.split(at, len(layers)), layers, strict=True):
                    found.append((layer, (len(layer) // columns, columns), q))
        return found


def dense(tree, n, steps, seed, mean=0.0, kind=Problem, dtype="f4"):
    """Draw a problem with a dense Hessian for each worker."""
    rng, d = np.random.default_rng(seed), sum(x.size for x in jax.tree.leaves(tree))
    root = rng.standard_normal((n, d, d)) / np.sqrt(d)
    h = 0.2 * np.eye(d) + 0.4 * root @ np.swapaxes(root, 1, 2)
    b = mean + rng.standard_normal((n, d))
    noise = 0.3 * rng.standard_normal((n, steps, d))
    x0 = rng.standard_normal(d)
    return kind(tree, *(x.astype(dtype) for x in (x0, h, b, noise)))


@functools.cache
def exact_problem(n):
    """Return a problem in float64, whose tree has matrices and a stack of them."""
    shapes = {"a": (6, 4), "b": (3, 5), "scan": (2, 4, 6), "s": (), "v": (7,)}
    tree = {name: np.zeros(shape) for name, shape in shapes.items()}
    return dense({**tree, "none": None}, n, STEPS, [17, n], mean=1.0, dtype="f8")


@functools.cache
def problem(n):
    shapes = {"block": (3, 5), "bias": (), "vector": (7,)}
    tree = {name: np.zeros(shape) for name, shape in shapes.items()}
    return dense(tree, n, STEPS, [11, n])


def flat(tree):
    return ravel_pytree(tree)[0]


def record(place, tx, problem, own=True, observe=lambda state: {}, resample=False):
    """Train, and return the observations before each step and at the end.

    Each observation has the shape [steps + 1, workers, ...].

    Args:
        place: ``"vmap"``, ``"pmap"``, or a constructor of Workers.
        tx: the whole optimizer.
        problem: a :class:`Problem`.
        own: whether each worker has parameters of its own.
        observe: maps the state to a dict of vectors to record in addition to ``"x"``.
        resample: whether to pass the step's ``gradient_fn`` to ``update``.
    """

    def run(x0, data):
        unravel = ravel_pytree(problem.tree)[1]
        params = unravel(x0)
        params = bagua_jax.worker_local(params, AXIS) if own else params

        def see(params, state):
            return {"x": flat(params), **observe(state)}

        def step(carry, noise):
            def gradient_fn(params):
                x = flat(bagua_jax.worker_local(params, AXIS))
                return unravel(problem.slope(x, data["h"], data["b"], noise))

            params, state = carry
            extra = {"gradient_fn": gradient_fn} if resample else {}
            updates, state = tx.update(gradient_fn(params), state, params, **extra)
            params = optax.apply_updates(params, updates)
            return (params, state), see(params, state)

        state = tx.init(params)
        _, later = jax.lax.scan(step, (params, state), data["noise"])
        first = see(params, state)
        return jax.tree.map(lambda a, b: jnp.concatenate([a[None], b]), first, later)

    if place == "vmap":
        mapped = jax.jit(jax.vmap(run, in_axes=(None, 0), axis_name=AXIS))
    elif place == "pmap":
        mapped = jax.pmap(run, in_axes=(None, 0), axis_name=AXIS)
    else:
        workers = getattr(Workers, place)(problem.n, axis_name=AXIS)
        mapped = workers.spmd(run, in_specs=(P(), P(AXIS)))
    seen = jax.device_get(mapped(problem.x0[0], problem.data))
    if place in ("simulate", "devices"):
        assert seen["x"].ndim == 2 + own, "replicas are proved equal"
    return {
        name: np.moveaxis(np.broadcast_to(x, (problem.n, *x.shape[-2:])), 0, 1)
        for name, x in seen.items()
    }


def assert_runs_as(oracle, tx, problem, places=("vmap", "devices"), atol=ATOL, **how):
    """Run an oracle and a transform independently; assert that every step agrees."""
    x0 = problem.x0.astype(float)
    expected = oracles.trajectory(oracle, x0, problem.gradient, problem.steps)
    assert np.isfinite(expected).all() and np.ptp(expected, axis=0).max() > 0.5
    for place in places:
        got = record(place, tx, problem, **how)["x"]
        np.testing.assert_allclose(got, expected, rtol=0, atol=atol, err_msg=place)


def after_sgd(tx):
    return optax.chain(optax.sgd(SGD.lr, momentum=SGD.momentum), tx)


def distance_to_optimum(tx, rate=0.2):
    """Return the final distance to the optimum of 8 workers with different losses."""
    h, b = np.linspace(0.5, 2.0, 8), np.array([3.0, -1, 2, 0, -2, 1, 4, -3])
    tx = optax.chain(optax.sgd(rate), tx)

    def train(h, b):
        def step(carry, _):
            x, opt = carry
            updates, opt = tx.update(h * (x - b), opt, x)
            return (x + updates, opt), None

        x = jnp.zeros(())
        return jax.lax.scan(step, (x, tx.init(x)), length=600)[0][0]

    found = per_worker(train, 8)(jnp.asarray(h, "f4"), jnp.asarray(b, "f4"))
    return np.abs(np.asarray(found) - (h @ b) / h.sum()).max()


def shares(n, t=0):
    """Return a column-stochastic matrix in which worker i sends to i + 1 and i + 3."""
    del t
    given = np.linspace(0.2, 0.5, n)
    w = np.diag(1 - given)
    for i in range(n):
        w[(i + 1) % n, i] += 0.7 * given[i]
        w[(i + 3) % n, i] += 0.3 * given[i]
    return w


def same(one, other, n=8, atol=ATOL):
    """Assert that two transforms give the same trajectory."""
    pair = [record("vmap", after_sgd(tx), problem(n))["x"] for tx in (one, other)]
    np.testing.assert_allclose(*pair, rtol=0, atol=atol)


def gradients(t, n=4, d=37):
    return jax.random.normal(jax.random.key(100 + t), (n, d))


def feed(tx, steps, n=4, d=37, make=gradients):
    """Apply tx to the gradients from ``make``.

    Return the updates [steps, n, d], the mean gradients and the final state.
    """
    state = jax.vmap(tx.init, axis_name=AXIS)(jnp.zeros((n, d)))
    step = per_worker(tx.update, n)
    out, means = [], []
    for t in range(steps):
        g = make(t, n, d)
        u, state = step(g, state)
        out.append(np.asarray(u, float))
        means.append(np.asarray(g, float).mean(0))
    return np.stack(out), np.stack(means), state


def steps_of(tx, n, d, steps, updates=None, x=None, seed=0):
    """Step n workers with updates [steps, n, d].

    Return the initial x, the updates, and the stacked x and states after each step.
    """
    rng = np.random.default_rng(seed)
    if x is None:
        x = rng.standard_normal((n, d)).astype("f4")
    if updates is None:
        updates = 0.1 * rng.standard_normal((steps, n, d)).astype("f4")

    @jax.jit
    @functools.partial(jax.vmap, axis_name=AXIS, in_axes=(0, 1), out_axes=1)
    def go(x, updates):
        def step(carry, u):
            x, opt = carry
            moves, opt = tx.update(u, opt, x)
            x = x + moves
            return (x, opt), (x, opt)

        return jax.lax.scan(step, (x, tx.init(x)), updates)[1]

    later, states = go(jnp.asarray(x), jnp.asarray(updates))
    return x, updates, np.asarray(later, np.float64), states


def assert_mean_moves_by_mean_update(tx, n=8, d=11, atol=1e-5):
    x, updates, later, _ = steps_of(tx, n, d, 60)
    due = x.mean(0) + np.cumsum(np.asarray(updates, np.float64).mean(1), axis=0)
    np.testing.assert_allclose(later.mean(1), due, rtol=0, atol=atol)


def assert_no_mass_is_lost(tx, errors_of, held_at_least):
    """Assert that the sent updates and the residuals add up to the sum of all updates.

    ``tx`` must average at every step; ``errors_of`` returns the residuals of a state.
    """
    x0 = np.zeros((8, 21), "f4")
    _, updates, later, states = steps_of(tx, 8, 21, 40, x=x0)
    due = np.cumsum(np.asarray(updates, np.float64).mean(1), axis=0)
    errors = errors_of(states)
    held = np.asarray(errors.worker).mean(1) + np.asarray(errors.owner).sum(1)
    np.testing.assert_allclose(later[:, 0] - held, due, atol=2e-5)
    assert np.abs(held).max() > held_at_least


NODES, PER_NODE = 4, 2


def assert_nodes_act_as_workers(make):
    """Assert that all devices of a node act as one worker with their mean update."""
    d, steps = 7, 30
    rng = np.random.default_rng(3)
    x = np.repeat(rng.standard_normal((NODES, d)), PER_NODE, axis=0).astype("f4")
    u = 0.1 * rng.standard_normal((steps, NODES, PER_NODE, d)).astype("f4")
    flat = steps_of(make(AXIS), NODES, d, steps, u.mean(2), x[::2])[2]

    pair = ("node", "local")
    workers = Workers.simulate((NODES, PER_NODE), pair)
    tx = make(pair)

    def go(x, updates):
        def step(carry, u):
            x, opt = carry
            moves, opt = tx.update(u, opt, x)
            return (x + moves, opt), x + moves

        return jax.lax.scan(step, (x, tx.init(x)), updates)[1]

    stacked = np.moveaxis(u.reshape(steps, -1, d), 0, 1)
    nested = workers.spmd(go, in_specs=workers.spec)(jnp.asarray(x), stacked)
    nested = np.moveaxis(np.asarray(nested), 1, 0).reshape(steps, NODES, PER_NODE, d)
    for device in range(PER_NODE):
        np.testing.assert_allclose(nested[:, :, device], flat, rtol=0, atol=5e-6)
