"""Watch the programs on the host: wait for them, and report their failures."""

import atexit
import collections
import contextlib
import math
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax

from bagua_jax import processes
from bagua_jax._internal import warning

_LARGEST_SHARE = 0.1  # of the time, that steps may wait without a warning
_LEAST_SECONDS = 1.0  # of waiting; less may come from one process that compiles longer
_STALLS = 2  # waits that may be accidents, such as a link that was down


class _Started(NamedTuple):
    call: int
    receipt: Any


class Exchanges:
    """The host's programs that have not been seen to end, oldest first.

    Attributes:
        waited: the seconds that steps have waited for them.
    """

    def __init__(self, overlap: bool):
        """Start with none; without ``overlap``, each program is waited for at once."""
        self.waited, self._overlap = 0.0, overlap
        self._pending: collections.deque[_Started] = collections.deque()
        self._calls, self._has_warned = 0, not overlap
        self._first = self._last = time.perf_counter()  # when steps began
        self._work: collections.deque[float] = collections.deque(maxlen=32)
        # Seconds of the longest waits, and the steps since their exchanges began.
        self._longest = [(0.0, 0)] * (_STALLS + 1)
        if overlap:
            atexit.unregister(_at_exit)  # so that it runs before JAX's own handlers
            atexit.register(_at_exit)

    def begin_step(self) -> None:
        """Count a step.

        Raises:
            RuntimeError: if a program has failed since the last one.
        """
        now, self._calls = time.perf_counter(), self._calls + 1
        if self._calls == 1:
            self._first = now
        else:
            self._work.append(now - self._last)
        self._last = now
        self._drop_ended()
        self._warn_if_slow(now - self._first)

    def add(self, receipt: jax.Array) -> None:
        """Watch a program that this step has started."""
        self._pending.append(_Started(self._calls, receipt))
        _BUSY.add(self)
        if not self._overlap:
            self.finish()

    def newest(self) -> jax.Array | None:
        """Return the receipt of the last program, unless it is known to have ended."""
        return self._pending[-1].receipt if self._pending else None

    def wait(self, arrays: Sequence[jax.Array], after: Any = ()) -> None:
        """Wait for results of the host; only the time when ``after`` is ready counts.

        Raises:
            RuntimeError: if a program has failed.
        """
        if not arrays:
            return
        self._drop_ended()
        if self._pending:
            jax.block_until_ready(after)
        began, oldest = time.perf_counter(), self._oldest()
        with self.naming():
            jax.block_until_ready(arrays)
        seconds = time.perf_counter() - began
        self.waited += seconds
        self._last += seconds
        self._longest = sorted([*self._longest, (seconds, self._calls - oldest)])[1:]

    def finish(self) -> None:
        """Wait until all programs have ended."""
        self.wait([started.receipt for started in self._pending])
        self._drop_ended()

    @contextlib.contextmanager
    def naming(self) -> Iterator[None]:
        """Say that an error of JAX comes from an exchange, and from which."""
        call = self._oldest()
        try:
            yield
        except (jax.errors.JaxRuntimeError, ValueError) as error:
            _BUSY.discard(self)  # it is reported once
            raise RuntimeError(
                f"local_training: the exchange that began in call {call} has failed in "
                f"the background: {error}\nIf another process has died, start all "
                "processes again from a checkpoint. To go on without it, use "
                "bagua_jax.asynchrony.Island."
            ) from error

    def _oldest(self) -> int:
        return self._pending[0].call if self._pending else self._calls

    def _drop_ended(self) -> None:
        while self._pending:
            with self.naming():
                if not self._pending[0].receipt.is_ready():
                    return
                self._pending.popleft().receipt.block_until_ready()
        _BUSY.discard(self)

    def _warn_if_slow(self, total: float) -> None:
        (seconds, delay), *stalls = self._longest
        lost = sum(stall for stall, _ in stalls)
        limit = max(_LEAST_SECONDS, _LARGEST_SHARE * (total - lost))
        if self._has_warned or self.waited - lost <= limit or len(self._work) < 3:
            return
        self._has_warned = True
        steps = delay + math.ceil(seconds / statistics.median(self._work))
        cure = (
            f"Several exchanges took as long as {steps} steps, and their result was "
            f"needed after {delay}. To hide it, use streaming_diloco with "
            f"staleness={steps} and local_steps of at least {steps + 1} per fragment, "
            "or send less, with a compressor such as blockwise(4). A "
            "slower worker also makes the others wait."
        )
        warning.warn(
            f"local_training: the steps have waited for exchanges in {self.waited:.1f} "
            f"of {total:.1f} s. {cure}"
        )


_BUSY: set[Exchanges] = set()  # those that may have a program under way


def _at_exit() -> None:
    """Deliver the last messages; after an error, leave at once.

    The other processes wait for this one in an exchange, while JAX would wait for them
    at its exit. They notice only a closed connection.
    """
    error = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
    if error is not None:
        processes.leave(130 if isinstance(error, KeyboardInterrupt) else 1)
    for exchanges in list(_BUSY):
        exchanges.finish()
