"""Gossip: exchanges with the neighbours in a topology."""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax import branches
from bagua_jax._internal.replication import (
    AxisName,
    is_simulated,
    num_peers,
    peer_axis,
    worker_key,
    worker_local,
)
from bagua_jax._internal.workarounds import rounding
from bagua_jax._internal.workarounds.fusion import compile_separately_on_cpu, stored
from bagua_jax.compressors import Compressor
from bagua_jax.primitives import _mixing, collectives
from bagua_jax.primitives._encoding import encoded
from bagua_jax.primitives.payloads import (
    as_row,
    narrow,
    pack,
    require_stateless,
    row_of,
    unpack,
    wide_dtype,
)
from bagua_jax.primitives.shards import node_shard
from bagua_jax.topologies import MixingStep, Topology, _drawn

__all__ = ["d_fp_s", "d_lp_s", "exchange_compressed", "mix", "neighbours"]


def neighbours(
    x: jax.Array, mixing: MixingStep, *, axis_name: AxisName
) -> tuple[jax.Array, ...]:
    """Receive one array from every in-neighbour.

    Args:
        x: this worker's message; any shape.
        mixing: one step of a topology.
        axis_name: a name, or ``("node", "local")``, where nodes are the neighbours.

    Returns:
        One array like x for each permutation in ``mixing.sends``, in the same order. An
        array is zero if this worker receives nothing in that permutation. The arrays
        are varying.

    Communication:
        One collective-permute for each send.
    """
    axis = peer_axis(axis_name)
    return tuple(collectives.permute(x, axis, send.pairs) for send in mixing.sends)


def mix(
    own: jax.Array,
    received: tuple[jax.Array, ...],
    mixing: MixingStep,
    *,
    axis_name: AxisName,
) -> jax.Array:
    r"""Return the weighted sum of own and received vectors: :math:`\sum_j W_{ij} x_j`.

    If the rows of W add up to 1, equal vectors stay as they are, bit for bit.

    Args:
        own: [N] x_i, the vector of this worker.
        received: the neighbours' vectors x_j, as :func:`neighbours` returns them.
        mixing: one step of a topology; it has the weights W.
        axis_name: as in :func:`neighbours`.

    Returns:
        [N] the mixed vector in float32 or wider. Nothing is communicated.
    """
    return _mixing.weighted_sum(own, received, mixing, peer_axis(axis_name))


def d_fp_s(
    x: jax.Array, topology: Topology, *, axis_name: AxisName, step: Any = 0
) -> jax.Array:
    r"""Mix with neighbours in full precision (D_FP_S): :math:`\sum_j W_{ij} x_j`.

    W is the topology's mixing matrix, i is this worker, and x_j is worker j's vector.

    Args:
        x: [N] this worker's vector.
        topology: for as many workers as the axis has (nodes in a hierarchy).
        axis_name: a name, or ``("node", "local")``: then nodes mix their means.
        step: [] int, equal on all workers; selects the graph of a rotating topology.

    Returns:
        [N], dtype of x, varying.

    Communication:
        One collective-permute of N elements for each neighbour of the step; one
        all-reduce instead if all weights are 1/n.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if the topology's n differs from the axis's.

    References:
        Gan et al., BAGUA, 2021, D_FP_S; Lian et al., `Can Decentralized Algorithms
        Outperform Centralized Algorithms?`, 2017.
    """
    _check_topology_size(topology, axis_name, "d_fp_s")
    if x.size == 0:
        return worker_local(x, axis_name)
    shard = node_shard(x, axis_name, "d_fp_s")
    axis = peer_axis(axis_name)

    def mix_with(v, mixing: MixingStep):
        if mixing.is_mean:
            mixed = collectives.mean(v, axis).astype(wide_dtype(v))
        else:
            received = neighbours(v, mixing, axis_name=axis)
            mixed = mix(v, received, mixing, axis_name=axis)
        return worker_local(mixed, axis)

    mixed = _mix_at_step(topology, step, mix_with, rounding.keep_rounding(shard.value))
    return worker_local(shard.gather(mixed.astype(x.dtype)), axis_name)


