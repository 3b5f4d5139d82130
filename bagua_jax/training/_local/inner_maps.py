"""Run a ``shard_map`` of the step inside one worker.

If it divides the rows among the workers, each runs its own shard once; see
:mod:`._rows.shards`. Any other mesh axis that a worker does not have becomes a ``vmap``
of the same size, so the body sees the same shapes, and its collectives stay inside the
worker. That also serves weights that are sharded over the workers. Their ``vmap`` does
not map the rows, so a layer still runs once.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax.primitives import collectives
from bagua_jax.training._local.arrays import placing
from bagua_jax.training._per_worker import simulating
from bagua_jax.training._rows.shards import OwnShard

_GATHERS = ("all_gather", "all_gather_invariant")
_Cut = tuple[int, int] | None  # the dimension and the blocks for `placing.split`


class _Vmap(NamedTuple):
    """The replacement of a mesh axis."""

    name: str
    size: int
    inputs: list[_Cut]
    outputs: list[_Cut]

    def split(self, xs: Sequence[Any]) -> list:
        pairs = zip(map(jnp.asarray, xs), self.inputs, strict=True)
        return [placing.split(x, *cut, self.size) if cut else x for x, cut in pairs]

    def call(self, body: Callable[[list], list], xs: list) -> list:
        axes = ([0 if cut else None for cut in self.inputs],)
        outputs = simulating.vmap_with_kernels(body, axes, 0, {self.name: self.size})(
            xs
        )
        return [
            x if cut else x[0] for x, cut in zip(outputs, self.outputs, strict=True)
        ]

    def join(self, xs: Sequence[Any]) -> list:
        pairs = zip(xs, self.outputs, strict=True)
        return [placing.join(x, *cut) if cut else x for x, cut in pairs]


def run(
    form: forms.ShardMap, body: Callable[..., list], index: jax.Array, xs: list
) -> list:
    """Run a ``shard_map`` equation.

    Args:
        form: its form.
        body: ``(index, vmaps, inputs) -> outputs`` of one shard. ``vmaps`` has the name
            of the ``vmap`` for each axis that is replaced.
        index: the worker's index, which is passed to ``body``.
        xs: the equation's inputs.
    """
    here, sizes = jax.sharding.get_abstract_mesh(), dict(form.mesh.shape)
    axes = [axis for axis in sizes if axis in form.axes]
    kept = {a for a in axes if a in here.auto_axes and here.shape[a] == sizes[a]}
    kept -= {*form.own.sizes} if form.own else set()
    specs = [*form.in_specs, *form.out_specs]
    own: OwnShard | None = form.own
    if own and own.shards > 1:
        sizes |= dict.fromkeys(own.sizes, own.shards)
    elif own:
        others = [axis for axis in axes if axis not in own.sizes]
        both = zip(specs, own.is_own, strict=True)
        specs = [placing.only(x, others) if is_own else x for x, is_own in both]
        axes = others if own.needs_no_others(form) else axes
    specs, vmaps = [placing.only(spec, axes) for spec in specs], {}
    is_free = _rows_may_be_reordered(form.body.jaxpr, specs, sizes)
    for axis in [axis for axis in axes if axis not in kept]:
        cuts = [_cut(spec, axis, sizes, is_free) for spec in specs]
        name = f"{axis} inside a worker"
        vmaps[axis] = _Vmap(name, sizes[axis], cuts[: len(xs)], cuts[len(xs) :])
        xs = vmaps[axis].split(xs)
        specs = [
            P(None, *placing.only(spec, set(axes) - set(vmaps))) if cut else spec
            for spec, cut in zip(specs, cuts, strict=True)
        ]

    def on_device(index, xs):
        mapped = functools.partial(body, index, {a: v.name for a, v in vmaps.items()})
        for vmap in vmaps.values():
            mapped = functools.partial(vmap.call, mapped)
        return mapped(xs)

    mapped: Any = on_device
    if kept:
        mapped = jax.shard_map(
            on_device,
            in_specs=(P(), specs[: len(xs)]),
            out_specs=specs[len(xs) :],
            axis_names=kept,
            check_vma=False,  # the first trace has checked the body
        )
    outputs = mapped(index, list(map(jnp.asarray, xs)))
    for vmap in reversed(vmaps.values()):
        outputs = vmap.join(outputs)
    return outputs


def _cut(spec: P, axis: str, sizes: Mapping[str, int], is_free: bool) -> _Cut:
    """Find the part of a dimension that belongs to an axis."""
    if (d := placing.dimension_of(spec, axis)) is None:
        return None
    if is_free:  # each device keeps the rows that it has
        return d, math.prod(sizes[a] for a in placing.axes_in(spec[d]) if a != axis)
    return d, placing.blocks_before(spec[d], axis, sizes)


def _rows_may_be_reordered(
    jaxpr: Any, specs: list[P], sizes: Mapping[str, int]
) -> bool:
    """Return whether the result is the same if shards trade their rows.

    It is if all arrays use the same group of axes, and sums are over the whole group.
    """
    entries = {placing.axes_in(entry) for spec in specs for entry in spec}
    entries = {tuple(a for a in entry if sizes[a] > 1) for entry in entries}
    for group in [set(entry) for entry in entries if len(entry) > 1]:
        if sum(bool(group & set(entry)) for entry in entries) > 1:
            return False
        for eqn in (e for top in jaxpr.eqns for e in (top, *forms.equations_in(top))):
            name, axes = eqn.primitive.name, set(forms.axes_of(eqn))
            is_whole_sum = name in kinds.PSUMS and group <= axes
            is_harmless = is_whole_sum or name in kinds.RETYPINGS
            if group & axes and not is_harmless:
                return False
    return True


def among_equals(
    eqn: Any, xs: list, own: OwnShard, index: jax.Array, vmaps: Mapping[str, str]
) -> list | None:
    """Run a collective over the workers' axes, as if all shards were this worker's."""
    name = eqn.primitive.name
    axes = forms.axes_of(eqn)
    if own.shards > 1:  # a vmap has this worker's shards
        n = math.prod(own.sizes.values()) // own.shards
        results: Any = collective(eqn, xs, vmaps)
        if name == "axis_index":
            return [index * own.shards + x for x in results]
        is_sum = name in kinds.PSUMS and own.counts_all
        return [n * x for x in results] if is_sum else results
    if name == "axis_index" and own.has_own_index:
        places = jnp.unravel_index(index, tuple(own.sizes.values()))
        return [dict(zip(own.sizes, places, strict=True))[axes[0]].astype(jnp.int32)]
    if name in kinds.RETYPINGS or not vmaps.keys().isdisjoint(own.sizes):
        return collective(eqn, xs, vmaps)
    if name in kinds.PSUMS and own.counts_all:
        count = math.prod(own.sizes.get(axis, 1) for axis in axes)
        xs = [count * jnp.asarray(x) for x in xs]
    others = tuple(axis for axis in axes if axis not in own.sizes)
    if not others:
        return xs
    rest = eqn.replace(params=eqn.params | {"axes": others})
    return collective(rest, xs, vmaps) or [rest.primitive.bind(*xs, **rest.params)]


def collective(eqn: Any, xs: list, vmaps: Mapping[str, str]) -> list | None:
    """Run a collective of the step; return ``None`` if it can run as it was traced.

    Raises:
        ValueError: if JAX cannot run it over a ``vmap`` and another axis at once.
    """
    name, params = eqn.primitive.name, dict(eqn.params)
    if name in kinds.RETYPINGS:  # types of varying values are not checked in here
        return xs
    axes = tuple(vmaps.get(axis, axis) for axis in forms.axes_of(eqn))
    inner = tuple(axis for axis in axes if axis in vmaps.values())
    if name in kinds.PSUMS and not params.get("axis_index_groups"):
        outer = tuple(axis for axis in axes if axis not in inner)
        # Sum inside each device first, so that less is sent.
        return [collectives.total(collectives.total(x, inner), outer) for x in xs]
    if not inner:
        return None
    is_tiled = name in (*_GATHERS, "reduce_scatter") and params["tiled"]
    if params.get("axis_index_groups") or not (
        len(axes) == 1 or is_tiled or name in ("pmax", "pmin")
    ):
        raise ValueError(
            f"local_training: a shard_map in the step calls {name} over "
            f"{forms.axes_of(eqn)}, which cannot run inside one worker. Add an axis "
            "for the workers to the mesh, which the step does not name, and shard the "
            "batch over it, too."
        )
    if name == "ppermute":
        return [collectives.permute(x, axes[0], params["perm"]) for x in xs]
    if is_tiled:  # one axis at a time
        for axis in reversed(axes) if name in _GATHERS else axes:
            params |= {"axis_name": (axis,), "axis_size": jax.lax.axis_size(axis)}
            xs = [eqn.primitive.bind(*xs, **params)]
        return xs
    key = "axis_name" if "axis_name" in params else "axes"
    params[key] = axes[0] if isinstance(params[key], str) else axes
    outputs = eqn.primitive.bind(*xs, **params)
    return outputs if eqn.primitive.multiple_results else [outputs]
