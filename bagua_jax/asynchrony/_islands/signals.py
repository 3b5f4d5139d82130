"""Delay SIGTERM and Ctrl-C until a learner has finished its step."""

import logging
import signal
import threading
import time
from typing import Any

_log = logging.getLogger("bagua_jax.asynchrony.islands")
_DEFAULTS = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}
# Wrappers such as `timeout` deliver one signal twice, within this many seconds.
_ECHO_S = 0.2


class Signals:
    """Notes signals while at least one island uses it.

    A signal for which the program has a handler of its own is left alone.

    Attributes:
        pending: the number of a signal that has not been raised yet; 0 if none.
        raised: the last result of :meth:`exception`.
    """

    def __init__(self):
        self.pending, self._users, self._noted_at = 0, 0, 0.0
        self.raised: BaseException | None = None

    def acquire(self) -> None:
        """Start to note signals."""
        self._users += 1
        for number, default in _DEFAULTS.items():
            if self is _MAIN and signal.getsignal(number) is default:
                signal.signal(number, self._note)

    def release(self) -> int:
        """Restore the handlers after the last user; return a signal that is pending."""
        self._users -= 1
        if self._users or threading.current_thread() is not threading.main_thread():
            return 0
        for number, default in _DEFAULTS.items():
            if signal.getsignal(number) == self._note:
                signal.signal(number, default)
        number, self.pending, self.raised = self.pending, 0, None
        return number

    def exception(self, number: int) -> BaseException:
        """Return the exception with which a learner leaves because of a signal."""
        self.pending, self.raised = 0, exception_of(number)
        return self.raised

    def _note(self, number: int, frame: Any) -> None:
        if self.pending or self.raised:
            if time.monotonic() > self._noted_at + _ECHO_S:
                self.pending = 0
                raise exception_of(number)
            return
        self.pending, self._noted_at = number, time.monotonic()
        _log.warning(
            "%s: this learner leaves after its step. Repeat it to stop at once.",
            signal.Signals(number).name,
        )


_MAIN = Signals()


def exception_of(number: int) -> BaseException:
    """Return the exception that ends a program with the usual status for a signal."""
    return KeyboardInterrupt() if number == signal.SIGINT else SystemExit(128 + number)


def of_this_thread() -> Signals:
    """Return the signals of the main thread; in other threads none ever arrives."""
    return _MAIN if threading.current_thread() is threading.main_thread() else Signals()
