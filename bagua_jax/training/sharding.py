"""Exchange sharded parameters shard by shard, without gathering them."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import checks, in_optax, mesh_axes, param_paths
from bagua_jax._internal.extra_args import on_parts
from bagua_jax.training._exchange import trees
from bagua_jax.training._per_worker.slots import Slot
from bagua_jax.training._shards import groups, states, wrapper
from bagua_jax.training._shards.groups import Group
from bagua_jax.training._shards.states import Shards

__all__ = ["ShardedState", "sharded", "state_specs"]


class ShardedState(NamedTuple):
    """State of :func:`sharded` with ``num_shards``."""

    shards: Any  # state for the sharded leaves, stacked over the shards: [m, ...]
    whole: Any  # state for the leaves that are replicated over a worker's devices


def sharded(
    tx: optax.GradientTransformation,
    specs: Any,
    *,
    shard_axis: str = "model",
    num_shards: int | None = None,
) -> optax.GradientTransformationExtraArgs:
    r"""Exchange each shard of the parameters between the devices that hold it.

    A worker may be a group of devices that share its parameters (tensor parallelism or
    FSDP). An algorithm that flattens parameters into vectors would make XLA gather
    them, and each device would keep error feedback for the whole model. With this
    wrapper each device exchanges its shard with the same shard of the other workers,
    and holds only that shard's state. It works in a chain, as ``exchange=``, and in
    :func:`bagua_jax.spread`; ``local_training`` does the same by itself.

    .. math::
        u^{(k)} = \mathrm{tx}\big(g^{(k)}\big),\quad k = 1..m,\qquad
        u^{\mathrm{whole}} = \mathrm{tx}\big(g^{\mathrm{whole}}\big)

    Here g is the gradient and u the update. ``tx`` sees each shard k as a separate
    tree. Leaves that other axes shard, or none ("whole"), are separate trees, too. In
    simulation the same shards are processed one after the other, with equal results.

    Args:
        tx: any of our transforms, with the workers' ``axis_name``, or a chain of them.
            Leave transforms that need the whole tree outside, such as a clip by global
            norm. Put :func:`bagua_jax.stacked` inside.
        specs: the parameters' ``NamedSharding``s, a tree or a prefix of one, with any
            axes except the workers'. With ``num_shards``, their ``PartitionSpec``s;
            each names ``shard_axis`` for at most one dimension, and no other axis.
        shard_axis: with ``num_shards``, the mesh axis that shards the parameters.
        num_shards: m, the size of this axis. The results are the same, but
            ``exchange_state`` and ``spread`` make the state of all shards on each
            device, so prefer shardings.

    Returns:
        A transform whose updates are sharded as the parameters are.

    Raises:
        TypeError: if there is neither a ``NamedSharding`` nor ``num_shards``.
        ValueError: if a parameter is sharded over the workers' own axis; if the shards
            do not divide a dimension; if the mesh's axes have other sizes; or if a
            state was made for other shards.

    Communication:
        Each device sends the messages of ``tx`` for its shards, and for the leaves that
        are not sharded. Nothing is sent inside a worker.

    State:
        That of ``tx``, once for each shard. With shardings, an array like a parameter
        has the parameter's shape and sharding, and others have a row for each shard.
        It resumes on any number of workers, but only with the same shards.

    Theory:
        The results equal those of ``tx`` without sharding if ``tx`` works element by
        element (``gradient_allreduce``, ``local_sgd``, gossip in full precision). A
        compressor gets each shard as a separate vector or matrix, so its constants hold
        for d/m elements. ``powersgd`` approximates each shard of a matrix; without this
        wrapper, GSPMD computes the same as on one device, and sums the small factors
        inside the worker.

    Example (two shards of a matrix, in simulation):
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> mesh = jax.sharding.AbstractMesh((2, 2), ("workers", "model"))
        >>> shardings = {"w": jax.NamedSharding(mesh, P(None, "model")),
        ...              "b": jax.NamedSharding(mesh, P())}
        >>> tx = sharded(gradient_allreduce(axis_name="workers"), shardings)
        >>> grads = {"w": jnp.arange(8.0).reshape(2, 1, 4), "b": jnp.ones((2, 3))}
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads)["w"][0].tolist()
        [[2.0, 3.0, 4.0, 5.0]]
    """
    if num_shards is None:
        if wrapper.mesh_of(specs) is None:
            raise TypeError(
                "sharded: specs has no NamedSharding, so the size of the axis is "
                "unknown. Pass jax.tree.map(lambda x: x.sharding, params), or "
                "num_shards."
            )
        return wrapper.wrap(tx, specs)
    checks.require_at_least(
        "sharded", "num_shards", num_shards, 1, "It is the size of shard_axis."
    )
    tx = optax.with_extra_args_support(tx)

    def groups_of(tree) -> tuple[Group, Group]:
        """Return the group of the sharded leaves, and that of the others."""
        full = jax.tree.broadcast(specs, tree, is_leaf=lambda s: isinstance(s, P))
        flat = jax.tree.leaves(full, is_leaf=lambda s: isinstance(s, P))
        leaves = jax.tree_util.tree_leaves_with_path(tree)
        found = [
            checked(jax.tree_util.keystr(path), jnp.shape(leaf), spec)
            for (path, leaf), spec in zip(leaves, flat, strict=True)
        ]
        others = tuple(P() if spec is None else None for spec in found)
        return Group((shard_axis,), (num_shards,), tuple(found)), Group((), (), others)

    def checked(name: str, shape: tuple[int, ...], spec: P) -> P | None:
        named = [d for d, axis in enumerate(spec) if axis is not None]
        if not named:
            return None
        legal = len(named) == 1 and spec[named[0]] in (shard_axis, (shard_axis,))
        if not legal or len(spec) > len(shape) or shape[named[0]] % num_shards:
            raise ValueError(
                f"sharded: a spec must name {shard_axis!r} once, for a dimension that "
                f"{num_shards} divides; got {spec} for '{name}' of shape {shape}. Use "
                "P() for that leaf, or pad it."
            )
        return spec

    def place() -> dict[str, Any]:
        """Return where the shards are, as ``Group.mapped`` takes it."""
        mesh = jax.sharding.get_abstract_mesh()
        if shard_axis not in mesh.shape:
            return {}
        if mesh.shape[shard_axis] != num_shards:
            raise ValueError(
                f"sharded: num_shards must be the size of the mesh's axis "
                f"{shard_axis!r}, which is {mesh.shape[shard_axis]}; got {num_shards}."
            )
        return {"mesh": mesh, "axes": [shard_axis]}

    def init_fn(params):
        group, others = groups_of(params)
        shards, _ = groups.init(tx, group, group.select(params), stacks_all=True)
        return ShardedState(shards, tx.init(others.select(params)))

    def update_fn(updates, state, params=None, **extra_args):
        step = on_parts(tx, extra_args, "sharded")
        group, others = groups_of(updates)
        whole, whole_state = others.select(updates), state.whole
        if others.param_slots:
            whole, whole_state = step(whole, whole_state, others.select(params))
        parts, shards = group.select(updates), state.shards
        if group.param_slots:
            rows = [Slot(P(shard_axis), 1)] * len(jax.tree.leaves(shards))
            args = parts, shards, group.select(params)
            parts, shards = groups.update(step, group, rows, args, **place())
        merged = groups.merged(updates, (group, others), (parts, whole))
        return merged, ShardedState(shards, whole_state)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _update_of(tx: Any, state: Any) -> Callable[..., Any]:
    """Return the ``update`` that a wrapper of a step calls, given its state.

    That of :func:`sharded` places its arrays as the parameters are, and the model
    should follow it. Any other one must keep its shardings to itself, as registered
    algorithms do.
    """
    is_ready = in_optax.is_fitted(tx.update) or _is_in(state)
    return tx.update if is_ready else mesh_axes.on_any_mesh(tx.update)


def _is_in(state: Any) -> bool:
    """Return whether an optimizer's state has one of :func:`sharded`."""
    return any(isinstance(x, ShardedState | Shards) for x in trees.nodes(state))


