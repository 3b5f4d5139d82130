"""Refuse what Windows cannot do. Nothing here imports jax.

There, jaxlib has no collectives between processes, ZeroMQ has no Unix sockets, and a
supervisor can neither pass pipes to its children nor signal them.
"""

import sys

NO_PROCESSES = "needs Linux or macOS. On Windows, run it in WSL."


def refuse(what: str, error: type[Exception] = ValueError) -> None:
    """Raise ``error`` on Windows, with ``what`` as the subject of its message."""
    if sys.platform == "win32":
        raise error(f"{what} {NO_PROCESSES}")
