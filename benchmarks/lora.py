"""Fine-tune distilgpt2 with LoRA through an interruption, with each way in.

    python -m benchmarks.lora [WAY ...]

Each run makes its state, and then loads the pretrained weights. optax freezes the base.
Halfway, the process gets a SIGINT during a step, as from Ctrl-C. It saves the state
with orbax, builds a new step, restores the state and continues. Two CPU devices read 32
tokens each per step. It needs tokenizers and orbax.
"""

import argparse
import functools
import os
import signal
import tempfile
import threading
import time
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from rich.console import Console
from rich.progress import track

import bagua_jax
from bagua_jax.algorithms import bytegrad, diloco, gradient_allreduce
from bagua_jax.compressors import blockwise
from benchmarks.network.gpt2 import ours, problem
from benchmarks.network.versus_ddp import ROOT

RANK = 8
RATE = 2e-3
TOKENS = 32
STEPS = 60
LOCAL_STEPS = 10
LABELS = {"base": "off", "lora": "on"}
WAYS = {
    "plain": "plain",
    "chain": "`bytegrad` in a chain",
    "exchange": "`exchange=blockwise(8, 128)`",
    "diloco": f"`local_training` with `diloco(local_steps={LOCAL_STEPS})`",
}

Tree = dict[str, Any]

_progress = functools.partial(track, transient=True, console=Console(stderr=True))


class Result(NamedTuple):
    """The measurements of one run."""

    first_loss: float  # on held-out text, after loading
    last_loss: float
    bytes_sent: float  # per worker and step
    resumed_at: int  # the steps in the checkpoint
    is_base_unchanged: bool


def loss(config: Tree, params: Tree, tokens: jax.Array) -> jax.Array:
    """Return the loss of GPT-2 with adapters for its queries, keys and values."""
    return ours.loss(config, params["base"] | params["lora"], tokens)


def untrained(weights: Tree, seed: int) -> Tree:
    """Return an empty base and new adapters, which do not change the model yet."""
    rng = np.random.default_rng(seed)
    lora = {}
    for name in sorted(k for k in weights if k.endswith("c_attn.weight")):
        rows, columns = weights[name].shape
        layer = name.removesuffix(".weight")
        lora[f"{layer}.a"] = np.float32(rng.normal(0, rows**-0.5, (rows, RANK)))
        lora[f"{layer}.b"] = np.zeros((RANK, columns), np.float32)
    return {"base": jax.tree.map(np.zeros_like, weights), "lora": lora}


def make_step(way: str, config: Tree, mesh: jax.sharding.Mesh) -> tuple[Any, Any]:
    """Return the training step of a way in, and its optimizer."""
    workers = bagua_jax.Workers.on(mesh, "data")
    loss_fn = functools.partial(loss, config)
    tx = optax.partition({"on": optax.adamw(RATE), "off": optax.set_to_zero()}, LABELS)
    take = jax.value_and_grad(loss_fn)
    if way == "exchange":
        codec = blockwise(8, 128)
        take = bagua_jax.value_and_grad(loss_fn, workers, exchange=codec)
    elif way == "chain":
        means: dict[Any, Any] = {
            "on": bytegrad(axis_name="data"),
            "off": gradient_allreduce(axis_name="data"),
        }
        tx = optax.chain(optax.partition(means, LABELS), tx)
        take = bagua_jax.value_and_grad(loss_fn, "data")

    def step(state, tokens):
        _, grads = take(state["params"], tokens)
        updates, opt = tx.update(grads, state["opt"], state["params"])
        params = optax.apply_updates(state["params"], updates)
        return {"params": params, "opt": opt, "steps": state["steps"] + 1}

    if way == "diloco":
        outer = diloco(axis_name="data", local_steps=LOCAL_STEPS)
        local = bagua_jax.local_training(
            step, outer, workers, params=lambda state: state["params"]["lora"]
        )
        return local, tx
    if way == "chain":
        specs = {"in_specs": (P(), P("data")), "out_specs": P()}
        return jax.jit(jax.shard_map(step, mesh=mesh, **specs)), tx
    return jax.jit(step), tx


