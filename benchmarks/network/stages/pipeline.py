"""GPT-2 as a pipeline of two stages. Run as a program, it is one of the stages."""

import functools
import json
import sys
import time
from collections.abc import Callable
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
from bagua_jax import activations, compressors
from benchmarks.network import ours as lab_worker
from benchmarks.network import process
from benchmarks.network.gpt2 import ours, problem

AXIS, ONWARD, STAY = "stage", [(0, 1)], [(0, 0), (1, 1)]
MICRO = 4  # micro-batches of a step, with one window each
_bits = functools.partial(compressors.blockwise, block=128)


class Case(NamedTuple):
    """The compressor of both directions, and whether it sends changes (AQ-SGD)."""

    compressor: compressors.Compressor
    sends_changes: bool = False


CASES = {
    "float32": Case(compressors.identity()),
    "bfloat16": Case(compressors.cast("bfloat16")),
    "8 bits": Case(_bits(8)),
    "4 bits": Case(_bits(4)),
    "AQ-SGD, 4 bits": Case(_bits(4), sends_changes=True),
}


class Pipeline:
    """The programs of two stages. Embeddings and the last norm are frozen."""

    def __init__(self, data: problem.Problem) -> None:
        self._config, weights = data.config, data.weights()
        self._mesh = Mesh(np.array(jax.devices()[:2]), (AXIS,))
        self._tx = optax.adamw(data.settings.learning_rate, **problem.ADAMW)
        layers = data.config["n_layer"]
        self._depth = depth = -(-layers // 2)  # a model of one block has it twice
        names = [k.removeprefix("h.0.") for k in weights if k.startswith("h.0.")]
        self._blocks = {
            f"h.{i}.{k}": np.stack(
                [weights[f"h.{j % layers}.{k}"] for j in (i, i + depth)]
            )
            for i in range(depth)
            for k in names
        }
        frozen = {k: w for k, w in weights.items() if not k.startswith("h.")}
        self._frozen = self.place(frozen, P())
        self._shape = 2, MICRO, 1, data.settings.length, data.config["n_embd"]
        self._exact = self._compile(
            lambda *args: self._loss(CASES["float32"], *args)[0][None], P(AXIS)
        )

    def place(self, tree: Any, spec: P) -> Any:
        """Put NumPy arrays that all processes have on the stages."""
        sharding = NamedSharding(self._mesh, spec)
        return jax.tree.map(
            lambda x: jax.make_array_from_callback(
                x.shape, sharding, lambda at: x[at].copy()
            ),
            tree,
        )

    def init(self) -> Any:
        """Return the parameters and AdamW's state, with a leading axis of stages."""
        like = jax.eval_shape(jax.vmap(self._tx.init), self._blocks)
        moments = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), like)
        return self.place((self._blocks, moments), P(AXIS))

    def empty_memory(self) -> jax.Array:
        """Return AQ-SGD's memory of a batch that was never sent."""
        return self.place(np.zeros(self._shape, np.float32), P(AXIS))

    def step(self, case: Case) -> Callable[[Any, jax.Array, jax.Array], Any]:
        """Return ``(state, memory, tokens) -> state, memory``."""

        def step(state, memory, frozen, tokens):
            params, moments = state
            loss = functools.partial(self._loss, case)
            grads, memory = jax.grad(loss, has_aux=True)(params, memory, frozen, tokens)
            updates, moments = self._tx.update(grads, moments, params)
            found = (optax.apply_updates(params, updates), moments), memory
            return jax.tree.map(lambda x: x[None], found)

        return self._compile(step, P(AXIS), donate_argnums=0)

    def loss(self, state: Any, tokens: jax.Array) -> float:
        """Return the loss with exact activations; 0 in the first stage's process."""
        found = self._exact(state[0], self.empty_memory(), tokens)
        return sum(float(shard.data[0]) for shard in found.addressable_shards)

    def _compile(self, fn: Callable[..., Any], out: P, **options: Any) -> Any:
        def own(state, memory, frozen, tokens):
            return fn(*jax.tree.map(lambda x: x[0], (state, memory)), frozen, tokens)

        specs = P(AXIS), P(AXIS), P(), P()
        mapped = jax.shard_map(own, mesh=self._mesh, in_specs=specs, out_specs=out)
        run = jax.jit(mapped, **options)
        return lambda state, memory, tokens: run(state, memory, self._frozen, tokens)

    def _loss(self, case: Case, params, memory, frozen, tokens):
        """Return this stage's part of the loss on tokens [MICRO, length + 1]."""
        is_first = lax.axis_index(AXIS) == 0
        send = functools.partial(activations.ppermute, compressor=case.compressor)

        def blocks(h):
            for i in range(self._depth):
                h = ours.block(self._config, params, i, h)
            return h

        def tick(received, inputs):
            window, known = inputs
            h = blocks(jnp.where(is_first, ours.embed(frozen, window[None]), received))
            if not case.sends_changes:
                return send(h, AXIS, ONWARD), (h, known)
            # The first stage remembers what it has sent, the second what it has got.
            own, arrived = (send(h - known, AXIS, pairs) for pairs in (STAY, ONWARD))
            known += jnp.where(is_first, lax.stop_gradient(own), arrived)
            return known, (h, known)

        def head(h):
            return ours.head(self._config, frozen, h, tokens)

        last, (early, memory) = lax.scan(tick, 0 * memory[0], (tokens, memory))
        outputs = jnp.concatenate([early[1:, 0], blocks(last)])
        nothing = bagua_jax.worker_local(jnp.zeros(()), AXIS)
        return lax.cond(is_first, lambda h: nothing, head, outputs), memory


