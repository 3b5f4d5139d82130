"""Leave the caller a valid state if a step is interrupted.

A step overwrites the arrays of its state. If an exception keeps the new state from the
caller's variable, the model is lost. So the caller's ``dict`` gets the new arrays.
"""

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType

import jax

from bagua_jax.training._local.state.layout import LocalState

_PATIENCE_S = 10.0  # with a step that may wait for another process for ever


@contextlib.contextmanager
def rescuing(state: LocalState) -> Iterator[Callable[[LocalState], None]]:
    """Hold Ctrl-C back until a step has its new state; a second Ctrl-C acts at once.

    Among several processes, it is held back for at most ten seconds.

    Yields:
        A function that takes the new state. After it, any exception and the handler of
        Ctrl-C find that state in ``state``.
    """
    results: list[LocalState] = []
    held: list[FrameType | None] = []
    timers: list[threading.Timer] = []
    handler = signal.getsignal(signal.SIGINT)
    is_main = threading.current_thread() is threading.main_thread()

    def rescue() -> None:
        for new in results:
            state.update(new)

    def release() -> None:
        held.clear()
        while timers:
            timers.pop().cancel()

    def on_interrupt(number: int, frame: FrameType | None) -> None:
        if not results and not held:
            held.append(frame)
            if jax.process_count() > 1:
                again = threading.Timer(_PATIENCE_S, signal.raise_signal, [number])
                timers.append(again)
                again.start()
        elif callable(handler):
            release()
            rescue()
            handler(number, frame)

    def keep(new: LocalState) -> None:
        results.append(new)
        if held:
            on_interrupt(signal.SIGINT, held[0])

    try:
        if is_main and callable(handler):
            signal.signal(signal.SIGINT, on_interrupt)
        yield keep
    except BaseException:
        rescue()
        raise
    finally:
        release()
        if is_main and signal.getsignal(signal.SIGINT) is on_interrupt:
            signal.signal(signal.SIGINT, handler)


class Postponed:
    """Keeps an exception that interrupts a wait, until the step has its new state.

    Such a step starts its remaining programs, and waits for none of them.
    """

    def __init__(self) -> None:
        self._error: BaseException | None = None

    def wait(self, block: Callable[[], object]) -> None:
        """Call a function that blocks, unless an earlier one was interrupted."""
        if self._error is None:
            try:
                block()
            except BaseException as error:  # such as from the handler of a signal
                self._error = error

    def release(self) -> None:
        """Raise the exception, if there was one."""
        if self._error is not None:
            raise self._error
