"""What a restart costs if the checkpoint has only one copy of the devices' states.

Four workers train an MLP on the digits, and restart inside a round. With ``-s`` each
case prints its test accuracies.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from compatibility import states
from table import Row

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, topologies, wire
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


@pytest.mark.release
@pytest.mark.parametrize("name", ROWS)
def test_a_restart_from_one_copy_keeps_the_accuracy(name):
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
    assert end["first"] > end["all"] - 0.5
    assert drop["first"] < 2


# --- what must agree between workers, or add up, does so after one step ---

EXACT = compressors.identity()
STEP_SIZE = {"consensus_step_size": 0.3}
STAMPED = {
    "choco_sgd": {"compressor": TOPK, **STEP_SIZE},
    "delayed_choco": {"compressor": TOPK, **STEP_SIZE, "staleness": 2},
    "diana": {"compressor": compressors.qsgd(7)},
    "ecd_psgd": {"compressor": EXACT},
    "ef21": {"compressor": TOPK},
    "ef21_sgdm": {"compressor": TOPK},
    "exact_diffusion": {},
    "gradient_tracking": {"learning_rate": 0.1},
    "low_precision_decentralized": {},
}


def broken(name: str, state, model, shape: tuple[int, ...]) -> float:
    """Return how far a state [workers, ...] is from its algorithm's invariant."""
    ring = topologies.ring(shape[0])
    # Outside its shard a device of a node has zeros.
    nodes = lambda x: np.float64(x).reshape(shape[0], -1, x.shape[-1]).sum(1)  # noqa: E731
    if "ef21" in name or name == "diana":
        # A device reads only its shard of a tracker; the rest may have any values.
        devices = len(state.tracker) // shape[0]
        parts = np.float64(state.tracker).reshape(shape[0], devices, devices, -1)
        error = np.einsum("nddx->ndx", parts).mean(0).ravel() - state.mean_tracker[0]
    elif name == "choco_sgd":
        error = ring.mixing_matrix() @ nodes(state.public) - nodes(state.aggregate)
    elif name == "delayed_choco":
        public, parts = nodes(state.public), (state.disagreement, *state.in_flight)
        error = ring.mixing_matrix() @ public - public - sum(map(nodes, parts))
    elif name == "low_precision_decentralized" and shape == (1,):  # no neighbours
        error = state.replicas[0] - model
    elif name == "low_precision_decentralized":
        own, *theirs = map(nodes, state.replicas)
        pairs = zip(theirs, ring.steps[0].sends, strict=True)
        error = [x[to] - own[by] for x, send in pairs for by, to in send.pairs]
    elif name == "gradient_tracking":
        error = np.mean(state.correction, 0)
    else:
        error = nodes(state[1]).mean(0)
    return np.abs(error).max()


@pytest.mark.release
@pytest.mark.parametrize(
    "shapes", [((5,), (5,)), ((4,), (3,)), ((4,), (1,)), ((3, 2), (3, 2)), ((2,), (2,))]
)
@pytest.mark.parametrize("name", STAMPED)
def test_one_step_restores_the_invariant_on_any_number_of_workers(name, shapes):
    axes = ("node", "local")[: len(shapes[0])]
    row = Row(name, STAMPED[name])
    tx = row.chain(axes if len(axes) > 1 else axes[0], optax.sgd(0.1))

    def train(state, shape, steps):
        def on_worker(state, target):
            def step(_, carry):
                updates, opt = tx.update(carry[0] - target, carry[1], carry[0])
                return carry[0] + updates, opt

            return jax.lax.fori_loop(0, steps, step, state)

        for axis in reversed(axes):
            on_worker = jax.vmap(on_worker, axis_name=axis)
        everywhere = lambda x: jnp.broadcast_to(x, shape + x.shape)  # noqa: E731
        targets = np.random.default_rng(0).normal(size=(*shape, 40)).astype("f4")
        state = jax.jit(on_worker)(jax.tree.map(everywhere, state), targets)
        return jax.tree.map(lambda x: x.reshape(-1, *x.shape[len(shape) :]), state)

    old = train((jnp.ones(40), tx.init(jnp.ones(40))), shapes[0], 6)
    model, opt = train(jax.tree.map(lambda x: x[-1], old), shapes[1], 1)
    state = next(x for x in (opt, *opt) if hasattr(x, "stamp"))
    assert broken(name, state, model, shapes[1]) < 1e-5


def test_replicas_for_another_number_of_neighbours_are_refused():
    tx = algorithms.low_precision_decentralized(axis_name="data", topology="hypercube")
    init = jax.vmap(tx.init, axis_name="data")
    state = jax.tree.map(lambda x: x[0], init(jnp.ones((4, 9))))
    update = jax.vmap(lambda x: tx.update(x, state, x), axis_name="data")
    with pytest.raises(ValueError, match="with 4 replicas; got 3.*call `init` again"):
        jax.eval_shape(update, jnp.ones((8, 9)))


def test_powersgd_recovers_once_even_if_that_step_is_not_finite():
    tx = algorithms.powersgd(axis_name="data", rank=1)
    update = jax.jit(jax.vmap(tx.update, axis_name="data"))
    grads = np.random.default_rng(0).normal(size=(WORKERS, 20, 20)).astype("f4")
    copies = lambda x: np.stack([x] * WORKERS)  # noqa: E731
    _, state = update(grads, jax.tree.map(copies, tx.init(grads[0])))
    kept = np.asarray(state.error[0])
    state = jax.tree.map(lambda x: copies(x[0]), state)
    for _ in range(2):
        _, state = update(grads * np.nan, state)
        np.testing.assert_allclose(state.error, [kept, *[-kept / 3] * 3], 1e-6)


@pytest.mark.parametrize("name", ["ef21", "low_precision_decentralized"])
def test_the_stamp_sends_nothing(name):
    tx, workers = Row(name, STAMPED[name]).make("workers"), Workers.abstract(4)

    def sent(change):
        def step(x):
            return tx.update(x, change(tx.init(x)), x)

        traced = workers.spmd(step, in_specs=workers.spec).trace(jnp.ones((4, 99)))
        found = wire.intended(traced.lower(lowering_platforms=("cuda",)))
        return found.bytes_per_worker, found.messages_per_worker

    assert sent(lambda state: state) == sent(lambda state: state._replace(stamp=None))


def test_a_mean_of_the_states_keeps_the_error_feedback():
    """Three workers: the mean of their numbers is the number of one of them."""
    tx = algorithms.powersgd(axis_name="data", rank=1)
    grads = np.random.default_rng(0).normal(size=(3, 16, 16)).astype("f4")
    step = jax.jit(jax.vmap(tx.update, axis_name="data"))
    state = step(grads, jax.vmap(tx.init)(grads))[1]
    mean = jax.tree.map(lambda x: jnp.stack([x.mean(0).astype(x.dtype)] * 3), state)
    found, right = (step(grads, x)[0] for x in (mean, mean._replace(stamp=None)))
    np.testing.assert_allclose(found, right, atol=1e-6)
