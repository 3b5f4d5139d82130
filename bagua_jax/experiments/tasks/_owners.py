"""The natural owners of training samples, such as the writers of digits."""

from typing import Any

import numpy as np

from bagua_jax.experiments.tasks.data import Data


class _Owned(Data):
    """Data with owners. They are no field, so that other samples lose them."""

    owners: np.ndarray | None = None

    def _replace(self, **changes: Any) -> Any:  # pyright: ignore
        data = Data(*self)._replace(**changes)
        if self.owners is None or len(data.labels) != len(self.owners):
            return data
        return with_owners(data, self.owners)


def with_owners(data: Data, owners: np.ndarray) -> Data:
    """Attach the client of each training sample: [N] int, from 0 and without gaps."""
    owned = _Owned(*data)
    owned.owners = np.asarray(owners)
    return owned


def owners_of(data: Data) -> np.ndarray | None:
    """Return the client of each training sample, or ``None`` if the data have none."""
    return data.owners if isinstance(data, _Owned) else None


def numbered(ids: Any, samples: int, where: str) -> np.ndarray:
    """Number the clients from 0, in the sorted order of their ids.

    Args:
        ids: a number or a string for each sample.
        samples: the number of samples.
        where: begins an error message.

    Raises:
        ValueError: if a sample has no id.

    Example:
        >>> numbered(["bob", "ada", "bob"], 3, "clients").tolist()
        [1, 0, 1]
    """
    # NumPy would round a list of 64-bit hashes, and turn a NaN among names into text.
    ids = np.asarray(ids, None if hasattr(ids, "dtype") else object)
    if ids.shape not in ((samples,), (samples, 1)):
        raise ValueError(
            f"{where} must have one id for each of the {samples:,} samples of x; got "
            f"the shape {ids.shape}."
        )
    ids = ids.ravel().tolist()
    for sample, x in enumerate(ids):
        if not np.isscalar(x) or x != x:
            raise ValueError(
                f"{where} must be numbers or strings, but sample {sample} has {x!r}. "
                "Give it a client, or remove it."
            )
    known = sorted({*ids}, key=lambda x: (isinstance(x, str), isinstance(x, bytes), x))
    numbers = {x: number for number, x in enumerate(known)}
    return np.array([numbers[x] for x in ids], np.int64)
