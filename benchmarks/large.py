"""Predicted memory and step time of a language model on several nodes of H100s.

``python -m benchmarks.large`` compiles training steps of a decoder of 1.34 billion
parameters ahead of time, without the cluster. Each step uses AdamW, shards the
parameters over the eight GPUs of a node (fully sharded data parallelism, by XLA's
partitioner), and runs one of our algorithms between the nodes. Needs
``bagua-jax[experiments,plan]`` and 8 GB of memory; no GPU. Writes
benchmarks/results/large.json after every compilation, and prints its table.

**Every time is a prediction of XLA's cost model. Nothing ran on a GPU.** Compare rows
of one cluster and one network only. Earlier rows are kept unless they are compiled
again.
"""

import argparse
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.sharding import PartitionSpec as P
from rich.console import Console
from rich.table import Table

from bagua_jax import (
    Workers,
    algorithms,
    compressors,
    overlap,
    planning,
    sharded,
    stacked,
    value_and_grad,
    wire,
    worker_local,
)
from bagua_jax.experiments.tasks._gpt import GPT, GPT_1B, GPT_7B, recomputed
from bagua_jax.training.sharding import state_specs
from benchmarks.overlap import bfloat16_allreduce

RESULTS = Path(__file__).parent / "results" / "large.json"
AXIS, SHARDS = "workers", "fsdp"
WHOLE = 2**40  # a bucket size, in bytes, that is large enough for any layer
# The trip count of sparta's loop, which redraws a bucket's 80,000 indices until all are
# in range. Each draw leaves fewer than half of them out of range.
TRIPS = {
    f"jit(step)/shard_map/{of_shards}while": 17 for of_shards in ("", "shard_map/")
}


class Size(NamedTuple):
    """A decoder, and the batch of one device."""

    model: GPT
    sequences: int
    length: int


SIZES = {
    "tiny": Size(GPT(64, 32, 2, 2, jnp.bfloat16), 1, 16),
    "1b": Size(GPT_1B, 4, 2048),
    "7b": Size(GPT_7B, 2, 2048),
}


# --- algorithms -----------------------------------------------------------------------


def _exchanges() -> dict[str, tuple[str, Callable[..., Any]]]:
    """Map each name to (position relative to the optimizer, exchange factory)."""
    coded = algorithms.compressed_mean
    outer = {"local_steps": 30, "compressor": compressors.blockwise(4, keep_zero=False)}

    def streaming(**options):
        return algorithms.streaming_diloco(
            fragments=6, layers="layers", **outer, **options
        )

    def powersgd(*, bucket_bytes, **options):
        del bucket_bytes
        return stacked(algorithms.powersgd(rank=4, **options), "layers")

    def des_loc(**options):
        adam = {"b2": 0.95, "weight_decay": 0.1}
        return algorithms.des_loc(3e-4, local_steps=30, **adam, **options)

    def demo(*, bucket_bytes, **options):
        del bucket_bytes
        return algorithms.demo(learning_rate=3e-4, **options)

    return {
        "bfloat16 all-reduce, in the scan": ("inside", bfloat16_allreduce),
        "gradient_allreduce": ("before", algorithms.gradient_allreduce),
        "bytegrad, feedback": (
            "before",
            lambda **o: algorithms.bytegrad(block=None, error_feedback="both", **o),
        ),
        "bytegrad, feedback, in the scan": (
            "inside",
            lambda **o: algorithms.bytegrad(block=None, error_feedback="both", **o),
        ),
        "signs, feedback": ("before", lambda **o: coded(compressors.sign("l1"), **o)),
        "top 0.1 %": ("before", lambda **o: coded(compressors.topk(0.001), **o)),
        "powersgd, rank 4": ("before", powersgd),
        "diloco, 4 bits": ("after", lambda **o: algorithms.diloco(**outer, **o)),
        "streaming_diloco, 4 bits": ("after", streaming),
        "sparse_loco": (
            "after",
            lambda **o: algorithms.sparse_loco(local_steps=30, **o),
        ),
        "noloco": ("after", lambda **o: algorithms.noloco(local_steps=30, **o)),
        "sparta": ("after", algorithms.sparta),
        "des_loc": ("apart", des_loc),
        "demo": ("alone", demo),
    }


EXCHANGES = _exchanges()
ADAMW = optax.adamw(3e-4, b2=0.95, weight_decay=0.1)


def placed(place: str, exchange: Any) -> Any:
    """Chain an exchange with AdamW, in the order that ``place`` names."""
    chained = {
        "before": (exchange, ADAMW),
        "after": (ADAMW, exchange),
        "alone": (exchange,),
        "apart": (exchange,),  # like "alone", but with per-worker parameters
    }
    return optax.chain(*chained[place])


