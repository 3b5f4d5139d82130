"""Bring records to a tracker whose requests may fail, without ending the run."""

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

from bagua_jax._internal.system import stopping
from bagua_jax._internal.system.children import backoff_s
from bagua_jax.experiments.config.messages import ConfigError, describe_exception

Records = Sequence[Mapping[str, Any]]

_FIRST_PAUSE_S = 1.0
_PAUSE_FACTOR = 10  # requests that fail slowly take at most a tenth of the time
_CLOSING_S = 45.0  # below the limit after which a supervisor sees a hang
_STOPPING_S = 10.0  # well below the time that SLURM leaves after SIGTERM


class Delivery:
    """Opens a tracker and sends it records; after an error it tries again later.

    Args:
        opener: returns the tracker's context manager.
        warn: gets a sentence when requests begin to fail.
        is_custom: whether it is a user's tracker. Only its ``OSError`` is a failed
            request; any other error is raised, and closes it.

    Attributes:
        is_complete: whether the tracker has all records, and is closed.
    """

    def __init__(
        self,
        opener: Callable[[], AbstractContextManager[Callable[[Records], None]]],
        warn: Callable[[str], None],
        is_custom: bool = False,
    ):
        self.is_complete = False
        self._opener = opener
        self._warn = warn
        self._is_custom = is_custom
        self._has_stopped = False
        self._session = contextlib.ExitStack()
        self._log: Callable[[Records], None] | None = None
        self._waiting: list[Mapping[str, Any]] = []
        self._failures = 0
        self._due = 0.0

    def send(self, records: Records) -> None:
        """Send records, or keep them for the next attempt."""
        self._waiting += records
        # After a signal the checkpoint comes first, because a request may hang.
        if time.monotonic() >= self._due and not stopping.of_this_thread().pending:
            self._attempt()

    def close(self, ending: BaseException | None) -> None:
        """Send the rest, and close the tracker with the exception that ends the run."""
        if self._waiting or self._failures or self._log is None:
            self._attempt()
        try:
            if ending is None:
                self._session.close()
            else:
                self._session.__exit__(type(ending), ending, ending.__traceback__)
        except Exception as error:
            self._fail(error)
        self.is_complete = not self._failures

    def _attempt(self) -> None:
        if self._has_stopped:
            return
        begun = time.monotonic()
        try:
            if self._log is None:
                self._log = self._session.enter_context(self._opener())
            self._log([*self._waiting])
        except (ModuleNotFoundError, ConfigError):  # no later attempt would succeed
            raise
        except Exception as error:
            pause = backoff_s(_FIRST_PAUSE_S, self._failures)
            now = time.monotonic()
            self._due = now + max(pause, _PAUSE_FACTOR * (now - begun))
            self._fail(error)
        else:
            self._waiting.clear()
            self._failures = 0

    def _fail(self, error: Exception) -> None:
        if self._is_custom and not isinstance(error, OSError):
            self._has_stopped = True
            with contextlib.suppress(Exception):  # the first error is the cause
                self._session.__exit__(type(error), error, error.__traceback__)
            raise error
        self._failures += 1
        if self._failures == 1:
            self._warn(f"{describe_exception(error):.300}. Its records follow later.")


class InThread:
    """A :class:`Delivery` in its own thread, so that no step waits for a server."""

    def __init__(self, delivery: Delivery):
        self._delivery = delivery
        self._orders: queue.SimpleQueue[Records | None] = queue.SimpleQueue()
        self._ending: BaseException | None = None
        self._thread = threading.Thread(target=self._work, name="tracker", daemon=True)
        self._thread.start()

    @property
    def is_complete(self) -> bool:
        """See :class:`Delivery`."""
        return self._delivery.is_complete

    def send(self, records: Records) -> None:
        """Hand records to the thread."""
        self._orders.put(records)

    def close(self, ending: BaseException | None) -> None:
        """Let the thread close the tracker, and wait for that for a limited time."""
        self._ending = ending
        self._orders.put(None)
        self._thread.join(_STOPPING_S if is_interruption(ending) else _CLOSING_S)

    def _work(self) -> None:
        waiting: list[Mapping[str, Any]] = []
        while (records := self._orders.get()) is not None:
            waiting += records
            if self._orders.empty():  # a slow server gets fewer and larger requests
                self._delivery.send(waiting)
                waiting = []
        self._delivery.send(waiting)
        self._delivery.close(self._ending)


def is_interruption(ending: BaseException | None) -> bool:
    """Return whether an exception ends a run that has not failed, and will continue."""
    return not isinstance(ending, Exception | None)
