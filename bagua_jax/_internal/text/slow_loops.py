"""Progress for loops of the core, which has no dependency that draws bars."""

import sys
import time
from collections.abc import Generator, Sequence

QUIET_SECONDS = 5.0
_PAUSE_SECONDS = 0.5  # between two messages


def counted[T](items: Sequence[T], text: str) -> Generator[T, None, None]:
    """Yield the items. Once that has taken some seconds, count them on stderr.

    The text has two fields, for the number of the item and for their count.
    """
    due = time.monotonic() + QUIET_SECONDS
    is_shown = False
    try:
        for k, item in enumerate(items, 1):
            if time.monotonic() >= due or (is_shown and k == len(items)):
                due = time.monotonic() + _PAUSE_SECONDS
                is_shown = True
                print(
                    "\r" + text.format(k, len(items)),
                    end="",
                    file=sys.stderr,
                    flush=True,
                )
            yield item
    finally:
        if is_shown:
            print(file=sys.stderr)
