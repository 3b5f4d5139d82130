"""The programs of ``check_devices``, each with the results that NumPy expects.

A sound chip sums in its own order and may divide inexactly, which can flip a code. So
inputs keep a distance from the codecs' thresholds, and a rounding of computed values is
only held to its bound. Every process makes the same inputs.
"""

import dataclasses
import math
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import algorithms, compressors, primitives, topologies
from bagua_jax.compressors import Compressor
from bagua_jax.diagnostics import _in_numpy
from bagua_jax.training.workers import Workers

Pairs = list[tuple[np.ndarray, np.ndarray]]
"""Found and expected values."""
Outcome = tuple[list[jax.Array], Callable[..., Pairs]]
"""Results on the devices, and a function of their copies in NumPy."""
Oracle = Callable[[np.ndarray], np.ndarray]

_AXIS = "workers"
_SIDE = 256
_SIZE = _SIDE**2
_BLOCK = 128
_RATE = 0.25
_ROUNDING = 2e-5  # a lost cast to float16, or a product in TF32, gives 1e-4 or more
_EIGHT_BITS = 3e-2


@dataclasses.dataclass(frozen=True)
class Check:
    """A program, and the limit of its errors relative to the largest expected value."""

    program: Callable[[Workers], Outcome]
    limit: float = _ROUNDING


# --- inputs ---


def _normal(*shape: int) -> np.ndarray:
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


def _vectors(
    workers: Workers, oracle: Oracle | None = None, size: int = _SIZE
) -> np.ndarray:
    """Return rows [n, size] of unequal scales, away from an oracle's thresholds."""
    x = _normal(workers.num_workers, size).clip(-5, 5)
    x[:, :2] = -5.25, 5.5  # these fix the range, and are near no threshold
    x *= np.linspace(1, 2, len(x))[:, None]
    if oracle:
        x[:, 2:] += 0.1 * (oracle(x) - x)[:, 2:]
    return x


def _placed(workers: Workers, x: np.ndarray, *spec: Any) -> jax.Array:
    assert workers.mesh is not None
    sharding = NamedSharding(workers.mesh, P(*spec))
    return jax.make_array_from_callback(x.shape, sharding, lambda index: x[index])


def _on_each(workers: Workers, step: Callable, x: np.ndarray) -> list[jax.Array]:
    """Call a function of one worker's row, and return the leaves of its result."""
    rows = workers.stack(x[list(workers.own)])
    return jax.tree.leaves(workers.spmd(step, workers.spec)(rows))


def _one_way_ring(workers: Workers) -> np.ndarray:
    """Return a mixing matrix that also shows a message in the wrong direction."""
    itself = np.eye(workers.num_workers)
    return 0.75 * itself + 0.25 * np.roll(itself, 1, axis=1)


# --- BAGUA's primitives ---


def _c_fp_s(workers: Workers) -> Outcome:
    x = _vectors(workers)
    results = _on_each(workers, partial(primitives.c_fp_s, axis_name=_AXIS), x)
    return results, lambda mean: [(mean, x.mean(0))]


def _c_lp_s(workers: Workers) -> Outcome:
    oracle = partial(_in_numpy.blockwise, bits=8, block=_BLOCK)
    unit = workers.num_workers * _BLOCK  # every owner gets whole blocks
    x = _vectors(workers, oracle, unit * math.ceil(_SIZE / unit))

    def step(row):
        errors = primitives.Errors(jnp.zeros_like(row), jnp.zeros_like(row))
        codec = compressors.blockwise(8, _BLOCK, keep_zero=False)
        return primitives.c_lp_s(row, codec, errors, axis_name=_AXIS)

    def compare(mean, worker_errors, owner_errors) -> Pairs:
        sent = oracle(x)
        received = sent.mean(0)
        half_level = np.ptp(received.reshape(-1, _BLOCK), axis=1).repeat(_BLOCK) / 510
        return [
            (x - worker_errors, sent),
            (mean + owner_errors.sum(0), received),
            (mean, mean.clip(received - half_level, received + half_level)),
        ]

    return _on_each(workers, step, x), compare


def _d_fp_s(workers: Workers) -> Outcome:
    x = _vectors(workers)
    mixing = _one_way_ring(workers)
    ring = topologies.from_matrix(mixing)
    step = partial(primitives.d_fp_s, topology=ring, axis_name=_AXIS)
    return _on_each(workers, step, x), lambda mixed: [(mixed, mixing @ x)]


