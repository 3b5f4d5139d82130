"""Delayed CHOCO: compressed gossip whose messages arrive some steps late."""

from typing import NamedTuple

import jax
import optax

from bagua_jax import buckets, resizing
from bagua_jax._internal import checks
from bagua_jax.algorithms import shards, weights
from bagua_jax.compressors import Compressor
from bagua_jax.entries import Late, algorithm
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import AxisName
from bagua_jax.topologies import Topology

__all__ = ["DelayedChocoState", "delayed_choco"]


class DelayedChocoState(NamedTuple):
    """State of :func:`delayed_choco`; trees like params in float32, worker-local."""

    count: jax.Array  # [] int32, steps taken; equal on all workers
    key: jax.Array  # [] typed PRNG key; equal on all workers
    public: optax.Params  # x_hat, the sum of this worker's messages; 0 at first
    disagreement: optax.Params  # (W x_hat - x_hat)_i of arrived messages; 0 at first
    # Changes of disagreement in flight, oldest first.
    in_flight: tuple[optax.Params, ...]
    stamp: jax.Array | None  # who wrote this state, for a restart from one device

    def resized(self, like, params, workers):
        """Set all public copies to their mean, so that the disagreement is zero."""
        count, key = resizing.mean((self.count, self.key), workers)
        public = shards.mean(self.public, like.public, workers)
        in_flight = tuple(shards.mean(x, like.public, workers) for x in self.in_flight)
        zeros, stamp = optax.tree.zeros_like((like.disagreement, like.stamp))
        return DelayedChocoState(count, key, public, zeros, in_flight, stamp)


@algorithm(
    "weight",
    "gossip",
    late=lambda o: Late(1, o["staleness"], inside=False),
    overlaps=True,
)
def delayed_choco(
    compressor: Compressor,
    *,
    axis_name: AxisName,
    topology: str | Topology = "ring",
    consensus_step_size: float,
    staleness: int = 1,
    bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
    seed: int = 0,
    memory: Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Gossip with compressed differences that arrive tau steps late.

    This is decentralized, low-precision and asynchronous at once, a combination for
    which the BAGUA paper lists no algorithm. It is ``choco_sgd`` whose consensus step
    uses the public copies of tau steps ago, also the worker's own:

    .. math::
        x_i &\leftarrow x_i + u_i,\quad q_i = C(x_i - \hat x_i),\quad
        \hat x_i \leftarrow \hat x_i + q_i

        x_{i,t} &\leftarrow x_i + \gamma \Big( \sum_j W_{ij} \hat x_{j,t-\tau}
        - \hat x_{i,t-\tau} \Big)

    x_i is the model of worker i, and u_i is the update from its optimizer. The *public
    copy* :math:`\hat x_i` is the neighbours' view of x_i. Both terms in the brackets
    have the same delay. Therefore the mean of the workers' models changes only by the
    mean of their updates. Every worker also has the same delay, so runs are
    reproducible and can be analysed.

    Args:
        compressor: C, stateless; a contraction, biased or not.
        topology: W, doubly stochastic and the same on all steps; a name or a
            ``Topology``.
        consensus_step_size: gamma > 0; see Theory for its limit.
        staleness: tau, the steps from a message to its use, at least 0; static.

    Communication:
        For each bucket one collective-permute of the payload to each neighbour. It is
        needed tau steps later.

    State:
        2 + tau trees like params, worker-local, for any number of neighbours.
        ``bagua_jax.resize`` keeps the mean of the public copies and of the messages.
        If a worker fails (``gone=`` in ``resize``), its share of the mean model is
        lost.

    Theory:
        Without compression and for symmetric W of eigenvalues lambda, consensus is
        :math:`x_{t+1} = x_t - \gamma (1 - \lambda) x_{t-\tau}` in each mode, stable if
        and only if

        .. math::
            \gamma (1 - \lambda_{\min}) < 2 \sin \frac{\pi}{2 (2 \tau + 1)}

        This limit is 2, 1, 0.62, 0.45 for tau = 0, 1, 2, 3. Compression lowers the
        limit. ``staleness=0`` is ``choco_sgd``.

    References:
        Koloskova et al., `Decentralized Stochastic Optimization and Gossip Algorithms
        with Compressed Communication`, 2019, for tau = 0. The delay is our addition.
        Its stability limit follows from the linear difference equation with delay.

    Example:
        >>> from bagua_jax import compressors
        >>> import jax.numpy as jnp
        >>> tx = delayed_choco(compressors.identity(), axis_name="workers",
        ...                    consensus_step_size=0.5, staleness=1)
        >>> def two_steps(x):
        ...     state, seen = tx.init(x), []
        ...     for _ in range(2):
        ...         updates, state = tx.update(jnp.zeros_like(x), state, x)
        ...         x = x + updates
        ...         seen.append(x)
        ...     return seen
        >>> seen = jax.vmap(two_steps, axis_name="workers")(jnp.array([6.0, 0.0, 0.0]))
        >>> [x.round(5).tolist() for x in seen]
        [[6.0, 0.0, 0.0], [4.0, 1.0, 1.0]]
    """
    caller = "delayed_choco"
    checks.require_options(
        caller, consensus_step_size=consensus_step_size, staleness=staleness
    )

    def gossip(send, x, public, disagreement, *in_flight):
        own, change = send(x - public, relative=True)
        arrived, *in_flight = [*in_flight, change]
        disagreement = disagreement + arrived
        x = x + consensus_step_size * disagreement
        return x, public + own, disagreement, *in_flight

    def make_state(count, key, public, disagreement, *in_flight):
        return DelayedChocoState(count, key, public, disagreement, in_flight, None)

    def recover(state, restart):
        graph = weights.graph_of(topology, axis_name, caller)()
        public, disagreement, *in_flight = restart.of_shard().with_pulls(
            graph, state.public, state.disagreement, *state.in_flight
        )
        return state._replace(
            public=public, disagreement=disagreement, in_flight=tuple(in_flight)
        )

    return weights.compressed_gossip(
        caller,
        gossip,
        make_state,
        compressor,
        axis_name,
        topology,
        why_static="sums of delayed differences need constant weights",
        memories=2 + staleness,
        memories_of=lambda s: (s.public, s.disagreement, *s.in_flight),
        bucket_bytes=bucket_bytes,
        seed=seed,
        memory=memory,
        recover=recover,
    )
