"""DeMo: each worker keeps its momentum, and sends only its largest components."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, resizing
from bagua_jax._internal import checks
from bagua_jax.algorithms import gradients, precision, rates, shards
from bagua_jax.algorithms._kernel_layouts import warn_of_outputs_first
from bagua_jax.algorithms.moments import decayed, descend
from bagua_jax.algorithms.signum import signs as sign_codes
from bagua_jax.averaging import averaging
from bagua_jax.compressors import Compressor, identity
from bagua_jax.compressors.dct import block_sides
from bagua_jax.compressors.numerics import is_finite
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName, Errors

__all__ = ["DeMoState", "demo"]


class DeMoState(NamedTuple):
    """State of :func:`demo`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # key for a random compressor; equal on all workers
    # The momentum that is not sent yet; like params, float32, worker-local. Without a
    # compressor, it holds the cosine coefficients, block by block.
    momentum: optax.Updates
    codec: tuple[Any, ...]  # states of a stateful compressor; worker-local

    def resized(self, like, params, workers):
        """Give every worker the mean momentum."""
        count, key = resizing.mean((self.count, self.key), workers)
        momentum = shards.mean(self.momentum, like.momentum, workers)
        codec = resizing.walk(self.codec, like.codec, params, workers)
        return DeMoState(count, key, momentum, codec)


