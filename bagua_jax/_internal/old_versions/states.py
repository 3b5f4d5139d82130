"""The fields that the states of this library had in earlier releases.

A changed state is one row in :data:`LAYOUTS`. Pickles store fields by position, so the
number of fields must differ from today's. A field whose meaning changes gets a new
name, so that no checkpoint can be restored straight into it.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

Fields = dict[str, Any]
"""Stored arrays by field, in nested dictionaries by name."""


class Layout(NamedTuple):
    """The fields that a state class once had.

    Attributes:
        until: the last release that stored them, such as (0, 7); () for a user's class.
        fields: their names in order, with spaces between them.
        convert: ``(old, like) -> new``, as for ``saving.older_fields``.
        copy: for a field that held copies of the model, its name and that of the field
            that replaces it. ``convert`` gets each copy minus the model.
    """

    until: tuple[int, ...]
    fields: str
    convert: Callable[[Fields, Any], Fields] = lambda old, like: {}
    copy: tuple[str, str] | None = None

    @property
    def names(self) -> list[str]:
        """The names of the fields."""
        return self.fields.split()


def _outer_state(old: Fields, like: Any) -> Fields:
    """The outer optimizer was always Nesterov momentum."""
    return {"outer_state": [{"trace": old["outer_velocity"]}]}


def _fragments(old: Fields, like: Any) -> Fields:
    """Each fragment takes its leaves of the whole trees."""
    fragment = _outer_state(old, like) | {"error": old["error"]}
    return {"fragments": [fragment] * len(like.fragments)}


def _layers(old: Fields, like: Any) -> Fields:
    """Three vectors [leaves] become one array [3] per leaf."""
    numbers = jnp.stack([old["scale"], old["ratio"], old["factor"]], axis=-1)
    leaves = jnp.unstack(numbers, axis=-2)
    return {"layers": jax.tree.unflatten(jax.tree.structure(like.mu), leaves)}


def _weight(old: Fields, like: Any) -> Fields:
    """Each micro-batch had the weight 1."""
    steps = jnp.asarray(old["micro_step"], like.weight.dtype)
    return {"weight": jnp.broadcast_to(steps, like.weight.shape)}


def with_known_weights(arrays: Mapping[str, Any]) -> dict[str, Any]:
    """Replace the weight -1, with which 0.3 to 0.16 upgraded a state of ``accumulate``.

    The first step replaced it, but the state may have been saved before that.
    """
    known = dict(arrays)
    for path, steps in arrays.items():
        start, found, end = path.rpartition("micro_step")
        if found and (weight := arrays.get(f"{start}weight{end}")) is not None:
            filled = weight + (weight < 0) * (steps - weight)
            known[f"{start}weight{end}"] = filled.astype(weight.dtype)
    return known


def for_each_worker(arrays: Mapping[str, Any], likes: Mapping[str, Any]) -> Fields:
    """Repeat the leaves that ``local_training`` of version 0.4 stored only once.

    These are frozen master weights, so the state has parameters of the same shape.

    Args:
        arrays: all stored arrays, by path.
        likes: today's shapes of the leaves that each worker of one state has.
    """
    repeated = dict(arrays)
    stored = {np.shape(arrays[path]) for path in likes}
    for path, like in likes.items():
        x, shape = arrays[path], like.shape
        if shape in stored and shape and np.shape(x) == shape[1:]:
            repeated[path] = x[None].repeat(shape[0], 0)
    return repeated


def _zeros(like: Any, *fields: str) -> Fields:
    """Return zeros for new fields; ``like`` may have only shapes."""
    return {name: optax.tree.zeros_like(getattr(like, name)) for name in fields}


def _stamp(old: Fields, like: Any) -> Fields:
    return _zeros(like, "stamp")


def _dormant(old: Fields, like: Any) -> Fields:
    return _zeros(like, "dormant")


def _residual(old: Fields, like: Any) -> Fields:
    """The residual was in a tuple of one field, and before 0.8 it was lost."""
    residual = old.get("residual", {})
    if not (isinstance(residual, dict) and "tree" in residual):
        kept = {} if "residual" in old else _zeros(like, "residual")
        return _stamp(old, like) | kept
    return _stamp(old, like) | {"residual": residual["tree"]}


def _correction(old: Fields, like: Any) -> Fields:
    """The correction was the model minus ``adapted``, plus the residual."""
    correction = jax.tree.map(lambda x: -x, old["adapted"])
    if "residual" in old:
        correction = optax.tree.add(correction, old["residual"]["tree"])
    return _zeros(like, "count", "stamp") | {"correction": correction}


def _offset(old: Fields, like: Any) -> Fields:
    """The first update set the estimates to the model, whatever ``init`` had seen."""
    has_begun = bool(jnp.any(old["count"]))
    offset = jax.tree.map(lambda x: x * has_begun, old["mixed_estimates"])
    return _stamp(old, like) | {"offset": offset}


def _offsets(old: Fields, like: Any) -> Fields:
    return _zeros(like, "count") | {"offsets": old["heard"]}


_DIFFUSION = (
    Layout((0, 7), "adapted", _correction, ("adapted", "correction")),
    Layout((0, 16), "adapted residual", _correction, ("adapted", "correction")),
)

LAYOUTS: Mapping[str, tuple[Layout, ...]] = {
    "algorithms.choco_sgd.ChocoSGDState": (
        Layout((0, 7), "count key public aggregate", _residual),
        Layout((0, 16), "count key public aggregate residual", _residual),
    ),
    "algorithms.d2.D2State": _DIFFUSION,
    "algorithms.delayed_choco.DelayedChocoState": (
        Layout((0, 16), "count key public disagreement in_flight", _stamp),
    ),
    "algorithms.demo.DeMoState": (Layout((0, 1), "count momentum"),),
    "algorithms.diana.TrackerState": (
        Layout((0, 16), "count key tracker mean_tracker", _stamp),
    ),
    "algorithms.diloco.DiLoCoState": (
        Layout((0, 1), "count key anchor outer_velocity error", _outer_state),
    ),
    "algorithms.ecd_psgd.EcdPsgdState": (
        Layout(
            (0, 16), "count key mixed_estimates", _offset, ("mixed_estimates", "offset")
        ),
    ),
    "algorithms.ef21_sgdm.EF21MomentumState": (
        Layout((0, 16), "count key tracker mean_tracker momentum", _stamp),
    ),
    "algorithms.exact_diffusion.ExactDiffusionState": _DIFFUSION,
    "algorithms.gradient_tracking.GradientTrackingState": (
        Layout((0, 7), "count correction", _residual),
        Layout((0, 16), "count correction residual", _residual),
    ),
    "algorithms.low_precision_decentralized.LowPrecisionDecentralizedState": (
        Layout((0, 16), "count key replicas", _stamp),
    ),
    "algorithms.one_bit_adam.OneBitAdamState": (Layout((0, 1), "count mu nu error"),),
    "algorithms.one_bit_lamb.OneBitLambState": (
        Layout((0, 1), "count mu nu frozen scale ratio factor error", _layers),
    ),
    "algorithms.powersgd.PowerSGDState": (
        Layout((0, 16), "count basis error", _stamp),
    ),
    "algorithms.relay_sgd.RelaySGDState": (
        Layout((0, 16), "heard", _offsets, ("heard", "offsets")),
    ),
    "algorithms.streaming_diloco.StreamingDiLoCoState": (
        Layout((0, 1), "count key anchor outer_velocity error", _fragments),
    ),
    "algorithms.zero_one_adam.ZeroOneAdamState": (
        Layout((0, 1), "count mu nu moved rates anchor error", _dormant),
        Layout((0, 16), "count key mu nu moved rates anchor error", _dormant),
    ),
    "training.wrappers.AccumulateState": (
        Layout((0, 2), "micro_step accumulated inner_state", _weight),
    ),
}
"""The earlier layouts of each class, the oldest first, by its path in ``bagua_jax``."""
