"""Find how the workers divide a step's arguments, and give them all the same rows.

On equal rows the workers have equal gradients and statistics. So whatever a worker does
with its own rows alone, such as clipping, then equals the step on the global batch.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax._internal import checks
from bagua_jax.training._checking import arrays
from bagua_jax.training._checking.arrays import Path
from bagua_jax.training._checking.steps import Results, Step


class Cut(NamedTuple):
    """A dimension of an array, and the number of its shards."""

    dimension: int
    shards: int


class Rows(NamedTuple):
    """The division of the arguments of two steps.

    Attributes:
        cuts: of the inputs, by their shapes.
        copies: the length of the device axis of a state for ``jax.pmap``; otherwise 0.
        processes: the number of processes that each pass their own rows to a ``pmap``.
    """

    cuts: Mapping[tuple[int, ...], Cut]
    copies: int
    processes: int

    @classmethod
    def of(
        cls, plain: Step, results: Results, cuts: Mapping[tuple[int, ...], Cut]
    ) -> "Rows":
        """Take the cuts that the program has, or else cut the largest input's rows."""
        copies = _count_copies(plain, results)
        is_pmapped = checks.is_pmapped(plain.function)
        processes = jax.process_count() if copies or is_pmapped else 1
        inputs = _arrays(plain.inputs)
        known = {x.shape: cuts[x.shape] for x in inputs if x.shape in cuts}
        if known or not inputs:
            return cls(known, copies, processes)
        largest = max(inputs, key=lambda x: x.size)
        shards = copies or (len(largest) if is_pmapped else _count_shards(inputs))
        batch = [x for x in inputs if len(x) == len(largest) and not len(x) % shards]
        return cls({x.shape: Cut(0, shards) for x in batch}, copies, processes)

    @property
    def shards(self) -> int:
        """The number of parts of the global batch."""
        return self.processes * self.own_shards

    @property
    def own_shards(self) -> int:
        """The number of parts of the batch that this process passes."""
        return max((cut.shards for cut in self.cuts.values()), default=1)

    def repeating(self, step: Step, shard: int) -> Step:
        """Return a step whose inputs consist of copies of one shard."""

        def repeat(x: Any, cut: Cut | None) -> Any:
            if cut is None:
                return x
            own = arrays.on_host(x)
            whole = own
            shards = cut.shards
            if self.processes > 1 and cut.dimension == 0:
                whole = arrays.of_all_processes(whole)
                shards *= self.processes
            part = np.split(whole, shards, cut.dimension)[shard * shards // self.shards]
            repeated = np.concatenate([part] * cut.shards, cut.dimension)
            if repeated.tobytes() == own.tobytes():
                return x  # with its weak type, so that the step is not compiled again
            return arrays.placed_like(x, repeated)

        def of_input(x: Any) -> Any:
            return repeat(x, self.cuts.get(getattr(x, "shape", ())))

        def of_state(x: Any) -> Any:
            is_stack = self.copies and getattr(x, "shape", ())[:1] == (self.copies,)
            return repeat(x, Cut(0, self.copies) if is_stack else None)

        state = arrays.changed(step.state, of_state)
        inputs = arrays.changed(step.inputs, of_input)
        return dataclasses.replace(step, state=state, inputs=inputs)

    def alone(self, step: Step) -> Step:
        """Return a step whose inputs are only their first shard."""

        def first(x: Any) -> Any:
            if (cut := self.cuts.get(getattr(x, "shape", ()))) is None:
                return x
            rows = slice(x.shape[cut.dimension] // cut.shards)
            return x[*[slice(None)] * cut.dimension, rows]

        return dataclasses.replace(step, inputs=arrays.changed(step.inputs, first))


def divided(step: Step, cuts: Mapping[tuple[int, ...], Cut]) -> set[tuple[int, ...]]:
    """Return the shapes of the inputs that a step cuts, or that are sharded."""
    return {
        x.shape
        for x in _arrays(step.inputs)
        if x.shape in cuts or not getattr(x, "is_fully_replicated", True)
    }


def _arrays(tree: Any) -> list:
    return [x for x in arrays.leaves(tree).values() if _is_array(x) and x.ndim]


def _is_array(x: Any) -> bool:
    return isinstance(x, jax.Array | np.ndarray)


def _count_shards(inputs: list) -> int:
    """Return the number of parts into which the devices divide the batch."""
    for x in inputs:
        if isinstance(x, jax.Array) and len(x):
            rows = x.sharding.shard_shape(x.shape)[0]
            if rows < len(x):
                return len(x) // rows
    return len(jax.devices())


def _count_copies(plain: Step, results: Results) -> int:
    """Return the length of the state's device axis, or 0 if it has none.

    A function around ``jax.pmap`` hides it. All arrays of its state then have one
    length, and most of them have equal rows before and after the step.
    """
    lengths = {x.shape[:1] for x in arrays.leaves(plain.state).values() if _is_array(x)}
    if len(lengths) != 1 or lengths == {()}:
        return 0
    ((count,),) = lengths
    if not count or all(len(x) % count for x in _arrays(plain.inputs)):
        return 0

    def is_stack(path: Path, before: np.ndarray) -> bool:
        after = results.values.get((*(results.state_at or ()), *path))
        if after is None or after.value.shape != before.shape:
            return checks.is_pmapped(plain.function) and arrays.has_equal_rows(before)
        return arrays.has_equal_rows(before) and arrays.has_equal_rows(after.value)

    stacks = [is_stack(k, x) for k, x in arrays.values(plain.state).items() if x.ndim]
    return count if 2 * sum(stacks) > len(stacks) else 0
