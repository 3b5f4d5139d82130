"""The cost of ``local_training``, against the plain step on one worker's batch.

``python -m benchmarks.local_training`` trains a transformer of distilgpt2's size with
AdamW and DiLoCo on two workers, and writes benchmarks/results/local_training.json. It
needs 12 GB of memory. In the plain program the devices of each worker run the unchanged
step on the same rows, so both programs compute equally much. With ``--h100`` it instead
counts memory and its traffic in programs for H100s; that needs ``bagua-jax[plan-gpu]``.
``--calls`` instead prints the host's time for a call of each wrapper on JAX's default
mesh, with as many arrays as GPT-2 has.
"""

import argparse
import itertools
import json
import math
import re
import statistics
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, local_training, planning, wire
from bagua_jax._internal.text.columns import columns
from bagua_jax.planning._kernels import kernels, traffic
from bagua_jax.planning.compiling import _optimized_hlo, compile_lowered
from bagua_jax.training._local.background.counting import Counters
from bagua_jax.training._local.background.graph import DEVICE
from bagua_jax.training._local.repeating import FlatState

RESULT = Path(__file__).parent / "results" / "local_training.json"
GOALS = {"bytes between exchanges": 0, "time": 1.05, "memory": 1.1, "compile time": 1.6}
WIDTH, LAYERS, WORDS, ROWS, LENGTH = 768, 6, 50_258, 2, 64  # rows of one worker
TX = optax.adamw(1e-4)
H100S = planning.Cluster.parse("1x8:h100")
STACK = jax.ShapeDtypeStruct((9, 2048, 8192), jnp.float32)  # the model for H100s
CASES = {  # devices of a worker, and arguments
    "2 x 1": (1, {}),
    "2 x 1, background": (1, {"background": True}),
    "2 x 1, undo": (1, {"not_finite": "undo"}),
    "2 x 2": (2, {}),
}


def make_params():
    rng = np.random.default_rng(0)
    shapes = {"qkv": (1, 3), "out": (1, 1), "up": (1, 4), "down": (4, 1)}

    def matrix(rows, columns):
        return np.float32(rng.normal(size=(rows, columns)) / math.sqrt(rows))

    layers = [
        {name: matrix(a * WIDTH, b * WIDTH) for name, (a, b) in shapes.items()}
        for _ in range(LAYERS)
    ]
    return {"embed": matrix(WORDS, WIDTH), "layers": layers}


def loss_fn(params, tokens):
    h = params["embed"][tokens]
    for layer in params["layers"]:
        qkv = (jax.nn.standardize(h) @ layer["qkv"]).reshape(*tokens.shape, -1, 64)
        mixed = jax.nn.dot_product_attention(*jnp.split(qkv, 3, 2), is_causal=True)
        h += mixed.reshape(h.shape) @ layer["out"]
        h += jax.nn.gelu(jax.nn.standardize(h) @ layer["up"]) @ layer["down"]
    logits = h[:, :-1] @ params["embed"].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


def make_step(gradient=None, tx=TX):
    """Return a new function, so that no trace is shared between the programs."""

    def train_step(state, batch):
        loss, grads = (gradient or jax.value_and_grad(loss_fn))(state[0], batch)
        updates, opt_state = tx.update(grads, state[1], state[0])
        return (optax.apply_updates(state[0], updates), opt_state), loss

    return train_step


def cpu_seconds(work):
    start = time.process_time()
    result = jax.block_until_ready(work())
    return time.process_time() - start, result


def measure(shards: int, options: dict, steps: int) -> dict[str, float]:
    """Compare the programs for two workers of so many devices each."""
    workers = Workers.devices(2, "data", shards={"fsdp": shards})

    def put(tree, *spec):
        return jax.device_put(tree, NamedSharding(workers.mesh, P(*spec)))

    def start():
        params = put(make_params(), "fsdp")
        opt_state = jax.tree.map(lambda x: x if x.ndim else put(x), TX.init(params))
        return params, opt_state

    tokens = np.random.default_rng(1).integers(WORDS, size=(2 * ROWS, LENGTH))
    own, whole = put(tokens[:ROWS], "fsdp"), put(tokens, ("data", "fsdp"))
    state = start()
    like = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), state
    )
    kept = jax.tree.map(lambda x: x.sharding, state), None
    plain = jax.jit(make_step(), donate_argnums=0, out_shardings=kept)
    diloco = algorithms.diloco(axis_name="data", local_steps=10 * steps)
    step = local_training(
        make_step(), diloco, workers, params=lambda s: s[0], **options
    )
    jax.clear_caches()
    plain_seconds, plain = cpu_seconds(lambda: plain.lower(state, own).compile())
    jax.clear_caches()
    init_seconds, local = cpu_seconds(lambda: step.init(like, whole))

    def compile_quiet_step():
        program, _, (arrays, inputs) = step._prepare(FlatState(local), (whole,), {})
        is_apart = step._runner is not None
        jitted = program.alone if is_apart else program.jitted
        with jax.set_mesh(workers.mesh):
            arrays = arrays._replace(exchange=[]) if is_apart else arrays
            return jitted.lower(arrays, inputs).compile()

    seconds, compiled = cpu_seconds(compile_quiet_step)
    local, ratios = step.init(start(), whole), []
    for _ in range(1 + steps):
        before, (state, _) = cpu_seconds(lambda s=state: plain(s, own))
        after, (local, _) = cpu_seconds(lambda s=local: step(s, whole))
        ratios.append(after / before)
    sent = [
        c for c in wire.count(compiled).collectives if "branch_shares" not in c.path
    ]
    owner = np.repeat(np.arange(2), shards)
    memory = [c.memory_analysis().temp_size_in_bytes for c in (plain, compiled)]
    return {
        "bytes between exchanges": sum(c.bytes_between(owner) for c in sent),
        "time": round(statistics.median(ratios[1:]), 2),
        "memory": round(memory[1] / memory[0], 2),
        "compile time": round((init_seconds + seconds) / plain_seconds, 2),
    }


