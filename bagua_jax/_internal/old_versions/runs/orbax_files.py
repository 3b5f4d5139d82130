"""Read the checkpoints of formats 1 to 3, which orbax wrote."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax._internal.system import extras

Stored = tuple[tuple[int, ...], np.dtype, Callable[[Any], np.ndarray]]
"""The shape and the dtype of an array, and a function that reads a part of it."""

COMMIT_MARKER = "commit_success.txt"
"""A seal lists this file, but its hash is not checked."""


def find(folder: Path) -> dict[str, Stored] | None:
    """List the arrays of a folder by name; ``None`` if orbax has not written it.

    Raises:
        ModuleNotFoundError: if tensorstore is not installed.
    """
    if not (folder / "manifest.ocdbt").exists():
        return None
    try:
        import tensorstore
    except ModuleNotFoundError as error:
        reason = extras.missing(error, f"{folder}, which an earlier version wrote,")
        raise ModuleNotFoundError(reason, name=error.name) from None
    files = {"driver": "ocdbt", "base": f"file://{folder.absolute()}/"}
    names = tensorstore.KvStore.open(files).result().list().result()
    found = {}
    for name in names:
        name, slash, end = name.decode().rpartition("/")
        if slash and end == ".zarray":
            store = {"driver": "zarr", "kvstore": files | {"path": f"{name}/"}}
            array = tensorstore.open(store, open=True).result()
            found[name] = (
                array.shape,
                array.dtype.numpy_dtype,
                lambda index, array=array: array[index].read().result(),
            )
    return found