# --- the training step ----------------------------------------------------------------


def specs_of(model: GPT) -> dict[str, Any]:
    """Return specs that shard every matrix and replicate the norms."""
    matrices = dict.fromkeys(("attend", "attended", "widen", "narrow"), P(None, SHARDS))
    norms = {"before": P(), "between": P()}
    rest = {"embed": P(SHARDS), "unembed": P(None, SHARDS), "norm": P()}
    return {"layers": matrices | norms, **rest}


def of_one_layer(specs: Any) -> Any:
    """Return the specs of one layer, without the leading layer axis."""
    return jax.tree.map(lambda s: P(*s[1:]), specs, is_leaf=lambda s: isinstance(s, P))


class Training(NamedTuple):
    """Per-worker functions, and the specs by which a worker shards its state."""

    init: Callable[[jax.Array], Any]
    step: Callable[[Any, jax.Array], Any]
    specs: Any


def training(size: Size, name: str, shards: int) -> Training:
    """Make the training functions of a decoder that uses the named exchange."""
    place, factory = EXCHANGES[name]
    model, specs = size.model, specs_of(size.model)

    def sharded_by(specs, bucket_bytes=64 * 2**20):
        exchange = factory(axis_name=AXIS, bucket_bytes=bucket_bytes)
        return sharded(exchange, specs, shard_axis=SHARDS, num_shards=shards)

    def by_sequence(x):
        return lax.with_sharding_constraint(x, P(SHARDS))

    def loss_fn(params, tokens, scan=recomputed):
        def run(layer, stack, x):
            own = lambda p, x: by_sequence(layer(p, x))  # noqa: E731
            return scan(own, stack, by_sequence(x))

        tokens = by_sequence(tokens)
        logits = by_sequence(model.logits(params, tokens[:, :-1], run))
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])
        return losses.mean()

    if place == "inside":
        return _in_the_scan(model, specs, sharded_by, loss_fn)

    tx = placed(place, sharded_by(specs))

    def init(key):
        params = model.init(key)
        if place in ("after", "apart"):
            params = worker_local(params, AXIS)
        return params, tx.init(params)

    def step(state, tokens):
        params, opt = state
        loss, grads = value_and_grad(loss_fn, AXIS)(params, tokens)
        updates, opt = tx.update(grads, opt, params)
        return (optax.apply_updates(params, updates), opt), loss

    like = jax.eval_shape(init, jax.random.key(0))
    return Training(init, step, state_specs(like, like[0], specs, shard_axis=SHARDS))


def _in_the_scan(model, specs, sharded_by, loss_fn) -> Training:
    """Exchange the layers' gradients inside the backward scan."""
    layer_specs = of_one_layer(specs["layers"])
    rest_specs = {k: v for k, v in specs.items() if k != "layers"}
    in_layers = sharded_by(layer_specs, WHOLE)
    in_rest = sharded_by(rest_specs, WHOLE)

    def split(params):
        return params["layers"], {k: v for k, v in params.items() if k != "layers"}

    def init(key):
        params = model.init(key)
        layers, rest = split(params)
        own = overlap.init_stacked(in_layers, layers)
        return params, ADAMW.init(params), own, overlap.init(in_rest, {"rest": rest})

    def inside(params, own, rest_state, tokens):
        layers, rest = split(params)
        parts = {"rest": rest}
        chain = overlap.Chain(in_rest, parts, rest_state, axis_name=AXIS)

        def scan(layer, stack, x):
            options = {"exchange": in_layers, "state": own, "axis_name": AXIS}
            return overlap.scan(layer, stack, x, **options)

        return chain.finish(loss_fn({"layers": layers, **chain["rest"]}, tokens, scan))

    def step(state, tokens):
        params, opt, *own = state
        grad = jax.value_and_grad(inside, argnums=(0, 1, 2))
        loss, (grads, *own) = grad(params, *own, tokens)
        updates, opt = ADAMW.update(grads, opt, params)
        return (optax.apply_updates(params, updates), opt, *own), loss

    like = jax.eval_shape(init, jax.random.key(0))
    layers, rest = split(like[0])
    one = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), like[2])
    of = lambda tree, params, specs: state_specs(  # noqa: E731
        tree, params, specs, shard_axis=SHARDS
    )
    each = of(one, {}, {})
    each = jax.tree.map(lambda s: P(None, *s), each, is_leaf=lambda s: isinstance(s, P))
    return Training(
        init, step, (*of(like[:2], like[0], specs), each, of(like[3], {}, {}))
    )


