"""The two processes of ``python -m benchmarks.exchange overhead``.

Each has one core, and they talk over the loopback. A decoder with random weights takes
steps of AdamW on 128 tokens per process. Each case takes turns with the step alone.
"""

import functools
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import algorithms, compressors, processes
from bagua_jax._internal.system import machine

TOKENS = 128
HEAD = 64
TURNS = 9
OPTIMIZER = optax.adamw(5e-5)
BLOCKS = compressors.blockwise(8, 128)
HALF = compressors.cast("bfloat16")
ALGORITHMS = {
    "exact mean": algorithms.gradient_allreduce(axis_name="data"),
    "bytegrad(block=None)": algorithms.bytegrad(axis_name="data", block=None),
    "bytegrad": algorithms.bytegrad(axis_name="data"),
    "powersgd": algorithms.powersgd(axis_name="data", rank=4),
    "bfloat16": algorithms.compressed_mean(
        HALF, axis_name="data", plan="all_gather", error_feedback="none"
    ),
}

Step = Callable[[Any, jax.Array], Any]
Case = Callable[[Mesh, Any], tuple[Step, Any]]
"""``(mesh, params) -> (step, state)``"""


class Decoder(NamedTuple):
    """The shape of a decoder whose output shares the embedding."""

    layers: int
    width: int
    is_scanned: bool = False
    words: int = 50257

    def __str__(self) -> str:
        return f"{self.layers} x {self.width}" + ", scanned" * self.is_scanned

    def init(self) -> dict[str, Any]:
        rng = np.random.default_rng(0)
        width = self.width

        def draw(*shape):
            return rng.standard_normal(shape, np.float32) / 50

        def layer(*stack):
            factors = {"attend": (1, 3), "join": (1, 1), "up": (1, 4), "down": (4, 1)}
            return {
                name: (draw(*stack, a * width, b * width), draw(*stack, b * width))
                for name, (a, b) in factors.items()
            }

        count = self.layers
        layers = layer(count) if self.is_scanned else [layer() for _ in range(count)]
        words = draw(self.words, width)
        return {"layers": layers, "places": draw(1024, width), "words": words}


def _layer(h: jax.Array, weights: dict[str, Any]) -> tuple[jax.Array, None]:
    def linear(name, x):
        kernel, bias = weights[name]
        return x @ kernel + bias[None, None]

    heads = linear("attend", jax.nn.standardize(h)).reshape(*h.shape[:2], -1, HEAD)
    seen = jax.nn.dot_product_attention(*jnp.split(heads, 3, 2), is_causal=True)
    h += linear("join", seen.reshape(h.shape))
    return h + linear("down", jax.nn.gelu(linear("up", jax.nn.standardize(h)))), None


def loss(params: dict[str, Any], tokens: jax.Array) -> jax.Array:
    h = params["words"][tokens[:, :-1]] + params["places"][None, :TOKENS]
    if isinstance(params["layers"], list):
        for weights in params["layers"]:
            h, _ = _layer(h, weights)
    else:
        h, _ = lax.scan(_layer, h, params["layers"])
    logits = jax.nn.standardize(h) @ params["words"].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


# --- the cases ---


def _place(mesh: Mesh, x: np.ndarray, spec: P) -> jax.Array:
    sharding = NamedSharding(mesh, spec)
    return jax.make_array_from_callback(x.shape, sharding, lambda at: x[at].copy())


def _training(
    gradients: Callable[[Any, Any, jax.Array], tuple[Any, Any]],
    mesh: Mesh,
    params: Any,
    spec_of: Callable[[Any], P] = lambda _: P(),
) -> tuple[Step, Any]:
    """Return a step, and the parameters with their moments."""

    def step(state, tokens):
        params, moments, kept = state
        grads, kept = gradients(params, kept, tokens)
        updates, moments = OPTIMIZER.update(grads, moments, params)
        return optax.apply_updates(params, updates), moments, kept

    params = jax.tree.map(lambda x: _place(mesh, x, spec_of(x)), params)
    like = jax.eval_shape(OPTIMIZER.init, params)
    shardings = jax.tree.map(lambda x: NamedSharding(mesh, spec_of(x)), like)
    return step, (params, jax.jit(OPTIMIZER.init, out_shardings=shardings)(params))


def in_a_chain(exchange: optax.GradientTransformation) -> Case:
    """Call a transform inside ``shard_map``."""

    def gradients(params, kept, tokens):
        return exchange.update(jax.grad(loss)(params, tokens), kept)

    def make(mesh, params):
        step, state = _training(gradients, mesh, params)
        kept = jax.jit(exchange.init, out_shardings=NamedSharding(mesh, P()))(state[0])
        specs: Any = {"in_specs": (P(), P("data")), "out_specs": P()}
        return jax.shard_map(step, mesh=mesh, check_vma=False, **specs), (*state, kept)

    return make


