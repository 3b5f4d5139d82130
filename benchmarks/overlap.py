"""Overlapping exchanges with the backward pass: predicted step times.

``python -m benchmarks.overlap`` compiles one training step of a transformer in several
variants ("forms") for clusters of H100s, without the cluster. Each program gives the
bytes sent per kind of link, and XLA's schedule gives the step time and the share of
communication that overlaps with compute. Needs ``bagua-jax[plan]``; no GPU. Writes
benchmarks/results/overlap.json and prints a table.

**Every time is a prediction of XLA's cost model. Nothing ran on a GPU.** Compare rows
of one cluster and one network only. Earlier rows are kept unless they are compiled
again.

A form is named ``PLACE-EXCHANGE``. The place says when gradients are exchanged:

- ``end``: after the backward pass, packed buckets; needs no change of the model;
- ``tie``, ``tie2``: in the backward pass, through ``overlap.Chain`` of lag 1 or 2;
- ``stack``: like ``end``, for a model that stacks its layers and scans them;
- ``scan0``, ``scan``: in that scan's backward pass, ``overlap.scan`` of lag 0 or 1.

The exchange is ``bf16`` (the all-reduce of mixed-precision JAX: the baseline), ``f32``
(gradient_allreduce), ``u8`` (bytegrad) or ``ring`` (8 bits, encoded again at each hop
of a ring; only with ``hier``). Suffixes add options: ``hier`` runs the exchange between
nodes only, with a reduce-scatter and a gather inside each node; ``remat`` recomputes
each layer in the backward pass; ``nocombine`` keeps XLA from joining gathers and
reduce-scatters of several buckets; ``joined`` makes XLA join all-reduces up to 60 MiB;
``note`` adds XLA's scheduling annotations.

Model: pre-LN decoder of width 1024, vocabulary 8192 with tied embedding, 8 sequences of
512 tokens per device, bfloat16 compute, float32 parameters, SGD. For the size and
number of layers of BERT-Large, pass ``--layers 24 --tokens 6x384 --clusters 16x8:h100
--forms end-bf16 tie-u8-hier --gbit 25 100``.
"""

import argparse
import functools
import itertools
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import linen as nn
from jax import lax
from jax.sharding import PartitionSpec as P
from jaxlib.mlir import ir
from rich.console import Console
from rich.table import Table

from bagua_jax import (
    buckets,
    compressors,
    overlap,
    planning,
    primitives,
    topologies,
    value_and_grad,
    wire,
)
from bagua_jax.algorithms import bytegrad, gradient_allreduce
from bagua_jax.compressors.minmax import MinMaxPayload

RESULTS = Path(__file__).parent / "results" / "overlap.json"
VOCABULARY, TOKENS = 8192, "8x512"  # sequences x length, per device
MEBI = 2**20
WHOLE = 2**40  # a bucket size, in bytes, that is large enough for any layer
NOCOMBINE = {
    "xla_gpu_all_gather_combine_threshold_bytes": "1",
    "xla_gpu_reduce_scatter_combine_threshold_bytes": "1",
}
# Leaves are averaged without buckets. By default XLA joins their all-reduces up to 30
# MiB; this option doubles that limit.
JOINED = {"xla_gpu_all_reduce_combine_threshold_bytes": str(60 * MEBI)}


# --- the model ------------------------------------------------------------------------


class Block(nn.Module):
    """A pre-LN layer: attention, then a perceptron four times as wide."""

    width: int

    @nn.compact
    def __call__(self, x):
        """Map [B, T, width] to an array of the same shape."""

        def dense(features, x):
            return nn.Dense(features, use_bias=False, dtype=jnp.bfloat16)(x)

        norm = lambda x: nn.LayerNorm(use_bias=False, dtype=jnp.bfloat16)(x)  # noqa: E731
        q, k, v = jnp.split(dense(3 * self.width, norm(x)), 3, axis=-1)
        q, k, v = (y.reshape(*y.shape[:2], -1, 64) for y in (q, k, v))  # heads of 64
        # Compute scores in bfloat16, because XLA's cost model predicts ten times the
        # time for float32.
        scores = jnp.einsum("bqhd,bkhd->bhqk", q, k) / 8
        past = jnp.tril(jnp.ones(scores.shape[-2:], bool))
        scores = jnp.where(past[None, None], scores.astype(jnp.float32), -jnp.inf)
        attention = jax.nn.softmax(scores).astype(v.dtype)
        heard = jnp.einsum("bhqk,bkhd->bqhd", attention, v)
        x = x + dense(self.width, heard.reshape(x.shape))
        return x + dense(self.width, nn.gelu(dense(4 * self.width, norm(x))))


