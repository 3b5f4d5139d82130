"""SPARTA: a few random parameters, the same on all workers, averaged every step."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax.algorithms import weights
from bagua_jax.compressors._sparse import require_indexable
from bagua_jax.compressors.numerics import kept, poisoned
from bagua_jax.compressors.selection import draw_places
from bagua_jax.entries import algorithm
from bagua_jax.primitives import AxisName

__all__ = ["SPARTAState", "sparta"]


class SPARTAState(NamedTuple):
    """State of :func:`sparta`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    # Model changes that are not applied yet, oldest first; like params, float32.
    in_flight: tuple[Any, ...]


@algorithm("weight", overlaps=True, _averages_a_part=True)
def sparta(
    *,
    axis_name: AxisName,
    ratio: float = 0.005,
    staleness: int = 0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
    r"""Average a random half percent of the parameters after every step (SPARTA).

    .. math::
        x_i \leftarrow x_i + u_i;\qquad
        x_{i,S} \leftarrow \tfrac1n \sum_j x_{j,S}

    where S is a new random set of elements in every bucket and step, the same on all
    workers. x_i is the model of worker i, and u_i is the update from its optimizer.
    With a staleness of tau, the change that the mean of step t causes is added after
    step t + tau, so the message has tau steps to arrive. If you chain it before
    ``diloco``, the whole model is also averaged from time to time.

    Args:
        ratio: share of the parameters in S, in (0, 1]; static.
        staleness: tau, at least 0; static.
        seed: random seed for the choice of S.

    Communication:
        For each bucket one all-reduce of the elements in S, as float32. No indices are
        sent, because all workers draw the same ones.

    State:
        A counter and a key. A staleness of tau adds tau worker-local trees like params.
        ``bagua_jax.resize`` keeps their mean, which is zero.
        If a worker fails (``gone=`` in ``resize``), its steps since the last exchange
        are lost.

    Theory:
        The mean of the workers' models changes only by the mean of their updates. On
        average a parameter is averaged every 1/ratio steps. The workers' models differ
        as much as with ``local_sgd`` of about as many local steps, for the same bytes,
        and no step sends more than the others. ``ratio=1, staleness=0`` is
        ``local_sgd`` with one local step.

    Differences from the original:
        In the original, one worker draws the mask and sends it to the others; here they
        share a seed. The original draws every element independently, so that their
        number varies; here it is fixed. The staleness follows LOSCAR-SGD.

    References:
        EXO Labs, `SPARTA`, 2025 (``exo-explore/gym``).

    Example:
        >>> tx = sparta(axis_name="workers", ratio=0.5)
        >>> x = jnp.array([[0.0, 0.0, 0.0, 0.0], [2.0, 2.0, 2.0, 2.0]])
        >>> step = lambda x: x + tx.update(jnp.zeros(4), tx.init(x), x)[0]
        >>> moved = jax.vmap(step, axis_name="workers")(x)
        >>> moved.sum(0).tolist(), int((moved[0] == moved[1]).sum())
        ([2.0, 2.0, 2.0, 2.0], 2)
    """
    caller = "sparta"
    checks.require_static(caller, "ratio", ratio)
    checks.require_share(caller, "ratio", ratio, "1 averages everything.")
    checks.require_options(caller, staleness=staleness)

    def init(params):
        return SPARTAState(
            count=jnp.zeros([], jnp.int32),
            key=jax.random.key(seed),
            in_flight=tuple(
                optax.tree.zeros_like(weights.worker_copy(params, axis_name))
                for _ in range(staleness)
            ),
        )

    def step(x, state, plan):
        def exchange(x, key):
            if x.size == 0:
                return (x,)
            shard = primitives.node_shard(x, axis_name, caller)
            size = shard.value.shape[0]
            require_indexable(caller, size)
            places = draw_places(key, size, kept(ratio, size))
            own = poisoned(shard.value[places], shard.value)
            mean = primitives.c_fp_s(own, axis_name=primitives.peer_axis(axis_name))
            return (shard.gather(shard.value.at[places].set(mean)) - x,)

        keys = jax.random.fold_in(state.key, state.count)
        (move,) = primitives.worker_local(
            plan.map(exchange, x, keys=keys, batched=True), axis_name
        )
        due, *in_flight = *state.in_flight, move
        count = branches.increment(state.count)
        return optax.tree.add(x, due), SPARTAState(count, state.key, tuple(in_flight))

    return weights.transform(caller, init, step, axis_name, bucket_bytes)
