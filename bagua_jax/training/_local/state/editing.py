"""Change the workers' state between steps, so that the algorithm does not undo it."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer

from bagua_jax._internal import param_paths
from bagua_jax.training._local.analysis.tracing import Ordinary
from bagua_jax.training._local.arrays import by_name, objects, placing, trees
from bagua_jax.training._local.state import model_copy
from bagua_jax.training._local.state.layout import Arrays, Layout


@dataclasses.dataclass
class Edit:
    """What a function has made of each worker's state.

    Attributes:
        ordinary: the new state. The other fields have its arrays, by index.
        kept: for an array that has not changed, its old index.
        own: arrays [n, ...] that were computed from each worker's state.
        shared: arrays that are equal for all workers.
    """

    ordinary: Ordinary
    kept: dict[int, int] = dataclasses.field(default_factory=dict)
    own: dict[int, jax.Array] = dataclasses.field(default_factory=dict)
    shared: dict[int, Any] = dataclasses.field(default_factory=dict)

    def differing(self, old: Layout) -> set[int]:
        """Return the arrays that differ between workers."""
        return {*self.own, *(k for k, was in self.kept.items() if old.stacked[was])}


def run(
    layout: Layout, ordinary: Ordinary, each: list, change: Callable[[Any], Any]
) -> Edit:
    """Apply a function to each worker's ordinary state; see ``LocalStep.replace``."""
    edit = Edit(ordinary)
    places = {name: k for k, name in enumerate(ordinary.form.names())}

    def on_worker(old):
        state = ordinary.unflatten(old)
        result = change(state)
        new, edit.ordinary = _describe(
            state if result is None else result, ordinary, layout
        )
        own = {}
        for k, name in enumerate(edit.ordinary.form.names()):
            was = places.get(name)
            if was is not None and new[k] is old[was]:
                edit.kept[k] = was
            elif not isinstance(new[k], Tracer):
                edit.shared[k] = new[k]
            elif was is None or layout.stacked[was]:
                own[k] = new[k]
            else:
                raise ValueError(
                    f"replace: state{name} is stored once for all workers, so its new "
                    "value must not depend on leaves that differ between them. Compute "
                    "it from step.average(state)."
                )
        return own

    with placing.context(layout.workers.mesh):
        axes = [0 if yes else None for yes in layout.stacked]
        edit.own = jax.vmap(on_worker, (axes,))(each)
    return edit


def _describe(state: Any, old: Ordinary, layout: Layout) -> tuple[list, Ordinary]:
    """Return the arrays of a changed state, and its description.

    An array keeps the dtype and sharding of its name. A new one, such as the moment of
    another optimizer, is sharded like its parameter.
    """
    view = objects.view_of(state) if objects.has_objects(state) else old.view
    like = old.form.unflatten(old.types)
    tree = by_name.arranged(view.tree(state), like)
    types = dict(zip(old.form.names(), old.types, strict=True))
    arrays, form = trees.flatten_like(tree, old.form)
    if not {*layout.pick([*types])} <= {*form.names()}:
        raise ValueError(
            "replace: the function must return the whole state in its structure, as in "
            f"lambda s: s.replace(params=restored); got {type(tree).__name__}."
        )
    params = layout.pick(old.types)
    paths = form.pick(trees.paths(form.structure))
    owners = param_paths.owners(paths, trees.paths(layout.params.structure))

    def type_of(path, x, p):
        name = jax.tree_util.keystr(path)
        if name not in types:
            if p is None or params[p].shape != jnp.shape(x):
                return trees.type_of(x)
            return trees.type_of(x).update(sharding=params[p].sharding)
        if jnp.shape(x) != types[name].shape:
            raise ValueError(
                f"replace: state{name} must keep the shape {types[name].shape} that it "
                f"has on one worker, got {jnp.shape(x)}."
            )
        return types[name]

    new = map(type_of, paths, arrays, owners)
    return arrays, Ordinary(view, form, list(new))


def apply(edit: Edit, arrays: Arrays, old: Layout, layout: Layout) -> Arrays:
    """Return the edited state, in a layout with the parameters of the ``old`` one."""
    own = dict(edit.own)
    shared = dict(edit.shared)
    pairs = zip(layout.params.indices, layout.ties.copies, strict=True)
    groups = [[p, *copies] for p, copies in pairs]
    for group in groups:  # a parameter and its copies stay equal
        for changed in (own, shared):
            for k in [k for k in group if k in changed][:1]:
                changed |= {j: changed[k] for j in group if j not in own | shared}

    def placed(k, like):
        if k in shared:
            x = placing.put(shared[k], layout.inner[k])
        elif k in own:
            x = own[k]
        else:
            x = arrays.each[edit.kept[k]]
            if (jnp.shape(x), x.dtype) == (like.shape, like.dtype):
                return x
        with placing.context(layout.workers.mesh):
            return placing.filled(x, like.shape, like.dtype, like.sharding)

    new = arrays._replace(each=[placed(*pair) for pair in enumerate(layout.types.each)])
    before = dict(zip(layout.params.indices, old.pick(arrays.each), strict=True))
    with placing.context(layout.workers.mesh):
        edited = {
            k: model_copy.shares_of_edit(x, new.each[k])
            for k, x in before.items()
            if k in own
            and (k in layout.narrow or layout.exchange.keeps_model)
            and jnp.any(new.each[k] != x)
        }
        lost = {k: share.of_weights for k, share in edited.items()}
        lost |= dict.fromkeys(shared, 1.0)
        remainder = [
            _reduced(r, lost[k]) if k in lost else r
            for k, r in zip(layout.narrow, new.remainder, strict=True)
        ]
    new = new._replace(remainder=remainder)
    if shared.keys() & before.keys():
        return _restarted(layout, new, shared, {k for group in groups for k in group})
    if not edited or not layout.exchange.keeps_model:
        return new
    return model_copy.follow(layout, new, edited, old.start_exchange_at_mean(arrays))


def after_loading(layout: Layout, arrays: Arrays, loaded: Sequence[int]) -> Arrays:
    """Begin from parameters that were put into a new state without ``replace``.

    As in a chain, a parameter counts only if all workers have the same value.
    """
    with placing.context(layout.workers.mesh):
        equal = {k: model_copy.shares_of_loading(arrays.each[k]) for k in loaded}
    equal = {k: share for k, share in equal.items() if share.of_array}
    if not equal or not layout.exchange.keeps_model:
        return arrays
    return model_copy.follow(layout, arrays, equal)


def _restarted(
    layout: Layout, arrays: Arrays, shared: Mapping[int, Any], tied: set[int]
) -> Arrays:
    """Start the algorithm again, from the given parameters and the others' mean."""
    means = layout.average(arrays)
    for k in shared.keys() & tied:
        means[k] = shared[k]  # exactly, without the rounding of a mean
    fresh = layout.start(means)
    each = [fresh.each[k] if k in tied else x for k, x in enumerate(arrays.each)]
    return fresh._replace(each=each)


@jax.jit
def _reduced(remainder: jax.Array, share: jax.Array | float) -> jax.Array:
    share = jnp.broadcast_to(share, remainder.shape)
    return jnp.where(share == 1, 0, (1 - share) * remainder)
