"""The computations of a DiLoCo exchange, split up for use by separate programs.

Each program is a *learner*. Its *move* is the shared outer model minus its own
parameters. The model may be exchanged in *fragments*, which are subsets of its leaves.
"""

import collections
import hashlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

from bagua_jax._internal import precision
from bagua_jax._internal.mesh_axes import with_auto_axes
from bagua_jax._internal.system import heap
from bagua_jax.averaging import Averaging, merge
from bagua_jax.compressors import numerics
from bagua_jax.error_feedback import ByteErrors

__all__ = ["Outer", "OuterSteps", "Unsent", "digest_of", "on_host"]

# `on_host` lets JAX cache the host copy of arrays up to this many bytes.
_SMALL = 1 << 16
# `OuterSteps.release` returns freed memory to the operating system after computations
# on this many bytes of parameters.
_LARGE = 1 << 24


class Outer(NamedTuple):
    """The state that is equal on all learners."""

    model: Any  # the outer model, in float32 or wider
    state: Any  # the outer optimizer's state


class Unsent(NamedTuple):
    """The part of a learner's parameter changes that compression has not sent yet."""

    errors: Any  # the residual of error feedback, as the exchange stores it
    codec: Any
    norm: Any = 0.0  # scalar norm of the residual; NaN if the last move was not finite
    moved: Any = 0.0  # scalar norm of the last move, without the residual


class OuterSteps:
    r"""Compress a move, and merge arriving moves, exactly as ``diloco`` does.

    .. math::
        m_i = C(\theta - \theta_i + e_i),\qquad
        \theta \leftarrow \theta + \mathrm{outer}\Big(\frac{\sum_i w_i m_i}{\sum_i
        w_i}\Big)

    Here theta is the outer model and C the compressor. Learner i has the parameters
    theta_i, the residual e_i of error feedback, and the weight w_i. Its *move* is
    theta - theta_i, and its message is m_i.

    Without an aggregator, no compiled function depends on the number of learners, so
    nothing is compiled when one joins or leaves.

    Args:
        part: parameters of one learner, for shapes, dtypes and shardings.
        exchange: how moves are compressed and averaged.
        optimizer: the outer optimizer.
        seed: the seed of a stochastic compressor.
        weighted: whether moves are averaged with weights. It must be false if the
            exchange uses an aggregator, such as a median.

    Attributes:
        message: shapes and dtypes of the arrays of a message.
        is_linear: whether the mean is a weighted sum, so that uncompressed moves can be
            added to it.
    """

    def __init__(
        self,
        part: Any,
        exchange: Averaging,
        optimizer: optax.GradientTransformation,
        seed: int = 0,
        weighted: bool = True,
    ):
        assert exchange.offer is not None and exchange.mean is not None
        offer_message, self._mean = exchange.offer, exchange.mean
        self.is_linear = weighted

        def start(part):
            model = precision.copy(part)
            return Outer(model, optimizer.init(model))

        def offer(model, own, unsent, count, exchanges, learner):
            move = optax.tree.sub(model, precision.wide(own))
            key = jax.random.fold_in(jax.random.key(seed), count)
            message, errors, codec = offer_message(
                move, *unsent, key, exchanges, learner
            )
            norm = jnp.where(_is_finite(move), _norm(_residual(errors)), jnp.nan)
            return message, Unsent(errors, codec, norm, _norm(move))

        def rest(model, own, errors):
            move = optax.tree.sub(model, precision.wide(own))
            moved = _norm(move)
            if (residual := _residual(errors)) is not None:
                move = optax.tree.add(move, residual)
            return move, jnp.where(_is_finite(move), 0.0, jnp.nan), moved

        def blend(own, model, mixing):
            def one(x, common):
                return (mixing * x + (1 - mixing) * common).astype(x.dtype)

            return jax.tree.map(one, own, model)

        self._start, self._offer = jax.jit(start), jax.jit(offer)
        self._blend, self._rest = jax.jit(blend), jax.jit(rest)
        self._take = jax.jit(
            lambda own, model: jax.tree.map(
                lambda x, common: jnp.array(common, x.dtype, copy=True),
                own,
                model,
            )
        )
        self._merge = jax.jit(
            lambda old, mean: Outer(*merge(old.model, old.state, mean, optimizer)),
            donate_argnums=1,
        )
        self._init = exchange.init
        self._nbytes, self._unreleased = sum(x.nbytes for x in jax.tree.leaves(part)), 0
        part, number = with_auto_axes(part), jax.ShapeDtypeStruct((), np.int32)
        model = jax.eval_shape(start, part).model
        unsent = jax.eval_shape(exchange.init, model)
        args = model, part, unsent, number, number, number
        payload, _ = jax.eval_shape(offer, *args)
        leaves, self._structure = jax.tree.flatten(payload)
        self.message = tuple(leaves)

    def start(self, part: Any) -> Outer:
        """Make the first outer model, and the state of its optimizer."""
        return self._start(with_auto_axes(part))

    def compile(self, part: Any, mixing: float) -> None:
        """Run one exchange locally, so that no later step waits for compilation."""
        outer = self.start(part)
        own = jax.block_until_ready(self.blend(part, outer, mixing))
        jax.block_until_ready(self.offer(outer, own, self.nothing(outer), 0, 0, 0))
        # An aggregator is skipped, because it compiles again for each number of
        # messages.
        if self.is_linear:
            self.merge(
                outer, [[np.zeros(x.shape, x.dtype) for x in self.message]], [1.0]
            )

    def release(self) -> None:
        """Return freed memory to the operating system; for a small model, rarely."""
        self._unreleased += self._nbytes
        if self._unreleased > _LARGE:
            self._unreleased = 0
            heap.trim()

    def nothing(self, outer: Outer) -> Any:
        """Return the ``Unsent`` state of a learner that has sent nothing yet."""
        return Unsent(*self._init(outer.model))

    def offer(
        self,
        outer: Outer,
        own: Any,
        unsent: Any,
        step: int,
        exchanges: int,
        learner: int,
    ) -> tuple[list[jax.Array], Any]:
        """Compress the difference between the outer model and a learner's parameters.

        Args:
            outer: the outer state that the learner last continued from.
            own: the learner's parameters.
            unsent: the residual of earlier messages.
            step: the learner's step, from 0.
            exchanges: the number of the learner's earlier exchanges.
            learner: the learner's number.

        Returns:
            The arrays to send, and the new ``Unsent`` state.
        """
        message, unsent = self._offer(
            outer.model, with_auto_axes(own), unsent[:2], step, exchanges, learner
        )
        return jax.tree.leaves(message), unsent

    def rest(self, outer: Outer, own: Any, unsent: Unsent) -> tuple[list, Unsent]:
        """Return everything that the learner has not sent yet, without compression.

        The results are the leaves of ``outer.model - own`` plus the residual, and an
        empty ``Unsent`` state.
        """
        move, *norms = self._rest(outer.model, with_auto_axes(own), unsent.errors)
        return jax.tree.leaves(move), Unsent(None, (), *norms)

    def merge(
        self,
        outer: Outer,
        messages: Iterable[Sequence[np.ndarray]],
        weights: Sequence[float],
        exact: int = 0,
    ) -> Outer:
        """Take an outer optimizer step with the weighted mean of the messages.

        The last ``exact`` messages come from :meth:`rest`, and the others from
        :meth:`offer`.
        """
        self.release()
        messages, count = iter(messages), len(weights) - exact
        trees = map(self._structure.unflatten, itertools.islice(messages, count))
        if not self.is_linear:
            mean = self._mean(list(trees), like=outer.model)
        elif sum(weights[:count]) > 0:
            mean = self._mean(trees, weights[:count], like=outer.model)
        else:  # only the exact messages have a weight; start them from zeros
            collections.deque(trees, maxlen=0)
            mean = jax.tree.map(jnp.zeros_like, outer.model)
        mean = self._add_to_mean(mean, sum(weights[:count]), messages, weights[count:])
        self.release()
        return jax.block_until_ready(self._merge(outer, mean))

    def _add_to_mean(
        self, mean: Any, total: float, trees: Iterable, weights: Sequence[float]
    ) -> Any:
        """Extend a mean that has the weight ``total`` by weighted, flattened trees."""
        for leaves, weight in zip(trees, weights, strict=True):
            if weight > 0:
                total += weight
                tree = jax.tree.structure(mean).unflatten(leaves)
                mean = jax.block_until_ready(self._blend(tree, mean, weight / total))
        return mean

    def blend(self, own: Any, outer: Outer, mixing: float) -> Any:
        """Return ``mixing * own + (1 - mixing) * outer.model``, placed like ``own``.

        The result has new buffers, so the next local step may donate them.
        """
        like = with_auto_axes(own)
        if mixing:
            new = self._blend(like, outer.model, mixing)
        else:  # also works if the learner's own parameters are no longer finite
            new = self._take(like, outer.model)
        shardings = _shardings(own)
        return jax.device_put(new, shardings) if jax.tree.leaves(shardings) else new

    def place(self, like: Outer, arrays: Iterable[np.ndarray]) -> Outer:
        """Build an outer state from host arrays, with the shardings of ``like``."""

        def one(array: np.ndarray, place: Any) -> jax.Array:
            if place is None:
                return jax.device_put(array).block_until_ready()
            made = jax.make_array_from_callback(array.shape, place, array.__getitem__)
            return made.block_until_ready()

        leaves, structure = jax.tree.flatten(like)
        return structure.unflatten(map(one, arrays, _shardings(leaves)))

    def digest(self, outer: Outer) -> str:
        """Return a digest of the bytes of an outer state."""
        return digest_of(on_host(outer))


