"""Apply edits of docs/your_script.md to loops of JAX and NNX on the default mesh."""

import functools
import importlib.metadata

import jax
import numpy as np
import optax
import pytest
from packaging.version import Version
from pages import patched
from test_your_script import EDITS

import bagua_jax

nnx = pytest.importorskip("flax.nnx")
FLAX = Version(importlib.metadata.version("flax"))
CHAIN = EDITS["replace-shard_map"]
EXCHANGE = EDITS["use-a-compressor"]
LOCAL = EDITS["take-local-steps"]
STEPS = 120  # four rounds, after which an outer momentum has overshot the variances

PLAIN = """
keys = jax.random.split(jax.random.key(0))
params = [jax.random.normal(k, s) / 8 for k, s in zip(keys, [(64, 128), (128, 4)])]
opt_state = tx.init(params)
jit = jax.jit
predict = evaluate = lambda params, x: jax.nn.relu(x @ params[0]) @ params[1]
def update(params, opt_state, grads):
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state
"""
NNX = """
rngs = nnx.Rngs(0)
params = nnx.Sequential(
    nnx.Linear(64, 128, rngs=rngs), nnx.BatchNorm(128, rngs=rngs), nnx.relu,
    nnx.Dropout(0.1, rngs=rngs), nnx.Linear(128, 4, rngs=rngs))
opt_state = nnx.Optimizer(params, tx, wrt=nnx.Param)
jit = nnx.jit
predict = lambda model, x: model(x)
def evaluate(model, x):
    model.eval()
    return nnx.jit(predict)(model, x)
def update(model, optimizer, grads):
    optimizer.update(model, grads)
    return model, optimizer
"""
LOSS = """
def loss_fn(params, batch):
    return optax.softmax_cross_entropy(predict(params, batch[0]), batch[1]).mean()
"""
GLOBAL_LOOP = """
grad_fn = jax.value_and_grad(loss_fn)
@jit
def train_step(params, opt_state, batch):
    loss, grads = grad_fn(params, batch)
    return *update(params, opt_state, grads), loss
for batch in batches:
    params, opt_state, loss = train_step(params, opt_state, batch)
"""
WORKER_LOOP = """
def worker_step(state, batch):
    loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(state[0], batch)
    return update(*state, grads), loss
step = jax.jit(jax.shard_map(worker_step, mesh=mesh, **specs))
state = params, opt_state
for batch in batches:
    state, loss = step(state, batch)
params, opt_state = step.loop.average(state)
"""


def in_nnx(loop: str) -> str:
    """Spell the lines that a diff has left as NNX does: its steps work in place."""
    for old, new in {
        "= jax.value_and_grad": "= nnx.value_and_grad",
        'value_and_grad(loss_fn, "data")': 'nnx_value_and_grad(loss_fn, "data")',
        "return *update(params, opt_state, grads),": "update(params, opt_state, grads)"
        "; return",
        "params, opt_state, loss =": "loss =",
    }.items():
        loop = loop.replace(old, new)
    return loop


def batches_of(count: int, rows: int):
    """Yield points around four centres, with one-hot labels."""
    centres = np.random.default_rng(0).normal(size=(4, 64)) / 2
    rng = np.random.default_rng(count)
    for labels in rng.integers(4, size=(count, rows)):
        x = np.float32(centres[labels] + rng.normal(size=(rows, 64))) / 4
        yield jax.device_put((x, np.eye(4, dtype=np.float32)[labels]), jax.P("data"))


@functools.cache
def train(model: str, loop: str) -> tuple[float, float]:
    """Run a program; return its bytes per worker and step, and its test accuracy."""
    tx = optax.adam(3e-3)
    if "worker_step" in loop:
        exchange = bagua_jax.algorithms.bytegrad(
            axis_name="data", error_feedback="both"
        )
        tx = optax.chain(exchange, tx)
    needs_auto = model is NNX and FLAX < Version("0.12.12")  # for its own Dropout
    types = (jax.sharding.AxisType.Auto,) if needs_auto else None
    mesh = jax.make_mesh((4,), ("data",), types)
    names = {"jax": jax, "nnx": nnx, "optax": optax, "bagua_jax": bagua_jax}

    def batches():
        for batch in batches_of(STEPS, 64):
            yield batch
            # Two steps in flight can deadlock on CPUs.
            jax.block_until_ready(names.get("loss"))

    names["workers"] = bagua_jax.Workers.on(mesh, "data")
    names["algorithm"] = bagua_jax.algorithms.diloco(axis_name="data", local_steps=30)
    names |= {"tx": tx, "mesh": mesh, "batches": batches()}
    with jax.set_mesh(mesh), jax.numpy_rank_promotion("allow"):
        exec(model + LOSS + (in_nnx(loop) if model is NNX else loop), names)
        if "step" in names:
            lowered = eval("step.lower(state, batch)", names)
        else:
            lowered = eval("train_step.lower(params, opt_state, batch)", names)
        sent = bagua_jax.wire.count(lowered.compile()).bytes_per_worker
        ((x, y),) = batches_of(1, 512)
        logits = np.asarray(names["evaluate"](names["params"], x))
    return sent, np.mean(logits.argmax(1) == np.asarray(y).argmax(1))


@pytest.mark.release
@pytest.mark.parametrize("model", [PLAIN, NNX], ids=["plain", "nnx"])
@pytest.mark.parametrize(
    ("loop", "diff", "share"),
    [
        pytest.param(WORKER_LOOP, CHAIN, 0.28, id="chain"),
        pytest.param(GLOBAL_LOOP, EXCHANGE, 0.35, id="exchange"),
        pytest.param(GLOBAL_LOOP, LOCAL, 1 / 30, id="local"),
    ],
)
def test_a_diff_saves_bytes_and_keeps_the_accuracy(model, loop, diff, share):
    plain_bytes, plain_accuracy = train(model, GLOBAL_LOOP)
    sent, accuracy = train(model, patched(loop, diff))
    assert 0.7 * share < sent / plain_bytes <= share
    assert plain_accuracy > 0.95
    assert accuracy > plain_accuracy - 0.02
