"""A flax NNX trainer: LoRA with `DiffState`, batch norm, dropout and Orbax."""

import sys
from pathlib import Path

import optax
import orbax.checkpoint as ocp
from flax import nnx

from benchmarks.trainers import cases
from benchmarks.trainers.cases import Exchange, Local, Run
from benchmarks.trainers.edits import Edit

MESH = cases.mesh_of(data=cases.DEVICES)


class Model(nnx.Module):
    """Predicts each next token; only the adapters are trained."""

    def __init__(self, dropout: float, rngs: nnx.Rngs):
        self.embed = nnx.Embed(cases.VOCABULARY, cases.WIDTH, rngs=rngs)
        self.norm = nnx.BatchNorm(cases.WIDTH, rngs=rngs)
        self.up = nnx.LoRALinear(cases.WIDTH, cases.HIDDEN, lora_rank=16, rngs=rngs)
        self.dropout = nnx.Dropout(dropout, rngs=rngs)
        self.out = nnx.LoRALinear(
            cases.HIDDEN, cases.VOCABULARY, lora_rank=16, rngs=rngs
        )

    def __call__(self, tokens):
        """Return the logits."""
        return self.out(self.dropout(nnx.gelu(self.up(self.norm(self.embed(tokens))))))


def loss_fn(model, tokens):
    return cases.next_token_loss(model(tokens), tokens)


def train(folder: Path, steps: int, dropout: float = 0.0) -> Run:
    model = nnx.jit(lambda: Model(dropout, nnx.Rngs(0)))()
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(3e-3))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.LoRAParam)
    state = model, optimizer
    nnx.update(state, cases.place(nnx.state(state), MESH))

    def train_step(state, tokens):
        model, optimizer = state
        adapters = nnx.DiffState(0, nnx.LoRAParam)
        loss, grads = nnx.value_and_grad(loss_fn, argnums=adapters)(model, tokens)
        optimizer.update(model, grads)
        return {"loss": loss, "norm": optax.tree.norm(grads)}

    step = nnx.jit(train_step, donate_argnums=0)
    batches = [cases.place(cases.tokens(k), MESH, "data") for k in range(steps)]
    losses = []
    with ocp.CheckpointManager(folder) as manager:
        if start := manager.latest_step():
            saved = manager.restore(
                start, args=ocp.args.StandardRestore(nnx.state(state))
            )
            nnx.update(state, saved)
        for batch in batches[start:]:
            metrics = step(state, batch)
            losses.append(float(metrics["loss"]))
        manager.save(steps, args=ocp.args.StandardSave(nnx.state(state)))
    return Run(losses, step.lower(state, batches[0]).compile())


THIS = sys.modules[__name__]
WORKERS = 'bagua_jax.Workers.on(MESH, "data")'
EXCHANGE = [
    Exchange(
        "flax NNX, LoRA",
        lambda *args: train(*args, dropout=0.1),  # looks up the edited function
        [
            Edit(
                THIS,
                "train",
                "step = nnx.jit(train_step, donate_argnums=0)",
                f"kept = bagua_jax.exchange_state(exchange, {WORKERS}, "
                "nnx.state(model, nnx.LoRAParam)); "
                "optimizer.kept = nnx.data({k: nnx.Variable(kept[k]) for k in kept}); "
                "step = nnx.jit(train_step, donate_argnums=0)",
            ),
            Edit(
                THIS,
                "train",
                "nnx.value_and_grad(loss_fn,",
                f"bagua_jax.value_and_grad(loss_fn, {WORKERS}, exchange=exchange, "
                "state=optimizer.kept or None,",
            ),
        ],
        keeps_state=True,
    )
]
LOCAL = [
    Local(
        "flax NNX, LoRA",
        lambda *args: train(*args),
        [
            Edit(
                THIS,
                "train",
                "losses = []",
                "step = bagua_jax.local_training("
                f'train_step, diloco("data"), {WORKERS}, '
                'params=nnx.LoRAParam, metrics="mean"); '
                "state, losses = step.init(state, batches[0]), []",
            ),
            Edit(THIS, "train", "metrics = step(", "state, metrics = step("),
            Edit(THIS, "train", "Restore(nnx.state(state))", "Restore(state)"),
            Edit(THIS, "train", "nnx.update(state, saved)", "state = saved"),
            Edit(THIS, "train", "Save(nnx.state(state))", "Save(state)"),
        ],
        Edit(
            THIS,
            "train",
            "losses = []",
            "losses, step = [], Loop(step, lambda s: nnx.state(s, nnx.LoRAParam), "
            'lambda out, s: (s, out["loss"]))',
        ),
        workers=4,
    )
]