def lower(size: Size, name: str, cluster: planning.Cluster) -> jax.stages.Lowered:
    """Lower a step for a cluster; one lowering serves every network."""
    loop = training(size, name, cluster.per_node)
    workers = Workers.abstract(cluster.num_nodes, shards={SHARDS: cluster.per_node})
    key = jax.random.key(0)
    state = jax.eval_shape(workers.spmd(loop.init), key)
    batch = (cluster.num_nodes, cluster.per_node * size.sequences, size.length + 1)
    return planning.lower(
        loop.step,
        (state, jax.ShapeDtypeStruct(batch, jnp.int32)),
        cluster,
        in_specs=(workers.specs(loop.init, key), workers.spec),
        shards={SHARDS: cluster.per_node},
        shard_specs=(loop.specs, P(SHARDS)),
        donate_argnums=0,
    )


# --- predictions ----------------------------------------------------------------------


def predict(
    size: str, name: str, cluster: planning.Cluster, gbits: Sequence[float]
) -> Iterator[dict[str, Any]]:
    """Compile a step for each network; yield its memory, bytes sent and time.

    Args:
        size: a key of ``SIZES``.
        name: a key of ``EXCHANGES``.
        cluster: a cluster of GPUs; each node is one worker.
        gbits: bandwidths between nodes, in Gbit/s per GPU.
    """
    program = lower(SIZES[size], name, cluster)
    for gbit in gbits:
        compiled = planning.compile_lowered(
            program, cluster, constants=planning.Constants(gbit / 8)
        )
        line = planning.timeline(compiled, trip_counts=TRIPS)
        count = wire.count(compiled)
        between, memory = count.bytes_between(cluster.nodes), compiled.memory
        yield {
            "size": size,
            "cluster": cluster.text,
            "exchange": name,
            "gbit_per_gpu": gbit,
            "state_gb": round(memory.argument_size_in_bytes / 1e9, 2),
            "temporary_gb": round(memory.temp_size_in_bytes / 1e9, 2),
            "total_gb": round(memory.total / 1e9, 2),
            "mb_inside": round((count.bytes_per_worker - between) / 1e6, 1),
            "mb_between": round(between / 1e6, 2),
            "step_ms": round(line.end / 1e3, 1),
            "exposed_ms": round(line.exposed / 1e3, 1),
        }


def table(rows: Sequence[Mapping[str, Any]]) -> Table:
    """Show a line for each exchange, and a column of times for each network."""
    shown = Table(title="Predictions of XLA's cost model; nothing ran on a GPU")
    gbits = sorted({row["gbit_per_gpu"] for row in rows})
    times = [f"ms, {gbit:g} Gbit/s" for gbit in gbits]
    for column in ("size", "cluster", "exchange"):
        shown.add_column(column)
    for column in ("GB", "MB inside", "MB between", *times):
        shown.add_column(column, justify="right")
    lines: dict[tuple, dict[float, Mapping[str, Any]]] = {}
    for row in rows:
        key = tuple(row[k] for k in ("size", "cluster", "exchange"))
        lines.setdefault(key, {})[row["gbit_per_gpu"]] = row
    for key, found in lines.items():
        any_row = next(iter(found.values()))
        facts = (str(any_row[k]) for k in ("total_gb", "mb_inside", "mb_between"))
        steps = (
            f"{found[g]['step_ms']:.0f} ({found[g]['exposed_ms']:.0f})"
            if g in found
            else ""
            for g in gbits
        )
        shown.add_row(*key, *facts, *steps)
    return shown


def main() -> None:
    """Compile the steps, save the results, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--size", choices=SIZES, default="1b")
    parser.add_argument("--clusters", nargs="+", default=["16x8:h100"])
    parser.add_argument("--exchanges", nargs="+", default=list(EXCHANGES))
    parser.add_argument("--gbit", nargs="+", type=float, default=[100.0, 10.0, 400.0])
    parser.add_argument("--output", type=Path, default=RESULTS)
    args = parser.parse_args()
    kept = json.loads(args.output.read_text())["rows"] if args.output.exists() else []
    same = ("size", "cluster", "exchange", "gbit_per_gpu")
    rows = {tuple(row[key] for key in same): row for row in kept}
    for text in args.clusters:
        cluster = planning.Cluster.parse(text)
        for name in args.exchanges:
            for row in predict(args.size, name, cluster, args.gbit):
                rows[tuple(row[key] for key in same)] = row
                note = "Predictions of XLA's cost model. Nothing ran on a GPU."
                listed = [rows[key] for key in sorted(rows)]
                found = {"note": note, "jax": jax.__version__, "rows": listed}
                args.output.write_text(json.dumps(found, indent=1) + "\n")
    Console(width=130).print(table([rows[key] for key in sorted(rows)]))


if __name__ == "__main__":
    main()
