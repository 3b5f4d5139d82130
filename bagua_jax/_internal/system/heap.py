"""Return freed memory to the operating system."""

import contextlib
import ctypes

__all__ = ["trim"]


def trim() -> None:
    """Release the free pages of the C heap; without glibc, do nothing.

    glibc keeps memory that XLA and its compiler freed, and seldom reuses it for XLA's
    aligned buffers. A process can then grow to several times the size of its arrays.
    """
    with contextlib.suppress(AttributeError, OSError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)
