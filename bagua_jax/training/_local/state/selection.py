"""Find the arrays that ``params=`` selects, and explain the usual mistakes."""

from typing import Any

import jax

from bagua_jax._internal import running_statistics, selecting, warning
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


def warn_of_negative_variances(layout: Layout, means: list) -> None:
    """Warn if the algorithm has made a variance of NNX's BatchNorm negative.

    That remains possible with compressed gossip, and with custom algorithms.

    Args:
        layout: the layout.
        means: the arrays of the workers' mean state.
    """
    arrays = layout.pick(means)
    flags = running_statistics.flags(layout.params.structure.unflatten(arrays))
    if not any(flags):
        return
    names = layout.pick(layout.ordinary.form.names())
    for name, x, is_statistic in zip(names, arrays, flags, strict=True):
        if is_statistic and "['var']" in name and (placing.fetch(x) < 0).any():
            warning.warn(
                f"average: the running variance state{name} is negative, so the model "
                "will predict NaN. This algorithm does not just average statistics. "
                "Leave them out with params=nnx.Param; average still takes their mean."
            )
            return
