"""What `exchange=` saves and costs, against the plain step.

    python -m benchmarks.exchange PART

    overhead  what an exchange adds to a step, between two processes; 30 minutes
    costs     four CPU devices: bytes, memory and times
    traffic   memory traffic next to a chain's, compiled for eight H100; no GPU needed
    h100      FSDP, compiled for eight H100
    loss      the loss of compressed FSDP, simulated

Each part prints a table, and stores it in `benchmarks/results/exchange.json`. With
`--decoder` or `--only`, `overhead` only prints.
"""

import argparse
import functools
import json
import statistics
import time
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from rich.progress import track

import bagua_jax
from bagua_jax import planning
from bagua_jax._internal.system.machine import processor
from bagua_jax.algorithms import bytegrad, gradient_allreduce
from bagua_jax.compressors import blockwise, identity
from bagua_jax.experiments.tasks import _gpt, text
from bagua_jax.planning import _kernels
from benchmarks import _overhead
from benchmarks.models import convolutions, decoder

RESULTS = Path(__file__).parent / "results" / "exchange.json"
CODEC = blockwise(8, 128)


def make_step(take, tx):
    """Return a step as trainers write it: it clips gradients, and logs their norm."""
    tx = optax.chain(optax.clip_by_global_norm(1.0), tx)

    def step(state, batch):
        params, opt_state = state
        loss, grads = take(params, *batch)
        updates, opt_state = tx.update(grads, opt_state, params)
        state = optax.apply_updates(params, updates), opt_state
        return state, (loss, optax.tree.norm(grads))

    return step, lambda params: (params, tx.init(params))


def fsdp_specs(params, n: int):
    """Shard each matrix along the longer one of its last two dimensions."""

    def spec(x):
        dim = x.ndim - 1 - (x.ndim > 1 and x.shape[-2] > x.shape[-1])
        is_matrix = x.ndim > 1 and min(x.shape[-2:]) >= 32 and x.shape[dim] % n == 0
        return P(*[None] * dim, "data") if is_matrix else P()

    return jax.tree.map(spec, params)


def costs(steps: int = 15) -> list[dict]:
    """Compile each step, run all of them in turn, and compare with the plain one."""
    mesh = jax.make_mesh((4,), ("data",), (AxisType.Auto,))
    workers, rows = bagua_jax.Workers.on(mesh, "data"), []
    exchanges = {
        "plain": None,
        "exact mean": gradient_allreduce(axis_name="data"),
        "bytegrad(block=None)": bytegrad(axis_name="data", block=None),
        "blockwise(8, 128)": CODEC,
    }
    for model in (decoder, convolutions):
        start, loss_fn, batch = model()
        batch = jax.device_put(batch, NamedSharding(mesh, P("data")))
        size = sum(x.nbytes for x in jax.tree.leaves(start))
        found, programs = {}, {}
        for name, exchange in track(exchanges.items(), f"compiling {model.__name__}"):
            take = jax.value_and_grad(loss_fn)
            if exchange is not None:
                take = bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange)
            step, init = make_step(take, optax.adam(1e-3))
            state = init(jax.tree.map(jnp.copy, start))
            state = jax.device_put(state, NamedSharding(mesh, P()))
            jax.clear_caches()  # so that no step profits from the trace of another
            begin = time.process_time()
            compiled = jax.jit(step, donate_argnums=0).lower(state, batch).compile()
            found[name] = {
                "compile": time.process_time() - begin,
                "bytes": bagua_jax.wire.count(compiled).bytes_per_worker,
                "memory": compiled.memory_analysis().temp_size_in_bytes,
                "times": [],
            }
            programs[name] = [compiled, state]
        for _ in range(steps):
            for name, program in programs.items():
                begin = time.process_time()
                program[1], _ = jax.block_until_ready(program[0](program[1], batch))
                found[name]["times"].append(time.process_time() - begin)
        plain = found.pop("plain")
        for name, own in found.items():
            ratios = np.divide(own["times"], plain["times"])[1:]
            rows.append(
                {
                    "model": model.__name__,
                    "exchange": name,
                    "bytes": own["bytes"] / plain["bytes"],
                    "extra memory, gradients": (own["memory"] - plain["memory"]) / size,
                    "compile time": own["compile"] / plain["compile"],
                    "CPU time of a step": statistics.median(ratios),
                }
            )
    return rows


