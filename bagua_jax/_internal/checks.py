"""Checks that algorithms share; each error names the function, rule and fix."""

from collections.abc import Callable, Mapping
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
import optax

from bagua_jax._internal import arguments, replication, structures
from bagua_jax._internal.arguments import *  # noqa: F403
from bagua_jax._internal.patches.optax_frames import MultiSteps, callers
from bagua_jax._internal.replication import AxisName
from bagua_jax._internal.worker_weights import is_one

__all__ = ["require_floats", "require_gradients", "require_one_type", "require_weights"]
__all__ += ["is_one"]
__all__ += arguments.__all__


def require_floats(tree: Any, caller: str) -> None:
    """Raise if a leaf is not floating point.

    An empty tree passes, because optax calls ``init`` with placeholders without leaves.
    """
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        dtype = jnp.result_type(leaf)
        if not jnp.issubdtype(dtype, jnp.floating):
            cure = "Exclude other leaves with optax.masked, or convert them."
            if jnp.issubdtype(dtype, jnp.complexfloating):
                cure = (
                    "Pass real and imaginary parts: chain "
                    f"optax.contrib.split_real_and_imaginary({caller}(...))."
                )
            raise ValueError(
                f"{caller}: every leaf must be floating point, and "
                f"'{jax.tree_util.keystr(path) or 'the tree'}' is {dtype}. {cure}"
            )


def _require_nonempty(tree: Any, caller: str) -> None:
    if not any(jnp.size(leaf) for leaf in jax.tree.leaves(tree)):
        raise ValueError(
            f"{caller}: the updates hold no elements, so there is nothing to exchange. "
            "Pass a tree with at least one non-empty leaf."
        )


def are_alike(updates: Any, params: Any) -> bool:
    # Compare structures, not trees of shapes: a user's class may have no __eq__.
    return _structure_and_shapes(updates) == _structure_and_shapes(params)


def require_same_structure(updates: Any, params: Any, caller: str) -> None:
    if not are_alike(updates, params):
        raise ValueError(_mismatch(updates, params, caller))


def _mismatch(updates: Any, params: Any, caller: str) -> str:
    found, wanted = map(_structure_and_shapes, (updates, params))
    cure = (
        "Pass the same tree to init, and as params, that the gradients have. If there "
        "is one gradient per example, as for optax.contrib.dpsgd, chain "
        f"optax.contrib.differentially_private_aggregate before {caller}."
    )
    if isinstance(params, optax.LookaheadParams):
        cure = f"Put {caller} inside: optax.lookahead(optax.chain(...), ...)."
    return (
        f"{caller}: updates and params must have the same structure and shapes; "
        f"got updates {found[0]} with shapes {found[1]} and params {wanted[0]} "
        f"with shapes {wanted[1]}. {cure}"
    )


class _OtherParams:
    """Stands for parameters unlike the gradients, and raises if anything reads them."""

    def __init__(self, message: str) -> None:
        self.message = message

    def refuse(self) -> NoReturn:
        raise ValueError(self.message)


jax.tree_util.register_pytree_node(
    _OtherParams, _OtherParams.refuse, lambda message, _: _OtherParams(message)
)


def params_for(
    updates: Any, state: Any, params: Any, init: Callable[[Any], Any], caller: str
) -> Any:
    """Return the parameters for a transform of gradients, which may not need them.

    As in optax, their tree may differ from the gradients' if they are not read: with
    ``optax.lookahead`` later in the chain, or with an unfiltered Equinox model.

    Raises:
        ValueError: if only the shapes differ, or the state is made for the other tree.
    """
    structure = jax.tree.structure
    if params is None:
        return None
    if structure(params) == structure(updates):
        require_same_structure(updates, params, caller)
        return params
    other = _OtherParams(_mismatch(updates, params, caller))
    if structure(jax.eval_shape(init, updates)) != structure(state):
        other.refuse()
    return other


def pair_of(result: Any, like: Any, caller: str, first: str) -> tuple[Any, Any]:
    """Check that a step has returned a tree ``like``, named ``first``, and a state."""
    has_other_length = isinstance(result, tuple | list) and len(result) != 2
    if isinstance(result, Mapping | jax.Array | None) or has_other_length:
        raise ValueError(
            f"{caller}: step must return the pair ({first}, state); got "
            f"{structures.describe(result)}."
        )
    tree, state = result
    if (
        jax.tree.structure(tree)
        != jax.tree.structure(like)
        == jax.tree.structure(state)
    ):
        raise ValueError(
            f"{caller}: step must return the pair ({first}, state), in this order. Its "
            f"first result, {structures.describe(tree)}, is not like the parameters."
        )
    return tree, state


