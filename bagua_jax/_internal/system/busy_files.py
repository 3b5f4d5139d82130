"""Wait for a file that another program or thread is using, on Windows.

There, a file cannot be replaced or deleted while anybody has it open, and it cannot be
opened while it is being replaced or deleted.
"""

import contextlib
import sys
import time
from collections.abc import Callable

_PATIENCE_S = 10.0
_PAUSE_S = 0.005


def when_free[Result](act: Callable[..., Result], *args: object) -> Result:
    """Return ``act(*args)``; on Windows, try again while access is denied.

    Raises:
        PermissionError: after ten seconds, and on other systems at once.
    """
    if sys.platform == "win32":
        deadline = time.monotonic() + _PATIENCE_S
        while time.monotonic() < deadline:
            with contextlib.suppress(PermissionError):
                return act(*args)
            time.sleep(_PAUSE_S)
    return act(*args)