def overhead(decoder: list[int] | None = None, only: list[str] | None = None):
    """Time decoders of distilgpt2's shape, and of a width that is a power of two."""
    shapes = [(6, 768)] if decoder is None else [decoder]
    shapes += [(4, 1024), (4, 1024, True)] if decoder is None else [[*decoder, True]]
    decoders = [_overhead.Decoder(*shape) for shape in shapes]
    return _overhead.measure(decoders, only or _overhead.CASES)


def traffic(width: int = 2048, layers: int = 3) -> list[dict]:
    """Count the bytes per parameter that the kernels of a step with AdamW move."""
    workers = bagua_jax.Workers.abstract(8, "data")
    mesh, tx = workers.mesh, optax.adamw(1e-4)
    pair = (width, 4 * width), (4 * width, width)
    params = [[jax.ShapeDtypeStruct(shape, "float32") for shape in pair]] * layers
    size = sum(x.size for x in jax.tree.leaves(params))

    def loss_fn(params, x):
        for up, down in params:
            x += jax.nn.gelu(x @ up) @ down
        return jnp.mean(x**2)

    def placed(tree, *spec):
        sharding = NamedSharding(mesh, P(*spec))
        return jax.tree.map(lambda x: x.update(sharding=sharding), tree)

    def count(exchange, is_chain):
        def step(state, x):
            params, moments, kept = state
            if is_chain:
                grads, kept = exchange.update(jax.grad(loss_fn)(params, x), kept)
            else:
                take = bagua_jax.grad(loss_fn, workers, exchange=exchange, state=kept)
                grads, kept = take(params, x)
            updates, moments = tx.update(grads, moments, params)
            return optax.apply_updates(params, updates), moments, kept

        if is_chain:
            kept = placed(jax.eval_shape(exchange.init, params))
            specs = {"in_specs": (P(), P("data")), "out_specs": P()}
            step = jax.shard_map(step, mesh=mesh, check_vma=False, **specs)
        else:
            make = functools.partial(bagua_jax.exchange_state, exchange, workers)
            kept = placed(jax.eval_shape(make, params), "data")
        state = placed(params), placed(jax.eval_shape(tx.init, params)), kept
        x = placed(jax.ShapeDtypeStruct((8, 128, width), "float32"), "data")
        traced = jax.jit(step, donate_argnums=0).trace(state, x)
        lowered = traced.lower(lowering_platforms=("cuda",))
        compiled = planning.compile_lowered(lowered, planning.Cluster.parse("8:h100"))
        return _kernels.traffic(_kernels.kernels(compiled.hlo)) / size

    feedback = bytegrad(axis_name="data", error_feedback="both")
    exchanges = _overhead.ALGORITHMS | {'bytegrad(error_feedback="both")': feedback}
    with jax.sharding.use_abstract_mesh(mesh), warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*all_gather sends more")
        return [
            {"exchange": name, "exchange=": count(x, False), "chain": count(x, True)}
            for name, x in track(exchanges.items(), "compiling")
        ]


def language_loss(model: _gpt.GPT, run=_gpt.recomputed):
    def loss_fn(params, tokens):
        logits = model.logits(params, tokens[:, :-1], run)
        losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])
        return losses.mean()

    return loss_fn


def h100(model: _gpt.GPT = _gpt.GPT_1B, length: int = 2048) -> list[dict]:
    """Compile a step of FSDP with bfloat16 products for eight H100."""
    workers = bagua_jax.Workers.abstract(8, "data")
    on = functools.partial(NamedSharding, workers.mesh)
    shapes = jax.eval_shape(model.init, jax.random.key(0))
    specs = fsdp_specs(shapes, 8)
    size = sum(x.size for x in jax.tree.leaves(shapes))
    tokens = jax.ShapeDtypeStruct((8, length + 1), jnp.int32, sharding=on(P("data")))

    def run(layer, stacked, x):
        """Keep activations sharded over their rows, as trainers do."""
        rows = lambda x: jax.lax.with_sharding_constraint(x, P("data"))  # noqa: E731
        return _gpt.recomputed(lambda p, x: rows(layer(p, x)), stacked, rows(x))

    loss_fn, found = language_loss(model, run), {}
    options = {"exchange": CODEC, "shardings": specs}
    takes = {
        "plain": jax.value_and_grad(loss_fn),
        "8-bit gradients": bagua_jax.value_and_grad(loss_fn, workers, **options),
        "8-bit weights and gradients": bagua_jax.value_and_grad(
            loss_fn, workers, gather_weights=CODEC, **options
        ),
    }
    for name, take in track(takes.items(), "compiling"):
        step, init = make_step(take, optax.adam(1e-3))
        state = jax.eval_shape(init, shapes)
        placed = jax.tree.map(on, fsdp_specs(state, 8))
        state = jax.tree.map(lambda x, s: x.update(sharding=s), state, placed)
        with jax.sharding.use_abstract_mesh(workers.mesh):
            jitted = jax.jit(step, out_shardings=(placed, None), donate_argnums=0)
            traced = jitted.trace(state, (tokens,))
        compiled = planning.compile_lowered(
            traced.lower(lowering_platforms=("cuda",)),
            planning.Cluster.parse("8:h100"),
            constants=planning.Constants(49.0, 8.0),
        )
        memory = compiled.memory
        found[name] = (
            bagua_jax.wire.count(compiled.hlo).bytes_per_worker,
            memory.temp_size_in_bytes + memory.argument_size_in_bytes,
        )
    return [
        {
            "step": name,
            "bytes per parameter": sent / size,
            "bytes": sent / found["plain"][0],
            "memory": memory / found["plain"][1],
        }
        for name, (sent, memory) in found.items()
    ]


