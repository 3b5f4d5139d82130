"""What a restart costs if the checkpoint has only one copy of the devices' states.

Four workers train an MLP on the digits, and restart inside a round. With ``-s`` each
case prints its test accuracies.
"""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from compatibility import states
from table import Row

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, theory, topologies
from bagua_jax.error_feedback import Memory
from bagua_jax.experiments.tasks.images import read_images

WORKERS = 4
TRAINING_ROWS = 1200
STRETCH = 11  # steps between evaluations
BEFORE = 47  # stretches
AFTER = 60

TOPK = compressors.topk(0.1)
ADAM = {"learning_rate": 2e-3, "warmup_steps": 200}
LAZY_RING = (np.eye(WORKERS) + topologies.ring(WORKERS).mixing_matrix()) / 2
FOR_THE_DIGITS = {
    "acco": {"learning_rate": 2e-3},
    "choco_sgd": {"compressor": compressors.sign("l1"), "consensus_step_size": 0.3},
    "d2": {"topology": topologies.from_matrix(LAZY_RING)},
    "demo": {"learning_rate": 1e-3},
    "des_loc": {"learning_rate": 2e-3, "local_steps": 10},
    "diloco": {"local_steps": 30},
    "dion": {"learning_rate": 3e-3},
    "distributed_lion": {"learning_rate": 5e-4},
    "ef21": {"compressor": TOPK},
    "ef21_sgdm": {"compressor": TOPK, "momentum": 0.5},
    "ef_sgd": {"compressor": compressors.topk(0.01)},
    "fedadam": {"local_steps": 10, "outer_learning_rate": 0.01},
    "fedyogi": {"local_steps": 10, "outer_learning_rate": 0.01},
    "gradient_tracking": {"learning_rate": 0.2},
    "one_bit_adam": ADAM,
    "one_bit_lamb": ADAM | {"learning_rate": 0.01},
    "orth_dion": {"learning_rate": 3e-3},
    "powersgd": {},
    "qadam": ADAM,
    "signum": {"learning_rate": 1e-3},
    "zero_one_adam": {"learning_rate": 2e-3, "var_freeze_step": 200},
}
"""Replaces the options that suit only the quadratic of the contracts."""

ROWS = {
    row.algorithm: Row(row.algorithm, FOR_THE_DIGITS.get(row.algorithm, row.options))
    for row in states.rows()
} | {
    "feedback": Row("bytegrad", {"error_feedback": "both"}),
    "owners": Row("one_bit_adam", ADAM | {"memory": Memory(owners=(WORKERS,))}),
    "int8": Row(
        "compressed_mean", {"compressor": TOPK, "memory": Memory(dtype="int8")}
    ),
}


def logits(params, x):
    return jnp.tanh(x @ params["in"] + params["bias"][None]) @ params["out"]


def first_params(rng):
    draw = lambda *shape: np.float32(rng.normal(size=shape) / 8)  # noqa: E731
    return {"in": draw(64, 32), "bias": draw(32), "out": draw(32, 10)}


def accuracies(tx) -> dict[str, np.ndarray]:
    """Return the curve after each kind of restart, in percent."""
    images, labels = read_images("digits")
    order = np.random.default_rng(0).permutation(len(labels))
    x = jnp.float32(images.reshape(-1, 64)[order] / images.max())
    y = jnp.int32(labels[order])

    def step(state, rows):
        @jax.grad
        def gradient(params):
            entropy = optax.softmax_cross_entropy_with_integer_labels
            return entropy(logits(params, x[rows]), y[rows]).mean()

        params, opt = state
        updates, opt = tx.update(gradient(params), opt, params, gradient_fn=gradient)
        return (optax.apply_updates(params, updates), opt), None

    @jax.jit(compiler_options={"xla_backend_optimization_level": 2})
    def stretch(state, rows):
        steps = lambda state, rows: jax.lax.scan(step, state, rows)[0]  # noqa: E731
        state = jax.vmap(steps, axis_name="data")(state, rows)
        model = jax.tree.map(lambda w: w.mean(0), state[0])
        is_right = logits(model, x[TRAINING_ROWS:]).argmax(1) == y[TRAINING_ROWS:]
        return state, 100 * is_right.mean()

    def train(state, batches):
        curve = []
        for rows in batches:
            state, accuracy = stretch(state, rows)
            curve.append(float(accuracy))
        return state, curve

    replicate = jax.jit(jax.vmap(lambda tree: tree, None, axis_size=WORKERS))
    on_devices = jax.pmap(lambda tree: tree)
    restarts = {
        "all": lambda state: state,
        "mean": lambda state: replicate(bagua_jax.unreplicate(on_devices(state))),
        "first": jax.jit(lambda state: replicate(jax.tree.map(lambda w: w[0], state))),
    }
    rng = np.random.default_rng(0)
    state = jax.jit(lambda w: replicate((w, tx.init(w))))(first_params(rng))
    batches = rng.integers(0, TRAINING_ROWS, (BEFORE + AFTER, WORKERS, STRETCH, 16))
    state, _ = train(state, batches[:BEFORE])
    return {
        name: np.array(train(restart(state), batches[BEFORE:])[1])
        for name, restart in restarts.items()
    }


