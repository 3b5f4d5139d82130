"""Overlapped push: gossip on directed graphs whose messages arrive some steps late."""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches, buckets, primitives, resizing
from bagua_jax._internal import checks
from bagua_jax.algorithms import precision, shards, weights
from bagua_jax.algorithms.stochastic_gradient_push import biased_model
from bagua_jax.entries import Late, algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import MixingStep, Topology

__all__ = ["OverlappedPushState", "Parcel", "overlapped_push"]


class Parcel(NamedTuple):
    """The sum of the neighbours' messages of one step; worker-local."""

    # The sum of W_ij x_j over the neighbours; like params in float32.
    model: optax.Params
    mass: jax.Array  # [] float32, the sum of W_ij w_j over the neighbours' masses w_j


class OverlappedPushState(NamedTuple):
    """State of :func:`overlapped_push`."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    mass: jax.Array  # [] float32, the push-sum weight w_i, 1 at first; worker-local
    in_flight: tuple[Parcel, ...]  # oldest first; empty at first

    def common_model(self, params):
        """Average the models and the messages in flight, weighted by mass."""
        masses = resizing.whole([parcel.mass for parcel in self.in_flight])
        models = [shards.node_rows(parcel.model, params) for parcel in self.in_flight]
        return resizing.by_mass(params, [self.mass, *masses], *models)

    def resized(self, like, params, workers):
        """Set the masses to 1, and drop the messages in flight.

        Those messages were already averaged into the model that all workers start from.
        """
        (count,) = resizing.mean((self.count,), workers)
        empty = jax.tree.map(jnp.zeros_like, like.in_flight)
        return OverlappedPushState(count, jnp.ones_like(like.mass), empty)


@algorithm(
    "weight",
    "gossip",
    late=lambda o: Late(1, o["staleness"], inside=False),
    overlaps=True,
)
def overlapped_push(
    *,
    axis_name: AxisName,
    topology: str | Topology = "one_peer_exponential",
    staleness: int = 1,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Push-sum gossip whose messages arrive tau steps late (overlapped SGP).

    It is ``stochastic_gradient_push`` without waiting: a worker keeps its own share at
    once, and adds the shares that were sent to it tau steps ago. Worker i has the
    parameters z_i, the update u_i from its optimizer, and a scalar weight w_i, its
    *mass*. It sends shares of w_i and of x_i = w_i z_i:

    .. math::
        x_i &= w_i z_i + u_i

        x_i' &= W_{ii}\, x_i + \sum_{j \ne i} W_{ij}\, x_j^{t - \tau},\qquad
        w_i' = W_{ii}\, w_i + \sum_{j \ne i} W_{ij}\, w_j^{t - \tau},\qquad
        z_i' = x_i' / w_i'

    with the weights of the step in which a share was sent. A share carries its mass, so
    z needs no correction for shares in flight. Every message has the same delay, so
    runs are reproducible and can be analysed.

    Args:
        topology: W, whose columns sum to 1, with self weights > 0; a name or a
            ``Topology``. It may be directed and change with time.
        staleness: tau, the steps from a message to its use, at least 0; static.

    Communication:
        For each bucket one collective-permute of float32 to each neighbour, needed tau
        steps later. The mass adds 4 bytes to the first bucket.

    State:
        A counter, equal on all workers. The mass (a scalar) and tau trees like params
        with their masses are worker-local. Checkpoint them for every worker, because
        messages in flight are part of the mean. ``bagua_jax.resize`` keeps the mean of
        the models and messages, weighted by mass, and sets every mass to 1.
        If a worker fails (``gone=`` in ``resize``), its model, its mass and its
        messages in flight are lost.

    Theory:
        The masses of workers and messages add up to n. The sum of their models is n
        times a mean that moves by the mean update. If the rows of W also sum to 1, and
        every worker keeps a share a, a worker's mass converges to
        :math:`1 / (1 + \tau (1 - a))`, and the rest is in flight: for one-peer graphs
        with tau = 1, the workers hold 2/3 of the mass. Because masses are below 1, an
        update at first changes z by more than its own size, until it has spread.
        ``staleness=0`` is ``stochastic_gradient_push``.

    Differences from the paper:
        Every step sends, and every message takes exactly tau steps; in the paper tau is
        an upper bound. x is not stored but computed as w z, which is equal up to
        rounding. A step sends shares before it adds those that arrive; the authors'
        published program adds first.

    References:
        Assran et al., `Stochastic Gradient Push for Distributed Deep Learning`, 2019
        (arXiv 1811.10792), the variant with overlap. The limit of the masses is derived
        here.

    Example:
        After a step half of both models, and half of their masses, are in flight.

        >>> tx = overlapped_push(axis_name="workers")
        >>> def two_steps(x):
        ...     state, seen = tx.init(x), []
        ...     for _ in range(2):
        ...         updates, state = tx.update(jnp.zeros_like(x), state, x)
        ...         x = x + updates
        ...         seen.append((state.mass, x))
        ...     return seen
        >>> seen = jax.vmap(two_steps, axis_name="workers")(jnp.array([0.0, 6.0]))
        >>> [(mass[0].item(), x.tolist()) for mass, x in seen]
        [(0.5, [0.0, 6.0]), (0.75, [4.0, 2.0])]
    """
    caller = "overlapped_push"
    checks.require_options(caller, staleness=staleness)
    require = functools.partial(_require_push_topology, staleness=staleness)
    graph = weights.graph_of(topology, axis_name, caller, require)
    storage = shards.Storage.of(caller, memory, axis_name, bucket_bytes)

    def init(params):
        dtype = precision.wide_dtype(params)
        # Whole trees are cut into shards together with the mass.
        in_flight = tuple(
            Parcel(storage.zeros(params, is_shifted=True), jnp.zeros([], dtype))
            for _ in range(staleness)
        )
        own = primitives.worker_local((jnp.ones([], dtype), in_flight), axis_name)
        return OverlappedPushState(jnp.zeros([], jnp.int32), *own)

    def step(updates, state, params, plan):
        shards.warn_of_zeros(
            caller, axis_name, *(parcel.model for parcel in state.in_flight)
        )
        peers = primitives.peer_axis(axis_name)

        def push(v, mixing: MixingStep):
            """Return the self weight, and the sum of the neighbours' messages."""
            mixing = primitives.conserving(mixing, v.dtype)
            own, self_only = jnp.ones([], v.dtype), mixing._replace(sends=())
            share = primitives.mix(own, (), self_only, axis_name=peers)
            received = primitives.neighbours(v, mixing, axis_name=peers)
            zeros = jnp.zeros_like(v)
            incoming = primitives.mix(zeros, received, mixing, axis_name=peers)
            return primitives.worker_local((share, incoming), peers)

        def exchange(v, *in_flight, topology):
            shard = primitives.node_shard(v, axis_name, caller)
            share, incoming = branches.switch(
                state.count % topology.period,
                [functools.partial(push, mixing=mixing) for mixing in topology.steps],
                shard.value,
                shares=(1 / topology.period,) * topology.period,
            )
            arrived, *later = [*map(shard.take, in_flight), incoming]
            kept = share * shard.value
            results = shard.gather(kept + arrived), *map(shard.put, later, in_flight)
            return primitives.worker_local(results, axis_name)

        x = biased_model(params, updates, state.mass)
        models, masses = zip(Parcel(x, state.mass), *state.in_flight, strict=True)
        if isinstance(models[-1], shards.Owned):
            # One device of a node has a mass in flight; the forms differ in which.
            local = axis_name[1]
            shares = primitives.c_fp_s(jnp.stack(masses[1:]), axis_name=local)
            masses = state.mass, *(primitives.axis_size(local) * shares)
        exchanged = weights.exchange_with_numbers(
            exchange, models, masses, plan, (graph(), state.count)
        )
        (kept, mass), *in_flight = (
            # Cast the model back, because the mass may have a wider dtype.
            Parcel(optax.tree.cast_like(model, old), mass)
            for (model, mass), old in zip(exchanged, models, strict=True)
        )
        z = jax.tree.map(lambda v: v / mass, kept)
        count = branches.increment(state.count)
        return z, OverlappedPushState(count, mass, tuple(in_flight))

    return weights.transform_updates(caller, init, step, axis_name, bucket_bytes)


def _require_push_topology(topology: Topology, caller: str, staleness: int) -> None:
    weights.require_column_stochastic(topology, caller)
    kept = [min(mixing.self_weights) for mixing in topology.steps]
    if staleness and min(kept) <= 0:
        raise ValueError(
            f"{caller}: with staleness={staleness} every worker must keep a share of "
            "its own, or it has no mass until messages arrive, but a worker of "
            f"{topology.name!r} keeps {min(kept):g}. Put weights on W's diagonal."
        )