def on_h100s(algorithm: optax.GradientTransformation, **options):
    """Return a step of AdamW for eight abstract workers, and the step lowered."""

    def gradient(params, batch):
        with jax.named_scope("backward_pass"):  # not counted
            grads = jax.tree.map(
                lambda w: jnp.broadcast_to(batch.mean(), w.shape) * w, params
            )
            return 0.0, jax.lax.optimization_barrier(grads)

    workers, params = Workers.abstract(8, "data"), {"layers": STACK}
    step = local_training(
        make_step(gradient),
        algorithm,
        workers,
        params=lambda s: s[0],
        batch_axes=0,
        **options,
    )
    state, batch = (params, jax.eval_shape(TX.init, params)), np.zeros(8, np.float32)
    return step, step.trace(state, batch).lower(lowering_platforms=("cuda",))


def h100_memory(background: bool) -> tuple[float, float]:
    """Count bytes per parameter on a device, for three fragments of a stacked model.

    Returns:
        Those of its state, and the most that a step's other programs add to them.
    """
    algorithm = algorithms.streaming_diloco(
        axis_name="data", local_steps=6, fragments=3, layers="layers"
    )
    step, lowered = on_h100s(algorithm, background=background)
    held = compile_lowered(lowered, H100S).memory.argument_size_in_bytes
    runner, mesh, added = step._runner, step.workers.mesh, [0]
    for count in range(1, 7 * background):
        now = Counters({x: np.int32(count) for x in runner.step.state if x.is_known})
        plan = runner.plan(now)
        programs = [
            p for p in (*plan.programs, *plan.cuts.values()) if p.place == DEVICE
        ]
        for program in programs:
            sharding = NamedSharding(mesh, P("data"))
            inputs = [
                jax.ShapeDtypeStruct((8, *x.shape), x.dtype, sharding=sharding)
                for x in program.inputs
            ]
            with jax.sharding.use_abstract_mesh(mesh):
                traced = program.jitted.trace(np.float32(0), None, *inputs)
            lowered = traced.lower(lowering_platforms=("cuda",))
            added.append(compile_lowered(lowered, H100S).memory.total - 4 * STACK.size)
    return round(held / STACK.size, 2), round(max(added) / STACK.size, 2)


def h100_traffic(algorithm: optax.GradientTransformation, top: int = 0) -> float:
    """Count bytes per parameter of AdamW and the algorithm between exchanges."""
    hlo = _optimized_hlo(on_h100s(algorithm)[1], H100S)
    found = [k for k in kernels(hlo, "quietest") if "backward_pass" not in k.path]
    for kernel in sorted(found, key=lambda k: -traffic([k]))[:top]:
        print(f"{traffic([kernel]) / STACK.size:6.2f}  {kernel.kind}  {kernel.shape}")
    return round(traffic(found) / STACK.size, 1)


def small_loss(params, x):
    return ((x - sum(jax.tree.leaves(params))) ** 2).mean()


