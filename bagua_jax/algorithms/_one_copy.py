"""Recover from a restart in which all workers got the state of one of them.

Scripts save ``x[0]``, or flax's ``unreplicate``. Memories that must agree between
workers, or add up to a known value, then no longer do. So each worker stamps its state.
The worker that finds its own stamp keeps its state, because it cannot know of the
restart. The others change theirs to fit that one, and nothing is sent.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import branches, resizing
from bagua_jax._internal import checks, extra_args, precision, replication, structures
from bagua_jax._internal.replication import AxisName
from bagua_jax._internal.workarounds import mapped_branches
from bagua_jax._internal.workarounds.fusion import delay_on_cpu, stored
from bagua_jax.algorithms import _client
from bagua_jax.primitives import _owned
from bagua_jax.topologies import MixingStep, Topology


@dataclasses.dataclass(frozen=True)
class Restart:
    """The argument of ``recover``, which fits a worker's memories to a copied state.

    After a restart from one device, all workers have the state of one, the *keeper*.
    ``recover`` is traced for every update. So the methods return their arguments as
    they are, except in the first update of a worker that has got a copy. They take
    trees in float32 or wider, and send nothing.

    Attributes:
        is_copy: [] bool, whether another worker has written this state.
        keeper: [] int32, the index of that worker; -1 if the workers were others.
        index: [] int32, this worker's index.
        size: the number of workers.
        axis_name: the workers' axis, or ``("node", "local")``.
        params: those of the update; ``None`` if they are not like its first argument.

    Example:
        >>> from bagua_jax.algorithms import gradients
        >>> def step(grads, state, params, plan):
        ...     return state, state
        >>> def recover(state, restart):
        ...     return restart.with_mean(state)  # the states must add up to zero
        >>> tx = gradients.transform("mine", jnp.copy, step, "w", recover=recover)
        >>> update = jax.vmap(tx.update, axis_name="w")
        >>> x = jnp.array([2.0, -3.0, 1.0])
        >>> _, state = update(x, jax.vmap(tx.init)(x))
        >>> first = jax.tree.map(lambda rows: jnp.stack([rows[0]] * 3), state)
        >>> update(x, first)[0].tolist()
        [2.0, -1.0, -1.0]
    """

    is_copy: jax.Array
    keeper: jax.Array
    index: jax.Array
    size: int
    axis_name: AxisName
    params: optax.Params | None

    def with_mean(self, tree: Any, mean: Any = None) -> Any:
        """Return a tree whose mean over the workers is ``mean``; by default zero."""
        factor = jnp.where(self.keeper < 0, 0.0, -1 / max(self.size - 1, 1))

        def leaf(x, mean=0):
            fitting = mean + factor.astype(x.dtype) * (x - mean)
            return jnp.where(self.is_copy, fitting, x)

        if mean is None:
            return jax.tree.map(leaf, tree)

        # Without a branch, every step would read the mean and store the result.
        def fit(tree):
            return jax.tree.map(leaf, tree, _owned.in_form_of(tree, mean))

        return self.if_copy(fit, tree)

    def with_pulls(self, topology: Topology, public: Any, *pulls: Any) -> tuple:
        """Return a public copy y and its pulls, whose sum must be (W - I) y.

        W is the topology's one mixing matrix. There are several pulls if some messages
        are still in flight.
        """

        def fit(trees):
            shift, share = self.public_shift(topology)
            public = jax.tree.map(
                lambda y, *parts: y + shift.astype(y.dtype) * sum(parts), *trees
            )
            pulls = jax.tree.map(lambda x: share.astype(x.dtype) * x, trees[1:])
            return public, *pulls

        return self.if_copy(fit, (public, *pulls))

    def with_replicas(self, topology: Topology, replicas: tuple) -> tuple:
        """Return a worker's public model, and a replica of each neighbour's.

        The keeper's replicas show its neighbours, and all other workers are like the
        keeper. If the workers were others, all replicas start from the parameters.
        """
        if self.params is None:  # the step refuses that
            return replicas

        def fit(replicas):
            senders = _senders(topology.steps[0])
            known = jnp.append(self.keeper, senders[self.keeper])
            wanted = jnp.append(self.index, senders[self.index])
            slots = (wanted[:, None] == known[None]).argmax(1)
            slots = jnp.where(self.keeper < 0, len(replicas), slots)
            model = replication.worker_local(
                precision.copy(self.params), self.axis_name
            )
            return _picked(slots, *replicas, _owned.in_form_of(replicas[0], model))

        return self.if_copy(fit, replicas)

    def if_copy(self, change: Callable[[Any], Any], trees: Any) -> Any:
        """Return ``change(trees)`` for a copy, in a branch that other steps skip."""
        if not mapped_branches.is_under_vmap(self.is_copy):
            return branches.update_if(self.is_copy, change, trees, shares=(1, 0))

        # Simulated workers share one branch. A mapped one would have no reverse mode.
        def change_copies(trees):
            select = functools.partial(jnp.where, self.is_copy)
            return jax.tree.map(select, change(trees), trees)

        has_copy = mapped_branches.for_any_member(self.is_copy)
        return branches.update_if(has_copy, change_copies, trees, shares=(1, 0))

    def of_shard(self) -> "Restart":
        """Narrow the workers to the devices that have the same shard in each node.

        Use it for the memories of ``weights.exchange``, and others of a node's shard.
        With one axis it changes nothing.
        """
        nodes = replication.axis_size(replication.peer_axis(self.axis_name))
        devices = self.size // nodes
        has_shard = self.keeper % devices == self.index % devices
        keeper = jnp.where(has_shard, self.keeper // devices, -1)
        index = self.index // devices
        return dataclasses.replace(self, keeper=keeper, index=index, size=nodes)

    def public_shift(self, topology: Topology) -> tuple[jax.Array, jax.Array]:
        r"""Return the two factors of :meth:`with_pulls`, for use in :meth:`if_copy`.

        With the keeper's pull :math:`d = (Wy - y)_k`, all other workers add
        :math:`d / (1 - W_{kk})` to their public copy y.

        Returns:
            The multiples of d that are this addition, and this worker's pull.
        """
        mixing = topology.steps[0]
        given = 1 - jnp.asarray(mixing.self_weights, jnp.float32)[self.keeper]
        shift = jnp.where((self.keeper < 0) | (given == 0), 0, 1 / given)
        weights = _table([send.weights for send in mixing.sends], mixing, np.float32)
        is_keeper = _senders(mixing)[self.index] == self.keeper
        return shift, -shift * jnp.where(is_keeper, weights[self.index], 0).sum()


Recover = Callable[[Any, Restart], Any]
"""(state, restart) -> state."""


def _picked(slots: jax.Array, *trees: Any) -> tuple:
    """Return ``trees[k]`` for each k in ``slots``, one leaf after the other.

    The results replace the trees, so they need copies. A CPU would make all at once,
    and reserve their memory in every step.
    """
    picked = [[]]
    for leaves in zip(*map(jax.tree.leaves, trees), strict=True):
        choices = stored(delay_on_cpu(leaves, picked[-1]), on="all")
        picked.append([jax.lax.select_n(k, *choices) for k in slots])
    structure = jax.tree.structure(trees[0])
    return tuple(map(structure.unflatten, zip(*picked[1:], strict=True)))


def _senders(mixing: MixingStep) -> jax.Array:
    """Return [n, sends] int32: the senders to each worker, and n for no message."""
    n = len(mixing.self_weights)
    by_target = [{to: by for by, to in send.pairs} for send in mixing.sends]
    columns = [[by.get(i, n) for i in range(n)] for by in by_target]
    return _table(columns, mixing, np.int32)


def _table(columns: list, mixing: MixingStep, dtype: Any) -> jax.Array:
    shape = len(columns), len(mixing.self_weights)
    return jnp.asarray(np.array(columns, dtype).reshape(shape).T)


class StampedState(NamedTuple):
    """The state of an algorithm that has ``recover``, and no field ``stamp``."""

    stamp: jax.Array  # see `recovering`
    inner: Any

    def resized(self, like, params, workers):
        """Let the next update recover, unless the algorithm resizes its own state."""
        inner = resizing.walk(self.inner, like.inner, params, workers)
        own = inner.inner if isinstance(inner, _client.CountedState) else inner
        stamp = (0, 0) if hasattr(own, "resized") else (1, 0)  # of none of the workers
        stamps = np.broadcast_to(np.float32(stamp), like.stamp.shape)
        return StampedState(jnp.asarray(stamps), inner)


def recovering(
    tx: optax.GradientTransformationExtraArgs,
    recover: Recover,
    axis_name: AxisName,
    caller: str,
) -> optax.GradientTransformationExtraArgs:
    """Stamp the state of a transform, and let it recover before each update.

    The stamp is float32 [2], worker-local: the square of the worker's number from 1,
    and the number of workers. A mean over the workers is no square, and needs no
    recovery. The loops of this library store the states of all workers, and may move
    them between workers, so they get no stamp.

    Args:
        tx: if its state has a field ``stamp``, it leaves that field ``None``.
        recover: changes only a copy.
        axis_name: the workers' axis, or ``("node", "local")``.
        caller: the algorithm, named in errors.
    """

    def init(params):
        state = tx.init(params)
        if _is_in_our_loop():
            return state
        blank = jnp.zeros(2, jnp.float32)
        return _stamped(state, replication.worker_local(blank, axis_name))

    def update(updates, state, params=None, **extra):
        stamp, state = _unstamped(state)
        if stamp is None:
            return tx.update(updates, state, params, **extra)
        index = replication.axis_index(axis_name, caller)
        n = replication.axis_size(axis_name)
        model = params if checks.are_alike(updates, params) else None
        restart = Restart(*_read(stamp, index, n), index, n, axis_name, model)

        def recovered(old):
            new = recover(old, restart)
            if jax.tree.structure(new) != jax.tree.structure(old):
                raise ValueError(
                    f"{caller}: recover must return a state like the one that it gets, "
                    f"{structures.describe(old)}; got {structures.describe(new)}."
                )
            return new

        state = _client.on_own_state(recovered, state)
        result, state = tx.update(updates, state, params, **extra)
        own = jnp.stack([_square(index), jnp.float32(n)]).astype(stamp.dtype)
        return result, _stamped(state, own)

    return optax.GradientTransformationExtraArgs(init, update)


def _stamped(state: Any, stamp: jax.Array) -> Any:
    if getattr(state, "stamp", ...) is None:
        return state._replace(stamp=stamp)
    return StampedState(stamp, state)


def _unstamped(state: Any) -> tuple[jax.Array | None, Any]:
    if isinstance(state, StampedState):
        return state
    if getattr(state, "stamp", None) is None:
        return None, state
    return state.stamp, state._replace(stamp=None)


def _is_in_our_loop() -> bool:
    # cloudpickle copies the globals that a closure names, and cannot copy a context.
    return extra_args.starts_from_init.value


def _square(index: jax.Array) -> jax.Array:
    return jnp.square(index.astype(jnp.float32) + 1)


def _read(stamp: jax.Array, index: jax.Array, n: int) -> tuple[jax.Array, jax.Array]:
    """Return whether the state is a copy, and its keeper."""
    square, workers = jnp.asarray(stamp, jnp.float32)
    author = jnp.round(jnp.sqrt(square)).astype(jnp.int32) - 1
    keeper = jnp.where(workers == n, author, -1)
    is_stamped = (author >= 0) & (square == _square(author))
    return is_stamped & (keeper != index), keeper
