"""Let a copy of the model begin from the weights of the first update.

People call ``init`` with random weights, and load pretrained ones afterwards. A stale
copy would make the difference look like progress. They also call ``init`` inside a
round, where each worker copies other weights. Such copies would never meet.
"""

import itertools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from bagua_jax import branches
from bagua_jax._internal import extra_args, replication, state_fields
from bagua_jax._internal.jaxprs import offsets
from bagua_jax._internal.old_versions import layouts
from bagua_jax.primitives import AxisName, _agreement, _owned


def renewed[State: optax.OptState](
    state: State,
    field: str,
    params: optax.Params,
    axis_name: AxisName,
    *,
    caller: str,
    count: jax.Array | None = None,
    roles: state_fields.Roles = state_fields.DEFAULT_ROLES,
    step: Callable[[State, optax.Params], Any] | None = None,
) -> State:
    """In the first update, set a copy of the model to the parameters.

    Where workers differ in a leaf, the copy from ``init`` stays, so that they meet. If
    these copies differ too, and the algorithm needs a common start, all get their mean.

    Args:
        state: a named tuple, a dict or a dataclass.
        field: its copy; a tree like ``params``, or a tuple of such trees.
        params: this worker's parameters before the update.
        axis_name: the workers' axis, or ``("node", "local")``.
        caller: the algorithm, named in errors.
        count: [] int, 0 in the first update; by default the state's counter.
        roles: those of the state's fields.
        step: the algorithm as a function of state and parameters, which is only traced.
            Without it, or for a ``SharedCopy``, the start must be common.

    Raises:
        ValueError: if the state lacks one of these fields.

    Communication:
        In the first update, all-reduces of eight bytes for each leaf and each copy.
        Copies that differ, or are typed as replicated, also need one of the model.
        Later updates read no weight.
    """
    old = state_fields.required(state, field, "model_copy", caller)
    if count is None:
        count = roles.count(state, "model_copy", caller)
    weights = list(map(jnp.asarray, jax.tree.leaves(params)))
    if extra_args.starts_from_init.value or not weights:
        return state
    copies, structure = jax.tree.flatten(old)
    first = jax.tree.leaves(old, is_leaf=layouts.is_own_part)[:1]
    models = len(copies) // len(weights)
    is_shared = (
        step is None
        or isinstance(field, state_fields.SharedCopy)
        or _needs_common_start(step, state, field, params, axis_name)
    )

    def renew_leaf(copy, x, is_common):
        x = x.astype(copy.dtype)
        for axis in replication.axis_names(axis_name):
            if _would_stop_being_replicated(copy, x, axis):
                x = _agreement.of_first_worker(x, axis)
        return jnp.where(is_common, x, copy)

    def renew(copies):
        are_common = _agreement.are_equal(weights, axis_name)
        is_sharded = bool(first) and isinstance(first[0], _owned.Owned)
        if is_shared:
            axes = replication.axis_names(axis_name)
            copies = _agreement.made_equal(copies, axes[:1] if is_sharded else axes)
        if is_sharded:
            shards = _owned.in_form_of(first[0], params)
            return _renewed_shards(copies, shards, params, are_common)
        return list(map(renew_leaf, copies, weights * models, are_common * models))

    with jax.named_scope("only_first_update"):  # no warm-up for `wire.in_warmup`
        copies = branches.update_if(count == 0, renew, copies, shares=(1, 0))
    return state_fields.changed(state, field, lambda _: structure.unflatten(copies))


def _needs_common_start[State: optax.OptState](
    step: Callable[[State, optax.Params], Any],
    state: State,
    field: str,
    params: optax.Params,
    axis_name: AxisName,
) -> bool:
    """Return whether workers send only differences to their copies, and so cannot meet.

    If they send their models, as in plain gossip, each may have a start of its own.
    """

    def of_models(copy, params):
        step(state_fields.changed(state, field, lambda _: copy), params)

    try:
        jaxpr = jax.make_jaxpr(of_models)(state_fields.read(state)[field], params)
    except (jax.errors.JAXTypeError, jax.errors.JAXIndexError):
        return False  # the step runs only without jit
    return offsets.sends_only_differences(jaxpr, replication.peer_axis(axis_name))


def _renewed_shards(
    copies: list[jax.Array],
    shards: _owned.Owned,
    params: optax.Params,
    are_common: list[jax.Array],
) -> list[jax.Array]:
    """Renew a device's shards. An ``init`` outside the axes left them zero."""
    is_common = dict(zip(_owned.names_of(params), are_common, strict=True))
    cut = shards.cut
    pieces = [_agreement.of_first_worker(x, cut.axes[0]) for x in shards.buckets]

    def renew(copy, piece, bucket):
        agree = jnp.stack([is_common[name] for name, _ in bucket]).all()
        return jnp.where(agree | ~copy.any(), piece, copy)

    return list(
        map(renew, copies, itertools.cycle(pieces), itertools.cycle(cut.buckets))
    )


def _would_stop_being_replicated(copy: jax.Array, x: jax.Array, axis: str) -> bool:
    """Return whether ``out_specs=P()`` or ``out_axes=None`` may fit only the copy."""
    if replication.is_simulated(axis):
        return True
    return replication.is_invariant(copy, axis) and not replication.is_invariant(
        x, axis
    )
