"""Find the elementwise end of a step, so that it can be computed a second time.

The end of a parameter leads from its old arrays (itself and its moments), one other
array of its shape (the gradient) and smaller ones (a learning rate, a norm) to its new
arrays. Computing it again needs no memory that the step does not need anyway.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp


@dataclasses.dataclass(frozen=True)
class Operation:
    """A function of arrays that treats each element alone, with hashable options."""

    function: Callable[..., Any]
    options: tuple[tuple[str, Any], ...]

    def __call__(self, *xs: Any) -> Any:
        return self.function(*xs, **dict(self.options))


@dataclasses.dataclass(frozen=True)
class Ending:
    """The end of a parameter. It holds no arrays, so equal ends share their trace.

    Values are numbered: first the inputs, then the result of each operation.

    Attributes:
        operations: each with the numbers of the values that it reads.
        outputs: the number of each new array.
    """

    operations: tuple[tuple[Operation, tuple[int, ...]], ...]
    outputs: tuple[int, ...]

    def run(
        self, inputs: Sequence[Any], keep: Callable[[int, Any], Any] = lambda k, x: x
    ) -> list:
        """Return ``keep(k, x)`` for each new array x; later operations read that."""
        values = list(inputs)
        kept = {}
        for number in range(len(inputs) + len(self.operations)):
            if number >= len(inputs):
                operation, reads = self.operations[number - len(inputs)]
                values.append(operation(*(values[i] for i in reads)))
            for k, output in enumerate(self.outputs):
                if output == number:
                    kept[k] = values[number] = keep(k, values[number])
        return [kept[k] for k in range(len(self.outputs))]


class _Entry(NamedTuple):
    """An operation on a tape. It holds its arrays, so that their ids stay unique."""

    position: int
    operation: Operation
    inputs: Sequence[Any]
    output: Any


class _Sources(NamedTuple):
    """The arrays of its own shape from which an array is computed on a tape."""

    groups: frozenset[int] = frozenset()
    others: frozenset[int] = frozenset()  # ids


class Tape:
    """Records the operations of a step that can belong to the end of a parameter."""

    def __init__(self, groups: Sequence[Sequence[Any]]):
        """Take the old arrays of each parameter; no array may be in two groups."""
        self._shapes = {group[0].shape for group in groups}
        self._entries: dict[int, _Entry] = {}
        self._sources = {
            id(x): _Sources(groups=frozenset([g]))
            for g, group in enumerate(groups)
            for x in group
        }

    def run(self, function: Callable[..., Any], *xs: Any, **options: Any) -> Any:
        """Call an elementwise function or a broadcast, and record it if it fits."""
        output = function(*xs, **options)
        if not self._shapes:
            return output
        shape = jnp.shape(output)
        if shape not in self._shapes or any(output is x for x in xs):
            return output
        found = [self._sources_of(x) for x in xs if jnp.shape(x) == shape]
        groups = frozenset().union(*(x.groups for x in found))
        others = frozenset().union(*(x.others for x in found))
        if len(groups) <= 1 and len(others) <= 1:
            operation = Operation(function, tuple(options.items()))
            self._entries[id(output)] = _Entry(
                len(self._entries), operation, xs, output
            )
            self._sources[id(output)] = _Sources(groups, others)
        return output

    def ending(
        self, old: Sequence[Any], new: Sequence[Any]
    ) -> tuple[Ending, list] | None:
        """Return the end of a parameter and its inputs, or None if it has none.

        Args:
            old: the arrays of its group before the step.
            new: the same after the step.
        """
        group = self._sources_of(old[0]).groups
        found = [self._sources_of(x).groups for x in new]
        if not group or frozenset().union(*found) != group or not found[0]:
            return None
        inputs: dict[int, Any] = {}
        entries: dict[int, _Entry] = {}
        waiting = list(new)
        while waiting:
            x = waiting.pop()
            if id(x) not in self._entries or jnp.shape(x) != old[0].shape:
                inputs[id(x)] = x
            elif id(x) not in entries:
                entries[id(x)] = self._entries[id(x)]
                waiting += entries[id(x)].inputs
        order = sorted(entries, key=lambda key: entries[key].position)
        numbers = {key: number for number, key in enumerate([*inputs, *order])}

        def numbered(arrays: Sequence[Any]) -> tuple[int, ...]:
            return tuple(numbers[id(x)] for x in arrays)

        operations = tuple(
            (entries[key].operation, numbered(entries[key].inputs)) for key in order
        )
        return Ending(operations, numbered(new)), list(inputs.values())

    def _sources_of(self, x: Any) -> _Sources:
        return self._sources.get(id(x)) or _Sources(others=frozenset([id(x)]))


NO_TAPE = Tape([])
"""It records nothing."""
