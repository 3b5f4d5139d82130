"""A flax linen trainer: scanned layers, remat, logical axes, clipping and Orbax."""

import sys
from pathlib import Path

import jax
import optax
import orbax.checkpoint as ocp
from flax import linen as nn
from flax.training.train_state import TrainState

from benchmarks.trainers import cases
from benchmarks.trainers.cases import Exchange, Local, Run
from benchmarks.trainers.edits import Edit

MESH = cases.mesh_of(data=cases.DEVICES)


def dense(size: int, *axes: str) -> nn.Dense:
    init = nn.with_logical_partitioning(nn.initializers.lecun_normal(), axes)
    return nn.Dense(size, use_bias=False, kernel_init=init)


class Block(nn.Module):
    """One residual layer."""

    @nn.compact
    def __call__(self, x, _):
        """Return the layer's output, as the carry of a scan."""
        hidden = nn.gelu(dense(cases.HIDDEN, "embed", "mlp")(nn.RMSNorm()(x)))
        x += dense(cases.WIDTH, "mlp", "embed")(hidden)
        return nn.with_logical_constraint(x, ("batch", None, None), mesh=MESH), None


class Model(nn.Module):
    """Predicts each next token."""

    @nn.compact
    def __call__(self, tokens):
        """Return the logits."""
        x = nn.Embed(cases.VOCABULARY, cases.WIDTH)(tokens)
        layers = nn.scan(
            nn.remat(Block),
            variable_axes={"params": 0},
            split_rngs={"params": True},
            length=cases.LAYERS,
            metadata_params={nn.PARTITION_NAME: "layers"},
        )
        return dense(cases.VOCABULARY, "embed", "vocabulary")(layers()(x, None)[0])


def train(folder: Path, steps: int, fsdp: bool = False) -> Run:
    rules = [("batch", "data"), ("embed", "data" if fsdp else None)]
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(3e-3))

    def init():
        params = Model().init(jax.random.key(0), cases.tokens(0))["params"]
        return TrainState.create(apply_fn=apply, params=params, tx=tx)

    specs = nn.get_partition_spec(jax.eval_shape(init))
    shardings = nn.logical_to_mesh_sharding(specs, MESH, rules)
    state = jax.jit(lambda: nn.unbox(init()), out_shardings=shardings)()

    def loss_fn(params, tokens):
        with nn.logical_axis_rules(rules):
            return cases.next_token_loss(apply({"params": params}, tokens), tokens)

    def train_step(state, tokens):
        loss, grads = jax.value_and_grad(loss_fn)(state.params, tokens)
        metrics = {"loss": loss, "norm": optax.tree.norm(grads)}
        new = state.apply_gradients(grads=grads)
        return new, metrics

    step = jax.jit(train_step, donate_argnums=0, out_shardings=(shardings, None))
    batches = [cases.place(cases.tokens(k), MESH, "data") for k in range(steps)]
    losses = []
    with ocp.CheckpointManager(folder) as manager:
        if start := manager.latest_step():
            state = manager.restore(start, args=ocp.args.StandardRestore(state))
        for batch in batches[start:]:
            state, metrics = step(state, batch)
            losses.append(float(metrics["loss"]))
        manager.save(steps, args=ocp.args.StandardSave(state))
    return Run(losses, step.lower(state, batches[0]).compile())


apply = Model().apply
THIS = sys.modules[__name__]
GRADIENT = "loss, grads = jax.value_and_grad(loss_fn)(state.params, tokens)"
STEP = "step = jax.jit(train_step, donate_argnums=0, out_shardings=(shardings, None))"
WORKERS = 'bagua_jax.Workers.on(MESH, "data")'
EXCHANGE = [
    Exchange(
        "flax linen, data parallel",
        lambda *args: train(*args),  # looks up the edited function
        [
            Edit(
                THIS,
                "train",
                GRADIENT,
                "state, kept = state; loss, grads, kept = bagua_jax.value_and_grad("
                f"loss_fn, {WORKERS}, exchange=exchange, state=kept)"
                "(state.params, tokens)",
            ),
            Edit(THIS, "train", "return new, metrics", "return (new, kept), metrics"),
            Edit(
                THIS,
                "train",
                STEP,
                "state = state, bagua_jax.exchange_state("
                f"exchange, {WORKERS}, state.params); "
                "step = jax.jit(train_step, donate_argnums=0, "
                "out_shardings=((shardings, None), None))",
            ),
        ],
        keeps_state=True,
    ),
    Exchange(
        "flax linen, FSDP",
        lambda *args: train(*args, fsdp=True),
        [
            Edit(
                THIS,
                "train",
                "jax.value_and_grad(loss_fn)",
                f"bagua_jax.value_and_grad(loss_fn, {WORKERS}, exchange=exchange, "
                "gather_weights=exchange, shardings=shardings.params)",
            )
        ],
    ),
]
LOCAL = [
    Local(
        "flax linen",
        lambda *args: train(*args),
        [
            Edit(
                THIS,
                "train",
                STEP,
                "step = bagua_jax.local_training("
                f'train_step, diloco("data"), {WORKERS}, '
                'params=lambda s: s.params, metrics="mean")',
            ),
            Edit(
                THIS,
                "train",
                "losses = []",
                "state, losses = step.init(state, batches[0]), []",
            ),
        ],
        Edit(
            THIS,
            "train",
            "losses = []",
            "losses, step = [], Loop(step, lambda s: s.params, "
            'lambda out, _: (out[0], out[1]["loss"]))',
        ),
        workers=4,
    )
]