def on_host(tree: Any) -> Iterator[np.ndarray]:
    """Copy the leaves to the host, one at a time."""
    for leaf in jax.tree.leaves(tree):
        if isinstance(leaf, jax.Array) and leaf.nbytes > _SMALL:
            # Convert a temporary copy, because a JAX array caches its host copy for as
            # long as it lives.
            leaf = jax.device_put(leaf, leaf.sharding, may_alias=False)
        yield np.asarray(leaf)


def digest_of(arrays: Iterable[np.ndarray]) -> str:
    """Return a digest of the bytes of arrays."""
    found = hashlib.blake2b(digest_size=8)
    for array in arrays:
        found.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    return found.hexdigest()


def _residual(errors: Any) -> Any:
    """Return the residual as a tree like the model; ``None`` without error feedback."""
    decoded = errors.decoded() if isinstance(errors, ByteErrors) else errors
    return precision.wide(getattr(decoded, "worker", None))


def _norm(tree: Any) -> jax.Array:
    return jnp.sqrt(sum(jnp.vdot(x, x).real for x in jax.tree.leaves(tree)))


def _is_finite(tree: Any) -> jax.Array:
    return jnp.stack([numerics.is_finite(x).all() for x in jax.tree.leaves(tree)]).all()


def _shardings(tree: Any) -> Any:
    """Return each leaf's sharding; uncommitted leaves are replicated over the mesh."""

    def place(x: Any) -> Any:
        return x.sharding if getattr(x, "committed", False) else None

    places = map(place, jax.tree.leaves(tree))
    mesh = next((x.mesh for x in places if isinstance(x, NamedSharding)), None)
    whole = None if mesh is None else NamedSharding(mesh, PartitionSpec())
    return jax.tree.map(lambda x: place(x) or whole, tree)
