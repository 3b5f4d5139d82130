"""Axes of workers, and the types of values that vary over them.

Inside ``shard_map`` JAX tracks which values may differ between workers (*varying*) and
which are equal (*invariant*). The functions here read, change and check these types.
They communicate nothing. Algorithms import them from :mod:`bagua_jax.primitives`.
"""

import functools
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.ad_checkpoint import checkpoint_name

__all__ = [
    "AxisName",
    "axis_index",
    "axis_names",
    "axis_size",
    "inside_shard_map",
    "is_invariant",
    "is_typed",
    "leaf_types",
    "manual_axes",
    "num_peers",
    "peer_axis",
    "refuse_graphs",
    "require_local",
    "require_own_updates",
    "vary_like",
    "varying_axes",
    "worker_key",
    "worker_local",
]

AxisName = str | tuple[str, ...]
"""A mapped axis of workers, or a hierarchy such as ``("node", "local")``."""

# While types are inferred, declarations and checks are labels of `checkpoint_name`.
# Their lines are one of these two, an axis, and the message of a check.
VARIES = "bagua_jax.varies"
MUST_VARY = "bagua_jax.must_vary"
_INFERS_TYPES = jax.make_user_context(False)


def axis_names(axis_name: AxisName) -> tuple[str, ...]:
    """Return the names of an axis or a hierarchy as a tuple."""
    return (axis_name,) if isinstance(axis_name, str) else tuple(axis_name)


def peer_axis(axis_name: AxisName) -> str:
    """Return the axis along which peers communicate.

    For a hierarchy such as ``("node", "local")``, this is the first axis.
    """
    axes = axis_names(axis_name) if isinstance(axis_name, str | tuple | list) else ()
    if len(axes) > 2 or not axes or not all(isinstance(a, str) for a in axes):
        raise ValueError(
            "axis_name must be a mapped axis's name or a pair of names "
            f"('node', 'local'), got {axis_name!r}."
        )
    return axes[0]


def axis_size(axis_name: AxisName, caller: str = "axis_size") -> int:
    """Return the number of workers on an axis, as a Python int.

    Args:
        axis_name: one name, or several, whose sizes are then multiplied.
        caller: function to name in the error.

    Returns:
        The size, which is known while tracing.

    Raises:
        NameError: if no axis of that name is mapped where this is traced.
    """
    size = 1
    for axis in axis_names(axis_name):
        try:
            size *= lax.axis_size(axis)
        except NameError:
            if mapped := jax.sharding.get_abstract_mesh().manual_axes:
                raise NameError(
                    f"{caller}: no mapped axis is named {axis!r} here, only "
                    f"{', '.join(map(repr, mapped))}. Pass the workers' axis as "
                    "axis_name."
                ) from None
            raise NameError(
                f"{caller}: no mapped axis is named {axis!r} here. Call `update` "
                f"inside jax.shard_map over a mesh with the axis {axis!r} "
                f"(Workers.spmd does it), or under jax.vmap(..., axis_name={axis!r}). "
                "In a train step of the global batch under jax.jit, pass the algorithm "
                "to bagua_jax.value_and_grad(loss_fn, workers, exchange=...) or to "
                "bagua_jax.local_training; if it is an optimizer, use "
                "bagua_jax.spread(tx, workers). Here workers = "
                f"bagua_jax.Workers.on(mesh, {axis!r})."
            ) from None
    return size


def axis_index(axis_name: AxisName, caller: str = "axis_index") -> jax.Array:
    """Return this worker's index on the axis, [] int32; row-major over several axes."""
    axis_size(axis_name, caller)
    return lax.axis_index(axis_names(axis_name))


def num_peers(axis_name: AxisName, caller: str) -> int:
    """Return the number of peers: workers, or nodes if the axis is a hierarchy."""
    return axis_size(peer_axis(axis_name), caller)


