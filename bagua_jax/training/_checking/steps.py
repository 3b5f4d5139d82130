"""Run a user's step on copies of its arguments, and find the state in its result."""

import dataclasses
import functools
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax.training._checking import arrays
from bagua_jax.training._checking.arrays import Containers, Mean, Path
from bagua_jax.training._checking.rehearsal import Rehearsal
from bagua_jax.training._local.analysis import calling
from bagua_jax.training._local.arrays import objects, trees
from bagua_jax.training._local.state.layout import is_local_state

IN_PLACE = jax.tree_util.GetAttrKey("state")  # starts the paths of in-place results


class Results(NamedTuple):
    """The arrays and numbers that a step returns."""

    values: dict[Path, Mean]  # with their worker axes
    state_at: Path | None  # where the new state is among them
    discrete: set[Path]  # the integers, booleans and keys
    keys: set[Path]
    containers: dict[Path, Containers]


@dataclasses.dataclass(frozen=True)
class Step:
    """A step with its arguments.

    Attributes:
        function: ``function(state, *inputs)``; it may take the parts of a tuple.
        state: the state before the first call.
        inputs: the batch and the other arguments, which all calls get.
        calls: the number of consecutive calls that make one run.
        rehearsal: protects the steps of ``local_training`` that the function calls.
    """

    function: Any
    state: Any
    inputs: tuple
    calls: int = 1
    rehearsal: Rehearsal = dataclasses.field(default_factory=Rehearsal)

    def run(self) -> Results:
        """Return the results of the last call."""
        return self._last_call().read()

    def run_once_more(self, averaged: Collection[Path]) -> Results:
        """Give all workers the mean of some results, and make one more call."""
        outcome = self._last_call()
        chosen = {id(outcome.leaves[k]) for k in averaged}

        def average(x: Any) -> Any:
            if id(x) not in chosen:
                return x
            rows = arrays.on_host(x)
            mean = arrays.wide(arrays.of_all_processes(rows)).mean(0).astype(rows.dtype)
            return arrays.placed_like(x, np.stack([mean] * len(rows)))

        return self._call(arrays.changed(outcome.state, average)).read()

    def runs(self) -> Iterator[Results]:
        """Yield the results of one call after another, if the state is among them."""
        state = arrays.copied(self.state)
        while state is not None:
            outcome = self._call(state)
            yield outcome.read()
            state = outcome.state

    def lower(self, may_trace: bool) -> Any:
        """Lower the step; None if it cannot be traced, as when it prints its loss.

        Without ``may_trace``, only a step with its own method ``lower`` is lowered.
        """
        function = self.function

        @functools.wraps(function, updated=())  # for its signature
        def lower(*arguments):
            return function.lower(*arguments)

        if self.rehearsal.first:
            return attempt(self.rehearsal.first.lower)
        if hasattr(function, "lower"):
            return attempt(lambda: calling.call(lower, self.state, self.inputs, {}))
        flat, given = Flat.of(function, self.state, self.inputs)
        jitted = jax.jit(flat.outputs)
        return attempt(lambda: jitted.lower(*given)) if may_trace else None

    def _last_call(self) -> "_Outcome":
        outcome = self._call(arrays.copied(self.state))
        for _ in range(self.calls - 1):
            outcome = self._call(outcome.state)
        return outcome

    def _call(self, state: Any) -> "_Outcome":
        before = arrays.leaves(state)
        inputs = arrays.copied(self.inputs)
        with self.rehearsal.running():
            result = calling.call(self.function, state, inputs, {})
        jax.block_until_ready(result)  # two steps in flight can deadlock on CPUs
        state_at, new_state = find_state(result, state)
        found: dict[Path, Any] = {}
        containers = arrays.containers(result)
        for path, part in jax.tree.leaves_with_path(result, lambda x: x is new_state):
            if path == state_at and is_local_state(part):
                part = part["each"]
                containers |= _below(path, arrays.containers(part))
            found |= _below(path, arrays.leaves(part))
        kept = {id(x) for x in (*before.values(), *found.values())}
        in_place = {
            (IN_PLACE, *k): x
            for k, x in arrays.leaves(state).items()
            if id(x) not in kept or (isinstance(x, jax.Ref) and state_at is None)
        }
        if in_place:
            containers |= _below((IN_PLACE,), arrays.containers(state))
            return _Outcome(found | in_place, (IN_PLACE,), state, containers)
        return _Outcome(found, state_at, new_state, containers)


def _below(path: Path, found: dict[Path, Any]) -> dict[Path, Any]:
    return {(*path, *k): x for k, x in found.items()}


class _Outcome(NamedTuple):
    """The results of a call, on the devices."""

    leaves: dict[Path, Any]
    state_at: Path | None
    state: Any
    containers: dict[Path, Containers]

    def read(self) -> Results:
        discrete = {k for k, x in self.leaves.items() if arrays.is_discrete(x)}
        values = {
            k: arrays.read(x)
            for k, x in self.leaves.items()
            if k in discrete or arrays.is_float(x)
        }
        keys = {k for k in discrete if arrays.is_key(self.leaves[k])}
        containers = {k: self.containers.get(k, ()) for k in values}
        return Results(values, self.state_at, discrete, keys, containers)


def find_state(result: Any, state: Any) -> tuple[Path | None, Any]:
    """Return the path and the part of a result that is the new state, or two None.

    It has the structure of the old state, and its arrays may have a worker axis.
    """
    leaves, structure = jax.tree.flatten(state)

    def is_state(part: Any) -> bool:
        if is_local_state(part):
            return True
        if not leaves or jax.tree.structure(part) != structure:
            return False
        shapes = zip(map(np.shape, jax.tree.leaves(part)), leaves, strict=True)
        return all(np.shape(old) in (new, new[1:]) for new, old in shapes)

    parts = jax.tree.leaves_with_path(result, is_state)
    return next(((k, part) for k, part in parts if is_state(part)), (None, None))


def attempt(action: Callable[[], Any]) -> Any:
    """Trace a step that has run; None if that fails, because tracing is the cause."""
    with warnings.catch_warnings(action="ignore"):  # they were shown when it ran
        try:
            return action()
        except Exception:
            return None


class Flat(NamedTuple):
    """A step as a function of the arrays of its arguments, those of the state first."""

    function: Any
    view: objects.View
    state: trees.Form
    inputs: trees.Form

    @classmethod
    def of(
        cls, function: Any, state: Any, inputs: tuple, named: dict | None = None
    ) -> tuple["Flat", list]:
        """Return the flat step and its arrays. Python numbers may be static."""
        view = objects.view_of(state)
        of_state, state_form = trees.flatten(view.tree(state), (int, float))
        of_inputs, inputs_form = trees.flatten((inputs, named or {}), (int, float))
        return cls(function, view, state_form, inputs_form), of_state + of_inputs

    def call(self, given: Sequence[Any]) -> tuple[Any, Any]:
        """Return the step's result, and the state if it may have changed in place."""
        count = self.state.constants.count(None)
        state = self.view.state(self.state.unflatten(given[:count]))
        inputs = self.inputs.unflatten(given[count:])
        result = calling.call(self.function, state, *inputs)
        return result, None if self.view.graph is None else state

    def outputs(self, *given: Any) -> list:
        """Return the arrays of :meth:`call`."""
        return trees.flatten(self.call(given))[0]
