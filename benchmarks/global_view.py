"""Cost of `bagua_jax.value_and_grad` and `spread`, against the plain program.

    python -m benchmarks.global_view

It trains a decoder with scanned layers and a convolutional network on four CPU devices,
with an exact all-reduce. All columns but the bytes are ratios to the plain program in
one process.
"""

import functools
import statistics
import time

import jax
import jax.numpy as jnp
import optax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax.algorithms import gradient_allreduce
from benchmarks.models import convolutions, decoder


def measure(make, steps: int = 9) -> None:
    """Compile both programs, run them alternately, and print a row."""
    mesh = jax.make_mesh((4,), ("data",), (AxisType.Auto,))
    workers = bagua_jax.Workers.on(mesh, "data")
    start, loss_fn, batch = make()
    batch = jax.device_put(batch, NamedSharding(mesh, P("data")))
    exact = optax.chain(gradient_allreduce(axis_name="data"), optax.adam(1e-3))
    programs = []
    for take, tx in (
        (jax.value_and_grad(loss_fn), optax.adam(1e-3)),
        (bagua_jax.value_and_grad(loss_fn, workers), bagua_jax.spread(exact, workers)),
    ):

        @functools.partial(jax.jit, donate_argnums=0)
        def step(state, batch, take=take, tx=tx):
            params, opt_state = state
            loss, grads = take(params, *batch)
            updates, opt_state = tx.update(grads, opt_state, params)
            return (optax.apply_updates(params, updates), opt_state), loss

        params = jax.device_put(jax.tree.map(jnp.copy, start), NamedSharding(mesh, P()))
        state = params, tx.init(params)
        begin = time.process_time()
        compiled = step.lower(state, batch).compile()
        compiling = time.process_time() - begin
        analysis = compiled.memory_analysis()
        memory = analysis.temp_size_in_bytes if analysis else 0
        sent = bagua_jax.wire.count(compiled).bytes_per_worker
        programs.append((compiled, [state], [], (compiling, memory, sent)))
    for _ in range(steps):
        for compiled, state, times, _ in programs:
            begin = time.process_time()
            state[0], loss = compiled(state[0], batch)
            jax.block_until_ready((state[0], loss))
            times.append(time.process_time() - begin)
    (plain, plain_facts), (ours, facts) = (
        (statistics.median(times[1:]), facts) for _, _, times, facts in programs
    )
    ratios = [ours / plain, facts[1] / plain_facts[1], facts[0] / plain_facts[0]]
    cells = [make.__name__, *(f"{x:.2f}" for x in ratios)]
    print("|", " | ".join([*cells, f"{plain_facts[2]:,.0f}", f"{facts[2]:,.0f}"]), "|")


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 4)
    jax.config.update("jax_enable_compilation_cache", False)
    print(
        "| model | CPU time | temporary memory | compile time | bytes, plain | bytes |"
    )
    print("|---|---|---|---|---|---|")
    for model in (decoder, convolutions):
        measure(model)
