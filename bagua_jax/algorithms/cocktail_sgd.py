"""CocktailSGD: a random mask, the largest elements inside it, and few bits for each."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives
from bagua_jax._internal import checks
from bagua_jax._internal.workarounds.fusion import zeros_after
from bagua_jax.algorithms import shards, weights
from bagua_jax.compressors import Compressor, blockwise, chain, compatibility, topk
from bagua_jax.compressors._sparse import require_indexable
from bagua_jax.compressors.numerics import kept, poisoned
from bagua_jax.compressors.selection import draw_places
from bagua_jax.entries import algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName, Errors

__all__ = ["CocktailSGDState", "cocktail_sgd"]


class CocktailSGDState(NamedTuple):
    """State of :func:`cocktail_sgd`; trees like params in float32, typed varying."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    shared: optax.Params  # x_hat, the shared copy of the model; equal on all workers
    error: Errors  # this worker's residuals as a sender (e_i) and as an owner (E)
    # The change of `shared` that is still in flight; None if staleness is 0.
    pending: optax.Updates | None


@algorithm("weight", overlaps=True)
def cocktail_sgd(
    compressor: Compressor = chain(topk(0.5), blockwise(8, 128)),  # noqa: B008
    *,
    axis_name: AxisName,
    ratio: float = 0.5,
    staleness: int = 0,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Update a shared model copy with masked, sparsified, quantized differences.

    With R the elements inside this step's mask, which all workers draw from a common
    key, and an owner for each part of the vector:

    .. math::
        \text{worker } i:\quad & x_i \leftarrow \hat x + u_i,\quad
        \delta_i = (x_i - \hat x) + e_i,\quad
        c_i = C(\delta_i|_R),\quad e_i \leftarrow \delta_i - c_i

        \text{owner}:\quad & P = \tfrac1n \sum_i c_i + E|_R,\quad c = C(P),\quad
        E|_R \leftarrow P - c

        \text{all}:\quad & \hat x \leftarrow \hat x + c,\quad x_i \leftarrow \hat x

    x_i is the model of worker i, and u_i is the update from its optimizer.
    :math:`\hat x` is the shared copy. e_i and E are the compression errors of a sender
    and of the owner, the worker that averages a part. With ``staleness=1`` the last
    line is delayed: c is added to :math:`\hat x` at the beginning of the next step, so
    that its exchange may overlap with that step's computation. Gradients are then taken
    at :math:`\hat x + u_i`, which does not include c yet.

    Args:
        compressor: C for the elements inside the mask, stateless, a contraction. Every
            owner's part is compressed by itself.
        ratio: share of the elements inside the mask, in (0, 1]; static. The mask is the
            same in every part, and has at least one element.
        staleness: 0, or 1 for an exchange that may overlap with the next step; static.
        seed: random seed of the masks and the compressor's random numbers.

    Returns:
        All workers must start from equal params.

    Communication:
        For each bucket of N elements, one all-to-all and one all-gather of payloads for
        ``ratio`` N/n elements. The mask is not sent.

    State:
        Three trees like params: the shared copy, equal on all workers, and two
        worker-local trees of errors. Staleness adds a fourth tree. Checkpoint them all.
        ``bagua_jax.resize`` keeps the mean of the workers' errors and the sum of the
        owners' errors.
        If a worker fails (``gone=`` in ``resize``), its unsent steps and errors are
        lost.

    Theory:
        Nothing is lost: x_hat - x_0, the workers' mean error, the sum of the owners'
        errors and the message in flight add up to the sum of the mean updates. Without
        mask, compression and staleness it is ``local_sgd(local_steps=1)``.

    Differences from the paper:
        Any compressor can be used inside the mask, and every step draws a new mask. A
        value that is not finite makes its bucket's message not finite, even if the
        value is outside the mask.

    References:
        Wang et al., `CocktailSGD: Fine-tuning Foundation Models over 500Mbps Networks`,
        2023.

    Example:
        >>> from bagua_jax.compressors import identity
        >>> tx = cocktail_sgd(identity(), axis_name="workers", ratio=1.0)
        >>> params, updates = jnp.array([[4.0], [4.0]]), jnp.array([[4.0], [0.0]])
        >>> step = lambda u, x: x + tx.update(u, tx.init(x), x)[0]
        >>> jax.vmap(step, axis_name="workers")(updates, params).ravel().tolist()
        [6.0, 6.0]
    """
    caller = "cocktail_sgd"
    checks.require_static(caller, "ratio", ratio)
    checks.require_share(caller, "ratio", ratio, "1 compresses all elements.")
    checks.require_options(caller, staleness=staleness)
    if staleness > 1:
        raise ValueError(
            f"{caller}: staleness must be 0 or 1, got {staleness}: one message is in "
            "flight at a time."
        )
    check_length = compatibility.require_compressor(
        caller, compressor, compatibility.FED_BACK
    )
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        shared = weights.worker_copy(params, axis_name)
        return CocktailSGDState(
            count=jnp.zeros([], jnp.int32),
            key=jax.random.key(seed),
            shared=shared,
            error=storage.errors(params, "both"),
            pending=optax.tree.zeros_like(shared) if staleness else None,
        )

    def step(updates, state, params, plan):
        shards.warn_of_zeros(caller, axis_name, state.error)
        n = primitives.num_peers(axis_name, caller)

        def exchange(progress, error, owner_error, key):
            if progress.size == 0:
                return progress, error, owner_error
            shard = primitives.node_shard(progress, axis_name, caller, "zero")
            mask_key, codec_key = jax.random.split(key)
            mask = _Mask.draw(caller, mask_key, ratio, shard.value.size, n)
            check_length(len(mask.places))
            is_part = owner_error.shape != progress.shape  # see `memory`

            delta = shard.value + shard.take(error)
            if is_part:
                unsent = owner_error[mask.places]
            else:
                owner_error = shard.take(owner_error)
                unsent = mask.get(owner_error)
            masked = poisoned(mask.get(delta), delta)
            move, new_errors = primitives.c_lp_s(
                masked,
                compressor,
                Errors(jnp.zeros_like(masked), unsent),
                axis_name=primitives.peer_axis(axis_name),
                key=codec_key,
            )
            if is_part:
                owner_error = owner_error.at[mask.places].set(new_errors.owner)
            else:
                owner_error = shard.put(mask.set(owner_error, new_errors.owner))
            move = mask.set(zeros_after(delta.shape, delta.dtype, move, on="cpu"), move)
            move = shard.gather(move)
            error = shard.put(mask.set(delta, new_errors.worker), error)
            return move, error, owner_error

        progress = weights.worker_copy(updates, axis_name)
        keys = jax.random.fold_in(state.key, state.count)
        move, *error = primitives.worker_local(
            shards.map_buckets(
                plan,
                exchange,
                progress,
                *state.error,
                padding="zero",
                keys=keys,
                batched=True,
            ),
            axis_name,
        )
        if staleness:
            shared = optax.tree.add(state.shared, state.pending)
            x, pending = optax.tree.add(shared, progress), move
        else:
            x = shared = optax.tree.add(state.shared, move)
            pending = None
        count = branches.increment(state.count)
        return x, CocktailSGDState(count, state.key, shared, Errors(*error), pending)

    return weights.transform_updates(
        caller,
        init,
        step,
        axis_name,
        bucket_bytes,
        model_copy=weights.SharedCopy("shared"),
    )


class _Mask(NamedTuple):
    """The same random places in each owner's part of a vector."""

    places: jax.Array
    owners: int
    length: int  # of a part

    @classmethod
    def draw(
        cls, caller: str, key: jax.Array, ratio: float, size: int, owners: int
    ) -> "_Mask":
        """Draw a share ``ratio`` of the places, for a vector of ``size`` elements."""
        length = -(-size // owners)
        require_indexable(caller, length)
        return cls(draw_places(key, length, kept(ratio, length)), owners, length)

    def get(self, x: jax.Array) -> jax.Array:
        """Return the elements inside the mask."""
        return self._parts(x)[:, self.places].reshape(-1)

    def set(self, x: jax.Array, values: Any) -> jax.Array:
        """Replace the elements inside the mask."""
        parts = self._parts(x).at[:, self.places].set(values.reshape(self.owners, -1))
        return parts.reshape(-1)[: x.size]

    def _parts(self, x: jax.Array) -> jax.Array:
        padded = jnp.pad(x, (0, self.owners * self.length - x.size))
        return padded.reshape(self.owners, self.length)