class Model(NamedTuple):
    """Parameter shapes by part of the model, and the loss ``loss(take, call, tokens)``.

    ``take(name)`` returns the parameters of a part. ``call(layer, name, x)`` applies
    ``layer`` to x with the parameters of the named part.
    """

    params: dict[str, Any]
    loss: Callable[[Callable, Callable, jax.Array], jax.Array]


def transformer(
    layers: int, width: int, length: int, remat: bool = False, stacked: bool = False
) -> Model:
    """Make the model: parts ``layer_0`` to ``layer_{L-1}`` and ``rest``.

    If ``stacked`` is true, all layers are one part, ``layers``, with leaves [L, ...].
    """
    block = Block(width)
    names = ["layers"] if stacked else [f"layer_{k:02}" for k in range(layers)]
    like = jnp.zeros((1, length, width), jnp.bfloat16)
    key = jax.random.key(0)
    layer = jax.eval_shape(block.init, key, like)["params"]
    shape = lambda *s: jax.ShapeDtypeStruct(s, jnp.float32)  # noqa: E731
    rest = {"embedding": shape(VOCABULARY, width), "norm": shape(width)}
    if stacked:
        layer = jax.tree.map(lambda x: shape(layers, *x.shape), layer)

    def apply(params, x):
        return block.apply({"params": params}, x)

    apply = jax.checkpoint(apply) if remat else apply

    def loss(take, call, tokens):
        # Get the embedding and the final norm before the layers, because their gradient
        # is complete only at the end of the backward pass.
        rest = take("rest")
        table = rest["embedding"].astype(jnp.bfloat16)
        x = table[tokens[:, :-1]]
        for name in names:
            x = call(apply, name, x)
        x = nn.LayerNorm(use_bias=False, dtype=jnp.bfloat16).apply(
            {"params": {"scale": rest["norm"]}}, x
        )
        logits = (x @ table.T).astype(jnp.float32)
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])
        return losses.mean()

    return Model({**dict.fromkeys(names, layer), "rest": rest}, loss)


# --- a ring that encodes again at each hop: an experiment, not in the library ---------


