"""Pair the states and the results of two steps, whose layouts may differ."""

import dataclasses
import functools
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import jax
import numpy as np
from jax.tree_util import SequenceKey, keystr

from bagua_jax.training._checking import arrays
from bagua_jax.training._checking.arrays import Floats, Mean, Path
from bagua_jax.training._checking.rows import Rows
from bagua_jax.training._checking.steps import IN_PLACE, Results
from bagua_jax.training._local.analysis import calling
from bagua_jax.training._local.state.layout import is_local_state

Shapes = Mapping[Path, tuple[int, ...]]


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
    is_ours = type(part).__module__.startswith("bagua_jax.")
    is_empty = hasattr(part, "_fields") and not jax.tree.leaves(part)
    return isinstance(part, Mapping) or is_ours or is_empty


def pair_up(plain: Shapes, new: Shapes) -> dict[Path, Path]:
    """Map paths of the plain arrays to those of the new ones.

    The new step may nest its results differently: Adam's moments move when an algorithm
    is chained before it. So arrays are paired in order by the names in their paths, if
    both steps have equally many of them; the others by their whole path, or else by its
    last name. A new array may have a worker axis.
    """
    pairs: dict[Path, Path] = {}
    for label in (names, lambda k: k, lambda k: names(k)[-1:]):
        for left, right in _groups(plain, new, pairs, label):
            fit = all(map(_fits, map(plain.get, left), map(new.get, right)))
            if fit and len(left) == len(right):
                pairs.update(zip(left, right, strict=True))
                continue
            for axes in (0, 1):
                for shape in dict.fromkeys(plain[k] for k in left):
                    taken = set(pairs.values())
                    ours = [k for k in left if plain[k] == shape and k not in pairs]
                    theirs = [
                        k for k in right if new[k][axes:] == shape and k not in taken
                    ]
                    if len(ours) == len(theirs):
                        pairs.update(zip(ours, theirs, strict=True))
    return {path: pairs[path] for path in plain if path in pairs}


def _groups(
    plain: Shapes, new: Shapes, pairs: dict[Path, Path], label: Callable[[Path], Any]
) -> Iterator[tuple[list[Path], list[Path]]]:
    """Group the paths that are not paired yet."""
    groups = defaultdict(lambda: ([], []))
    for side, done in enumerate((set(pairs), set(pairs.values()))):
        for path in (plain, new)[side]:
            if path not in done:
                groups[label(path)][side].append(path)
    return iter(groups.values())


def names(path: Path) -> Path:
    """Return a path without its positions in sequences."""
    path = path[1:] if path[:1] == (IN_PLACE,) else path
    return tuple(k for k in path if not isinstance(k, SequenceKey))


def _fits(plain: Any, new: Any) -> bool:
    return plain in (new, new[1:])


@dataclasses.dataclass(frozen=True)
class Matching:
    """The results of two steps that belong together, by their paths in the plain one.

    Attributes:
        pairs: the path in the new results, for each result that both steps have.
        metrics: the numbers among them that are not a part of the state, the loss
            first.
        logs: the results that are known to be neither the loss nor a part of the state.
        parameters: the results that are known to be trained parameters.
        unmatched: the arrays that only the plain step has.
        stacked: the results that have a device axis in the plain step.
        workers: the length of the worker axis of a result, if only the new step has it.
        copies: as in :class:`.Rows`.
    """

    pairs: dict[Path, Path]
    metrics: list[Path]
    logs: set[Path]
    parameters: set[Path]
    unmatched: list[Path]
    stacked: set[Path]
    workers: dict[Path, int]
    copies: int

    @classmethod
    def of(
        cls,
        plain: Results,
        new: Results,
        state: Any,
        parameters: Collection[Path],
        rows: Rows,
    ) -> "Matching":
        """Match the results; ``parameters`` are paths in the plain step's ``state``.

        Raises:
            ValueError: if the steps have no number in common.
        """
        state_at = plain.state_at or ()
        own = [k for k, x in arrays.leaves(state).items() if arrays.is_float(x)]
        places = {(), (SequenceKey(0),), state_at}
        carried = {(*place, *k) for k in own for place in places}
        ours = {k: x.value.shape for k, x in plain.values.items()}
        theirs = {k: x.value.shape for k, x in new.values.items()}
        stacked = _with_device_axis(ours, carried, rows)
        ours = {k: shape[k in stacked :] for k, shape in ours.items()}
        pairs = pair_up(ours, theirs)
        scalars = [k for k in pairs if not ours[k]]
        if not scalars:
            raise ValueError(
                "compare: both steps must return the loss, a floating-point number or "
                "one for each device, at the same position of their outputs; got "
                f"{[*map(keystr, ours)][-5:]} and {[*map(keystr, theirs)][-5:]}."
            )
        metrics = [k for k in scalars if k not in carried] or scalars[-1:]
        metrics.sort(key=lambda k: "loss" not in keystr(names(k)[-1:]).lower())
        has_state = any(all((*place, *k) in ours for k in own) for place in places)
        logs = pairs.keys() - carried if own and has_state else set(metrics)
        return cls(
            pairs=pairs,
            metrics=metrics,
            logs=logs - {metrics[0]},
            parameters={(*state_at, *k) for k in parameters} & ours.keys(),
            unmatched=[k for k in ours if k not in pairs],
            stacked=stacked,
            workers={
                k: theirs[pairs[k]][0]
                for k in pairs.keys() - stacked
                if theirs[pairs[k]] != ours[k]
            },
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
        return {
            k: _over_devices(x).value if self.copies and x.ndim else x
            for k, x in arrays.floats(state).items()
        }


def _over_devices(rows: np.ndarray) -> Mean:
    return Mean.of(arrays.of_all_processes(rows))


def _with_device_axis(shapes: Shapes, carried: set[Path], rows: Rows) -> set[Path]:
    """Return the results of the plain step that have a row for each device.

    A step whose state has no such axis may still return a loss for each device.
    """
    if rows.copies:
        return {k for k, shape in shapes.items() if shape[:1] == (rows.copies,)}
    others = {k: shape for k, shape in shapes.items() if k not in carried}
    if () in others.values():
        return set()
    return {k for k, shape in others.items() if shape == (rows.own_shards,)}