def train(
    data: problem.Problem,
    batches: int,
    steps: int,
    every: int,
    say: Callable[[str], None],
    sent_bytes: Callable[[], int] = lambda: 0,
) -> dict[str, dict[str, Any]]:
    """Train all cases, which take turns in every step, on a few batches in a cycle.

    Returns:
        For each case the seconds of each step but the first, this process's bytes in
        the last step, and pairs (step, held-out loss).
    """
    pipeline = Pipeline(data)

    def joined(windows):
        rows = np.concatenate(windows).reshape(-1, MICRO, data.settings.length + 1)
        return [pipeline.place(own, P()) for own in rows]

    each = problem.WORKERS * data.settings.rows
    tokens = joined([data.batch(k) for k in range(batches * MICRO // each)])
    held_out = joined(data.held_out[: 2 * MICRO // each])

    def evaluate(state):
        return float(np.mean([pipeline.loss(state, own) for own in held_out]))

    states = {name: pipeline.init() for name in CASES}
    programs = {name: pipeline.step(case) for name, case in CASES.items()}
    memories = {name: [pipeline.empty_memory()] * batches for name in CASES}
    first = evaluate(states["float32"])
    found = {name: {"seconds": [], "losses": [(0, first)]} for name in CASES}
    for step in range(1, steps + 1):
        at = (step - 1) % batches
        for name in list(CASES)[:: 1 if step % 2 else -1]:
            before = sent_bytes() if step == steps else 0
            # Both processes start at once: each waits here for the other.
            jax.block_until_ready(_barrier(states[name][1][0].count))
            start = time.perf_counter()
            given = states[name], memories[name][at], tokens[at]
            states[name], memories[name][at] = programs[name](*given)
            jax.block_until_ready(_barrier(states[name][1][0].count))
            found[name]["seconds"] += [time.perf_counter() - start] * (step > 1)
            if step == steps:
                found[name]["bytes"] = sent_bytes() - before
            if step % every == 0:
                found[name]["losses"].append((step, loss := evaluate(states[name])))
                say(f"step {step} of {steps}, {name}: held-out loss {loss:.4f}")
    return found


_barrier = jax.jit(jnp.sum)  # of an array with a part on each stage


def main() -> None:
    """Train as one stage, and write its results into a folder."""
    folder, *sizes = sys.argv[1:]
    lab_worker.connect()
    is_last = process.worker() == 1

    def say(text: str) -> None:
        if is_last:
            print(text, file=sys.stderr, flush=True)

    batches, steps, every = map(int, sizes)
    found = train(problem.Problem(), batches, steps, every, say, process.sent_bytes)
    Path(folder, f"{process.worker()}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main()
