"""All optimizers of optax, a small regression, and a plain loop over its workers.

Configs name the task and the wrappers of this module. The loop uses no code of ours.
"""

import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
from optax import contrib

from bagua_jax.algorithms import local_sgd
from bagua_jax.experiments.tasks import Data, Task

N, ROWS, LOCAL_STEPS, STEPS, RATE = 4, 8, 3, 7, 0.05

_rng = np.random.default_rng(0)
START = {"w": np.float32(_rng.normal(size=(4, 3))), "b": np.float32([1, -1, 2])}
DATA = {
    "x": np.float32(_rng.normal(size=(N * ROWS, 4))),
    "y": np.float32(_rng.normal(size=(N * ROWS, 3))),
}
RING = sum(np.roll(np.eye(N, dtype="f"), k, 0) for k in (-1, 0, 1)) / 3
ALGORITHMS = {
    "gradient_allreduce": {},
    "local_sgd": {"local_steps": LOCAL_STEPS},
    "diloco": {"local_steps": LOCAL_STEPS},
    "decentralized": {"topology": "ring"},
}


def loss(params, batch):
    return jnp.mean((batch["x"] @ params["w"] + params["b"][None] - batch["y"]) ** 2)


def task():
    """With ``sharding: label``, each worker has consecutive rows."""
    return Task(
        "regression",
        lambda key: jax.tree.map(jnp.asarray, START),
        loss,
        lambda seed, workers: Data(DATA, np.arange(N * ROWS) // ROWS, DATA),
        lambda params, test: {"loss": loss(params, test)},
    )


# --- wrappers, as a user writes them ---


def mechanize(rate):
    return contrib.mechanize(optax.adam(rate), s_init=0.1)


def sam(rate):
    ascent = optax.chain(contrib.normalize(), optax.sgd(0.05))
    return contrib.sam(optax.sgd(rate), ascent)


def apply_if_finite(rate):
    return optax.apply_if_finite(optax.adam(rate), 3)


def conditionally_mask(rate):
    return optax.conditionally_mask(optax.adam(rate), lambda step: step != 1)


def multi_steps(rate):
    return optax.MultiSteps(optax.adam(rate), 2).gradient_transformation()


def inject_hyperparams(rate):
    return optax.inject_hyperparams(optax.adamw)(rate)


def skip_large(rate):
    """Only some workers skip, so Adam's counter is all that tells them apart."""
    adam = optax.adam(rate)

    def update(grads, state, params=None):
        return jax.lax.cond(
            optax.tree.norm(grads) < 3,
            lambda: adam.update(grads, state),
            lambda: (optax.tree.zeros_like(grads), state),
        )

    return optax.GradientTransformation(adam.init, update)


def constant_pause(rate):
    """One branch returns constants, so no type of the state makes the two equal."""
    adam = optax.adam(rate)

    def update(grads, state, params=None):
        updates, state = adam.update(grads, state)
        nothing = jax.tree.map(lambda x: jnp.zeros(x.shape), grads)
        return jax.lax.cond(
            state[0].count == 2, lambda: nothing, lambda: updates
        ), state

    return optax.GradientTransformation(adam.init, update)


def with_an_exchange(rate):
    """Average the models in every step, inside the optimizer."""
    mean = local_sgd(axis_name="workers", local_steps=1)
    return optax.chain(optax.adam(rate), mean)


def _of_optax():
    """Yield all that need only a learning rate, and a gradient."""
    others = "lbfgs", "momo", "momo_adam", "sophia", "noisy_sgd", "polyak_sgd"
    for module in optax, contrib:
        for name, make in inspect.getmembers(module, inspect.isfunction):
            known = inspect.signature(make).parameters
            required = {k for k, p in known.items() if p.default is p.empty}
            if [*known][:1] == ["learning_rate"] and required <= {"learning_rate"}:
                if not name.startswith(("_", "scale_by")) and name not in others:
                    yield name, make


_WRAPPERS = [mechanize, sam, apply_if_finite, conditionally_mask, multi_steps]
_WRAPPERS += [inject_hyperparams, skip_large, constant_pause]
WRAPPERS = {make.__name__: make for make in _WRAPPERS}
OPTIMIZERS = dict(_of_optax()) | WRAPPERS
TAKING_BACK = "cocob", "madgrad", "mechanize", "sam"


def in_config(name):
    """Return an optimizer as a config names it."""
    written = f"any_optimizer:{name}" if name in WRAPPERS else name
    return {"name": written, "learning_rate": RATE}


@functools.cache
def _local_step(name):
    tx = OPTIMIZERS[name](RATE)
    return jax.jit(tx.init), jax.jit(tx.update), jax.jit(jax.grad(loss))


def _combined(matrix, trees):
    def row(weights):
        return jax.tree.map(lambda *x: np.tensordot(weights, np.stack(x), 1), *trees)

    return [*map(row, matrix)]


def _plus(x, y, factor=1.0):
    return jax.tree.map(lambda a, b: np.asarray(a) + factor * np.asarray(b), x, y)


def train(name, algorithm, *, resets=False, warmup_steps=0):
    """Return the workers' last models, with leaves [N, ...]."""
    init, update, gradient = _local_step(name)
    mean = np.full((N, N), 1 / N, "f")
    batches = [{k: np.split(x, N)[i] for k, x in DATA.items()} for i in range(N)]
    models, states = [START] * N, [init(START)] * N
    anchor, momentum = START, jax.tree.map(np.zeros_like, START)
    for t in range(-warmup_steps, STEPS - warmup_steps):
        if resets and t >= 0 and t % LOCAL_STEPS == 0:
            states = [*map(init, models)]
        grads = [*map(gradient, models, batches)]
        if algorithm == "gradient_allreduce":
            grads = _combined(mean, grads)
        moves, states = zip(*map(update, grads, states, models), strict=True)
        if algorithm == "decentralized":
            models = _combined(RING, models)
        models = [*map(_plus, models, moves)]
        if algorithm in ("local_sgd", "diloco") and (
            t < 0 or (t + 1) % LOCAL_STEPS == 0
        ):
            models = _combined(mean, models)
            if algorithm == "diloco":
                progress = _plus(anchor, models[0], -1)
                momentum = _plus(progress, momentum, 0.9)
                anchor = _plus(anchor, _plus(progress, momentum, 0.9), -0.7)
                models = [anchor] * N
    return jax.tree.map(lambda *x: np.stack(x), *models)


def assert_trained(found, expected):
    """Compare models relative to their move; shared ones may lack the workers' axis."""
    for key, start in START.items():
        move = np.abs(expected[key] - start).max()
        gap = np.abs(np.asarray(found[key]) - expected[key]).max()
        assert gap <= 2e-6 + 5e-3 * move, key