def loss(steps: int = 400, seeds: int = 3) -> list[dict]:
    """Train a small GPT on the King James Bible as bytes, with 4 simulated workers."""
    model, workers = _gpt.GPT(128, 64, 4, 3), bagua_jax.Workers.simulate(4, "data")
    book = " ".join(chapter.text for chapter in text.chapters()).encode()
    windows = np.frombuffer(book, np.uint8)[: len(book) // 33 * 33].reshape(-1, 33)
    windows = np.random.default_rng(0).permutation(windows).astype(np.int32)
    held_out, windows = windows[:1024], windows[1024:]
    loss_fn = language_loss(model, _gpt.scanned)
    evaluate = jax.jit(loss_fn)
    specs = fsdp_specs(jax.eval_shape(model.init, jax.random.key(0)), 4)
    four = blockwise(4, 128)
    settings = {
        "exact": (None, identity()),
        "8-bit weights, 8-bit gradients": (CODEC, CODEC),
        "8-bit weights, 4-bit gradients": (CODEC, four),
        "4-bit weights, 4-bit gradients": (four, four),
    }
    rate = optax.warmup_cosine_decay_schedule(0, 5e-3, steps // 10, steps)
    found = {}
    for name, (weights, gradients) in settings.items():
        take = bagua_jax.value_and_grad(
            loss_fn,
            workers,
            exchange=gradients,
            gather_weights=weights,
            shardings=specs,
        )
        step, init = make_step(take, optax.adamw(rate))
        step, found[name] = jax.jit(step), []
        for seed in track(range(seeds), name):
            state, rng = (
                init(model.init(jax.random.key(seed))),
                np.random.default_rng(seed),
            )
            for _ in range(steps):
                state, _ = step(state, (windows[rng.integers(0, len(windows), 16)],))
            found[name].append(float(evaluate(state[0], held_out)))
    differences = {k: np.subtract(own, found["exact"]) for k, own in found.items()}
    return [
        {
            "setting": name,
            "held-out loss": np.mean(own),
            "above exact": np.mean(differences[name]),
            "standard error": np.std(differences[name], ddof=1) / seeds**0.5,
        }
        for name, own in found.items()
    ]


def main() -> None:
    parts = {part.__name__: part for part in (overhead, costs, traffic, h100, loss)}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("part", choices=parts, nargs="?", default="costs")
    add("--decoder", nargs=2, type=int, metavar=("LAYERS", "WIDTH"), help="another one")
    add("--only", nargs="+", choices=_overhead.CASES, metavar="EXCHANGE")
    options = {k: x for k, x in vars(parser.parse_args()).items() if x is not None}
    part = options.pop("part")
    if options and part != "overhead":
        parser.error("--decoder and --only belong to the part overhead.")
    if options.get("decoder", [0, 0])[1] % _overhead.HEAD:
        parser.error(f"the width must be a multiple of {_overhead.HEAD}.")
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 4)
    jax.config.update("jax_enable_compilation_cache", False)
    rows = [
        {k: x if isinstance(x, str) else round(float(x), 4) for k, x in row.items()}
        for row in parts[part](**options)
    ]
    print("|", " | ".join(rows[0]), "|\n" + "|---" * len(rows[0]) + "|")
    for row in rows:
        cells = (x if isinstance(x, str) else f"{x:.3f}" for x in row.values())
        print("|", " | ".join(cells), "|")
    if options:
        return
    stored = json.loads(RESULTS.read_text("utf-8")) if RESULTS.exists() else {}
    stored[part] = {"machine": processor(), "jax": jax.__version__, "rows": rows}
    RESULTS.write_text(json.dumps(stored, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    main()
