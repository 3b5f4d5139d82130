"""Repair a full store, so that the chain of versions can go on.

The older state is dropped to make room for a new one. If moves took that room and were
merged, nothing could be dropped any more. So the new state is saved before the next
record, and a move that is in its way is taken back and sent again.
"""

import contextlib
import logging
import random
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from bagua_jax.asynchrony._islands.records import Listing, Move
from bagua_jax.asynchrony._islands.states import States, is_full, nbytes
from bagua_jax.asynchrony._messages import Layout
from bagua_jax.asynchrony.stores import Store, Unreachable

_log = logging.getLogger("bagua_jax.asynchrony.chain")  # users configure this name
_PAUSE_S = 2.0  # longest pause between two attempts to make room


class _Chain(Protocol):
    """The part of a learner's chain that the repair uses."""

    version: int

    @property
    def _number(self) -> int: ...
    def finish_saving(self) -> None: ...
    def _save_unless_there(self) -> None: ...
    def _list(self) -> Listing: ...
    def _unmerged(self, moves: list[Move]) -> list[Move]: ...


def making_room(act: Callable[[], Any], make_room: Callable[[], Any]) -> Any:
    """Call a function that writes. If the store is full, make room for a retry."""
    try:
        return act()
    except Unreachable as error:
        if is_full(error):
            make_room()
        raise


class Room:
    """The space that one fragment of the model takes in the store.

    Args:
        store: the store that the learners share.
        place: the directory of this fragment's blobs.
        states: its saved states.
        layout: the shapes of a state and of a move.

    Attributes:
        others: the rooms of the other fragments, which can give up space too.
    """

    def __init__(self, store: Store, place: str, states: States, layout: Layout):
        self._store = store
        self._place = place
        self._states = states
        self._layout = layout
        self._paused_until = 0.0
        self._full_at: int | None = None  # the version at which room was last made
        self.others: Sequence[Room] = ()

    def make(self, chain: _Chain) -> None:
        """Replace older states and their moves by a state of the chain's version."""
        if time.monotonic() < self._paused_until:
            return
        if self._full_at is None:
            self._report(chain._number)
        chain.finish_saving()
        with contextlib.suppress(Unreachable):
            if self._full_at == chain.version:  # this fragment's room was not enough
                for other in self.others:
                    other._states.keep_newest(other._layout.full)
            save = chain._save_unless_there
            self._states.make_room(chain.version, self._layout.full, save)
        self._full_at = chain.version
        # A random pause keeps two learners from filling the room together every time.
        pause_s = random.SystemRandom().uniform(0, _PAUSE_S)
        self._paused_until = time.monotonic() + pause_s

    def save_awaited_state(self, chain: _Chain) -> None:
        """Save the state that room was made for, or raise ``Unreachable``."""
        if time.monotonic() < self._paused_until:
            raise Unreachable("the store has no room for a state")
        chain.finish_saving()
        chain._save_unless_there()

    def save_before(self, chain: _Chain, move: Move) -> None:
        """Save the awaited state. If it does not fit, drop the move for a retry."""

        def take_back() -> None:
            found = chain._list()
            is_current = found.awaits_state and found.newest == chain.version
            if is_current and chain._unmerged([move]):
                self._store.drop(f"{self._place}/{move.name}")

        making_room(lambda: self.save_awaited_state(chain), take_back)

    def _report(self, learner: int) -> None:
        _log.warning(
            "learner %d: the store is full, so older blobs are dropped and states "
            "are saved more often. Fragment %s needs at least three states of %.3g "
            "MB, and two moves of %.3g MB for each learner. A smaller save_every "
            "needs less disk space.",
            learner,
            self._place,
            nbytes(self._layout.full) / 1e6,
            nbytes(self._layout.compressed) / 1e6,
        )