def wrapped_steps(mesh, arrays: int) -> dict[str, tuple]:
    """Return steps ``(state, batch) -> (state, loss)``, with their first states."""
    from flax import nnx

    workers = Workers.on(mesh, "data")
    diloco = algorithms.diloco(axis_name="data", local_steps=30)
    local_sgd = algorithms.local_sgd(axis_name="data", local_steps=30)
    codec = compressors.blockwise(8, 128)
    chain = optax.chain(algorithms.gradient_allreduce(axis_name="data"), TX)
    plain = make_step(jax.value_and_grad(small_loss))
    exchanging = make_step(
        bagua_jax.value_and_grad(small_loss, workers, exchange=codec)
    )
    per_worker = make_step(bagua_jax.value_and_grad(small_loss, "data"), chain)
    parallel = bagua_jax.data_parallel(mesh, axis="data", donate=True)

    def state(tx=TX):
        params = [jnp.ones(8) for _ in range(arrays)]
        return params, tx.init(params)

    def objects():
        model = nnx.List(map(nnx.Param, state()[0]))
        return model, nnx.Optimizer(model, TX, wrt=nnx.Param)

    @nnx.jit(donate_argnums=(0, 1))
    def in_place(model, optimizer, x):
        loss, grads = nnx.value_and_grad(small_loss)(model, x)
        optimizer.update(model, grads)
        return loss

    def local(step, algorithm=diloco, **options):
        return local_training(
            step, algorithm, workers, params=lambda s: s[0], **options
        )

    return {
        "jax.jit": (jax.jit(plain, donate_argnums=0), state()),
        "local_training": (local(plain), state()),
        "local_training, local_sgd": (local(plain, local_sgd), state()),
        "local_training, background": (local(plain, background=True), state()),
        "data_parallel": (parallel(per_worker), state(chain)),
        "exchange=": (jax.jit(exchanging, donate_argnums=0), state()),
        "nnx.jit": (lambda s, x: (s, in_place(*s, x)), objects()),
        "local_training, NNX": (local(in_place), objects()),
    }


def print_calls(pattern: str, arrays: int = 148) -> None:
    """Time the calling thread; the steps take turns, for a round of 30 calls each."""
    mesh = jax.make_mesh((4,), ("data",))
    with jax.set_mesh(mesh):
        batch = jax.device_put(np.zeros((64, 8), np.float32), P("data"))
        steps = wrapped_steps(mesh, arrays)
        times = {name: [] for name in steps if re.search(f"jit|{pattern}", name)}
        for turn, name in itertools.product(range(7), times):
            if turn == 0:
                print(f"compiling {name}", flush=True)
            step, state = steps.pop(name)
            for _ in range(30):
                start = time.thread_time()
                state, loss = step(state, batch)
                times[name].append(1e3 * (time.thread_time() - start))
                loss.block_until_ready()
            steps[name] = step, state
    rows = [["step", "median ms", "ratio", "mean ms", "ratio"]]
    for name in times:
        plain = times["nnx.jit" if "nnx" in name.lower() else "jax.jit"]
        rows.append([name])
        for typical in (statistics.median, statistics.mean):
            own = typical(times[name][60:])  # after two rounds, nothing is compiled
            rows[-1] += [f"{own:.2f}", f"{own / typical(plain[60:]):.2f}"]
    print(columns(rows, "<>>>>"))
    print("The goal is a ratio of 2. Means include one exchange in 30 calls.")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--steps", type=int, default=9, help="timed steps of each program")
    add("--h100", action="store_true", help="count for H100s instead")
    add("--top", type=int, default=0, help="with --h100, list so many kernels")
    add("--calls", nargs="?", const=".", metavar="PATTERN", help="time calls instead")
    given = parser.parse_args()
    if given.h100:
        options = {"axis_name": "data", "local_steps": 30}
        family = {
            "diloco": algorithms.diloco(**options),
            "streaming_diloco": algorithms.streaming_diloco(**options, fragments=3),
            "sparse_loco": algorithms.sparse_loco(**options),
        }
        rows = [[name, str(h100_traffic(tx, given.top))] for name, tx in family.items()]
        print(columns([["algorithm", "bytes per parameter"], *rows], "<>"))
        print("Between exchanges; counted, not run. AdamW needs 28, the goal is 30.")
        rows = [[str(b), *map(str, h100_memory(b))] for b in (False, True)]
        print(columns([["background", "state", "added by a merge"], *rows], "<>>"))
        print("Bytes per parameter on a device. AdamW has 12; a fragment is 1.33.")
        return
    jax.config.update("jax_num_cpu_devices", 4)
    if given.calls:
        print_calls(given.calls)
        return
    jax.config.update("jax_enable_compilation_cache", False)
    results = {}
    for name, case in CASES.items():
        results[name] = measure(*case, given.steps)
        print(f"{len(results)} of {len(CASES)}: {name}, {results[name]}", flush=True)
    rows = [["workers x devices", *GOALS], ["goal, at most", *map(str, GOALS.values())]]
    rows += [[name, *map(str, found.values())] for name, found in results.items()]
    print(columns(rows, "<>>>>"))
    print(
        "Times are ratios of CPU seconds; compile time includes tracing. "
        "Memory is the ratio of temporary memory, as the compiler counts it."
    )
    RESULT.write_text(json.dumps(results, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    main()
