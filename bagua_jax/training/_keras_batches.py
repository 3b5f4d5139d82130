"""Cut a batch of Keras' ``fit`` to the rows that the workers can share."""

from typing import Any

import jax
import numpy as np

from bagua_jax._internal import warning


def rows_of(batch: Any) -> int:
    """Return the number of a batch's rows."""
    return len(jax.tree.leaves(batch)[0])


def even(batch: Any, n: int, caller: str) -> Any:
    """Drop the rows that n workers cannot share, as of an epoch's last batch; warn."""
    rows = rows_of(batch)
    if rows % n == 0:
        return batch
    warning.warn(
        f"{caller}: {n} workers cannot share a batch of {rows} rows, so its last "
        f"{rows % n} are left out. To use all rows, make the batch size and the number "
        f"of samples multiples of {n}."
    )
    return jax.tree.map(lambda x: x[: rows - rows % n] if np.ndim(x) else x, batch)