def _structure_and_shapes(tree: Any) -> tuple[Any, list[tuple[int, ...]]]:
    leaves, structure = jax.tree.flatten(tree)
    return structure, [getattr(leaf, "shape", ()) for leaf in leaves]


def _reject_local_decisions(axis_name: AxisName, caller: str) -> None:
    """Reject optax wrappers that let one worker skip a collective, which deadlocks.

    The wrapper calls ``update`` with the same arguments as a correct ``lax.cond`` on a
    step counter. Only the predicate differs, which code inside a branch cannot see. So
    this looks for the wrapper among the Python frames of the trace. If JAX reuses an
    earlier trace, there are no such frames, and nothing is rejected.
    """
    is_varying = False
    for wrapper in callers():
        is_varying |= wrapper.name == "bagua_jax:varying"
        if wrapper.name == "optax:apply_if_finite":
            raise ValueError(
                f"{caller}: optax.apply_if_finite around an exchange decides on each "
                "worker separately: if one skips it, the others wait forever, or they "
                "take its NaN. Use bagua_jax.skip_not_finite(tx, "
                f"{axis_name!r}) instead."
            )
        if multi_steps := wrapper.as_multi_steps():
            _reject_multi_steps(multi_steps, is_varying, axis_name, caller)


def _reject_multi_steps(
    multi_steps: MultiSteps, is_varying: bool, axis_name: AxisName, caller: str
) -> None:
    """Reject ``optax.MultiSteps`` if it cannot work."""
    if skip := multi_steps.skip:
        name = getattr(skip, "__qualname__", repr(skip))
        raise ValueError(
            f"{caller}: optax.MultiSteps with should_skip_update_fn={name} around an "
            "exchange decides on each worker separately: if one skips it, the others "
            "wait forever, or count different micro-batches. Use "
            "bagua_jax.skip_not_finite(bagua_jax.accumulate(tx, every_k), "
            f"{axis_name!r})."
        )
    sums = jax.tree.leaves(multi_steps.sums)
    is_equal = any(replication.is_invariant(x, axis_name) for x in sums)
    if is_equal or (not is_varying and replication.is_typed(axis_name)):
        raise ValueError(
            f"{caller}: optax.MultiSteps cannot wrap an exchange here: either its two "
            "branches differ in type, or its accumulated gradients are typed as equal "
            "on all workers. It would also communicate on every "
            "micro-batch. Use bagua_jax.accumulate(tx, every_k), which exchanges once "
            "per optimizer step."
        )


def require_gradients(
    updates: Any, params: Any, axis_name: AxisName, caller: str
) -> None:
    """Check the arguments of a transform that exchanges gradients.

    Raises:
        ValueError: if a leaf is not floating point, there are no elements, params have
            another structure, or the gradients are already summed.
        NameError: if the axis is not mapped here.
    """
    replication.axis_size(axis_name, caller)
    _reject_local_decisions(axis_name, caller)
    require_floats(updates, caller)
    _require_nonempty(updates, caller)
    if params is not None:
        require_same_structure(updates, params, caller)
    replication.require_local(updates, axis_name, caller)


def require_one_type(
    tree: Any, axis_name: AxisName, caller: str, what: str, cure: str
) -> None:
    """Raise if the leaves of a tree vary over different mesh axes.

    Call it before computing one number from all leaves, such as a norm. ``what`` names
    that number in the error.

    Raises:
        ValueError: if JAX types the leaves differently, or does not track types over an
            axis other than the workers' and there are several leaves.
    """
    types = replication.leaf_types(tree, axis_name)
    if len(set(types)) > 1:
        raise ValueError(
            f"{caller}: {what} is one number computed from all leaves, but some leaves "
            "vary over further axes of the mesh (or may vary, under shard_map with "
            "check_vma=False). Copies of the other leaves would diverge along these "
            f"axes. {cure}"
        )


def require_weights(
    updates: Any, params: Any, axis_name: AxisName, caller: str
) -> None:
    """Check the arguments of a transform that exchanges parameters.

    Raises:
        ValueError: if params are missing or have another structure than the updates, a
            leaf is not floating point, there are no elements, or the updates are
            already averaged.
        NameError: if the axis is not mapped here.
    """
    replication.axis_size(axis_name, caller)
    _reject_local_decisions(axis_name, caller)
    if params is None:
        raise ValueError(
            f"{caller}: it exchanges the parameters, and params is None. Call "
            "tx.update(updates, state, params)."
        )
    require_floats(updates, caller)
    require_floats(params, caller)
    _require_nonempty(updates, caller)
    require_same_structure(updates, params, caller)
    replication.require_own_updates(updates, axis_name, caller)


def is_pmapped(function: Any) -> bool:
    """Return whether a function is a result of ``jax.pmap``, which has no own type."""
    code = getattr(function, "__code__", None)
    return code is not None and code.co_qualname.startswith("pmap.")
