"""Pass values between the processes of a program."""

import json
import socket
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

__all__ = ["count", "fetch", "from_first", "hosts", "is_first"]


def count() -> int:
    """Return the number of processes of this program."""
    return jax.process_count()


def is_first() -> bool:
    """Return whether this is process 0, which writes files and prints for all."""
    return jax.process_index() == 0


def fetch(tree: Any) -> Any:
    """Copy arrays of all workers to this process.

    Every process must call it, in the same order.

    Args:
        tree: arrays on devices of any process; with several processes, no typed keys.

    Returns:
        NumPy arrays of the same shapes, equal in every process.

    Communication:
        With several processes, an all-gather of each array.
    """
    if count() == 1:
        return jax.device_get(tree)
    return multihost_utils.process_allgather(tree, tiled=True)


def hosts() -> list[str]:
    """Return the host name of each process; every process must call it.

    Communication:
        An all-gather of 64 bytes.
    """
    name = np.zeros(64, np.uint8)
    text = socket.gethostname().encode()[:64]
    name[: len(text)] = np.frombuffer(text, np.uint8)
    rows = np.reshape(multihost_utils.process_allgather(name), (-1, 64))
    return [row.tobytes().rstrip(b"\0").decode(errors="replace") for row in rows]


def from_first(work: Callable[[], Any], error: type[Exception] = RuntimeError) -> Any:
    """Call a function in process 0, and share its result or error with all processes.

    Every process must call it, in the same order.

    Args:
        work: returns a value that can be converted to JSON.
        error: type of the exception in every process if ``work`` fails; it has the same
            message.

    Returns:
        The result of ``work``, in every process.

    Communication:
        With several processes, two broadcasts: of the length, and of the JSON text.
    """
    if count() == 1:
        return work()
    failure, outcome = None, ["", ""]  # value and error message
    if is_first():
        try:
            outcome = [json.dumps(work()), ""]
        except Exception as caught:
            failure, outcome = caught, ["null", str(caught) or repr(caught)]
    text = json.dumps(outcome).encode()
    length = int(multihost_utils.broadcast_one_to_all(np.int32(len(text))))
    # Round up to a power of two, because each new size needs a compilation.
    size = max(1024, 1 << (length - 1).bit_length())
    padded = np.zeros(size, np.uint8)
    if is_first():
        padded[:length] = np.frombuffer(text, np.uint8)
    padded = np.asarray(multihost_utils.broadcast_one_to_all(padded))
    value, message = json.loads(padded[:length].tobytes())
    if message:
        raise error(message) from failure
    return json.loads(value)