def _d_lp_s(workers: Workers) -> Outcome:
    x = _vectors(workers, _in_numpy.minmax_uint8)
    mixing = _one_way_ring(workers)
    ring = topologies.from_matrix(mixing)

    def step(row):
        return primitives.d_lp_s(row, compressors.minmax_uint8(), ring, axis_name=_AXIS)

    expected = mixing @ _in_numpy.minmax_uint8(x)
    return _on_each(workers, step, x), lambda mixed: [(mixed, expected)]


# --- codecs, with error feedback ---


def _codec(codec: Compressor, oracle: Oracle, state: object = ()) -> Check:
    """Check the message of each worker, and the mean of all messages."""

    def step(row):
        error = jnp.zeros_like(row)
        results = primitives.gather_mean(
            row, codec, error, axis_name=_AXIS, state=state
        )
        return results[:2]

    def program(workers: Workers) -> Outcome:
        x = _vectors(workers, oracle)
        sent = oracle(x)
        results = _on_each(workers, step, x)
        return results, lambda mean, errors: [(mean, sent.mean(0)), (x - errors, sent)]

    return Check(program)


def _cast(dtype: str) -> Check:
    return _codec(compressors.cast(dtype), partial(_in_numpy.cast, dtype=dtype))


def _powersgd(rank: int) -> Check:
    q, _ = np.linalg.qr(_normal(_SIDE, rank))
    return _codec(compressors.powersgd(rank), partial(_in_numpy.powersgd, q=q), q)


def _randk(workers: Workers) -> Outcome:
    """All workers must draw the same quarter of the elements."""
    x = 1 + np.abs(_vectors(workers))
    codec = compressors.randk(0.25, scaled=False)

    def step(row):
        error = jnp.zeros_like(row)
        key = jax.random.key(0)
        return primitives.linear_mean(row, codec, error, axis_name=_AXIS, key=key)[:2]

    def compare(mean, errors) -> Pairs:
        is_drawn = mean != 0
        return [
            (is_drawn.mean(), np.array(0.25)),
            (mean, is_drawn * x.mean(0)),
            (x - errors, is_drawn * x),
        ]

    return _on_each(workers, step, x), compare


# --- the three ways in, on least squares ---


def _problem(workers: Workers) -> tuple[np.ndarray, np.ndarray]:
    """Return weights, with an axis that the workers can divide, and a global batch."""
    n = workers.num_workers
    return _normal(32, _BLOCK * n), _normal(64 * n, 32)


def _loss(w: jax.Array, x: jax.Array) -> jax.Array:
    return jnp.mean(jnp.sum(jnp.matmul(x, w, precision="highest") ** 2, axis=1)) / 2


def _gradient(w: np.ndarray, x: np.ndarray) -> np.ndarray:
    return x.T @ x.astype(np.float64) @ w / len(x)


def _two_steps(w: np.ndarray, x: np.ndarray) -> np.ndarray:
    for _ in range(2):
        w = w - _RATE * _gradient(w, x)
    return w


