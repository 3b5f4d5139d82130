"""Progress for loops of the core, which has no dependency that draws bars."""

import sys
import time
from collections.abc import Generator, Sequence
from typing import TypeVar

T = TypeVar("T")

QUIET_SECONDS = 5.0


def counted(items: Sequence[T], text: str) -> Generator[T, None, None]:
    """Yield the items. Once that has taken some seconds, count them on stderr.

    The text has two fields, for the number of the item and for their count.
    """
    begun, is_shown = time.monotonic(), False
    try:
        for k, item in enumerate(items, 1):
            if is_shown := time.monotonic() - begun >= QUIET_SECONDS:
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
