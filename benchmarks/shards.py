"""Error feedback for a model that FSDP shards inside each node, compiled for H100s.

    python -m benchmarks.shards [--layers 38] [--nodes 4]

A decoder of 8 billion parameters trains with AdamW and clipping, on nodes of eight
GPUs with 2,048 tokens each. Nothing runs, so no GPU is needed, only the extra plan-gpu.
It prints the memory of a GPU, and the bytes per step that it sends to other nodes.
"""

import argparse
import functools

import jax
import numpy as np
import optax
from jax.sharding import AbstractMesh, AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from rich.progress import track

import bagua_jax
from bagua_jax import planning
from bagua_jax.algorithms import ef_sgd, powersgd
from bagua_jax.compressors import blockwise, topk
from bagua_jax.experiments.tasks import _gpt
from benchmarks.exchange import language_loss

GPUS, TOKENS = 8, 2048
ROWS = P(("hosts", "fsdp"))
TX = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-4))
ALGORITHMS = {
    "`powersgd(rank=4)`": lambda: powersgd(rank=4, axis_name="hosts"),
    "`ef_sgd(topk(0.01))`": lambda: ef_sgd(topk(0.01), axis_name="hosts"),
}


def fsdp_spec(x: jax.ShapeDtypeStruct) -> P:
    """Shard each matrix along the longer one of its last two dimensions."""
    if x.ndim < 2 or min(x.shape[-2:]) < 128:
        return P()
    return P(*[None] * (x.ndim - 1 - (x.shape[-2] > x.shape[-1])), "fsdp")


def with_rows(layer, stacked, x):
    """Keep activations sharded over their rows, as trainers do."""
    pin = lambda x: jax.lax.with_sharding_constraint(x, ROWS)  # noqa: E731
    return _gpt.recomputed(lambda p, x: pin(layer(p, x)), stacked, pin(x))


def measure(name: str, model: _gpt.GPT, nodes: int) -> dict[str, float]:
    """Compile one step; return its GB on each GPU."""
    mesh = AbstractMesh((nodes, GPUS), ("hosts", "fsdp"), (AxisType.Auto,) * 2)
    on = functools.partial(NamedSharding, mesh)
    params = jax.eval_shape(model.init, jax.random.key(0))
    shardings = jax.tree.map(lambda x: on(fsdp_spec(x)), params)
    loss_fn = language_loss(model, with_rows)
    feedback = {}
    if name in ALGORITHMS:
        workers = bagua_jax.Workers.on(mesh, "hosts")
        algorithm = bagua_jax.stacked(ALGORITHMS[name](), "layers")
        exchange = bagua_jax.sharded(algorithm, shardings)
        feedback = bagua_jax.exchange_state(exchange, workers, params)
    else:
        workers = bagua_jax.Workers.on(mesh, ROWS[0], joined=None)
        exchange = blockwise(8, 128)

    def step(state, tokens):
        params, opt_state, feedback = state
        if name == "plain":
            grads = jax.grad(loss_fn)(params, tokens)
        else:
            options = {"exchange": exchange, "shardings": shardings, "state": feedback}
            take = bagua_jax.grad(loss_fn, workers, **options)
            grads, feedback = take(params, tokens)
        updates, opt_state = TX.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state, feedback

    trainer = params, jax.eval_shape(TX.init, params)
    trainer = jax.tree.map(lambda x: x.update(sharding=on(fsdp_spec(x))), trainer)
    state = *trainer, feedback
    tokens = jax.ShapeDtypeStruct((nodes * GPUS, TOKENS + 1), "i", sharding=on(ROWS))
    kept = jax.tree.map(lambda x: x.sharding, state)
    with jax.sharding.use_abstract_mesh(mesh):
        jitted = jax.jit(step, out_shardings=kept, donate_argnums=0)
        lowered = jitted.trace(state, tokens).lower(lowering_platforms=("cuda",))
    cluster = planning.Cluster.parse(f"{nodes}x{GPUS}:h100")
    compiled = planning.compile_lowered(lowered, cluster)
    memory = compiled.memory
    sent = bagua_jax.wire.count(compiled.hlo)
    held = sum(
        np.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize
        for x in feedback.values()
    )
    return {
        "memory": (memory.temp_size_in_bytes + memory.argument_size_in_bytes) / 1e9,
        "of it feedback": held / 1e9,
        "sent to other nodes": sent.bytes_between(np.arange(nodes).repeat(GPUS)) / 1e9,
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--layers", type=int, default=38)
    parser.add_argument("--nodes", type=int, default=4)
    options = parser.parse_args()
    jax.config.update("jax_platforms", "cpu")
    model = _gpt.GPT_7B._replace(layers=options.layers)
    shapes = jax.eval_shape(model.init, jax.random.key(0))
    size = sum(x.size for x in jax.tree.leaves(shapes))
    names = "plain", "`blockwise(8, 128)`", *ALGORITHMS
    rows = {name: measure(name, model, options.nodes) for name in track(names)}
    print(f"{size / 1e9:.2f} billion parameters; GB on each GPU, jax {jax.__version__}")
    print(f"A sharded gradient has {4 * size / GPUS / 1e9:.2f} GB.\n")
    print("| step |", " | ".join(rows["plain"]), "|\n|---|--:|--:|--:|")
    for name, row in rows.items():
        print(f"| {name} |", " | ".join(f"{x:.3f}" for x in row.values()), "|")


if __name__ == "__main__":
    main()
