"""Claims on blocks of data: each block is trained on, even if its learner dies.

::

    blocks/B.TERM    written once, with the token of the learner that claims block B
    blocks/B.done    all steps on block B are in moves (model updates) in the store;
                     holds the version of the outer model that will contain them

If a learner dies or leaves before its block is done, the block is claimed again with
the next TERM. TERM counts the claims on a block, from 0.
"""

import collections
import threading

from bagua_jax.asynchrony._islands.members import Members, read_members
from bagua_jax.asynchrony.stores import Store

_PREFIX = "blocks"


class Blocks:
    """One learner's claims on blocks of data.

    It is safe to call a method again after it has raised ``Unreachable``.

    Args:
        store: the store that the learners share.
        members: reports which learners are gone.
    """

    def __init__(self, store: Store, members: Members):
        self._store, self._members = store, members
        self._next_block = 0  # all blocks before it are claimed
        # The learners that were gone at the last scan.
        self._known_gone: frozenset[str] | None = None
        self._claimable = collections.deque[tuple[int, int]]()  # (block, term)
        self._lock = threading.Lock()  # guards the fields below; exchanges use threads
        self._current: int | None = None
        # Maps each finished block to its last step, until that step is in the store.
        self._end_steps: dict[int, int] = {}
        self._done: dict[int, int] = {}  # the same for blocks that are marked as done
        self._redo: list[int] = []  # own blocks whose steps were lost

    def claim(self, count: int) -> int | None:
        """Return a block below ``count`` to train on; ``None`` if none is free."""
        with self._lock:
            if self._current is None and self._redo:
                self._current = self._redo.pop(0)
            # Return the current block until it is finished, even if the user broke out
            # of `Island.blocks` and now calls it again.
            if self._current is not None:
                return self._current
        if self._known_gone != self._members.gone:
            self._scan_claims(count)
        if (block := self._claim_next(count)) is None:
            self._scan_claims(count)  # a learner may have joined and left unnoticed
            block = self._claim_next(count)
        self._current = block
        return block

    def finish(self, step: int) -> None:
        """Note that the current block has ended with this step."""
        with self._lock:
            if self._current is not None:
                self._end_steps[self._current], self._current = step, None

    def sent(self, step: int, version: int = 0) -> None:
        """Mark blocks as done if they ended by ``step``, which is in the store.

        ``version`` is the version of the outer model that will contain this step.
        """
        with self._lock:
            done = {block: end for block, end in self._end_steps.items() if end <= step}
        for block, end in done.items():
            self._store.put(f"{_PREFIX}/{block}.done", b"%d" % version)
            with self._lock:
                self._end_steps.pop(block, None)
                self._done[block] = end

    def refused(self, step: int) -> None:
        """Queue the blocks that have steps after ``step``, even if they were done."""
        for block in [block for block, end in self._done.copy().items() if end > step]:
            self._store.drop(f"{_PREFIX}/{block}.done")
            with self._lock:
                self._end_steps[block] = self._done.pop(block, step)
        self.lost()

    def lost(self) -> None:
        """Queue this learner's blocks that are not done, so that it trains them again.

        Call it when the learner's model update could not be sent.
        """
        with self._lock:
            self._redo += [
                b for b in (*self._end_steps, self._current) if b is not None
            ]
            self._end_steps, self._current = {}, None

    def _claim_next(self, count: int) -> int | None:
        while self._claimable or self._next_block < count:
            if not self._claimable:
                self._claimable.append((self._next_block, 0))
                self._next_block += 1
            block, term = self._claimable[0]
            token = self._members.token.encode()
            is_mine = self._store.put(f"{_PREFIX}/{block}.{term}", token, once=True)
            self._claimable.popleft()
            if is_mine:
                return block
        return None

    def _scan_claims(self, count: int) -> None:
        """Find the first unclaimed block, and blocks that learners abandoned."""
        gone = self._members.gone
        pairs = [name.split(".") for name in self._store.names(_PREFIX)]
        terms = dict(sorted((int(b), int(term)) for b, term in pairs if term != "done"))
        done = {int(b) for b, term in pairs if term == "done"}
        # Read the members after listing the claims, so that no running learner with a
        # claim is missed.
        living = {beat["token"] for beat in read_members(self._store).values()} - gone
        living.add(self._members.token)
        for block in sorted(b for b in terms.keys() - done if b < count):
            holder = self._store.get(f"{_PREFIX}/{block}.{terms[block]}") or b""
            claim = block, terms[block] + 1
            if holder.decode(errors="replace") in living or claim in self._claimable:
                continue
            # The holder may have finished the block and left since the claims were
            # listed.
            if self._store.get(f"{_PREFIX}/{block}.done") is None:
                self._claimable.append(claim)
        self._next_block = max(self._next_block, max(terms, default=-1) + 1)
        self._known_gone = gone


def reopen_blocks(store: Store, version: int) -> None:
    """Move the blocks again whose steps are not in a version of the outer model."""
    for name in store.names(_PREFIX):
        if name.endswith(".done"):
            mark = store.get(f"{_PREFIX}/{name}") or b""
            if mark.isdigit() and int(mark) > version:
                store.drop(f"{_PREFIX}/{name}")