def worker_key(key: jax.Array, axis_name: AxisName) -> jax.Array:
    """Derive this worker's PRNG key from one that is equal on all workers."""
    return key_of(key, axis_index(axis_name, "worker_key"))


def key_of(key: jax.Array, worker: jax.typing.ArrayLike) -> jax.Array:
    """Fold the index of a worker or a client into a key, typed or raw.

    The ``fold_in`` of ``unsafe_rbg`` commutes, so layer i of worker j would get the key
    of layer j of worker i. Such keys are folded as ``rbg`` folds its own.
    """
    if str(jax.random.key_impl(key)) != "unsafe_rbg":
        return jax.random.fold_in(key, worker)
    safe = jax.random.wrap_key_data(jax.random.key_data(key), impl="rbg")
    data = jax.random.key_data(jax.random.fold_in(safe, worker))
    is_typed = jnp.issubdtype(key.dtype, jax.dtypes.prng_key)
    return jax.random.wrap_key_data(data, impl="unsafe_rbg") if is_typed else data


def manual_axes() -> tuple[str, ...]:
    """Return the axes that ``shard_map`` maps here; gradients vary over them."""
    return tuple(jax.sharding.get_abstract_mesh().manual_axes)


def has_unequal_axes(error: Exception) -> bool:
    """Return whether JAX refuses a loop or a branch because values vary differently."""
    return "manual axis types" in str(error)


def has_unequal_branches(error: Exception) -> bool:
    """Return whether :func:`has_unequal_axes` holds for a branch, and not a loop."""
    return has_unequal_axes(error) and "branches must have" in str(error)


def is_about_types(error: Exception) -> bool:
    """Return whether JAX refuses a program because of the types of varying values."""
    words = "{V:", "manual axis type", "manual_axis_type", "check_vma"
    return any(x in str(error) for x in words)


def inferring_types() -> AbstractContextManager:
    """Record declarations and checks in a trace whose types will be inferred."""
    return _INFERS_TYPES(True)


def infers_types() -> bool:
    """Return whether this is traced inside of :func:`inferring_types`."""
    return _INFERS_TYPES.value


def inside_shard_map(axis: str) -> bool:
    """Return whether ``shard_map``, and not ``vmap``, maps the axis here."""
    return axis in manual_axes()


def packed_mark(axis: str) -> str:
    """Name an axis that is bound while workers that share devices are traced.

    Unlike a global flag, an axis is part of the keys of JAX's caches of traces.
    """
    return f"{axis}.packed"


def is_simulated(axis: str) -> bool:
    """Return whether an axis lies on one device, so that collectives send nothing."""
    try:
        lax.axis_size(packed_mark(axis))
    except NameError:
        return not inside_shard_map(axis)
    return False


def varying_axes(x: Any) -> frozenset[str]:
    """Return the axes over which a value is typed as varying.

    There are none outside ``shard_map``.
    """
    if isinstance(x, jax.ShapeDtypeStruct):
        kind = x.manual_axis_type
        return frozenset(kind.varying if kind else ())
    return frozenset((getattr(x, "mat", None) or jax.typeof(x).mat).varying)


def with_varying_axes(aval: Any, axes: frozenset[str]) -> Any:
    """Return a result of ``jax.typeof`` as varying over exactly these axes."""
    sharding = aval.sharding.update(mesh=jax.sharding.get_abstract_mesh())
    return aval.update(
        sharding=sharding, manual_axis_type=aval.mat.update(varying=axes)
    )


def is_typed(axis_name: AxisName) -> bool:
    """Return whether JAX tracks which values vary over the axes (``check_vma``)."""
    return all(
        inside_shard_map(axis) and axis in varying_axes(lax.axis_index(axis))
        for axis in axis_names(axis_name)
    )


def is_invariant(x: Any, axis_name: AxisName) -> bool:
    """Return whether JAX knows a value to be equal on all workers of the axes."""
    return is_typed(axis_name) and not varying_axes(x) & set(axis_names(axis_name))