def state_specs(
    state: Any, params: Any, specs: Any, *, shard_axis: str = "model"
) -> Any:
    """Return how a worker shards its training state, given its parameters' specs.

    Args:
        state: one worker's state, without a worker axis: arrays or
            ``jax.ShapeDtypeStruct``, such as ``jax.eval_shape(init)``.
        params: the parameters, in the same form. A leaf of the state, such as a moment,
            gets the spec of a parameter if it has the parameter's shape and its path
            ends with the parameter's path.
        specs: the ``PartitionSpec`` of each parameter, a tree or a prefix of one.
        shard_axis: as for :func:`sharded`.

    Returns:
        A spec for each leaf: the states of :func:`sharded` get their own, and leaves
        that match no parameter get ``P()``. Pass them to ``planning.lower`` as
        ``shard_specs``, or to ``jax.device_put`` in a ``NamedSharding``.

    Example:
        >>> import optax
        >>> params, specs = {"w": jnp.zeros((4, 2)), "b": jnp.zeros(2)}, {
        ...     "w": P("model"), "b": P()}
        >>> found = state_specs(optax.adam(0.1).init(params), params, specs)
        >>> found[0].count, found[0].mu["w"], found[0].nu["b"]
        (P(), P('model',), P())
    """
    is_spec = lambda x: isinstance(x, P)  # noqa: E731
    full = jax.tree.broadcast(specs, params, is_leaf=is_spec)
    given = dict(jax.tree.leaves_with_path(params))
    shapes = list(map(jnp.shape, given.values()))
    param_specs = jax.tree.leaves(full, is_leaf=is_spec)
    parts, structure = jax.tree.flatten_with_path(
        state, is_leaf=lambda x: isinstance(x, ShardedState | Shards)
    )

    def spec_of(leaf, owner):
        if isinstance(leaf, Shards):
            return jax.tree.structure(leaf).unflatten(states.specs_of(leaf))
        if isinstance(leaf, ShardedState):
            return ShardedState(
                jax.tree.map(lambda _: P(shard_axis), leaf.shards),
                jax.tree.map(lambda _: P(), leaf.whole),
            )
        if owner is not None and jnp.shape(leaf) == shapes[owner]:
            return param_specs[owner]
        return P()

    leaves = dict(parts)
    owners = param_paths.owners(leaves, given)
    return structure.unflatten(map(spec_of, leaves.values(), owners))
