"""Let a study see the random graphs of an algorithm, and draw them again.

Random graphs are drawn on the host, so a traced program does not show them.
"""

import contextlib
import contextvars
import dataclasses
import functools
import inspect
from collections.abc import Callable, Iterator

import numpy as np

_RANDOM = ("random_matching", "erdos_renyi")


@dataclasses.dataclass
class Graphs:
    """The names of the random graphs made without a seed, made with one, and used."""

    salt: tuple[int, ...]
    drawn: set[str] = dataclasses.field(default_factory=set)
    seeded: set[str] = dataclasses.field(default_factory=set)
    used: set[str] = dataclasses.field(default_factory=set)


_WATCHED: contextvars.ContextVar[Graphs | None] = contextvars.ContextVar(
    "graphs", default=None
)


@contextlib.contextmanager
def watching(*salt: int) -> Iterator[Graphs]:
    """Record random graphs, and seed them with the salt unless it is all zeros."""
    graphs = Graphs(salt)
    token = _WATCHED.set(graphs)
    try:
        yield graphs
    finally:
        _WATCHED.reset(token)


def unless_seeded[**P, T](factory: Callable[P, T]) -> Callable[P, T]:
    """Let a study choose the seed of a random graph, unless the caller wrote one."""
    position = list(inspect.signature(factory).parameters).index("seed")

    @functools.wraps(factory)
    def draw(*args: P.args, **kwargs: P.kwargs) -> T:
        if graphs := _WATCHED.get():
            is_seeded = len(args) > position or "seed" in kwargs
            (graphs.seeded if is_seeded else graphs.drawn).add(factory.__name__)
            if not is_seeded and any(graphs.salt):
                first = int(np.random.default_rng(0).integers(2**32))
                kwargs["seed"] = [first, *graphs.salt]
        return factory(*args, **kwargs)

    return draw


def note_use(name: str) -> None:
    """Record that an algorithm uses the graph of this name."""
    if name in _RANDOM and (graphs := _WATCHED.get()):
        graphs.used.add(name)
