"""Find the arrays that ``params=`` selects, and explain the usual mistakes."""

from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax._internal import running_statistics, selecting
from bagua_jax.training._local.analysis import calling
from bagua_jax.training._local.analysis.tracing import Ordinary
from bagua_jax.training._local.arrays import objects, placing, trees
from bagua_jax.training._local.state.layout import Layout


def find(params: Any, ordinary: Ordinary, inputs: tuple) -> selecting.Selection:
    """Find the parameters among the arrays of a state.

    Args:
        params: the argument of ``local_training``.
        ordinary: the state.
        inputs: the positional arguments after it, with types instead of arrays.
    """
    select = objects.selector(params)

    def attempt(choose):
        def of_arrays(arrays):
            return _only_arrays(choose(ordinary.unflatten(arrays)))

        return selecting.select(of_arrays, ordinary.types, "local_training")

    def cures(choose) -> bool:
        return calling.succeeds(lambda: attempt(choose))

    try:
        return attempt(select)
    except Exception as error:
        if len(inputs) > 1 and cures(lambda first: select((first, *inputs[:-1]))):
            error.add_note(
                "local_training: params= gets the first argument, which must be the "
                f"whole state as one tuple. {calling.AS_ONE_TUPLE}"
            )
        elif ordinary.view.graph is not None and isinstance(error, ValueError):
            error.add_note(
                "local_training: for NNX, pass the filter wrt of your optimizer, such "
                "as params=nnx.Param."
            )
        raise


def personal(choose: Any, ordinary: Ordinary) -> set[int]:
    """Return the arrays that the argument ``personal`` selects."""
    if choose is None:
        return set()
    try:
        return set(find(choose, ordinary, ()).indices)
    except Exception as error:
        error.add_note("local_training: this is personal=, which works like params=.")
        raise


def without(params: selecting.Selection, arrays: set[int]) -> selecting.Selection:
    """Replace these arrays by ``None`` in the tree of the parameters."""
    if arrays.isdisjoint(params.indices):
        return params
    kept = [None if k in arrays else k for k in params.indices]
    indices, structure = jax.tree.flatten(params.structure.unflatten(kept))
    if not indices:
        raise ValueError(
            "local_training: personal= must leave some arrays of params= to exchange, "
            "but it selects all of them. Select only the layers that each worker keeps."
        )
    return selecting.Selection(tuple(indices), structure)


def _only_arrays(tree: Any) -> Any:
    """Replace other leaves by ``None``, such as the functions in an Equinox module."""
    found, form = trees.flatten(tree)
    if not found and any(isinstance(x, jax.Ref) for x in jax.tree.leaves(tree)):
        raise ValueError(
            "local_training: the state must hold arrays, and params= selects a "
            "jax.Ref. Pass a state of arrays, and wrap your step: call it with refs = "
            "jax.tree.map(jax.new_ref, state), and return jax.tree.map(jax.freeze, "
            "refs) as the new state."
        )
    return form.structure.unflatten(
        None if constant else found.pop(0) for constant in form.constants
    )


def with_valid_variances(layout: Layout, means: list) -> list:
    """Raise negative running variances of BatchNorm to 0, the nearest valid value.

    Compressed gossip adds noise to all that it exchanges. A dead channel's variance of
    0 could become negative, and the model would predict NaN.

    Args:
        layout: the layout.
        means: the arrays of the workers' mean state.
    """
    names = layout.ordinary.form.names()
    params = layout.params.structure.unflatten(layout.pick(means))
    means = list(means)
    flags = running_statistics.flags(params)
    for k, is_typed in zip(layout.params.indices, flags, strict=True):
        is_variance = "['var']" in names[k] and (is_typed or "batch_stats" in names[k])
        if is_variance and (placing.fetch(means[k]) < 0).any():
            with placing.context(None):
                means[k] = jnp.where(means[k] < 0, 0, means[k])
    return means