def leaf_types(tree: Any, axis_name: AxisName) -> list[Any]:
    """Return a key for each leaf; only leaves with equal keys may share a bucket.

    A bucket varies over every axis over which one of its leaves varies, and compressors
    mix its elements. Suppose that one leaf is replicated along the expert axis of a
    mesh, and another is not. In the same bucket, the copies of the first leaf would
    diverge.

    Args:
        tree: a tree of arrays or ``jax.ShapeDtypeStruct``.
        axis_name: the axis, or axes, of the workers.

    Returns:
        For each leaf, in flattening order, the axes over which it varies. If JAX does
        not track types over axes other than the workers' (``shard_map`` with
        ``check_vma=False``), the key is the index of the leaf instead.
    """
    leaves = jax.tree.leaves(tree)
    if has_untyped_axes(axis_name):
        return list(range(len(leaves)))
    return [varying_axes(leaf) for leaf in leaves]


def has_untyped_axes(axis_name: AxisName) -> bool:
    """Return whether values may vary over a further axis that their types lack."""
    mesh = jax.sharding.get_abstract_mesh()
    others = tuple(
        axis
        for axis in manual_axes()
        if axis not in axis_names(axis_name) and mesh.shape[axis] > 1
    )
    return not is_typed(others)


def worker_local(tree: Any, axis_name: AxisName) -> Any:
    """Declare that each worker has its own values of a tree.

    Args:
        tree: any pytree; leaves that are not arrays are returned unchanged.
        axis_name: the axis, or axes, of the workers.

    Returns:
        The same values; inside ``shard_map`` typed as varying over the axis. Nothing is
        communicated.

    Raises:
        ValueError: if the tree has an object of ``flax.nnx`` that is updated in place,
            such as a module.

    Example:
        In ``init``, declare state that differs between workers::

            params = bagua_jax.worker_local(params, "workers")  # before gossip

        For gradients use ``bagua_jax.value_and_grad``, which differentiates at
        worker-local parameters. Otherwise JAX sums the gradients over the workers
        before they are compressed. ``jax.value_and_grad`` at worker-local parameters is
        correct only if the loss has no collective: with ``lax.pmean`` or ``lax.psum``
        at its end, gradients under ``shard_map`` are n times too small, which no
        transform can detect.
    """
    refuse_graphs(tree, "worker_local")
    axes = [axis for axis in axis_names(axis_name) if inside_shard_map(axis)]

    def mark(x):
        if isinstance(x, np.ndarray | np.generic):
            x = jnp.asarray(x)
        if not isinstance(x, jax.Array):
            return x
        if infers_types():
            for axis in axes:
                x = checkpoint_name(x, f"{VARIES}\n{axis}")
            return x
        missing = tuple(axis for axis in axes if axis not in varying_axes(x))
        return lax.pcast(x, missing, to="varying") if missing else x

    return jax.tree.map(mark, tree) if axes else tree


def vary_like(tree: Any, like: Any) -> Any:
    """Type the leaves of a tree as varying over the axes of another tree's leaves.

    Use it in branches, whose results need equal types. Values do not change.

    Args:
        tree: a tree of arrays.
        like: arrays, or results of ``jax.eval_shape``, in the same structure.

    Returns:
        The tree; leaves still vary over their other axes.
    """

    def mark(x, y):
        return worker_local(x, tuple(sorted(varying_axes(y))))

    return jax.tree.map(mark, tree, like)


