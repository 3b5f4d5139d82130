"""Tell a broken connection between workers from an error of the program.

The decision rests on the error's type and on the state of the connections. The words of
a message may be the user's, and prove nothing. Only on GPUs, whose connections cannot
be watched, does XLA's own first line count.
"""

import contextlib
import os
import re
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax

Connection = tuple[int, Any]
"""The descriptor of a TCP connection, and the address of its peer."""

# XLA begins each message with a status code of abseil.
_FROM_NETWORK = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "ABORTED", "CANCELLED"}
_FROM_EITHER = {"UNKNOWN", "INTERNAL", "FAILED_PRECONDITION"}
# From nccl_errors.h, nccl_communicator.cc and gpu_cliques.cc of XLA, and its CPU side.
_OF_COLLECTIVES = re.compile(r"nccl|gloo|incarnation id|coordination", re.IGNORECASE)
_ESTABLISHED = b"\1"  # the first byte of Linux's TCP_INFO


def is_from_network(
    error: BaseException, peers: set[Connection] | None, uses_nccl: bool = False
) -> bool:
    """Return whether a lost connection can have caused an error, or one of its causes.

    Args:
        error: an exception of the training function.
        peers: the connections of the collectives; ``None`` if they are not known.
        uses_nccl: whether the workers have joined, and are GPUs.
    """
    codes = {*map(_status_code, _causes(error))}
    if codes & _FROM_NETWORK:
        return True
    if uses_nccl:  # the text of a failed callback begins on a later line
        return any(
            _status_code(cause) in _FROM_EITHER
            and _OF_COLLECTIVES.search(str(cause).partition("\n")[0])
            for cause in _causes(error)
        )
    # A failed callback has the same codes as a failed collective.
    return bool(codes & _FROM_EITHER) and (peers is None or not peers <= connections())


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _status_code(error: BaseException) -> str:
    # A jitted function that was called before raises XLA's errors as ValueError.
    is_xla = isinstance(error, jax.errors.JaxRuntimeError) or type(error) is ValueError
    return str(error).partition(":")[0] if is_xla else ""


def connections() -> set[Connection]:
    """Find this process's established TCP connections (Linux only)."""
    found = set()
    folder = Path("/proc/self/fd")
    for name in os.listdir(folder) if folder.exists() else []:
        with contextlib.suppress(OSError):
            if os.readlink(folder / name).startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as end:
                    # Other kinds of sockets refuse this option.
                    state = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)
                    if state == _ESTABLISHED:
                        found.add((int(name), end.getpeername()))
    return found


def close(peers: set[Connection]) -> None:
    """Close connections, so that a collective that waits on one fails at once."""
    for fd, _ in connections() & peers:
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(fd)) as end:
            end.shutdown(socket.SHUT_RDWR)
