"""Delay a signal that asks a program to stop, until its work is saved.

Schedulers send SIGTERM or SIGUSR1 some time before they kill a job. Loops note such a
signal, save, and raise :class:`Stop`; supervisors note it, pass it on, and wait.
Elsewhere there is nothing to save, and the signal ends the process as usual. Nothing
here imports jax.
"""

import contextlib
import ctypes
import os
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from typing import Any

from bagua_jax._internal import warning

OF_SCHEDULERS = [x for x in signal.Signals if x.name in ("SIGTERM", "SIGUSR1")]
_DEFAULTS: dict[int, Any] = {
    signal.SIGINT: signal.default_int_handler,
    **dict.fromkeys(OF_SCHEDULERS, signal.SIG_DFL),
}
_ECHO_S = 0.2
"""Wrappers such as `timeout` deliver one Ctrl-C twice, within this many seconds."""
_PATIENCE_S = 3.0
"""Seconds after a signal from which work that can be abandoned is abandoned."""


class Stop(SystemExit):
    """Ends a program that a signal has asked to stop, with status 128 + ``number``.

    Attributes:
        number: of the signal.
        is_agreed: whether all processes of the program raise it at the same place.
        is_own: whether this process received a signal, and not only another one.
    """

    def __init__(self, number: int, *, is_agreed: bool = False, is_own: bool = True):
        super().__init__(128 + number)
        self.number = signal.Signals(number)
        self.is_agreed = is_agreed
        self.is_own = is_own


class Signals:
    """Notes signals while it has at least one user.

    A signal for which the program has a handler is left alone. A second Ctrl-C acts at
    once. Other signals never do, because schedulers and supervisors repeat them.

    Attributes:
        pending: the number of a signal that has not been raised yet; 0 if none.
        raised: the last result of :meth:`exception`.
    """

    def __init__(self):
        self.pending = 0
        self.raised: BaseException | None = None
        self._users = 0
        self._noted_at = 0.0

    @property
    def is_overdue(self) -> bool:
        """Whether a signal has waited so long that the process may soon be killed."""
        return bool(self.pending) and time.monotonic() > self._noted_at + _PATIENCE_S

    def acquire(self, numbers: Iterable[int] = _DEFAULTS) -> None:
        """Start to note signals."""
        self._users += 1
        for number in numbers:
            if self is _MAIN and _is_unhandled(number):
                signal.signal(number, self._note)

    def release(self) -> int:
        """Restore the handlers after the last user; return a signal that is pending."""
        self._users -= 1
        if self._users or not _is_main_thread():
            return 0
        return self.reset()

    def reset(self) -> int:
        """Restore the handlers, whoever uses them; return a signal that is pending."""
        for number, default in _DEFAULTS.items():
            if signal.getsignal(number) == self._note:
                signal.signal(number, default)
        self._users = 0
        number = self.pending
        self.pending = 0
        self.raised = None
        return number

    def exception(self, number: int, *, is_agreed: bool = False) -> BaseException:
        """Return the exception with which a loop ends because of a signal."""
        is_own = bool(self.pending)
        self.raised = exception_of(number, is_agreed=is_agreed, is_own=is_own)
        self.pending = 0
        return self.raised

    def _note(self, number: int, frame: Any) -> None:
        is_key = number == signal.SIGINT
        if not (self.pending or self.raised):
            self._noted_at = time.monotonic()
            self.pending = number
            if is_key:
                with contextlib.suppress(OSError):
                    os.write(2, b"Stopping after this step. Ctrl-C stops at once.\n")
        elif is_key and time.monotonic() > self._noted_at + _ECHO_S:
            self.pending = 0
            raise KeyboardInterrupt


_MAIN = Signals()
_masks_before_fork: dict[int, Iterable[int]] = {}  # by thread


def _block() -> None:
    """Hold signals back during a fork, because a new child drops what it has noted."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULTS)
    _masks_before_fork[threading.get_ident()] = mask


def _unblock() -> None:
    mask = _masks_before_fork.pop(threading.get_ident())
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


if hasattr(os, "register_at_fork"):  # no loop of a child would read a noted signal
    os.register_at_fork(after_in_child=_MAIN.reset)
    os.register_at_fork(
        before=_block, after_in_parent=_unblock, after_in_child=_unblock
    )

in_force: Stop | None = None
"""A request to stop that a command has answered by returning its status."""


def require_no_request() -> None:
    """Before further training, raise the request to stop that is in force."""
    if in_force:
        raise in_force


def exception_of(number: int, **facts: bool) -> BaseException:
    """Return the exception that ends a program with the usual status for a signal."""
    return KeyboardInterrupt() if number == signal.SIGINT else Stop(number, **facts)


def of_this_thread() -> Signals:
    """Return the signals of the main thread; in other threads none ever arrives."""
    return _MAIN if _is_main_thread() else Signals()


@contextlib.contextmanager
def delayed(numbers: Iterable[int] = _DEFAULTS) -> Iterator[Signals]:
    """Note signals in a block. One that is still pending at its end is raised there.

    It also replaces an error, such as that of a collective whose peer the same signal
    has ended. Only an ``OSError`` stays, because it says that saving has failed.
    """
    require_no_request()
    signals = of_this_thread()
    signals.acquire(numbers)
    try:
        yield signals
    except OSError:
        signals.pending = 0
        raise
    finally:
        if number := signals.release():
            raise exception_of(number)


@contextlib.contextmanager
def keeping_sigterm(caller: str) -> Iterator[None]:
    """If a library replaces the program's handler of SIGTERM in a block, call both."""
    own = signal.getsignal(signal.SIGTERM)
    before = _native_handler(signal.SIGTERM)
    yield
    address = _native_handler(signal.SIGTERM)
    if not callable(own) or address == before:
        return
    if not _is_main_thread():
        warning.warn(
            f"{caller}: JAX has replaced your handler of SIGTERM. To keep it, make "
            "this call in the main thread."
        )
        return
    of_library = ctypes.CFUNCTYPE(None, ctypes.c_int)(address)

    def both(number: int, frame: Any) -> None:
        of_library(number)
        own(number, frame)

    signal.signal(signal.SIGTERM, both)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _is_unhandled(number: int) -> bool:
    if signal.getsignal(number) is not _DEFAULTS[number]:
        return False
    # faulthandler keeps its signal. JAX's handler of SIGTERM only swallows it.
    return number in (signal.SIGINT, signal.SIGTERM) or not _native_handler(number)


def _native_handler(number: int) -> int:
    """Return the address of a signal's C handler, which ``getsignal`` does not see."""
    prototype = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int)
    return prototype(("PyOS_getsig", ctypes.pythonapi))(number)
