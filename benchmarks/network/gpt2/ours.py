"""The bagua_jax worker: a plain training step, with the lines of the manual."""

import functools
import time
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import algorithms, compressors
from bagua_jax.experiments._setup import catalog
from bagua_jax.processes.devices import evenly
from benchmarks.network import ours, process
from benchmarks.network.gpt2 import problem


class Case(NamedTuple):
    """An algorithm, or the compressor of FSDP. With neither, nothing is exchanged."""

    algorithm: str = ""
    options: dict[str, Any] = {}
    local: bool = False  # whether `local_training` wraps the step
    fsdp: compressors.Compressor | None = None
    background: bool = False
    rounds: int = 1  # its round is this many times the usual one

    def arguments(self, settings: problem.Settings) -> dict[str, Any]:
        """Return the algorithm's arguments, as in a config."""
        steps = settings.local_steps * self.rounds
        period = {"local_steps": steps} if self.local else {}
        if self.background:
            period["staleness"] = problem.staleness(steps)
        return self.options | period


# Between two workers, one all-gather sends as many bytes as a ring, in one message.
HALF = {
    "compressor": "cast(bfloat16)",
    "plan": "all_gather",
    "error_feedback": "none",
}
# The default outer momentum of 0.9 suits long runs; here less gives a lower loss.
# Without any, `diloco` would be post-local SGD.
OUTER = {"outer_learning_rate": 1.0, "outer_momentum": 0.3}
PARTS = {"fragments": problem.FRAGMENTS, "mixing": problem.MIXING}
STREAMING = PARTS | {"compressor": "blockwise(4)"}
STREAMING |= {"plan": "all_gather", "outer_learning_rate": 1.0, "outer_momentum": 0.0}
# Without momentum, plain SGD is the same step, and needs no memory for one.
EXACTLY = PARTS | {"outer_optimizer": {"name": "sgd", "learning_rate": 1.0}}
IN_4_BITS = EXACTLY | {key: STREAMING[key] for key in ("compressor", "plan")}
_beside = functools.partial(Case, "streaming_diloco", local=True, background=True)
CASES = {
    "alone": Case(),
    "exact": Case("gradient_allreduce"),
    "bfloat16": Case("compressed_mean", HALF),
    "bytegrad": Case("bytegrad", {"block": None}),
    "powersgd": Case("powersgd", {"rank": problem.RANK}),
    "fsdp": Case(fsdp=compressors.identity()),
    "fsdp_8bit": Case(fsdp=compressors.blockwise(8, 128)),
    "diloco": Case("diloco", OUTER, local=True),
    "streaming_diloco_4bit": Case("streaming_diloco", STREAMING, local=True),
    "background_4bit": _beside(IN_4_BITS),
    "background_exact": _beside(EXACTLY),
    "background_4bit_long": _beside(IN_4_BITS, rounds=problem.HOME_ROUNDS),
}


def _linear(w: dict[str, jax.Array], name: str, x: jax.Array) -> jax.Array:
    y = x @ w[f"{name}.weight"] + w[f"{name}.bias"][None, None]
    has_adapter = f"{name}.a" in w
    return y + x @ w[f"{name}.a"] @ w[f"{name}.b"] if has_adapter else y


def _norm(config: dict[str, Any], w: dict[str, jax.Array], name: str, x: jax.Array):
    x = jax.nn.standardize(x, epsilon=config["layer_norm_epsilon"])
    return x * w[f"{name}.weight"][None, None] + w[f"{name}.bias"][None, None]


def embed(w: dict[str, jax.Array], tokens: jax.Array) -> jax.Array:
    """Return the input [rows, length, width] of the first block."""
    return (
        w["wte.weight"][tokens[:, :-1]] + w["wpe.weight"][None, : tokens.shape[1] - 1]
    )


def block(config: dict[str, Any], w: dict[str, jax.Array], i: int, h: jax.Array):
    """Apply block i."""
    qkv = _linear(w, f"h.{i}.attn.c_attn", _norm(config, w, f"h.{i}.ln_1", h))
    q, k, v = jnp.split(qkv.reshape(*h.shape[:2], 3 * config["n_head"], -1), 3, 2)
    seen = jax.nn.dot_product_attention(q, k, v, is_causal=True)
    h += _linear(w, f"h.{i}.attn.c_proj", seen.reshape(h.shape))
    up = _linear(w, f"h.{i}.mlp.c_fc", _norm(config, w, f"h.{i}.ln_2", h))
    return h + _linear(w, f"h.{i}.mlp.c_proj", jax.nn.gelu(up))


def head(
    config: dict[str, Any], w: dict[str, jax.Array], h: jax.Array, tokens: jax.Array
):
    """Return the mean cross entropy of the last block's output."""
    logits = _norm(config, w, "ln_f", h) @ w["wte.weight"].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


def loss(config: dict[str, Any], w: dict[str, jax.Array], tokens: jax.Array):
    """Return GPT-2's mean cross entropy on tokens [rows, length + 1]; no dropout."""
    h = embed(w, tokens)
    for i in range(config["n_layer"]):
        h = block(config, w, i, h)
    return head(config, w, h, tokens)


