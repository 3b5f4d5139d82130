"""Cost of a simulated step, against one plain step on the same batch.

``python -m benchmarks.simulation`` trains three models with Adam on 2, 8 and 64
simulated workers. Each cell is a CPU time divided by that of the plain step. The
programs run alternately, and the cell shows the median of the ratios. Four columns use
JAX alone:

- ``vmap + pmean``: the exact mean as one writes it by hand;
- ``loop``: the exact mean by a compiled loop over workers;
- ``8 bits``: the least that ``bytegrad`` must do, by hand: round each worker's gradient
  to 256 levels of its range, and average;
- ``no exchange``: a model and an optimizer for each worker, by ``vmap`` or by a loop,
  whichever is faster: the baseline of gossip and local steps.

Writes benchmarks/results/simulation.json.
"""

import argparse
import datetime
import functools
import json
import statistics
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import optax

import bagua_jax
from bagua_jax import algorithms
from bagua_jax._internal.system.machine import keep_freed_memory, processor
from benchmarks import models

RESULT = Path(__file__).parent / "results" / "simulation.json"
PATIENCE_S = 2  # stop repeating a program after this many seconds in total
AXIS, ADAM = "workers", optax.adam(1e-3)
MODELS = {  # name: (model, samples per worker)
    "perceptron": (models.perceptron, 128),
    "CNN": (models.convolutions, 16),
    "transformer": (functools.partial(models.decoder, layers=2, width=64, words=96), 4),
}
CHAINS = {
    "gradient_allreduce": (algorithms.gradient_allreduce(axis_name=AXIS), ADAM),
    "bytegrad": (algorithms.bytegrad(axis_name=AXIS, block=None), ADAM),
    "decentralized": (ADAM, algorithms.decentralized(axis_name=AXIS)),
    "diloco": (ADAM, algorithms.diloco(axis_name=AXIS, local_steps=30)),
}


def train_step(gradient, tx):
    def step(state, batch):
        params, opt_state = state
        updates, opt_state = tx.update(gradient(params, *batch), opt_state, params)
        return (optax.apply_updates(params, updates), opt_state), ()

    return step


def programs(params, loss_fn, whole, n: int):
    """Yield the name, compiled step, first state and batch of each program."""
    parts = jax.tree.map(lambda x: x.reshape(n, -1, *x.shape[1:]), whole)
    gradient, jit = jax.grad(loss_fn), functools.partial(jax.jit, donate_argnums=0)
    plain, state = train_step(gradient, ADAM), (params, ADAM.init(params))
    yield "plain", jit(plain), state, whole

    def own_gradient(*args):
        return bagua_jax.value_and_grad(loss_fn, AXIS)(*args)[1]

    for name, chain in CHAINS.items():
        tx = optax.chain(*chain)
        loop = bagua_jax.Workers.simulate(n).loop(
            lambda params, tx=tx: (params, tx.init(params)),
            train_step(own_gradient, tx),
            init_args=(params,),
            inputs=(parts,),
        )
        yield name, loop.step, loop.init(params), parts

    def by_vmap(params, *batch):
        mean = lambda *batch: jax.lax.pmean(gradient(params, *batch), AXIS)  # noqa: E731
        return jax.vmap(mean, out_axes=None, axis_name=AXIS)(*batch)

    def by_loop(params, *batch):
        def add(mean, batch):
            return optax.tree.add_scale(mean, 1 / n, gradient(params, *batch)), None

        return jax.lax.scan(add, optax.tree.zeros_like(params), batch)[0]

    def by_codes(params, *batch):
        def mean(x):
            rows = x.reshape(n, -1)
            low, high = rows.min(1, keepdims=True), rows.max(1, keepdims=True)
            step = (high - low) / 255 + 1e-30
            rounded = low + step * jnp.round((rows - low) / step)
            return (jnp.full(n, 1 / n) @ rounded).reshape(x.shape[1:])

        return jax.tree.map(mean, jax.vmap(lambda *own: gradient(params, *own))(*batch))

    def in_turns(*args):
        return jax.lax.map(lambda own: plain(*own), args)

    yield "vmap + pmean", jit(train_step(by_vmap, ADAM)), state, parts
    yield "loop", jit(train_step(by_loop, ADAM)), state, parts
    yield "8 bits", jit(train_step(by_codes, ADAM)), state, parts
    each = jax.tree.map(lambda x: jnp.broadcast_to(x, (n, *x.shape)), state)
    yield "no exchange, vmap", jit(jax.vmap(plain)), each, parts
    yield "no exchange, loop", jit(in_turns), each, parts


def measure(model: str, n: int, repeats: int) -> dict:
    """Time all programs of one model and number of workers."""
    make, samples = MODELS[model]
    params, loss_fn, whole = make(n * samples)
    steps, states, times = {}, {}, {}
    for name, step, state, batch in programs(params, loss_fn, jax.device_put(whole), n):
        steps[name], times[name] = (step, batch), []
        states[name] = step(jax.tree.map(jnp.copy, state), batch)[0]
    jax.block_until_ready(states)
    count = max(1, 24 // n)
    for _ in range(repeats):
        for name, (step, batch) in steps.items():
            if sum(times[name]) * count > PATIENCE_S:
                continue
            start = time.process_time()
            for _ in range(count):
                states[name] = jax.block_until_ready(step(states[name], batch)[0])
            times[name].append((time.process_time() - start) / count)
    plain = times.pop("plain")
    ratios = {
        name: round(statistics.median(map(float.__truediv__, own, plain)), 2)
        for name, own in times.items()
    }
    plain_ms = round(1e3 * statistics.median(plain), 1)
    return {"model": model, "workers": n, "plain ms": plain_ms} | ratios


def table(rows: list[dict]) -> str:
    """Return the rows as a table in Markdown."""
    ratios = [*CHAINS, "vmap + pmean", "loop", "8 bits"]
    lines = [["model", "workers", "plain ms", *ratios, "no exchange"]]
    lines.append(["---"] + ["---:"] * (len(lines[0]) - 1))
    for row in rows:
        least = min(row["no exchange, vmap"], row["no exchange, loop"])
        cells = [f"{x:.2f}" for x in (*map(row.get, ratios), least)]
        lines.append([row["model"], row["workers"], row["plain ms"], *cells])
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--workers", type=int, nargs="+", default=[2, 8, 64])
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument(
        "--show", action="store_true", help="only show the saved results"
    )
    arguments = parser.parse_args()
    if not arguments.show:
        keep_freed_memory()
        rows = []
        for model in arguments.models:
            for n in arguments.workers:
                rows.append(measure(model, n, arguments.repeats))
                print(f"{model}, {n} workers: measured", flush=True)
        today = str(datetime.date.today())
        facts = {"machine": processor(), "jax": jax.__version__, "date": today}
        RESULT.write_text(json.dumps(facts | {"rows": rows}, indent=1) + "\n")
    print(table(json.loads(RESULT.read_text())["rows"]))


if __name__ == "__main__":
    main()
