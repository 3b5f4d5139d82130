"""Type what a method computes from gathered values as equal on all workers.

``jax.lax.all_gather`` gives all workers the same array, but JAX types it as varying. So
the median of gathered gradients seems to differ between workers, and a ``pmean`` that
only changes its type would be a further message.
"""

import copy
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import jax
import optax
from jax.core import eval_jaxpr

from bagua_jax._internal import replication
from bagua_jax._internal.jaxprs import collectives, flow, forms
from bagua_jax._internal.patches.untyped import retype

Axes = frozenset[str]


def with_true_types(
    tx: optax.GradientTransformationExtraArgs,
) -> optax.GradientTransformationExtraArgs:
    """Let shared parameters and shared state stay so, if the trace proves that they do.

    It changes no number and no operation. The update is traced a second time only if
    such a leaf has come out as varying.
    """

    def update(updates, state, params=None, **extra):
        results = tx.update(updates, state, params, **extra)
        leaves, structure = jax.tree.flatten(results)
        before = jax.tree.leaves((params, state))
        if not replication.manual_axes() or len(before) != len(leaves):
            return results
        shared = [
            _typed_axes(new) - _typed_axes(x)
            for x, new in zip(before, leaves, strict=True)
        ]
        if not any(shared):
            return results
        if "briefing" in extra:  # an update writes into it
            extra["briefing"] = _copy_of(extra["briefing"])
        differing = _differing_axes(lambda: tx.update(updates, state, params, **extra))
        return structure.unflatten(
            retype(x, _typed_axes(x) - (axes - differs)) if axes else x
            for x, axes, differs in zip(leaves, shared, differing, strict=True)
        )

    return optax.GradientTransformationExtraArgs(tx.init, update)


def _typed_axes(x: Any) -> Axes:
    return replication.varying_axes(x) if isinstance(x, jax.Array) else frozenset()


def _copy_of(briefing: Any) -> Any:
    new = copy.copy(briefing)
    for name, value in vars(briefing).items():
        if isinstance(value, dict | set | list):
            setattr(new, name, value.copy())
    return new


def _differing_axes(function: Callable[[], Any]) -> list[Axes]:
    """Return for each leaf of a result the axes along which its values may differ."""
    with warnings.catch_warnings(action="ignore"):  # the first trace has shown them
        closed = jax.make_jaxpr(function)()
    # The arrays that the function closes over become inputs, so that they get marks.
    opened = jax.make_jaxpr(lambda xs: eval_jaxpr(closed.jaxpr, xs))(closed.consts)
    return flow.propagate(opened, [*map(_typed_axes, closed.consts)], _join, _rule)


def _join(marks: Sequence[Axes]) -> Axes:
    return frozenset().union(*marks)


def _rule(eqn: Any, marks: list[Axes]) -> list[Axes]:
    differing = _join(marks)
    named = frozenset(forms.axes_of(eqn))
    before, after = (
        _join([replication.varying_axes(x.aval) for x in atoms])
        for atoms in (eqn.invars, eqn.outvars)
    )
    name = eqn.primitive.name
    if name == "all_gather" and eqn.params["axis_index_groups"] is None:
        differing -= named
    elif name == "axis_index" or collectives.is_collective(eqn, [*named]):
        differing = (differing | named) - (before - after)  # a sum is typed as equal
    elif forms.has_effects(eqn) or forms.called(eqn):
        differing |= after
    return [differing] * len(eqn.outvars)