class Trainer:
    """The state and the step of one case."""

    steps_at_once = 1

    def __init__(self, case: Case, data: problem.Problem) -> None:
        self._data, self._count = data, 0
        self._alone = not case.algorithm and case.fsdp is None
        devices = jax.local_devices()[:1] if self._alone else evenly(problem.WORKERS)
        self._mesh = mesh = Mesh(np.array(devices), ("data",))
        workers = bagua_jax.Workers.on(mesh, "data")
        loss_fn = functools.partial(loss, data.config)
        tx = optax.adamw(data.settings.learning_rate, **problem.ADAMW)

        def spec(x):
            """FSDP shards columns, because the vocabulary has an odd size."""
            return P(None, "data") if case.fsdp is not None and x.ndim == 2 else P()

        def shardings(tree):
            return jax.tree.map(lambda x: NamedSharding(mesh, spec(x)), tree)

        params: Any = data.weights()
        like = jax.eval_shape(tx.init, params)
        if case.background:  # `init` copies the state, so it is not placed twice
            zeros = lambda x: np.broadcast_to(np.zeros((), x.dtype), x.shape)  # noqa: E731
            moments = jax.tree.map(zeros, like)
        else:
            params = {k: self._place(w, spec(w)) for k, w in params.items()}
            moments = jax.jit(tx.init, out_shardings=shardings(like))(params)
        algorithm: Any = _algorithm(case, data.settings) if case.algorithm else None
        door: dict[str, Any] = {}
        kept = {}
        if case.fsdp is not None:
            door = {"exchange": case.fsdp, "gather_weights": case.fsdp}
            door["shardings"] = shardings(params)
        elif case.algorithm and not case.local:
            door = {"exchange": algorithm}
            kept = bagua_jax.exchange_state(algorithm, workers, params)

        def train_step(state, tokens):
            params, moments, kept = state
            if door:
                take = bagua_jax.value_and_grad(loss_fn, workers, state=kept, **door)
                value, grads, kept = take(params, tokens)
            else:
                value, grads = jax.value_and_grad(loss_fn)(params, tokens)
            updates, moments = tx.update(grads, moments, params)
            return (optax.apply_updates(params, updates), moments, kept), value

        self._state: Any = params, moments, kept
        self._step: Any
        if case.local:
            self._step = bagua_jax.local_training(
                train_step,
                algorithm,
                workers,
                params=lambda state: state[0],
                background=case.background,
            )
            self._state = self._step.init(self._state, self._batch(data.batch(0)))
            # `average` would also average AdamW's moments, and raise the peak memory.
            mean = functools.partial(jax.tree.map, lambda x: x.mean(0))
            average = jax.jit(mean, out_shardings=NamedSharding(mesh, P()))
            self._model = lambda state: average(state["each"][0])
        else:
            same = jax.tree.map(lambda x: x.sharding, self._state), None
            self._step = jax.jit(train_step, donate_argnums=0, out_shardings=same)
            gather = jax.jit(lambda w: w, out_shardings=NamedSharding(mesh, P()))
            self._model = lambda state: gather(state[0])
        self._loss = jax.jit(loss_fn)

    def _place(self, x: np.ndarray, spec: P) -> jax.Array:
        sharding = NamedSharding(self._mesh, spec)
        return jax.make_array_from_callback(x.shape, sharding, lambda at: x[at].copy())

    def _batch(self, tokens: np.ndarray) -> jax.Array:
        rows = tokens[process.worker()] if self._alone else np.concatenate(tokens)
        return self._place(rows, P("data"))

    def steps(self, count: int) -> list[float]:
        """Train; return the seconds of each step. Drawing batches is not timed."""
        seconds = []
        for _ in range(count):
            tokens = self._batch(self._data.batch(self._count))
            start = time.perf_counter()
            self._state, value = self._step(self._state, tokens)
            is_local = isinstance(self._state, dict)  # its exchange may be under way
            jax.block_until_ready(
                (value, self._state["each"] if is_local else self._state)
            )
            seconds.append(time.perf_counter() - start)
            self._count += 1
        return seconds

    def held_out_loss(self) -> float:
        """Return the loss of the mean model on this worker's held-out windows."""
        model = jax.tree.map(lambda x: x.addressable_data(0), self._model(self._state))
        own = [tokens[process.worker()] for tokens in self._data.held_out]
        return float(np.mean([self._loss(model, tokens) for tokens in own]))


def _algorithm(case: Case, settings: problem.Settings) -> optax.GradientTransformation:
    arguments = case.arguments(settings)
    if "compressor" in arguments:
        arguments["compressor"] = catalog.compressor(arguments["compressor"])
    if "outer_optimizer" in arguments:
        arguments["outer_optimizer"] = optax.sgd(
            arguments["outer_optimizer"]["learning_rate"]
        )
    return algorithms.REGISTRY[case.algorithm].factory(axis_name="data", **arguments)


Data, trainer, connect = problem.Problem, Trainer, ours.connect  # for `serve`
