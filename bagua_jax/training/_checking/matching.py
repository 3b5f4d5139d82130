"""Pair the states and the results of two steps, whose layouts may differ."""

import dataclasses
import functools
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
import optax
from jax.tree_util import SequenceKey, keystr

from bagua_jax.training._checking import arrays
from bagua_jax.training._checking.arrays import Floats, Mean, Path
from bagua_jax.training._checking.facts import Program
from bagua_jax.training._checking.pairing import (
    Shapes,
    is_of,
    is_ours,
    names,
    pair_discrete,
    pair_up,
)
from bagua_jax.training._checking.rows import Rows
from bagua_jax.training._checking.steps import Results
from bagua_jax.training._local.analysis import calling
from bagua_jax.training._local.state.layout import is_local_state

# The manual replaces their wrappers by `accumulate` and `skip_not_finite`.
_REPLACED = {optax.MultiStepsState, optax.ApplyIfFiniteState}


def states_of(state: Any, plain_step: Any, new_step: Any, inputs: tuple) -> tuple:
    """Return the states of both steps, from a pair of them or from one for both."""
    if not isinstance(state, tuple) or len(state) != 2:
        return state, state
    first, second = state
    if is_local_state(second):
        return state
    takes_parts = functools.partial(calling.takes_parts, args=inputs, kwargs={})
    if takes_parts(plain_step, state) and not takes_parts(plain_step, first):
        return state, state
    paths = _paths(first)
    if isinstance(second, tuple | list) and len(second) == 2:
        # (state, (state, state of the exchange))
        has_exchange = _is_of_exchange(second[1]) or takes_parts(new_step, second)
        if paths and paths == _paths(second[0]) and has_exchange:
            return state
    return (state, state) if paths.isdisjoint(_paths(second)) else state


def _paths(tree: Any) -> set[Path]:
    return {k for k, x in jax.tree.leaves_with_path(tree) if arrays.is_float(x)}


def _is_of_exchange(part: Any) -> bool:
    """Return whether this is the result of ``exchange_state`` or an algorithm's."""
    is_empty = hasattr(part, "_fields") and not jax.tree.leaves(part)
    return isinstance(part, Mapping) or is_of("bagua_jax", type(part)) or is_empty


