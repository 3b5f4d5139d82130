"""Exchange sharded parameters shard by shard, without gathering them."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import checks
from bagua_jax._internal.extra_args import on_parts
from bagua_jax._internal.renamed import takes_old_names

__all__ = ["ShardedState", "sharded", "state_specs"]


class ShardedState(NamedTuple):
    """State of :func:`sharded`."""

    shards: Any  # state for the sharded leaves, stacked over the shards: [m, ...]
    whole: Any  # state for the leaves that are replicated over a worker's devices


@takes_old_names
def sharded(
    tx: optax.GradientTransformation,
    specs: Any,
    *,
    shard_axis: str = "model",
    num_shards: int,
) -> optax.GradientTransformationExtraArgs:
    r"""Exchange each shard of the parameters between the devices that hold it.

    A worker may be a group of m devices that share its parameters (tensor parallelism
    or FSDP). The mesh then has the workers' axis and ``shard_axis``, which
    ``shard_map(axis_names={"workers"})`` leaves to GSPMD. An algorithm that flattens
    parameters into vectors would make GSPMD gather them first. This wrapper runs it in
    a nested ``shard_map`` over ``shard_axis``, with the parameters' own specs: each
    device exchanges its shard with the same shard of the other workers, and nothing is
    gathered.

    .. math::
        u^{(k)} = \mathrm{tx}\big(g^{(k)}\big),\quad k = 1..m,\qquad
        u^{\mathrm{whole}} = \mathrm{tx}\big(g^{\mathrm{whole}}\big)

    Here g is the gradient and u the update. ``tx`` sees each shard k as a separate
    tree, and all leaves that are not sharded as one more tree ("whole"). If the mesh
    does not have the axis (in simulation, or without sharding), the same shards are
    processed one after the other, with equal results.

    Args:
        tx: any of our transforms, with the workers' ``axis_name``, or a chain of them.
            Leave transforms that need the whole tree outside, such as a clip by global
            norm.
        specs: the parameters' ``PartitionSpec``s, a tree or a prefix of one. Each names
            ``shard_axis`` for at most one dimension, and no other axis.
        shard_axis: the mesh axis over which a worker's parameters are sharded.
        num_shards: m, the size of this axis; must divide each sharded dimension.

    Returns:
        A transform whose updates are sharded as the parameters are.

    Raises:
        ValueError: if a spec names another axis, or ``shard_axis`` twice; if m does not
            divide a dimension; or if the mesh's axis has another size.

    Communication:
        Each device sends the messages of ``tx`` for a tree of 1/m the size. Each device
        of a worker also sends the messages of ``tx`` for the leaves that are not
        sharded. Nothing is sent over ``shard_axis``.

    State:
        That of ``tx``, once for each shard and once for the other leaves.

    Theory:
        The results equal those of ``tx`` without sharding if ``tx`` works element by
        element (``gradient_allreduce``, ``local_sgd``, gossip in full precision). A
        compressor gets each shard as a separate vector or matrix, so its constants hold
        for d/m elements. ``powersgd`` approximates each shard of a matrix; without this
        wrapper, GSPMD computes the same as on one device, and sums the small factors
        over ``shard_axis``.

    Example (two shards of a matrix, in simulation):
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> tx = sharded(gradient_allreduce(axis_name="workers"),
        ...              {"w": P(None, "model"), "b": P()}, num_shards=2)
        >>> grads = {"w": jnp.arange(8.0).reshape(2, 1, 4), "b": jnp.ones((2, 3))}
        >>> step = lambda g: tx.update(g, tx.init(g))[0]
        >>> jax.vmap(step, axis_name="workers")(grads)["w"][0].tolist()
        [[2.0, 3.0, 4.0, 5.0]]
    """
    checks.require_at_least(
        "sharded", "num_shards", num_shards, 1, "It is the size of shard_axis."
    )
    tx = optax.with_extra_args_support(tx)

    def dimensions(tree) -> list[int | None]:
        """Return the sharded dimension of each leaf, or None."""
        full = jax.tree.broadcast(specs, tree, is_leaf=lambda s: isinstance(s, P))
        flat = jax.tree.leaves(full, is_leaf=lambda s: isinstance(s, P))
        leaves = jax.tree_util.tree_leaves_with_path(tree)
        return [
            dimension_of(jax.tree_util.keystr(path), jnp.shape(leaf), spec)
            for (path, leaf), spec in zip(leaves, flat, strict=True)
        ]

    def dimension_of(name: str, shape: tuple[int, ...], spec: P) -> int | None:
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
        return named[0]

    def select(tree, wanted: bool):
        """Keep the sharded (if ``wanted``) or unsharded leaves; others become None."""
        leaves, structure = jax.tree.flatten(tree)
        kept = [
            leaf if (dim is not None) == wanted else None
            for leaf, dim in zip(leaves, dimensions(tree), strict=True)
        ]
        return jax.tree.unflatten(structure, kept)

    def map_sharded(fn, tree):
        """Apply fn(leaf, dimension) to sharded leaves; replace the others by None."""
        leaves, structure = jax.tree.flatten(tree)
        found = dimensions(tree)
        pairs = zip(leaves, found, strict=True)
        return jax.tree.unflatten(
            structure, [None if d is None else fn(x, d) for x, d in pairs]
        )

    def shard(tree, k: int):
        def take(x, dim):
            size = x.shape[dim] // num_shards
            return jax.lax.slice_in_dim(x, k * size, (k + 1) * size, axis=dim)

        return map_sharded(take, tree)

    def init_fn(params):
        states = [tx.init(shard(params, k)) for k in range(num_shards)]
        return ShardedState(_stack_states(states), tx.init(select(params, False)))

    def update_fn(updates, state, params=None, **extra_args):
        inner = on_parts(tx, extra_args, "sharded")
        whole, whole_state = select(updates, False), state.whole
        if jax.tree.leaves(whole):
            own = None if params is None else select(params, False)
            whole, whole_state = inner(whole, whole_state, own)

        parts, shard_states = select(updates, True), state.shards
        if jax.tree.leaves(parts):
            own = None if params is None else select(params, True)
            parts, shard_states = _update_shards(
                inner, parts, shard_states, own, updates
            )

        merged = jax.tree.map(
            lambda _, a, b: a if b is None else b, updates, whole, parts
        )
        return merged, ShardedState(shard_states, whole_state)

    def _update_shards(inner, parts, states, params, like):
        sizes = dict(jax.sharding.get_abstract_mesh().shape)
        if shard_axis not in sizes:
            done = []
            for k in range(num_shards):
                state = jax.tree.map(lambda x, k=k: x[k], states)
                own = None if params is None else shard(params, k)
                done.append(inner(shard(parts, k), state, own))
            news = [new for new, _ in done]
            join = lambda dim, *pieces: jnp.concatenate(pieces, axis=dim)  # noqa: E731
            dims = map_sharded(lambda _, dim: dim, like)
            return jax.tree.map(join, dims, *news), _stack_states([s for _, s in done])
        if sizes[shard_axis] != num_shards:
            raise ValueError(
                f"sharded: num_shards must be the size of the mesh's axis "
                f"{shard_axis!r}, which is {sizes[shard_axis]}; got {num_shards}."
            )

        def body(parts, states, params):
            new, states = inner(parts, jax.tree.map(lambda x: x[0], states), params)
            return new, jax.tree.map(lambda x: x[None], states)

        placed = map_sharded(lambda _, dim: P(*(None,) * dim, shard_axis), like)
        stacked = jax.tree.map(lambda _: P(shard_axis), states)
        return jax.shard_map(
            body,
            in_specs=(placed, stacked, None if params is None else placed),
            out_specs=(placed, stacked),
            axis_names={shard_axis},
        )(parts, states, params)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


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
        A spec for each leaf: ``P(shard_axis)`` for the states of shards in
        :func:`sharded`, and ``P()`` for leaves that match no parameter. Pass them to
        ``planning.lower`` as ``shard_specs``, or to ``jax.device_put`` in a
        ``NamedSharding``.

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
    param_specs = [
        (path, jnp.shape(leaf), spec)
        for (path, leaf), spec in zip(
            jax.tree_util.tree_leaves_with_path(params),
            jax.tree.leaves(full, is_leaf=is_spec),
            strict=True,
        )
    ]

    def spec_of(path, leaf):
        if isinstance(leaf, ShardedState):
            return ShardedState(
                jax.tree.map(lambda _: P(shard_axis), leaf.shards),
                jax.tree.map(lambda _: P(), leaf.whole),
            )
        for keys, shape, spec in param_specs:
            if path[len(path) - len(keys) :] == keys and jnp.shape(leaf) == shape:
                return spec
        return P()

    return jax.tree_util.tree_map_with_path(
        spec_of, state, is_leaf=lambda x: isinstance(x, ShardedState)
    )


def _stack_states(states: list[Any]) -> Any:
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *states)
