"""Run an optax transform on a few flat buckets instead of many parameter arrays."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import buckets
from bagua_jax._internal import checks, mesh_axes, replication
from bagua_jax._internal.extra_args import wrapped
from bagua_jax._internal.replication import AxisName
from bagua_jax.training.loops import shape_of

__all__ = ["flattened"]


def flattened(
    tx: optax.GradientTransformation,
    axis_name: AxisName,
    *,
    bucket_bytes: float = buckets.DEFAULT_BUCKET_BYTES,
) -> optax.GradientTransformationExtraArgs:
    r"""Pack a tree into buckets, and run a transform with the buckets as leaves.

    .. math::
        u, s' = \mathrm{tx}\big(\mathrm{pack}(g),\, s,\, \mathrm{pack}(x)\big),\qquad
        \text{updates} = \mathrm{unpack}(u)

    This is BAGUA's *flatten*, and it also flattens the state. Without it, an exchange
    packs gradients and error feedback into buckets at every step, and unpacks them
    again. With it, gradients are packed once, updates are unpacked once, and the state
    stays flat. Programs compile faster, because they have a few arrays instead of
    several per parameter.

    Args:
        tx: one of our transforms, or a chain of them with an optimizer, that treats all
            elements alike. Transforms that depend on single leaves would get buckets
            instead. Leave these outside: ``powersgd``, ``dion`` and ``orth_dion``
            (matrices), ``one_bit_lamb``, ``edit``, ``adasum``, ``optax.lamb`` and
            ``optax.adafactor`` (leaf norms), ``demo`` (chunks of a leaf),
            ``streaming_diloco`` (groups of leaves), and masks.
        axis_name: the axis, or axes, of the workers.
        bucket_bytes: target size of a bucket. If the exchange in ``tx`` has the same
            ``bucket_bytes``, both use the same buckets and send the same messages.

    Returns:
        A transform that belongs at the same position in the chain as ``tx``. Updates
        have the shapes of the parameters, and the dtypes that ``tx`` returns.

    Raises:
        ValueError: if ``bucket_bytes`` < 1; in ``update``, if gradients are not
            floating point, if only some leaves vary over a further axis of the mesh
            (such as an expert axis), or if the state was made for other buckets; and
            whenever ``tx`` raises it.

    Communication:
        That of ``tx``.

    State:
        The state of ``tx`` for a tuple of vectors, one per bucket.

    Theory:
        Values stay the same up to rounding. A codec with blocks may round differently,
        because a block can now span several arrays.

    Differences from the paper:
        In BAGUA parameters and gradients are views into the buckets. JAX has no views,
        so both are copied.

    Example:
        >>> from bagua_jax.algorithms import bytegrad
        >>> tx = flattened(bytegrad(axis_name="w", error_feedback="both"), "w")
        >>> params = {"w": jnp.ones((2, 3, 4)), "b": jnp.ones((2, 4))}  # two workers
        >>> state = jax.vmap(tx.init, axis_name="w")(params)
        >>> [x.shape for x in jax.tree.leaves(state.error)]
        [(2, 16), (2, 16)]
        >>> updates, _ = jax.vmap(tx.update, axis_name="w")(params, state)
        >>> jax.tree.map(jnp.shape, updates)
        {'b': (2, 4), 'w': (2, 3, 4)}
    """
    tx = optax.with_extra_args_support(tx)

    def plan_of(tree):
        # Use only shapes and dtypes, because in init the leaves may not be typed as
        # varying yet.
        return buckets.plan(jax.tree.map(shape_of, tree), bucket_bytes, axis_name)

    def pack(plan, tree) -> Any:
        # Reverse the buckets, because tx treats them as leaves, and packs leaves from
        # the last to the first.
        return None if tree is None else plan.pack(tree)[::-1]

    @mesh_axes.init_on_any_mesh
    def init_fn(params):
        return tx.init(pack(plan_of(params), params))

    @mesh_axes.on_any_mesh
    def update_fn(updates, state, params=None, **extra_args):
        checks.require_floats(updates, "flattened")
        types = set(replication.leaf_types(updates, axis_name))
        if len(types) > 1:
            raise ValueError(
                "flattened: all leaves must vary over the same axes of the mesh, "
                f"because one bucket holds many leaves; got {types}. If gradients of "
                "frozen parameters are equal on all workers, declare them with "
                f"bagua_jax.worker_local(updates, {axis_name!r}). If some parameters "
                "vary over a further axis, such as one of experts, or JAX does not "
                "track types (check_vma=False), do not use 'flattened'."
            )
        plan = plan_of(updates if params is None else params)
        vectors, own = pack(plan, updates), pack(plan, params)
        extra_args = wrapped(
            extra_args, lambda fn: lambda x: pack(plan, fn(plan.unpack(x[::-1])))
        )
        try:
            result: Any = tx.update(vectors, state, own, **extra_args)
        except (TypeError, ValueError) as error:
            found, needed = map(_leaf_shapes, (state, jax.eval_shape(tx.init, vectors)))
            if found == needed:
                raise
            raise ValueError(
                f"flattened: the state must have buckets of {plan.sizes[::-1]} "
                f"elements, with leaves {needed}; got {found}. Make it with this "
                "transform's init and the same bucket_bytes, and pass params to "
                "`update` with the same dtypes as to `init`."
            ) from error
        new, state = result
        return plan.unpack(new[::-1]), state

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)


def _leaf_shapes(tree: Any) -> list[tuple[int, ...]]:
    return [jnp.shape(leaf) for leaf in jax.tree.leaves(tree)]