def _chain(workers: Workers) -> Outcome:
    w, x = _problem(workers)
    exchange = algorithms.bytegrad(axis_name=_AXIS, block=_BLOCK, error_feedback="both")
    tx = optax.chain(exchange, optax.sgd(_RATE))

    def step(state, rows):
        params, opt_state = state
        grads = bagua_jax.grad(_loss, _AXIS)(params, rows)
        updates, opt_state = tx.update(grads, opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    batch = workers.stack(x.reshape(workers.num_workers, -1, len(w))[list(workers.own)])
    loop = workers.loop(lambda: (jnp.array(w), tx.init(w)), step, inputs=(batch,))
    state = loop.init()
    for _ in range(2):
        state = jax.block_until_ready(loop.step(state, batch))
    return [state[0]], lambda found: [(found - w, _two_steps(w, x) - w)]


def _one_per_device(workers: Workers) -> Workers:
    """Return workers for the two wrappers, in which none may share a device."""
    return Workers.devices(workers.num_workers // workers.per_device)


def _exchange(workers: Workers, *, is_sharded: bool) -> Outcome:
    workers = _one_per_device(workers)
    w, x = _problem(workers)
    codec = compressors.blockwise(8, _BLOCK)
    params = _placed(workers, w, None, _AXIS if is_sharded else None)
    gradient = bagua_jax.grad(
        _loss,
        workers,
        exchange=codec,
        shardings=params.sharding,
        gather_weights=codec if is_sharded else None,
    )
    result = jax.jit(gradient)(params, _placed(workers, x, _AXIS))
    return [result], lambda found: [(found, _gradient(w, x))]


def _local_training(workers: Workers) -> Outcome:
    workers = _one_per_device(workers)
    w, x = _problem(workers)

    def train_step(params, rows):
        loss, grads = jax.value_and_grad(_loss)(params, rows)
        return params - _RATE * grads, loss

    algorithm = algorithms.local_sgd(axis_name=_AXIS, local_steps=2)
    step = bagua_jax.local_training(train_step, algorithm, workers, params=lambda s: s)
    batch = _placed(workers, x, _AXIS)
    state = step.init(_placed(workers, w), batch)
    for _ in range(4):
        state, _ = step(state, batch)
    parts = np.split(x, workers.num_workers)
    for _ in range(2):
        w = sum((_two_steps(w, rows) for rows in parts), np.zeros(())) / len(parts)
    return [step.average(state)], lambda found: [(found, w)]


# --- a mesh of data, fsdp and model ---


def _three_axes(_: Workers) -> Outcome:
    """XLA's partitioner has been wrong for such a step, and right for simpler ones."""
    count = jax.device_count()
    size = 2 if count >= 8 and count % 4 == 0 else 1
    n = count // size**2
    workers = Workers.devices(n, shards={"fsdp": size, "model": size})
    up, down = _normal(128, 512) / 8, _normal(512, 128) / 8
    bias, gain, x = _normal(512) / 8, 1 + _normal(128) / 8, _normal(4 * n, 128) / 8
    specs = (), ("model", "fsdp"), (), ("fsdp", "model")
    params = [
        _placed(workers, w, *spec)
        for w, spec in zip((bias, down, gain, up), specs, strict=True)
    ]

    def loss_fn(params, x):
        bias, down, gain, up = params
        dot = partial(jnp.matmul, precision="highest")
        hidden = jnp.tanh(dot(x, up) + bias[None])
        return jnp.mean(((x + dot(hidden, down)) * gain[None]) ** 2)

    def compare(loss, *grads) -> Pairs:
        hidden = np.tanh(x.astype(np.float64) @ up + bias)
        summed = x + hidden @ down
        at_sum = 2 * summed * gain**2 / x.size
        at_hidden = at_sum @ down.T * (1 - hidden**2)
        at_gain = (at_sum * summed).sum(0) / gain
        right = at_hidden.sum(0), hidden.T @ at_sum, at_gain, x.T @ at_hidden
        pairs = zip(grads, right, strict=True)
        return [(loss, np.mean((summed * gain) ** 2)), *pairs]

    # It has buckets, unlike the exact mean, and loses nothing.
    lossless = algorithms.compressed_mean(
        compressors.identity(),
        axis_name=_AXIS,
        plan="scatter_reduce",
        error_feedback="none",
    )
    shardings = [w.sharding for w in params]
    state = bagua_jax.exchange_state(lossless, workers, params)

    def step(params, state, x):
        options = {"exchange": lossless, "state": state, "shardings": shardings}
        return bagua_jax.value_and_grad(loss_fn, workers, **options)(params, x)[:2]

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "value_and_grad: ")  # of bytes
        results = jax.jit(step)(params, state, _placed(workers, x, (_AXIS, "fsdp")))
    return jax.tree.leaves(results), compare


CHECKS = {
    "c_fp_s": Check(_c_fp_s),
    "c_lp_s, 8 bits": Check(_c_lp_s),
    "d_fp_s": Check(_d_fp_s),
    "d_lp_s, minmax_uint8": Check(_d_lp_s),
    "bfloat16": _cast("bfloat16"),
    "float16": _cast("float16"),
    "fp8": _codec(compressors.fp8(), _in_numpy.fp8),
    "4 bits": _codec(
        compressors.blockwise(4, _BLOCK, keep_zero=False),
        partial(_in_numpy.blockwise, bits=4, block=_BLOCK),
    ),
    "sign": _codec(compressors.sign(), _in_numpy.sign),
    "topk": _codec(compressors.topk(0.01), partial(_in_numpy.topk, ratio=0.01)),
    "randk": Check(_randk),
    "powersgd": _powersgd(rank=4),
    "a chain with bytegrad": Check(_chain, _EIGHT_BITS),
    "exchange=": Check(partial(_exchange, is_sharded=False), _EIGHT_BITS),
    "exchange= with FSDP": Check(partial(_exchange, is_sharded=True), _EIGHT_BITS),
    "local_training": Check(_local_training),
    "data, fsdp and model": Check(_three_axes),
}
