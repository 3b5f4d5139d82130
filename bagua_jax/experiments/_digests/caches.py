"""What a command remembers. It ends with the command, as code may then be edited."""

import contextlib
import dataclasses
import os
import sys
import weakref
from collections.abc import Iterable, Iterator, Sequence
from types import ModuleType
from typing import Any

from bagua_jax._internal.system import opened

UNKNOWN = "unknown-"
"""Begins the digest of code that cannot be compared. The rest names the command."""


class Modules:
    """What one command knows of the user's code; see :mod:`.code`.

    Attributes:
        earlier: the names of the modules that were loaded before it.
        unknown_digest: its digest of all code that cannot be compared.
        changed: modules that are no known version of their file.
        sources: the results of :func:`.code.sources_of`.
        arguments: those of the process, unless they are the command's own words.
        environment: the environment variables when it began.
    """

    def __init__(self, earlier: Iterable[str] = (), words: Sequence[str] = ()):
        given = sys.argv[1:]
        self.arguments = [] if given == [*words[-len(given) :]] else given
        self.environment = dict(os.environ)
        self.earlier = {*earlier}
        self.unknown_digest = UNKNOWN + os.urandom(8).hex()
        self.changed: set[str] = set()
        self.sources = weakref.WeakKeyDictionary[ModuleType, dict[str, Any]]()


def _cache() -> Any:
    return dataclasses.field(default_factory=dict, repr=False)


@dataclasses.dataclass(frozen=True, eq=False)
class Command:
    """The results that the runs, tables and figures of one command share.

    One module fills each cache, and states the types of its keys and values. What
    belongs to a single run is in its ``RunParts`` instead.

    Attributes:
        modules: the user's code.
        token: stands for the command, without holding its data.
    """

    modules: Modules
    token: object = dataclasses.field(default_factory=object)

    # _config, _store
    yaml_texts: dict = _cache()
    journals: dict = _cache()
    curves: dict = _cache()

    # _setup
    tasks: dict = _cache()
    datasets: dict = _cache()
    epoch_lengths: dict = _cache()
    problem_constants: dict = _cache()
    reweighted_tests: dict = _cache()

    # _step, _costs
    needs: dict = _cache()
    cost_traces: dict = _cache()
    timetables: dict = _cache()
    kinds_of_steps: dict = _cache()
    timelines: dict = _cache()

    # _reuse
    presents: dict = _cache()
    task_digests: dict = _cache()
    program_digests: dict = _cache()
    needs_numbers: dict = _cache()
    drawn_digests: dict = _cache()

    # runs, _reports, _advice
    predictions: dict = _cache()
    measured_losses: dict = _cache()
    proved_bounds: dict = _cache()
    theory_lines: dict = _cache()
    exchanging_steps: dict = _cache()


_between = Command(Modules())  # for calls outside of a command


def command() -> Command:
    """Return the innermost running command; a task or a tracker may start another."""
    return opened.commands[-1] if opened.commands else _between


def is_in_a_command() -> bool:
    """Return whether the caches will be dropped before code can be edited."""
    return bool(opened.commands)


@contextlib.contextmanager
def for_a_command(words: Sequence[str] = ()) -> Iterator[Command]:
    """Give a block empty caches; ``words`` are its command line, if it has one."""
    clear()
    opened.commands.append(Command(Modules(sys.modules, words)))
    try:
        yield command()
    finally:
        opened.commands.pop()


def clear() -> None:
    """Forget what calls outside of a command have learned."""
    global _between
    _between = Command(_between.modules)
