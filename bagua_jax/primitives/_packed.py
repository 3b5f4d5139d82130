"""Collectives of workers that share devices.

A worker's program is traced as for a simulation, and runs under ``vmap`` inside
``shard_map``. Each axis of workers then has two parts: the mesh axis of the same name,
and the *slots* of a device, which ``vmap`` maps. Worker i is in slot ``i % slots`` of
device ``i // slots``. Every collective becomes one over slots and one over devices.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import forms, once
from bagua_jax.primitives import collectives


def slots_of(axis: str) -> str:
    """Name the axis of ``vmap`` over the workers of one device."""
    return f"{axis}.slot"


def run(axes: tuple[str, ...], body: forms.Body, inputs: Sequence[Any]) -> list[Any]:
    """Run the program of one worker, where devices and slots are mapped.

    Args:
        axes: names of the workers' axes.
        body: the program, traced with the numbers of workers as sizes of these axes.
        inputs: its arguments.

    Raises:
        NotImplementedError: for a collective that has no rule here.
    """

    def equation(eqn: Any, xs: list[Any]) -> list[Any]:
        if not _uses(eqn, axes):
            return jaxprs.apply(eqn, *xs)
        form = forms.nested(eqn)
        with jaxprs.in_scope_of(eqn):
            if not isinstance(form, forms.Call | forms.Scan | forms.While | forms.Cond):
                return [_collective(eqn, xs)]
            return once.rebuild(form, functools.partial(run, axes), xs)

    return jaxprs.evaluate(body.jaxpr, body.consts, inputs, equation)


def _uses(eqn: Any, axes: tuple[str, ...]) -> bool:
    """Return whether an equation, or one inside of it, names one of the axes."""
    return not set(axes).isdisjoint(forms.axes_of(eqn)) or any(
        _uses(inner, axes) for jaxpr in forms.called(eqn) for inner in jaxpr.eqns
    )


def _collective(eqn: Any, xs: list[Any]) -> jax.Array:
    name, axes = eqn.primitive.name, forms.axes_of(eqn)
    what = jaxprs.describe(eqn)
    if eqn.params.get("axis_index_groups") is not None:
        raise _unsupported(f"{what()}, which has axis_index_groups")
    if name in _REDUCTIONS:
        return _reduce(_REDUCTIONS[name], xs[0], eqn.params["axes"])
    if name not in _RULES:
        raise _unsupported(f"{what()}, which uses the workers' axis")
    if len(axes) > 1:
        raise _unsupported(f"{what()} over the axes {axes} at once")
    return _RULES[name](*xs, *axes, **eqn.params)


def _unsupported(what: str) -> NotImplementedError:
    return NotImplementedError(
        f"Workers: several workers per device cannot run {what}. Communicate through "
        "bagua_jax.primitives, or use one device per worker."
    )


# --- one rule for each collective; keywords are the parameters of its primitive ---


def _sizes(axis: str) -> tuple[int, int]:
    """Return the number of devices, and of slots on each."""
    return lax.axis_size(axis), lax.axis_size(slots_of(axis))


def _index(axis: str, **_: Any) -> jax.Array:
    return lax.axis_index((axis, slots_of(axis)))


def _reduce(over: Callable[..., Any], x: jax.Array, axes: Sequence[Any]) -> jax.Array:
    names = tuple(axis for axis in axes if isinstance(axis, str))
    if dimensions := tuple(axis for axis in axes if axis not in names):
        x = over(x, dimensions)  # a vmap inside the worker has left them
    on_device = collectives._sum_on_device if over is lax.psum else over
    return over(functools.reduce(on_device, map(slots_of, names), x), names)


def _all_gather(
    x: jax.Array, axis: str, *, all_gather_dimension: int, tiled: bool, **_: Any
) -> jax.Array:
    at = all_gather_dimension
    rows = lax.all_gather(lax.all_gather(x, slots_of(axis)), axis, tiled=True)
    rows = jnp.moveaxis(rows, 0, at)
    return lax.collapse(rows, at, at + 2) if tiled else rows


def _parts(x: jax.Array, axis: str, at: int) -> jax.Array:
    """Cut a dimension into one part per worker: [devices, slots, ...]."""
    devices, slots = _sizes(axis)
    cut = devices, slots, x.shape[at] // (devices * slots)
    x = x.reshape(*x.shape[:at], *cut, *x.shape[at + 1 :])
    return jnp.moveaxis(x, (at, at + 1), (0, 1))


def _reduce_scatter(
    x: jax.Array, axis: str, *, scatter_dimension: int, tiled: bool, **_: Any
) -> jax.Array:
    slots = slots_of(axis)
    parts = _parts(collectives._sum_on_device(x, slots), axis, scatter_dimension)
    part = lax.psum_scatter(parts, axis)[lax.axis_index(slots)]
    return part if tiled else part.squeeze(scatter_dimension)


def _all_to_all(
    x: jax.Array, axis: str, *, split_axis: int, concat_axis: int, **_: Any
) -> jax.Array:
    parts = lax.all_to_all(_parts(x, axis, split_axis), axis, 0, 0)
    parts = collectives.all_to_all(parts.swapaxes(0, 1), slots_of(axis))
    parts = jnp.moveaxis(parts, (1, 0), (concat_axis, concat_axis + 1))
    return lax.collapse(parts, concat_axis, concat_axis + 3)


def _permute(
    x: jax.Array, axis: str, *, perm: Sequence[tuple[int, int]], **_: Any
) -> jax.Array:
    """Send only rows that change devices: one message per distance between devices."""
    devices, slots = _sizes(axis)
    pairs = np.array(perm, int).reshape(-1, 2) % (devices * slots)
    if any(len(set(ends)) < len(pairs) for ends in pairs.T):
        raise ValueError(f"ppermute: sources and targets must be unique, got {perm}.")
    (homes, seats), targets = divmod(pairs[:, 0], slots), pairs[:, 1]
    distances = (targets // slots - homes) % devices
    # A device's own rows, then those that it receives; and each worker's row of them.
    pool, row = [lax.all_gather(x, slots_of(axis))], np.full(devices * slots, -1)
    row[targets] = seats
    for distance in sorted(set(distances.tolist()) - {0}):
        sent, count = np.zeros((devices, slots), int), np.zeros(devices, int)
        first = sum(map(len, pool))
        for k in np.flatnonzero(distances == distance):
            home = homes[k]
            sent[home, count[home]], row[targets[k]] = seats[k], first + count[home]
            count[home] += 1
        message = pool[0][jnp.asarray(sent[:, : count.max()])[lax.axis_index(axis)]]
        links = [(d, (d + distance) % devices) for d in range(devices) if count[d]]
        pool.append(lax.ppermute(message, axis, links))
    if len(pairs) < len(row):  # row -1, for workers that receive nothing
        pool.append(jnp.zeros_like(pool[0][:1]))
    return jnp.concatenate(pool)[jnp.asarray(row)[_index(axis)]]


_REDUCTIONS = {"psum": lax.psum, "pmax": lax.pmax, "pmin": lax.pmin}
_RULES: dict[str, Callable[..., jax.Array]] = {
    "axis_index": _index,
    "all_gather": _all_gather,
    "all_gather_invariant": _all_gather,
    "reduce_scatter": _reduce_scatter,
    "all_to_all": _all_to_all,
    "ppermute": _permute,
}
