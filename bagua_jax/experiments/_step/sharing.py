"""What the runs of a grid trace, compile and count only once."""

import dataclasses
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, TypeVar

import jax

from bagua_jax._internal import debugging
from bagua_jax._internal.compiling import compile_once
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import building
from bagua_jax.experiments._step import scalars
from bagua_jax.experiments.tasks import Task

T = TypeVar("T")
Numbers = tuple[Any, ...]
"""A run's value for each of :attr:`Grid.places`."""


class CannotShare(Exception):
    """The program of a grid failed to compile; its cause says why."""


def obstacle(run: Run) -> str:
    """Return why runs cannot take turns in one program, or "" if they can."""
    if debugging.is_on():
        return "a debugging flag of JAX is set"
    for name in "overlap", "background":
        if getattr(run, name):
            return f"{name} is set"
    return ""


class Grid:
    """Runs that differ only in numbers that are inputs of their program.

    Args:
        runs: all of them, also the finished ones, so that a stopped sweep continues
            with the same program. A single run needs none here.
        inputs: the numbers that are inputs of a single run.

    Attributes:
        places: the numbers that are inputs.
        has_several_runs: whether it belongs to a sweep.
    """

    def __init__(self, runs: Sequence[Run] = (), inputs: Sequence[scalars.Place] = ()):
        self.has_several_runs = len(runs) > 1
        self.places = scalars.differing(runs) if self.has_several_runs else [*inputs]
        self._setting: object = None
        self._made: dict[Hashable, Any] = {}

    def begin(self, run: Run, task: Task) -> None:
        """Forget all if a run's folder has given it another length or an older task."""
        setting = self.places and (scalars.kind(run), task)
        if setting != self._setting:
            self._setting = setting
            self._made.clear()

    def numbers(self, run: Run) -> Numbers:
        """Return a run's inputs as Python's numbers, which JAX types like constants."""
        known = scalars.of(run) if self.places else {}
        return tuple(known[place] for place in self.places)

    def with_numbers(self, run: Run, numbers: Numbers) -> Run:
        """Return any run of the grid with the traced numbers of another."""
        inputs = dict(zip(self.places, numbers, strict=True))
        return scalars.with_inputs(building.evaluate(run)[0], inputs)

    def once(self, key: Hashable, make: Callable[[], T]) -> T:
        """Return what ``make`` gave to the first run that asked for this key."""
        if key not in self._made:
            self._made[key] = make()
        return self._made[key]

    def compile_step(
        self,
        step: Any,
        args: tuple,
        devices: Iterable[Any] = (),
        *,
        closure: Hashable = None,
        **options: Any,
    ) -> jax.stages.Compiled:
        """Compile the jitted step of the runs; again only for data of other shapes.

        ``closure`` stands for the functions that ``step`` holds, if they may differ.
        """
        leaves, structure = jax.tree.flatten(args)
        key = closure, structure, *map(jax.typeof, leaves)
        return self.once(
            key, lambda: compile_once(step.lower(*args), devices, **options)
        )


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class BoundStep:
    """A grid's ``step(state, batch, numbers)`` with the numbers of one run."""

    step: Callable[..., Any] = dataclasses.field(metadata={"static": True})
    numbers: Numbers

    def __call__(self, state: Any, batch: Any) -> Any:
        """Take a step of that run."""
        return self.step(state, batch, self.numbers)