@dataclasses.dataclass(frozen=True)
class Matching:
    """The results of two steps that belong together, by their paths in the plain one.

    Attributes:
        pairs: the path in the new results, for each result that both steps have.
        metrics: the numbers among them that are not a part of the state, the loss
            first.
        logs: the results that are known to be neither the loss nor a part of the state.
        parameters: the results that are known to be trained parameters.
        of_optax: the results that are a part of a state of optax.
        carried: the path in the old state, for each result at the place of a state.
        discrete: the integers, booleans and keys.
        keys: the keys among them.
        unmatched: the arrays that only the plain step has.
        lost: those of them that are a part of the state, and have no substitute.
        dropped: the parts of the state that the plain step computes, and the new one is
            known to pass on.
        unexchanged: those that no algorithm of the new step changes.
        personal: those that each of its workers trains alone on purpose.
        stacked: the results that have a device axis in the plain step.
        workers: the length of the worker axis of a result, if only the new step has it.
        copies: as in :class:`.Rows`.
    """

    pairs: dict[Path, Path]
    metrics: list[Path]
    logs: set[Path]
    parameters: set[Path]
    of_optax: set[Path]
    carried: dict[Path, Path]
    discrete: set[Path]
    keys: set[Path]
    unmatched: list[Path]
    lost: list[Path]
    dropped: list[Path]
    unexchanged: set[Path]
    personal: set[Path]
    stacked: set[Path]
    workers: dict[Path, int]
    copies: int

    @classmethod
    def of(
        cls,
        results: tuple[Results, Results],
        programs: tuple[Program, Program],
        state: Any,
        rows: Rows,
    ) -> "Matching":
        """Match the results of the plain and the new step; ``state`` is the plain one.

        Raises:
            ValueError: if the steps have no number in common.
        """
        plain, new = results
        leaves = arrays.leaves(state)
        own = [k for k, x in leaves.items() if arrays.is_float(x)]
        places = (), (SequenceKey(0),), plain.state_at or ()
        carried = {(*place, *k): k for place in places for k in leaves}
        stacked = _with_device_axis(plain, carried, rows)
        ours = {k: x.value.shape[k in stacked :] for k, x in plain.values.items()}
        pairs = _pair_results(ours, plain, new)
        scalars = [k for k in pairs if not ours[k] and k not in plain.discrete]
        if not scalars:
            raise _no_loss(plain, new)
        metrics = [k for k in scalars if k not in carried] or scalars[-1:]
        metrics.sort(key=lambda k: "loss" not in keystr(names(k)[-1:]).lower())
        has_state = any(all((*place, *k) in ours for k in own) for place in places)
        logs = pairs.keys() - carried.keys() if own and has_state else set(metrics)
        of_optax = {
            k for k in ours if any(is_of("optax", x) for x in plain.containers[k])
        }
        replaced = {
            k
            for k, types in plain.containers.items()
            if _REPLACED.intersection(types) or is_ours(types)
        }
        if any("optimizer" in x for x in programs[1].placements):
            replaced |= of_optax
        unmatched = [k for k in ours if k not in pairs]
        computed = _among(plain, programs[0].computed)
        passed_on = _among(new, programs[1].passed_on)
        unexchanged = _among(new, programs[1].unexchanged)
        personal = _among(new, programs[1].personal)
        shapes = {k: new.values[pairs[k]].value.shape for k in pairs.keys() - stacked}
        return cls(
            pairs=pairs,
            metrics=metrics,
            logs=logs - {metrics[0], *plain.keys},
            parameters=_among(plain, programs[0].parameters),
            of_optax=of_optax,
            carried={k: carried[k] for k in ours if k in carried},
            discrete=plain.discrete,
            keys=plain.keys,
            unmatched=[k for k in unmatched if k not in replaced & plain.discrete],
            lost=[k for k in unmatched if k in carried and k not in replaced],
            dropped=[k for k in pairs if k in computed and pairs[k] in passed_on],
            unexchanged={k for k in pairs if pairs[k] in unexchanged},
            personal={k for k in pairs if pairs[k] in personal},
            stacked=stacked,
            workers={k: shape[0] for k, shape in shapes.items() if shape != ours[k]},
            copies=rows.copies,
        )

    @property
    def loss(self) -> Path:
        """The path of the loss."""
        return self.metrics[0]

    def of_plain(self, results: Results) -> dict[Path, Mean]:
        """Return the workers' mean of each result of the plain step."""
        return {
            k: _over_devices(x.value) if k in self.stacked else x
            for k, x in results.values.items()
        }

    def of_new(self, results: Results, plain: Floats) -> dict[Path, Mean]:
        """Return those of the new step, with the paths and shapes of the plain one."""

        def mean(k: Path) -> Mean:
            x = results.values[self.pairs[k]]
            if x.value.shape == plain[k].shape:
                return x
            return _over_devices(x.value) if k in self.stacked else Mean.of(x.value)

        return {k: mean(k) for k in self.pairs}

    def start(self, state: Any) -> Floats:
        """Return the workers' mean of the plain step's state."""
        found = arrays.values(state) | arrays.values(state, arrays.is_discrete)
        return {
            k: _over_devices(x).value if self.copies and x.ndim else x
            for k, x in found.items()
        }


def _pair_results(shapes: Shapes, plain: Results, new: Results) -> dict[Path, Path]:
    """Pair the floats, and then the other results; ``shapes`` are the plain step's."""
    theirs = {k: x.value.shape for k, x in new.values.items()}
    sides = (shapes, plain.discrete), (theirs, new.discrete)
    floats = ({k: x[k] for k in x if k not in discrete} for x, discrete in sides)
    others = ({k: x[k] for k in x if k in discrete} for x, discrete in sides)
    containers = plain.containers, new.containers
    return pair_up(*floats) | pair_discrete(*others, containers=containers)


def _among(results: Results, paths: set[Path]) -> set[Path]:
    """Turn paths in a step's state into those of its results."""
    return {(*(results.state_at or ()), *k) for k in paths} & results.values.keys()


def _no_loss(*results: Results) -> ValueError:
    plain, new = ([keystr(k) for k in x.values if k not in x.discrete] for x in results)
    return ValueError(
        "compare: both steps must return the loss, a floating-point number or one for "
        f"each device, at the same position of their outputs; got {plain[-5:]} and "
        f"{new[-5:]}."
    )


def _over_devices(rows: np.ndarray) -> Mean:
    return Mean.of(arrays.of_all_processes(rows))


def _with_device_axis(plain: Results, carried: Mapping, rows: Rows) -> set[Path]:
    """Return the results of the plain step that have a row for each device.

    A step whose state has no such axis may still return a loss for each device.
    """
    shapes = {k: x.value.shape for k, x in plain.values.items()}
    if rows.copies:
        return {k for k, shape in shapes.items() if shape[:1] == (rows.copies,)}
    others = {
        k: x for k, x in shapes.items() if k not in carried and k not in plain.keys
    }
    if any(shape == () and k not in plain.discrete for k, shape in others.items()):
        return set()
    return {k for k, shape in others.items() if shape == (rows.own_shards,)}
