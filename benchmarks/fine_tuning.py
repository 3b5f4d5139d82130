"""Fine-tune distilgpt2 with BAGUA's six and 1-bit Adam, past the end of their warm-up.

    python -m benchmarks.fine_tuning [ALGORITHM ...]

Two simulated workers read 32 tokens each per step. The first 99 steps are exact Adam,
as in the default warm-up of 100 steps, so they run once. Each algorithm continues with
those moments until step 150. It needs tokenizers.
"""

import argparse
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.progress import track

import bagua_jax
from bagua_jax import algorithms, testing
from bagua_jax.compressors import minmax_uint8
from benchmarks.network.gpt2 import ours, problem
from benchmarks.network.versus_ddp import ROOT

RATE = 5e-5
TOKENS = 32
COMMON_STEPS = 99
EVALUATED = (101, 150)
OPTIONS = {
    "gradient_allreduce": {},
    "one_bit_adam": {"learning_rate": RATE},
    "qadam": {"learning_rate": RATE, "compressor": minmax_uint8()},
    "bytegrad": {"block": None},
    "decentralized": {},
    "low_precision_decentralized": {},
    "async_model_average": {"local_steps": 8, "staleness": 4},
}
WORKERS = bagua_jax.Workers.simulate(problem.WORKERS)


def common_start(data: problem.Problem) -> tuple:
    """Return the weights and Adam's state after the common steps."""
    adam = optax.adam(RATE)

    @functools.partial(jax.jit, donate_argnums=(0, 1))
    def step(params, state, tokens):
        grads = jax.grad(ours.loss, 1)(data.config, params, tokens)
        updates, state = adam.update(grads, state)
        return optax.apply_updates(params, updates), state

    params = jax.tree.map(jnp.array, data.weights())
    state = adam.init(params)
    for t in track(range(COMMON_STEPS), "common start", transient=True):
        tokens = data.batch(t)[:, 0, : TOKENS + 1]
        params, state = jax.block_until_ready(step(params, state, tokens))
    return params, optax.tree.get(state, "ScaleByAdamState")


def losses(name: str, data: problem.Problem, start: tuple) -> list[float]:
    """Return the mean model's loss on 1,024 held-out tokens at the evaluated steps."""
    entry = algorithms.REGISTRY[name]
    case = testing.Case(entry.factory, entry.placement, OPTIONS[name])
    tx = case.chain(inner=optax.adam(RATE))
    loss = jax.jit(functools.partial(ours.loss, data.config))

    def init(params, moments):
        return params, optax.tree.set(tx.init(params), **moments._asdict())

    def step(carry, tokens):
        params, state = carry
        grads = jax.grad(loss)(bagua_jax.worker_local(params, "workers"), tokens)
        updates, state = tx.update(grads, state, params)
        return (optax.apply_updates(params, updates), state), ()

    def batch(t):
        return data.batch(t)[..., : TOKENS + 1]

    held_out = np.stack(data.held_out[:4])[..., :-1].reshape(-1, TOKENS)
    loop = WORKERS.loop(init, step, init_args=start, inputs=(batch(0),))
    carry = loop.init(*start)
    results = []
    for t in track(range(COMMON_STEPS, EVALUATED[-1]), name, transient=True):
        carry, _ = jax.block_until_ready(loop.step(carry, batch(t)))
        if t + 1 in EVALUATED:
            model = carry[0]
            if case.own_params:
                model = {k: np.mean(np.asarray(x), 0) for k, x in model.items()}
            results.append(float(loss(model, held_out)))
    return results


def main() -> None:
    """Print the table of benchmarks/README.md."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("algorithms", nargs="*", default=[*OPTIONS])
    names = parser.parse_args().algorithms
    if unknown := set(names) - set(OPTIONS):
        parser.error(f"algorithms must be among {', '.join(OPTIONS)}, got {unknown}")
    problem.provide(problem.Settings(), ROOT)
    data = problem.Problem()
    start = common_start(data)
    print("| algorithm | loss at step 101 | at step 150 |\n|---|--:|--:|")
    for name in names:
        cells = " | ".join(f"{x:.3f}" for x in losses(name, data, start))
        print(f"| `{name}` | {cells} |", flush=True)


if __name__ == "__main__":
    main()
