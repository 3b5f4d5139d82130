"""An Equinox trainer: a scan over micro-batches, clipping, and its own checkpoints."""

import sys
from pathlib import Path

import equinox as eqx
import jax
import jax.numpy as jnp
import optax

from benchmarks.trainers import cases
from benchmarks.trainers.cases import Exchange, Local, Run
from benchmarks.trainers.edits import Edit

MESH = cases.mesh_of(data=cases.DEVICES)
MICRO_BATCHES = 2


def make_model(key) -> eqx.nn.Sequential:
    embed = eqx.nn.Embedding(cases.VOCABULARY, cases.WIDTH, key=key)
    mlp = eqx.nn.MLP(cases.WIDTH, cases.VOCABULARY, cases.HIDDEN, depth=2, key=key)
    return eqx.nn.Sequential([embed, mlp])


def loss_fn(model, tokens):
    return cases.next_token_loss(jax.vmap(jax.vmap(model))(tokens), tokens)


def mean_gradient(model, tokens):
    """Average over micro-batches; tokens are [micro-batches, rows, positions]."""

    def add(total, tokens):
        new = eqx.filter_value_and_grad(loss_fn)(model, tokens)
        return jax.tree.map(lambda a, b: a + b / MICRO_BATCHES, total, new), None

    zeros = jax.tree.map(jnp.zeros_like, (0.0, eqx.filter(model, eqx.is_array)))
    return jax.lax.scan(add, zeros, tokens)[0]


def batch(step: int):
    tokens = cases.tokens(step, MICRO_BATCHES * cases.ROWS)
    return cases.place(
        tokens.reshape(MICRO_BATCHES, cases.ROWS, -1), MESH, None, "data"
    )


def as_placed(saved, like):
    return jax.device_put(saved, like.sharding) if eqx.is_array(like) else saved


def train(folder: Path, steps: int) -> Run:
    model = eqx.filter_jit(make_model)(jax.random.key(0))
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adam(3e-3))
    state = {"model": model, "optimizer": tx.init(eqx.filter(model, eqx.is_array))}
    state = eqx.filter_shard(state, jax.NamedSharding(MESH, jax.P()))

    def train_step(state, tokens):
        new = dict(state)
        loss, grads = mean_gradient(state["model"], tokens)
        updates, new["optimizer"] = tx.update(grads, state["optimizer"])
        new["model"] = eqx.apply_updates(state["model"], updates)
        return new, {"loss": loss, "norm": optax.tree.norm(grads)}

    step = eqx.filter_jit(train_step, donate="all")
    start, losses, file = 0, [], folder / "state.eqx"
    if file.exists():
        start, saved = eqx.tree_deserialise_leaves(file, (start, state))
        state = jax.tree.map(as_placed, saved, state)
    for k in range(start, steps):
        state, metrics = step(state, batch(k))
        losses.append(float(metrics["loss"]))
    eqx.tree_serialise_leaves(file, (steps, state))
    return Run(losses, step.lower(state, batch(0)).compile())


THIS = sys.modules[__name__]
STEP = 'step = eqx.filter_jit(train_step, donate="all")'
WORKERS = 'bagua_jax.Workers.on(MESH, "data")'
EXCHANGE = [
    Exchange(
        "Equinox, 2 micro-batches",
        lambda *args: train(*args),  # looks up the edited function
        [
            Edit(
                THIS,
                "train",
                STEP,
                'state["kept"] = '
                f"bagua_jax.exchange_state(exchange, {WORKERS}, model); " + STEP,
            ),
            Edit(
                THIS,
                "train",
                "loss, grads = mean_gradient(",
                'loss, grads, new["kept"] = '
                f"bagua_jax.exchanged(mean_gradient, {WORKERS}, "
                'exchange=exchange, state=state["kept"], batch=tokens, '
                'batch_spec=jax.P(None, "data"))(',
            ),
        ],
        keeps_state=True,
    )
]
LOCAL = [
    Local(
        "Equinox, 2 micro-batches",
        lambda *args: train(*args),
        [
            Edit(
                THIS,
                "train",
                STEP,
                "step = bagua_jax.local_training("
                f'train_step, diloco("data"), {WORKERS}, '
                'params=lambda s: eqx.filter(s["model"], eqx.is_array), '
                'metrics="mean"); '
                "state = step.init(state, batch(0))",
            )
        ],
        Edit(
            THIS,
            "train",
            STEP,
            STEP + "; step = Loop(step, "
            'lambda s: eqx.filter(s["model"], eqx.is_array), '
            'lambda out, _: (out[0], out[1]["loss"]))',
        ),
        workers=4,
    )
]