def warnings_under_pmap(tx, devices=WORKERS) -> list[str]:
    """Trace two updates, and return the warnings about checkpoints."""
    params = first_params(np.random.default_rng(0))

    def steps(params, _):
        state = tx.init(params)
        for _ in range(2):
            _, state = tx.update(params, state, params, gradient_fn=lambda w: w)

    mapped = jax.pmap(steps, "data", in_axes=(None, 0))
    with warnings.catch_warnings(record=True, action="always") as said:
        jax.eval_shape(mapped, params, np.zeros(devices))
    return [str(x.message) for x in said if "bagua_jax.unreplicate" in str(x.message)]


@pytest.mark.release_except("gradient_tracking")
@pytest.mark.parametrize("name", ROWS)
def test_a_restart_from_unreplicate_keeps_the_accuracy(name):
    tx = ROWS[name].chain("data", optax.sgd(0.2))
    curves = accuracies(tx)
    end = {way: curve[-10:].mean() for way, curve in curves.items()}
    drop = {way: (curves["all"] - curve).max() for way, curve in curves.items()}
    print(
        f"\n{name}: {end['all']:.2f} uninterrupted;",
        *(f"{k} {end[k]:.2f}, at worst -{drop[k]:.1f};" for k in ("mean", "first")),
    )
    assert end["all"] > 90
    assert end["mean"] > end["all"] - 0.5
    if warnings_under_pmap(tx):
        assert drop["first"] > max(0.75, 2 * drop["mean"])
    else:
        assert end["first"] > end["all"] - 0.5
        assert drop["first"] < 2


@pytest.mark.quick
def test_the_warning_comes_once_and_needs_several_devices():
    tx = algorithms.gradient_tracking(0.1, axis_name="data")
    assert warnings_under_pmap(tx, devices=1) == []
    (message,) = warnings_under_pmap(tx)
    assert message.startswith("gradient_tracking: each device has its own state")
    assert warnings_under_pmap(tx) == []


@pytest.mark.filterwarnings("error:.*each device has its own state")
def test_our_own_loops_do_not_warn():
    gossip = algorithms.exact_diffusion(axis_name="workers")
    tracked = algorithms.ef21(TOPK, axis_name="workers")
    w = jnp.ones(20)
    x = jnp.ones((16, 20))
    for workers in map(Workers.devices, (16, 4)):
        step = lambda state, x: tracked.update(x[0], state)[1]  # noqa: E731
        loop = workers.loop(lambda: tracked.init(w), step, inputs=(x,), flat=True)
        jax.eval_shape(loop.step, loop.init(), x)
    loss = lambda w, x: (x @ w).mean()  # noqa: E731
    state = bagua_jax.exchange_state(tracked, workers, w)
    jax.eval_shape(bagua_jax.grad(loss, workers, exchange=tracked, state=state), w, x)
    descend = lambda w, x: w - jax.grad(loss)(w, x)  # noqa: E731
    options = {"params": lambda w: w, "batch_axes": 0}
    bagua_jax.local_training(descend, gossip, workers, **options)(w, x)
    make = lambda rate: algorithms.gradient_tracking(rate, axis_name="workers")  # noqa: E731
    assert theory.predict(make, theory.quadratic(4, [1.0]), learning_rate=0.1).rate < 1