@algorithm(
    "optimizer", by_leaf=True, _replaces={"compressor": ("topk", "chunk", "signs")}
)
def demo(
    learning_rate: optax.ScalarOrSchedule,
    compressor: Compressor | None = None,
    *,
    axis_name: AxisName,
    decay: float = 0.999,
    topk: int = 32,
    chunk: int = 64,
    weight_decay: float = 0.0,
    signs: bool = False,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Exchange the momenta's largest DCT coefficients, and take a sign step (DeMo).

    With T the orthonormal cosine transform of every block of every leaf:

    .. math::
        \delta_i \leftarrow \beta \delta_i + \gamma_t g_i,\quad
        q_i = \mathrm{top}_k(T \delta_i),\quad
        \delta_i \leftarrow \delta_i - T^{-1} q_i

        u_t = -\gamma_t \big(\mathrm{sign}(T^{-1} \bar q) + \lambda x_t\big)

    where each coefficient of :math:`\bar q` is the mean over the workers that sent it,
    and zero if none did. Here sign(0) = 0. g_i is the gradient of worker i, delta_i is
    its unsent momentum, x is the model, and u is the returned update.

    If a compressor C is given, it replaces the cosine coefficients:
    :math:`q_i = C(\delta_i)`, T is the identity, and :math:`\bar q` is the mean over
    all workers. The selection schemes ("replicators") of DeToNATION correspond to
    ``randk(0.1, scaled=False)``, which selects random elements, and
    ``round_robin(0.1)``, which selects strides or slices. With both, all workers send
    the same elements, in one all-reduce without indices. ``identity()`` leaves no
    momentum, and gives the signs of the mean gradient.

    If a worker is a group of devices that share parameters (FlexDeMo), wrap it in
    :func:`bagua_jax.sharded`.

    Args:
        compressor: C, a contraction; ``None`` for cosine coefficients, which
            ``topk``, ``chunk`` and ``signs`` configure.
        decay: beta, the decay of the unsent momentum, in [0, 1).
        topk: k, the coefficients sent for each block, at least 1; static. A block with
            fewer elements is sent whole.
        chunk: largest side of a block, at least 1; static. The sides are the largest
            divisors of a leaf's last two dimensions (or of a vector's length) that do
            not exceed ``chunk``. A large dimension without such divisors gives many
            small blocks and therefore large messages, so pad it.
        signs: send the sign of each coefficient instead of its value, like DisTrO; the
            value is subtracted from the momentum.

    Communication:
        The blocks of a bucket have the same shape. Each bucket needs one all-gather of
        their coefficients: k float32 values and k indices per block (uint8 in blocks of
        up to 256 elements, uint16 up to 65536). With ``signs`` each value takes one
        bit, and the message has one more byte. In a hierarchy each device sends its
        part of the node's message. With a compressor it is one all-reduce if payloads
        can be added, and an all-gather otherwise.

    State:
        One tree like params, worker-local; ``bagua_jax.resize`` keeps its mean.
        If a worker fails (``gone=`` in ``resize``), its momentum is lost; the model is
        not affected.

    Theory:
        T preserves norms, so a block keeps at most the fraction 1 - k/(number of
        elements) of its squared norm after sending. Messages are added one after the
        other, in the same order on all workers, so replicas stay equal bit for bit. If
        k is the whole block, no momentum remains, and the step is the sign of the mean
        gradient.

    Differences from the original:
        The momentum is stored as coefficients, which is equivalent because T is
        orthonormal. Indices have one or two bytes instead of eight; values are float32.
        Leaves of more than two dimensions are stacks of matrices. The replicators of
        DeToNATION choose rows of each parameter; ours choose elements of all of them.

        ``signs`` follows Psyche's implementation. However, Psyche applies the update of
        step t in step t + 1, so that the exchange overlaps with compute, and takes
        gradients at parameters moved ahead by the worker's own momentum. Here an update
        is applied in its own step. To study the delay alone, chain
        ``varying(demo(...), axis_name)`` of ``bagua_jax`` with
        ``delayed_gradients(axis_name=...)``. This gives the same updates one step late,
        and costs one more all-reduce. Gradients are then still taken at the current
        parameters.

    References:
        Peng et al., `DeMo: Decoupled Momentum Optimization`, 2024 (arXiv 2411.19870).
        Psyche's ``distro.rs`` for ``signs``.
        From et al., `DeToNATION: Decoupled Torch Network-Aware Training on Interlinked
        Online Nodes`, 2025 (arXiv 2502.06728), for compressors.

    Example:
        >>> tx = demo(0.5, axis_name="workers", topk=1)
        >>> grads = jnp.array([[5.0, 3.0], [1.0, -2.0]])  # sums stay, then differences
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads).tolist()
        [[-0.5, -0.5], [-0.5, -0.5]]
    """
    caller = "demo"
    checks.require_within(caller, "decay", decay, 0, 1)
    checks.require_at_least(caller, "topk", topk, 1, "It counts coefficients.")
    checks.require_at_least(caller, "chunk", chunk, 1, "The paper uses 64.")
    checks.require_options(caller, weight_decay=weight_decay)
    owners = shards.Storage.of(caller, memory, axis_name, bucket_bytes).owners
    if compressor is None and owners:
        raise ValueError(
            f"{caller}: memory needs a compressor, because every device uses all "
            "cosine coefficients. Leave it out."
        )
    if compressor is None:
        code = sign_codes() if signs else identity()
        exchange = gradients.cosine_averaging(
            topk, chunk, code, axis_name, bucket_bytes
        )
    elif signs:
        raise ValueError(
            f"{caller}: signs=True is for cosine coefficients, which a compressor "
            "replaces. Use one of them."
        )
    else:
        exchange = averaging(
            caller,
            compressor,
            axis_name,
            plan="linear_sum" if compressor.facts.linear else "all_gather",
            error_feedback="worker",
            memory=Memory(owners=owners or 0),
            bucket_bytes=bucket_bytes,
        )

    def sent(shape) -> int:
        area = math.prod(block_sides(shape, chunk))
        return math.prod(shape) // area * min(topk, area)

    def init(params):
        if compressor is None:
            warn_of_outputs_first(caller, params, sent)
        errors, codec = exchange.init(precision.zeros(params))
        start = jnp.zeros([], jnp.int32), jax.random.key(seed)
        return DeMoState(*start, errors.worker, codec)

    def step(grads, state, params, plan):
        if compressor is not None:
            shards.warn_of_zeros(caller, axis_name, state.momentum)
        rate = rates.at(learning_rate, state.count)
        mean, new_errors, codec = exchange.average(
            optax.tree.scale(rate, precision.wide(grads)),
            Errors(worker=optax.tree.scale(decay, state.momentum)),
            state.codec,
            jax.random.fold_in(state.key, state.count),
            state.count,
        )
        # Return NaN for an infinity, because its sign would hide the overflow.
        direction = jax.tree.map(
            lambda m: jnp.where(is_finite(m), jnp.sign(m), jnp.nan), mean
        )
        direction = decayed(direction, params, weight_decay, caller)
        updates = descend(direction, rate, state.count, grads)
        count = branches.increment(state.count)
        return updates, DeMoState(count, state.key, new_errors.worker, codec)

    return gradients.transform(caller, init, step, axis_name, bucket_bytes)