def d_lp_s(
    x: jax.Array,
    compressor: Compressor,
    topology: Topology,
    *,
    axis_name: AxisName,
    step: Any = 0,
    key: jax.Array | None = None,
) -> jax.Array:
    r"""Mix compressed vectors with neighbours (D_LP_S): :math:`\sum_j W_{ij} C(x_j)`.

    W is the topology's mixing matrix, i is this worker, and C is the compressor.
    Repeating this step alone does not converge, so algorithms send compressed
    *differences* (``low_precision_decentralized``).

    Args:
        x: [N] floating, this worker's vector.
        compressor: stateless.
        topology: for as many workers as the axis has (nodes in a hierarchy).
        axis_name: a name, or ``("node", "local")``: then nodes mix their means.
        step: [] int, equal on all workers; selects the graph of a rotating topology.
        key: PRNG key, equal on all workers; ``None`` for deterministic compressors.

    Returns:
        [N], dtype of x, varying; the worker's own vector is also compressed before it
        is weighted.

    Communication:
        One collective-permute of the payload for each neighbour of the step.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if the topology's n differs from the axis's, or the compressor
            keeps state.

    References:
        Gan et al., BAGUA, 2021, D_LP_S.
    """
    _check_topology_size(topology, axis_name, "d_lp_s")
    if x.size == 0:
        return worker_local(x, axis_name)
    axis = peer_axis(axis_name)
    shard = node_shard(x, axis_name, "d_lp_s", compressor.facts.padding)

    def mix_with(v, mixing: MixingStep):
        own, *received = exchange_compressed(
            v, compressor, mixing, axis_name=axis, key=key
        )
        mixed = mix(own, tuple(received), mixing, axis_name=axis)
        return worker_local(mixed, axis)

    value = shard.value.astype(wide_dtype(x))
    mixed = _mix_at_step(topology, step, mix_with, value)
    return worker_local(narrow(shard.gather(mixed), x.dtype), axis_name)


def _mix_at_step(topology: Topology, step, mix_with, x):
    """Mix over this step's graph, using ``switch`` if the graph changes with time."""
    choices = [functools.partial(mix_with, mixing=m) for m in topology.steps]
    period = topology.period
    index = 0 if period == 1 else jnp.asarray(step, jnp.int32) % period
    return branches.switch(index, choices, x, shares=(1 / period,) * period)


def _check_topology_size(topology: Topology, axis_name: AxisName, caller: str) -> None:
    n = num_peers(axis_name, caller)
    _drawn.note_use(topology.name)
    if topology.n != n:
        raise ValueError(
            f"{caller}: the topology {topology.name!r} was made for n={topology.n} "
            f"workers, and the axis {axis_name!r} has {n}. Make it for {n}."
        )


def exchange_compressed(
    x: jax.Array,
    compressor: Compressor,
    mixing: MixingStep,
    *,
    axis_name: str,
    key: jax.Array | None = None,
    onto: Sequence[jax.Array] | None = None,
) -> tuple[jax.Array, ...]:
    """Exchange compressed vectors with neighbours; decode own and received vectors.

    Args:
        x: [N] float32, this worker's vector.
        compressor: stateless.
        mixing: one step of a topology.
        axis_name: the axis along which workers communicate.
        key: PRNG key, equal on all workers; each worker derives its own key from it.
        onto: replicas [N] float32 to which the decoded vectors are added: this
            worker's, then the neighbours' in the order of the sends.

    Returns:
        Decoded vectors [N]: first this worker's, then one for each permutation in
        ``mixing.sends``. A vector is zero if this worker receives nothing in that
        permutation. If ``onto`` is given, each vector is added to its replica. The
        vector of a worker equals, bit for bit, its copies at the neighbours.

    Communication:
        One collective-permute of the payload for each send.
    """
    require_stateless(compressor, x, "exchange_compressed")
    if x.size == 0:
        return (worker_local(x, axis_name),) * (1 + len(mixing.sends))
    own = None if key is None else worker_key(key, axis_name)
    payload, _ = encoded(compressor, own, x)
    if is_simulated(axis_name):
        # In simulation each vector is decoded once, instead of by each neighbour.
        decoded = stored(compressor.decompress(payload, x), on="all")
        rows = [decoded, *neighbours(decoded, mixing, axis_name=axis_name)]
        return tuple(rows if onto is None else map(jnp.add, onto, rows))
    like = jax.eval_shape(lambda p: p, payload)
    message = pack(as_row(payload))

    def decode(message, *replica):
        payload = row_of(unpack(message, like))
        return sum(replica, compressor.decompress(payload, x))

    received = neighbours(message, mixing, axis_name=axis_name)
    messages = [worker_local(message, axis_name), *received]
    if onto is None:
        rows = [decode(message) for message in messages]
    else:
        rows = [
            compile_separately_on_cpu(decode, *pair)
            for pair in zip(messages, onto, strict=True)
        ]
    n = len(mixing.self_weights)
    for k, send in enumerate(mixing.sends, start=1):
        if len(send.pairs) < n:
            is_target = jnp.asarray(np.isin(range(n), [to for _, to in send.pairs]))
            before = 0 if onto is None else onto[k]
            rows[k] = jnp.where(is_target[lax.axis_index(axis_name)], rows[k], before)
    return tuple(rows)
