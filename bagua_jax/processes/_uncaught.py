"""Learn that the program ends by an exception, before Python waits for its threads."""

import os
import sys
import threading
from collections.abc import Callable
from typing import Any


def on_error(handler: Callable[[int], Any]) -> None:
    """Call ``handler(status)`` when an error or Ctrl-C has been reported."""
    report, is_fatal = sys.excepthook, _ends_this_process()

    def hook(kind, error, traceback):
        report(kind, error, traceback)
        if is_fatal():
            handler(130 if isinstance(error, KeyboardInterrupt) else 1)

    sys.excepthook = hook


def on_exit(handler: Callable[[Any], Any]) -> None:
    """Call ``handler(code)`` for a ``SystemExit`` that nothing has caught.

    Python has no hook for that, but it reports an exception that leaves the outermost
    frame. If other tools occupy ``sys.monitoring``, only later look-ups of ``sys.exit``
    can be seen.
    """
    is_fatal, monitoring = _ends_this_process(), sys.monitoring

    def unwound(code, offset, error):
        if isinstance(error, SystemExit) and not sys._getframe(1).f_back and is_fatal():
            handler(error.code)

    free = [k for k in (3, 4) if not monitoring.get_tool(k)]
    if free:
        event = monitoring.events.PY_UNWIND
        monitoring.use_tool_id(free[0], "bagua_jax")
        monitoring.register_callback(free[0], event, unwound)
        monitoring.set_events(free[0], event)
        return

    class Exit(SystemExit):
        def __getattribute__(self, name):
            value = super().__getattribute__(name)
            if name == "code" and not sys._getframe().f_back and is_fatal():
                handler(value)  # no frame has asked, so it is the interpreter
            return value

    def exit(code=None, /):
        if is_fatal():
            raise Exit() if code is None else Exit(code)
        usual(code)

    usual, sys.exit = sys.exit, exit


def _ends_this_process() -> Callable[[], bool]:
    """Return a test that is false in other threads, in forks, and under ``-i``."""
    pid = os.getpid()
    return lambda: (
        os.getpid() == pid
        and threading.current_thread() is threading.main_thread()
        and not sys.flags.inspect
    )