class Trainer:
    """A step and its state, as a program has them after its start."""

    def __init__(self, way: str, data: problem.Problem, params: Tree) -> None:
        self._data = data
        self._is_local = way == "diloco"
        self._mesh = jax.make_mesh((problem.WORKERS,), ("data",), (AxisType.Auto,))
        self.step, tx = make_step(way, data.config, self._mesh)
        state = {"params": params, "opt": tx.init(params), "steps": np.int32(0)}
        self.state = jax.device_put(state, NamedSharding(self._mesh, P()))
        if self._is_local:
            self.state = self.step.init(self.state, self.batch(0))

    def batch(self, t: int) -> jax.Array:
        """Return the tokens [workers, length] of step t."""
        tokens = self._data.batch(t)[:, 0, : TOKENS + 1]
        return jax.device_put(tokens, NamedSharding(self._mesh, P("data")))

    def load(self, params: Tree) -> None:
        """Put other weights into the state."""
        new = {"params": jax.device_put(params, NamedSharding(self._mesh, P()))}
        if self._is_local:
            self.state = self.step.replace(self.state, lambda state: state | new)
        else:
            self.state |= new

    def model(self) -> Tree:
        """Return the parameters on the host."""
        state = self.step.average(self.state) if self._is_local else self.state
        return jax.device_get(state["params"])

    def steps(self) -> int:
        """Return the number of steps that the state has taken."""
        return int((self.state["each"] if self._is_local else self.state)["steps"])

    def advance(self) -> None:
        """Take a step."""
        self.state = self.step(self.state, self.batch(self.steps()))
        jax.block_until_ready(self.state)


def interrupt(trainer: Trainer) -> None:
    """Take two steps, and send this process a SIGINT in the middle of the second."""
    start = time.perf_counter()
    trainer.advance()
    delay = (time.perf_counter() - start) / 2
    timer = threading.Timer(delay, os.kill, (os.getpid(), signal.SIGINT))
    # A shell starts a background job with this signal ignored.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        timer.start()
        trainer.advance()
        for _ in range(600):  # the step was faster than the timer
            time.sleep(0.1)
    except KeyboardInterrupt:
        return
    finally:
        timer.cancel()
        signal.signal(signal.SIGINT, handler)
    raise RuntimeError("The step has swallowed the SIGINT.")


def run(way: str, data: problem.Problem, steps: int = STEPS) -> Result:
    """Make a state, load, train, interrupt, save, restore and train on."""
    weights = data.weights()
    held_out = jnp.concatenate(data.held_out)[:, 0, : TOKENS + 1]
    evaluate = jax.jit(functools.partial(loss, data.config, tokens=held_out))
    trainer = Trainer(way, data, untrained(weights, seed=0))
    trainer.load(untrained(weights, seed=1) | {"base": weights})
    first_loss = float(evaluate(trainer.model()))
    for _ in _progress(range(steps // 2), f"{way}, first half"):
        trainer.advance()
    interrupt(trainer)
    with tempfile.TemporaryDirectory() as folder, ocp.StandardCheckpointer() as files:
        files.save(Path(folder) / "state", trainer.state)
        files.wait_until_finished()
        trainer = Trainer(way, data, untrained(weights, seed=2))
        trainer.state = files.restore(Path(folder) / "state", trainer.state)
    resumed_at = trainer.steps()
    for _ in _progress(range(resumed_at, steps), f"{way}, second half"):
        trainer.advance()
    compiled = trainer.step.lower(trainer.state, trainer.batch(0)).compile()
    sent = bagua_jax.wire.count(compiled).bytes_per_worker
    model = trainer.model()
    is_unchanged = jax.tree.all(jax.tree.map(np.array_equal, model["base"], weights))
    return Result(first_loss, float(evaluate(model)), sent, resumed_at, is_unchanged)


def main() -> None:
    """Print the table of docs/fine_tuning.md."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ways", nargs="*", default=[*WAYS], help=", ".join(WAYS))
    ways = parser.parse_args().ways
    if unknown := set(ways) - set(WAYS):
        parser.error(f"ways must be among {', '.join(WAYS)}, got {unknown}")
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", problem.WORKERS)
    problem.provide(problem.Settings(), ROOT)
    data = problem.Problem()
    print(
        f"| loop | loss after loading | after {STEPS} steps | bytes per worker and "
        "step | resumed after step | base |\n|---|--:|--:|--:|--:|---|"
    )
    for way in ways:
        found = run(way, data)
        base = "unchanged" if found.is_base_unchanged else "changed"
        print(
            f"| {WAYS[way]} | {found.first_loss:.3f} | {found.last_loss:.3f} | "
            f"{found.bytes_sent:,.0f} | {found.resumed_at} | {base} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