def with_exchange(exchange: Any, is_fsdp: bool = False) -> Case:
    """Pass ``exchange=``. FSDP shards the last axis of all matrices."""

    def spec_of(x):
        is_sharded = is_fsdp and x.ndim > 1
        return P(*[None] * (x.ndim - 1), "data") if is_sharded else P()

    def make(mesh, params):
        workers = bagua_jax.Workers.on(mesh, "data")
        options = {"exchange": exchange}
        if is_fsdp:
            specs = jax.tree.map(spec_of, params)
            options |= {"gather_weights": exchange, "shardings": specs}

        def gradients(params, kept, tokens):
            take = bagua_jax.value_and_grad(loss, workers, state=kept, **options)
            return take(params, tokens)[1:]

        step, state = _training(gradients, mesh, params, spec_of)
        return step, (*state, bagua_jax.exchange_state(exchange, workers, state[0]))

    return make


def _bfloat16_by_hand(gradient: jax.Array, _: Any) -> jax.Array:
    """Swap each array between two workers, as a sum of bits; guard against nothing."""
    own = lax.bitcast_convert_type(gradient.astype(jnp.bfloat16), jnp.uint16)
    other = lax.psum(own, "data") - own
    a, b = (lax.bitcast_convert_type(x, jnp.bfloat16) for x in (own, other))
    return (a.astype(jnp.float32) + b.astype(jnp.float32)) / 2


def _by_hand(mean: Callable[[jax.Array, Any], jax.Array]) -> Case:
    return in_a_chain(optax.stateless_with_tree_map(mean))


CASES: dict[str, dict[str, Case]] = {
    name: {"exchange=": with_exchange(algorithm), "chain": in_a_chain(algorithm)}
    for name, algorithm in ALGORITHMS.items()
}
CASES["exact mean"]["by hand"] = _by_hand(lambda x, _: lax.pmean(x, "data"))
CASES["bfloat16"]["by hand"] = _by_hand(_bfloat16_by_hand)
CASES |= {
    "cast(bfloat16)": {"exchange=": with_exchange(HALF)},
    "blockwise(8, 128)": {"exchange=": with_exchange(BLOCKS)},
    "FSDP with 8 bits": {"exchange=": with_exchange(BLOCKS, is_fsdp=True)},
}
WAYS = ("exchange=", "chain", "by hand")


# --- the timing ---


def _timer(case: Case, mesh: Mesh, params: Any) -> Callable[[], float]:
    """Compile and warm up a case; return a function that times one step."""
    step, state = case(mesh, params)
    same = jax.tree.map(lambda x: x.sharding, state)
    step = jax.jit(step, donate_argnums=0, out_shardings=same)
    rng = np.random.default_rng(0)
    tokens = rng.integers(len(params["words"]), size=(2, TOKENS + 1), dtype=np.int32)
    batch = _place(mesh, tokens, P("data"))

    def seconds():
        nonlocal state
        start = time.perf_counter()
        state = jax.block_until_ready(step(state, batch))
        return time.perf_counter() - start

    for _ in range(2):
        seconds()
    return seconds


def _rows(decoder: Decoder, names: Iterable[str], mesh: Mesh) -> Iterable[dict]:
    params = decoder.init()
    alone = _timer(in_a_chain(optax.identity()), mesh, params)
    for name in names:
        row: dict[str, Any] = {"decoder": str(decoder), "exchange": name}
        row |= dict.fromkeys(WAYS, "")
        bases = []
        for way, case in CASES[name].items():
            own = _timer(case, mesh, params)
            turns = [(alone(), own()) for _ in range(TURNS)]
            base, total = map(statistics.median, zip(*turns, strict=True))
            row[way] = f"{total / base - 1:.0%}"
            bases.append(base)
            del own
        yield row | {"alone, s": statistics.median(bases)}


def _work(address: str, index: int, plan: dict[str, Any], out: Path) -> None:
    if hasattr(os, "sched_setaffinity"):
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[index % len(cores)]})
    machine.keep_freed_memory()
    jax.config.update("jax_cpu_enable_async_dispatch", False)
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    processes.initialize(coordinator_address=address, num_processes=2, process_id=index)
    devices = [jax.local_devices(process)[0] for process in range(2)]
    mesh = Mesh(np.array(devices), ("data",))
    rows = []
    for shape in plan["decoders"]:
        for row in _rows(Decoder(*shape), plan["names"], mesh):
            rows.append(row)
            if not index:
                cells = (f"{way} {row[way]}" for way in WAYS if row[way])
                print(row["decoder"], row["exchange"], *cells, sep="; ", flush=True)
    if not index:
        out.write_text(json.dumps(rows), "utf-8")


def measure(decoders: Iterable[Decoder], names: Iterable[str]) -> list[dict]:
    """Return for each decoder and exchange what it adds to the step alone."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
    plan = json.dumps({"decoders": list(decoders), "names": list(names)})
    settings = {"NPROC": "1", "JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    start = functools.partial(subprocess.Popen, env=os.environ | settings)
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "rows.json")
        command = [sys.executable, "-m", __name__, address]
        pair = [start([*command, index, plan, str(out)]) for index in "01"]
        try:
            if any(process.wait() for process in pair):
                sys.exit("overhead: a process failed; its error is above.")
        finally:
            for process in pair:
                process.kill()
        return json.loads(out.read_text("utf-8"))


if __name__ == "__main__":
    address, index, plan, out = sys.argv[1:]
    _work(address, int(index), json.loads(plan), Path(out))
