"""What a run tells an algorithm about the client that takes a step."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

if TYPE_CHECKING:  # `network` imports this module, and must not import JAX
    import jax
    from jax.typing import ArrayLike

LINK_RECORDS = "uplink_bytes", "downlink_bytes"
"""The names of ``client.record`` that state a worker's traffic."""


class Job(NamedTuple):
    """The job of a client that can be late; scalars, or [m] for a cohort.

    Attributes:
        staleness: the server's updates since the job began.
        source: the slot of the model from which it began.
        target: the slot for the server's newest model, or -1.
        lag: like params, the former model minus the latter; ``None`` for a leaf that
            stays with the client.
    """

    staleness: ArrayLike
    source: ArrayLike
    target: ArrayLike
    lag: Any = None


class Tick(NamedTuple):
    """With ``wait: never``, whether a worker begins a batch in a step, and ends one."""

    begins: ArrayLike
    ends: ArrayLike


class ClientFacts(NamedTuple):
    """What only the run knows of a client; scalars, or [m] for a cohort.

    Attributes:
        id: its number in the population.
        size: its samples.
        weight: with mean 1 in the cohort; ``None`` if all weights are equal.
        numbers: NaN for each name that the algorithm records.
        job: if it can be late.
        tick: if it waits for nobody.
    """

    id: ArrayLike
    size: ArrayLike
    weight: ArrayLike | None
    numbers: dict[str, ArrayLike]
    job: Job | None = None
    tick: Tick | None = None


def true_model(params: Any, facts: ClientFacts | None) -> Any:
    """Return the model that a client really has, if it began from an old one."""
    if facts is None or facts.job is None or facts.job.lag is None:
        return params
    import jax

    return jax.tree.map(lambda x, y: x if y is None else x + y, params, facts.job.lag)


class Place(NamedTuple):
    """Where a client is in a round of ``local_epochs``.

    Attributes:
        position: [] int, its earlier steps in this round.
        steps: [] int, all its steps in this round.
        is_last: whether this step ends the round; static.
    """

    position: jax.Array
    steps: jax.Array
    is_last: bool


@dataclasses.dataclass(frozen=True)
class Reader:
    """A step that has asked for ``client``.

    Attributes:
        state: the state of its transform.
        sees_updates: false if it gets only the sum of updates and parameters.
        arguments: the updates and the parameters that it got.
        result: the updates that it returned.
    """

    state: Any
    sees_updates: bool
    arguments: tuple[Any, Any]
    result: Any


@dataclasses.dataclass(kw_only=True)
class Briefing:
    """The keyword ``briefing`` of one ``update``, from which ``client`` is made.

    Attributes:
        facts: ``None`` if the clients are the workers, and equal.
        population: the number of all clients, if some are absent.
        cohort: the clients of a round, if they are not all on the axis.
        seed: the run's seed.
        place: ``None`` if it follows from the count of steps.
        numbers: filled with what the step records.
        reads: filled with the names of the facts that the step reads.
        readers: filled with the steps that got a client.
    """

    facts: ClientFacts | None = None
    population: int | None = None
    cohort: int | None = None
    seed: ArrayLike = 0
    place: Place | None = None
    numbers: dict[str, Any] = dataclasses.field(default_factory=dict)
    reads: set[str] = dataclasses.field(default_factory=set)
    readers: list[Reader] = dataclasses.field(default_factory=list)

    def __post_init__(self):
        if self.facts:
            self.numbers = dict(self.facts.numbers)


class NoNumberError(TypeError):
    """Code has used :class:`UnequalSteps` as a number."""


def _at_least_one(bound: int, answer: bool) -> Any:
    """Make a comparison for checks of arguments, such as ``local_steps < 1``."""

    def compare(self, other):
        return answer if isinstance(other, int) and other <= bound else self._refuse()

    return compare


@dataclasses.dataclass(frozen=True, eq=False)
class UnequalSteps:
    """The argument ``local_steps`` under ``local_epochs``, where it has no one value.

    It passes a check that it is positive. Any other use raises ``TypeError``.
    """

    place: Place

    def _refuse(self, *args: object, **kwargs: object) -> NoReturn:
        raise NoNumberError(
            "with local_epochs, local_steps differs between clients, so it is no "
            "number and cannot shape the program. Use client.steps"
        )

    __array_ufunc__ = None  # NumPy's numbers then use the methods below
    __index__ = __float__ = __array__ = __neg__ = _refuse
    __add__ = __sub__ = __mul__ = __truediv__ = __floordiv__ = __pow__ = _refuse
    __radd__ = __rsub__ = __rmul__ = __rtruediv__ = __rfloordiv__ = __rpow__ = _refuse
    __rmod__ = _refuse
    __lt__ = _at_least_one(1, False)
    __ge__ = _at_least_one(1, True)
    __le__ = __eq__ = _at_least_one(0, False)
    __gt__ = __ne__ = _at_least_one(0, True)
