"""Recover from a restart in which all workers got the state of one of them.

Scripts save ``x[0]``, or flax's ``unreplicate``. Memories that must agree between
workers, or add up to a known value, then no longer do. So each worker stamps its state.
The worker that finds its own stamp keeps its state, because it cannot know of the
restart. The others change theirs to fit that one, and nothing is sent.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import branches
from bagua_jax._internal import checks, extra_args, replication
from bagua_jax._internal.replication import AxisName
from bagua_jax._internal.workarounds import mapped_branches
from bagua_jax.topologies import MixingStep


class Restart(NamedTuple):
    """What a worker reads from its stamp. All workers of a group have one state.

    Attributes:
        is_copy: [] bool, whether another worker has stamped this state.
        keeper: [] int32, the index of that worker in the group; -1 if it is in none.
        index: [] int32, this worker's index in the group.
        size: the number of workers in the group.
    """

    is_copy: jax.Array
    keeper: jax.Array
    index: jax.Array
    size: int

    def of_shard(self, axis_name: AxisName) -> "Restart":
        """Narrow the group to the devices that have the same shard in each node."""
        nodes = replication.axis_size(replication.peer_axis(axis_name))
        devices = self.size // nodes
        has_shard = self.keeper % devices == self.index % devices
        keeper = jnp.where(has_shard, self.keeper // devices, -1)
        return Restart(self.is_copy, keeper, self.index // devices, nodes)

    def cancelling(self, tree: Any, mean: Any = None) -> Any:
        """Give the group's trees a known mean again; by default that mean is zero."""
        factor = jnp.where(self.keeper < 0, 0.0, -1 / max(self.size - 1, 1))

        def leaf(x, mean=0):
            fitting = mean + factor.astype(x.dtype) * (x - mean)
            return jnp.where(self.is_copy, fitting, x)

        return jax.tree.map(leaf, tree, *([] if mean is None else [mean]))

    def if_copy(self, change: Callable[[Any], Any], trees: Any) -> Any:
        """Change the trees of a copy, in a branch that costs other steps nothing."""
        if not mapped_branches.is_under_vmap(self.is_copy):
            return branches.update_if(self.is_copy, change, trees, shares=(1, 0))

        # Simulated workers share one branch. A mapped one would have no reverse mode.
        def change_copies(trees):
            select = functools.partial(jnp.where, self.is_copy)
            return jax.tree.map(select, change(trees), trees)

        has_copy = mapped_branches.for_any_member(self.is_copy)
        return branches.update_if(has_copy, change_copies, trees, shares=(1, 0))

    def public_shift(self, mixing: MixingStep) -> tuple[jax.Array, jax.Array]:
        r"""Fit public copies x to the keeper's disagreement :math:`d = (Wx - x)_k`.

        All other workers add :math:`d / (1 - W_{kk})` to their public copy.

        Returns:
            The multiples of d that are this addition, and this worker's disagreement.
        """
        given = 1 - jnp.asarray(mixing.self_weights, jnp.float32)[self.keeper]
        shift = jnp.where((self.keeper < 0) | (given == 0), 0, 1 / given)
        weights = _table([send.weights for send in mixing.sends], mixing, np.float32)
        is_keeper = sources(mixing)[self.index] == self.keeper
        return shift, -shift * jnp.where(is_keeper, weights[self.index], 0).sum()


def sources(mixing: MixingStep) -> jax.Array:
    """Return [n, sends] int32: the senders to each worker, and n for no message."""
    n = len(mixing.self_weights)
    by_target = [{to: by for by, to in send.pairs} for send in mixing.sends]
    columns = [[by.get(i, n) for i in range(n)] for by in by_target]
    return _table(columns, mixing, np.int32)


def _table(columns: list, mixing: MixingStep, dtype: Any) -> jax.Array:
    shape = len(columns), len(mixing.self_weights)
    return jnp.asarray(np.array(columns, dtype).reshape(shape).T)


def recovering(
    tx: optax.GradientTransformationExtraArgs,
    recover: Callable[[Any, Restart, Any], Any],
    axis_name: AxisName,
    caller: str,
) -> optax.GradientTransformationExtraArgs:
    """Let a transform whose state has the field ``stamp`` recover before each update.

    The stamp is float32 [2], worker-local: the square of the worker's number from 1,
    and the number of workers. A mean over the workers is no square, and needs no
    recovery. In the loops of this library, which store the states of all workers and
    may move them between workers, the stamp is ``None``.

    Args:
        tx: it may leave the stamp ``None``.
        recover: ``(state, restart, params) -> state``; it changes only a copy.
        axis_name: the workers' axis, or ``("node", "local")``.
        caller: the algorithm, named in errors.
    """

    def init(params):
        state: Any = tx.init(params)
        if _is_in_our_loop():
            return state
        blank = jnp.zeros(2, jnp.float32)
        return state._replace(stamp=replication.worker_local(blank, axis_name))

    def update(updates, state, params=None, **extra):
        if getattr(state, "stamp", None) is None:
            return tx.update(updates, state, params, **extra)
        index = replication.axis_index(axis_name, caller)
        n = replication.axis_size(axis_name)
        if params is not None:
            checks.require_same_structure(updates, params, caller)
        state = recover(state, _read(state.stamp, index, n), params)
        result: Any = tx.update(updates, state._replace(stamp=None), params, **extra)
        own = jnp.stack([_square(index), jnp.float32(n)]).astype(state.stamp.dtype)
        return result[0], result[1]._replace(stamp=own)

    return optax.GradientTransformationExtraArgs(init, update)


def _is_in_our_loop() -> bool:
    # cloudpickle copies the globals that a closure names, and cannot copy a context.
    return extra_args.starts_from_init.value


def _square(index: jax.Array) -> jax.Array:
    return jnp.square(index.astype(jnp.float32) + 1)


def _read(stamp: jax.Array, index: jax.Array, n: int) -> Restart:
    square, workers = jnp.asarray(stamp, jnp.float32)
    author = jnp.round(jnp.sqrt(square)).astype(jnp.int32) - 1
    keeper = jnp.where(workers == n, author, -1)
    is_stamped = (author >= 0) & (square == _square(author))
    return Restart(is_stamped & (keeper != index), keeper, index, n)