def refuse_graphs(tree: Any, caller: str) -> None:
    """Raise if a tree has modules of ``flax.nnx``, which ``jax.tree.map`` would copy.

    Raises:
        ValueError: if it has one; the message names the class. States and variables of
            ``flax.nnx`` are accepted.
    """
    # If flax.nnx is not imported, the tree cannot contain its modules.
    nnx = sys.modules.get("flax.nnx")
    if nnx is None:
        return
    for node in jax.tree.leaves(tree, is_leaf=lambda x: isinstance(x, nnx.Pytree)):
        if isinstance(node, nnx.Pytree):
            raise ValueError(
                f"{caller}: {type(node).__name__} is an object of flax.nnx that is "
                "updated in place, and only a copy of it could be marked as "
                "worker-local: updates by a forward pass (running means, counts of "
                "random draws) would be lost. Use loss, grads = "
                "bagua_jax.nnx_value_and_grad(loss_fn, axis_name)(model, ...); or pass "
                "its state, nnx.split(model, nnx.Param, ...)."
            )


def can_check(axis: str) -> bool:
    """Return whether the types over an axis are known, or will be inferred."""
    return is_typed(axis) or (infers_types() and inside_shard_map(axis))


def require_varying(
    arrays: Sequence[Any], axis: str, message: Callable[[], str]
) -> None:
    """Raise a ``ValueError`` unless one of some arrays varies over an axis.

    :func:`can_check` must hold. If types are inferred, it is raised after the trace.
    """
    if infers_types():
        checkpoint_name(list(arrays), f"{MUST_VARY}\n{axis}\n{message()}")
    elif not any(axis in varying_axes(x) for x in arrays):
        raise ValueError(message())


def require_local(updates: Any, axis_name: AxisName, caller: str) -> None:
    """Raise if gradients are already summed or averaged over the workers.

    Under ``shard_map`` the gradient with respect to replicated parameters is the sum
    over the axis: a later mean would be n times too large. After a ``lax.pmean`` there
    is nothing left to exchange.

    Args:
        updates: the argument of the transform.
        axis_name: the axis, or axes, of the workers.
        caller: function to name in the error.

    Raises:
        ValueError: if a leaf is invariant over the axis and types are tracked
            (``shard_map`` with ``check_vma=True``). Under ``vmap`` or with
            ``check_vma=False`` gradients are local, and nothing is checked.
    """

    def message(axis: str, path: Any) -> str:
        return (
            f"{caller}: the gradients are already summed over {axis!r} (JAX adds them "
            "up when params are replicated), or averaged (by a lax.pmean or psum of "
            "yours, or a transform before this one); seen at leaf "
            f"'{jax.tree_util.keystr(path)}'. Pass each worker's own gradients, which "
            "this transform averages: loss, grads = bagua_jax.value_and_grad(loss_fn, "
            f"{axis_name!r})(params, ...), and no average after it."
        )

    for axis in filter(can_check, axis_names(axis_name)):
        for path, leaf in jax.tree_util.tree_leaves_with_path(updates):
            require_varying([leaf], axis, functools.partial(message, axis, path))


def require_own_updates(updates: Any, axis_name: AxisName, caller: str) -> None:
    """Raise if a transform that exchanges parameters gets already averaged updates.

    Single leaves may be invariant, because frozen parameters have equal updates.

    Args:
        updates: the argument of the transform.
        axis_name: the axis, or axes, of the workers.
        caller: function to name in the error.

    Raises:
        ValueError: if all leaves are invariant over the axis and types are tracked.
    """

    def message(axis: str) -> str:
        return (
            f"{caller}: the updates are equal on all workers of {axis!r}: the "
            "gradients were averaged (lax.pmean, psum or a gradient-side transform), "
            "or summed by JAX (params are replicated). This transform exchanges "
            "parameters after each worker's own step. Remove the average, and use "
            f"loss, grads = bagua_jax.value_and_grad(loss_fn, {axis_name!r})(params, "
            "...). (If updates are equal on purpose: "
            f"bagua_jax.worker_local(updates, {axis_name!r}).)"
        )

    for axis in filter(can_check, axis_names(axis_name)):
        leaves = jax.tree.leaves(updates)
        require_varying(leaves, axis, functools.partial(message, axis))