def ring_mean(x: jax.Array, axis_name: tuple[str, str]) -> jax.Array:
    """Average [N] as ``c_lp_s`` does, but with a ring instead of its all-to-all.

    A part travels once around the n nodes. Each node decodes it, adds its own values
    and encodes the sum. So a part is rounded n times, whereas ``c_lp_s`` rounds it
    twice.
    """
    codec = compressors.minmax_uint8()
    shard = primitives.node_shard(x, axis_name, "ring_mean").value
    node, local = axis_name
    n, me = primitives.axis_size(node), primitives.axis_index(node)
    onward = topologies.directed_ring(n).steps[0]
    length = -(-shard.size // n)
    filled = jnp.pad(shard, (0, n * length - shard.size), mode="edge")
    parts = filled.reshape(n, length)
    part = lambda hop: parts[(me - hop) % n]  # noqa: E731

    # Send codes and bounds in one message, because a second, small message would need
    # its own slot in the schedule.
    def encode(v):
        (codes, bounds), _ = codec.compress(None, v, ())
        return jnp.append(codes, lax.bitcast_convert_type(bounds, jnp.uint8))

    def decode(message):
        bounds = lax.bitcast_convert_type(message[length:].reshape(2, 4), jnp.float32)
        return codec.decompress(MinMaxPayload(message[:length], bounds), parts[0])

    running = part(0)
    for hop in range(1, n):
        (message,) = primitives.neighbours(encode(running), onward, axis_name=node)
        running = decode(message) + part(hop)
    codes = primitives.gather_rows(encode(running / n), axis_name=node)
    codes = primitives.gather_rows(codes, axis_name=local)  # still encoded inside nodes
    means = jnp.roll(
        jax.vmap(jax.vmap(decode))(codes), 1, axis=1
    )  # node j has part j+1
    return means.reshape(len(codes), -1)[:, : shard.size].ravel()[: x.size]


def ring(*, axis_name: tuple[str, str], bucket_bytes: int):
    """Make :func:`ring_mean` a gradient-side transform."""

    def update(updates, state, params=None):
        del params
        plan = buckets.plan(updates, bucket_bytes)
        (mean,) = plan.map(lambda g: (ring_mean(g, axis_name),), updates)
        return mean, state

    return optax.GradientTransformation(lambda params: optax.EmptyState(), update)


# --- formulations ---------------------------------------------------------------------


def bfloat16_allreduce(**options):
    """Make an all-reduce that sums float32 gradients in bfloat16."""

    def cast(dtype):
        return optax.stateless_with_tree_map(lambda g, _: g.astype(dtype))

    exchange = gradient_allreduce(**options)
    return optax.chain(cast(jnp.bfloat16), exchange, cast(jnp.float32))


GROUPED = ("stablehlo.reduce_scatter", "stablehlo.all_gather")
PLACES = ("end", "tie", "tie2", "stack", "scan0", "scan")
EXCHANGES = {
    "bf16": bfloat16_allreduce,
    "f32": gradient_allreduce,
    "u8": functools.partial(bytegrad, block=None),
    "ring": ring,
}


class Form(NamedTuple):
    """A variant of the step: how and when gradients are exchanged.

    The module's docstring lists the variants.
    """

    place: str
    exchange: str
    hierarchical: bool
    remat: bool
    nocombine: bool
    note: bool
    joined: bool

    @classmethod
    def parse(cls, text: str) -> "Form":
        """Parse a name such as ``tie-u8-hier-nocombine``."""
        place, exchange, *rest = text.split("-")
        flags = "hier", "remat", "nocombine", "note", "joined"
        if (
            place not in PLACES
            or exchange not in EXCHANGES
            or set(rest) - set(flags)
            or (exchange == "ring" and "hier" not in rest)
        ):
            raise ValueError(
                f"overlap: a form is one of {PLACES}, then one of "
                f"{sorted(EXCHANGES)}, then any of {sorted(flags)} (ring needs hier), "
                f"joined by '-'; got {text!r}."
            )
        return cls(place, exchange, *(word in rest for word in flags))

    @property
    def axis_name(self) -> str | tuple[str, str]:
        """The axis name to pass to the exchange."""
        return ("node", "local") if self.hierarchical else "workers"

    @property
    def is_stacked(self) -> bool:
        """Whether layers are stacked, and scanned."""
        return self.place in ("stack", "scan0", "scan")

    @property
    def options(self) -> dict[str, str]:
        """The compiler options of this variant."""
        joined = JOINED if self.joined else {}
        return joined | (NOCOMBINE if self.nocombine else {})

    def step(self, model: Model, learning_rate: float = 0.1) -> Callable:
        """Make the training step: params, tokens [B, T + 1] -> params, loss."""
        axis = self.axis_name
        factory = EXCHANGES[self.exchange]
        # For exchanges after the backward pass, use the bucket size at which that
        # exchange was found to be fastest.
        cap = (32 if self.exchange in ("bf16", "f32") else 64) * MEBI
        is_late = self.place in ("end", "stack")
        exchange = factory(axis_name=axis, bucket_bytes=cap if is_late else WHOLE)

        def plain(params, tokens):
            def call(layer, name, x):
                if not self.is_stacked:
                    return layer(params[name], x)
                return lax.scan(lambda x, p: (layer(p, x), None), x, params[name])[0]

            return model.loss(params.__getitem__, call, tokens)

        def scanned(params, tokens):
            def call(layer, name, x):
                options = {"exchange": exchange, "axis_name": axis}
                lag = int(self.place == "scan")
                return overlap.scan(layer, params[name], x, lag=lag, **options)

            rest = {"rest": params["rest"]}
            chain = overlap.Chain(exchange, rest, axis_name=axis)
            return chain.finish(model.loss(chain.__getitem__, call, tokens))

        def chained(params, tokens):
            lag = 2 if self.place == "tie2" else 1
            chain = overlap.Chain(exchange, params, axis_name=axis, lag=lag)
            return chain.finish(model.loss(chain.__getitem__, chain, tokens))

        def step(params, tokens):
            if is_late:
                loss, grads = value_and_grad(plain, axis)(params, tokens)
                grads, _ = exchange.update(grads, exchange.init(params))
            else:
                inside = scanned if self.is_stacked else chained
                loss, grads = jax.value_and_grad(inside)(params, tokens)
            params = jax.tree.map(lambda p, g: p - learning_rate * g, params, grads)
            return params, loss

        return step


def annotate(program: jax.stages.Lowered) -> None:
    """Ask XLA to schedule a layer's exchange during products of the layer below.

    A scheduling group holds one collective and one product, a weight's gradient,
    because XLA rejects groups with other work between two members. All-to-alls are left
    out, because they crash the compiler of jax 0.10.2. The marks are set on the lowered
    program, because ``set_xla_metadata`` around a layer marks its forward pass, too.
    """
    waiting: list[ir.Operation] = []
    groups = itertools.count()

    def visit(op: ir.Operation) -> ir.WalkResult:
        where = str(op.location)
        if op.name in GROUPED and "exchange(layer_" in where:
            waiting.append(op)
        elif waiting and re.match(r'loc\("transpose[^"]*/Dense_\d/dot_general"', where):
            if ir.RankedTensorType(op.results[0].type).rank == 2:  # weight gradient
                group = ir.StringAttr.get(str(next(groups)))
                marks = ir.DictAttr.get({"_scheduling_group_id": group})
                for member in (waiting.pop(0), op):
                    member.attributes["mhlo.frontend_attributes"] = marks
        return ir.WalkResult.ADVANCE

    module = program.compiler_ir("stablehlo")
    assert module is not None
    with module.context:
        module.operation.walk(lambda op: visit(op.operation))


# --- predictions ----------------------------------------------------------------------


def lowered(
    form: Form, cluster: planning.Cluster, layers: int, width: int, tokens: str
):
    """Lower the step for a cluster. The lowering is the same for every network."""
    batch, length = map(int, tokens.split("x"))
    model = transformer(layers, width, length, form.remat, form.is_stacked)
    n = cluster.num_devices
    tokens_type = jax.ShapeDtypeStruct((n, batch, length + 1), jnp.int32)
    program = planning.lower(
        form.step(model),
        (model.params, tokens_type),
        cluster,
        in_specs=(P(), P(form.axis_name)),
        axis_name=form.axis_name,
        donate_argnums=0,
    )
    if form.note:
        annotate(program)
    return program


def hidden_by_part(line: planning.Timeline) -> dict[str, float]:
    """Return the share of each model part's exchange that overlaps with compute.

    Parts are in the order in which their exchanges begin. Only collectives that
    ``overlap.Chain`` has named are counted. If XLA has joined the collectives of two
    parts, the joined collective counts for the part that its path names.
    """
    found: dict[str, list[float]] = {}
    for c in sorted(line.collectives, key=lambda c: c.start):
        if name := re.search(r"exchange\((\w+)\)", c.path):
            times = found.setdefault(name[1], [0.0, 0.0])
            times[0] += c.latency
            times[1] += min(c.wait, c.latency)
    return {name: 1 - wait / latency for name, (latency, wait) in found.items()}


def predict(
    text: str,
    cluster: planning.Cluster,
    gbits: Sequence[float],
    *,
    layers: int = 4,
    width: int = 1024,
    tokens: str = TOKENS,
    options: Mapping[str, str] | None = None,
) -> Iterator[dict[str, Any]]:
    """Compile a form for each network; report what it sends and how long it takes.

    Args:
        text: the form, such as ``"tie-u8-hier"``.
        cluster: a cluster of GPUs.
        gbits: bandwidths between nodes, in Gbit/s per GPU.
        layers: number of layers of the model.
        width: width of the model.
        tokens: ``"8x512"``: sequences on each device, and the length of each.
        options: compiler options, in addition to those of the form.

    Yields:
        A row for each network: numbers and names for JSON.
    """
    form = Form.parse(text)
    program = lowered(form, cluster, layers, width, tokens)
    for gbit in gbits:
        compiled = planning.compile_lowered(
            program,
            cluster,
            constants=planning.Constants(gbit / 8),
            options={**form.options, **(options or {})},
        )
        line, count = planning.timeline(compiled), wire.count(compiled)
        between = count.bytes_between(cluster.nodes)
        yield {
            "form": text,
            "layers": layers,
            "tokens": tokens,
            "cluster": cluster.text,
            "gbit_per_gpu": gbit,
            "constants": str(compiled.constants),
            "end_us": round(line.end, 1),
            "exposed_us": round(line.exposed, 1),
            "hidden": round(line.hidden, 3),
            "hidden_by_part": {k: round(v, 3) for k, v in hidden_by_part(line).items()},
            "collectives": len(line.collectives),
            "mb_inside": round((count.bytes_per_worker - between) / 1e6, 2),
            "mb_between": round(between / 1e6, 2),
            "temporary_mb": round(compiled.memory.temp_size_in_bytes / 1e6, 1),
        }


FORMS = {
    "8:h100": ["end-bf16", "end-f32", "end-u8", "tie-f32", "tie-u8", "tie-u8-remat"],
    "16x8:h100": [
        "end-bf16",
        "end-bf16-joined",
        "tie-bf16-hier",
        "end-f32",
        "end-f32-joined",
        "end-u8",
        "tie-u8",
        "end-f32-hier",
        "end-u8-hier",
        "tie-f32-hier",
        "tie-u8-hier",
        "tie-u8-hier-nocombine",
        "tie-u8-hier-note",
        "end-ring-hier",
        "tie-ring-hier",
    ],
}


def table(rows: Sequence[Mapping[str, Any]]) -> Table:
    """Format the rows as a table."""
    shown = Table(title="Predictions of XLA's cost model; nothing ran on a GPU")
    columns = ["cluster", "L", "tokens", "Gbit/s", "form", "END us", "exposed us"]
    for column in [*columns, "hidden", "MB inside", "MB between"]:
        shown.add_column(column, justify="left" if column == "form" else "right")
    keys = "cluster layers tokens gbit_per_gpu form end_us exposed_us hidden".split()
    for row in rows:
        shown.add_row(*(str(row[key]) for key in [*keys, "mb_inside", "mb_between"]))
    return shown


def main() -> None:
    """Compile the forms, save the results, and print the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--tokens", default=TOKENS, help="8x512: sequences x length")
    parser.add_argument("--clusters", nargs="+", default=list(FORMS))
    parser.add_argument("--forms", nargs="+", help="default: all forms of the cluster")
    parser.add_argument("--gbit", nargs="+", type=float, default=[10.0, 25.0, 100.0])
    parser.add_argument("--output", type=Path, default=RESULTS)
    args = parser.parse_args()
    kept = json.loads(args.output.read_text())["rows"] if args.output.exists() else []
    same = ("cluster", "layers", "tokens", "gbit_per_gpu", "form")
    rows = {tuple(row[key] for key in same): row for row in kept}
    for text in args.clusters:
        cluster = planning.Cluster.parse(text)
        # With one node, the bandwidth between nodes has no effect.
        gbits = args.gbit if cluster.num_nodes > 1 else [100.0]
        for form in args.forms or FORMS[text]:
            for row in predict(
                form,
                cluster,
                gbits,
                layers=args.layers,
                width=args.width,
                tokens=args.tokens,
            ):
                rows[tuple(row[key] for key in same)] = row
                listed = [rows[key] for key in sorted(rows)]
                note = "Predictions of XLA's cost model. Nothing ran on a GPU."
                found = {"note": note, "jax": jax.__version__, "rows": listed}
                args.output.write_text(json.dumps(found, indent=1) + "\n")
    Console(width=120).print(table(list(rows.values())))


if __name__ == "__main__":
    main()
