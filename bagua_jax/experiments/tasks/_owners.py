"""The natural owners of samples, such as the writers of digits."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from bagua_jax.experiments.tasks.data import Data

Name = str | int | float


class Clients(NamedTuple):
    """The clients of the test samples.

    Attributes:
        names: the id of each client. Those that have only test samples come last.
        of_test: [N] the client of each test sample, as an index into ``names``.
        are_given: whether ``of_test`` is an input. Otherwise the split has made it of
            the samples and their owners.
    """

    names: list[Name]
    of_test: np.ndarray
    are_given: bool = False


class _Owned(Data):
    """Data with owners. They are no field, so that other samples lose them."""

    owners: np.ndarray | None = None
    clients: Clients | None = None
    names: Sequence[Name] = ()

    def _replace(self, **changes: Any) -> Any:  # pyright: ignore
        data = Data(*self)._replace(**changes)
        if self.owners is None or len(data.labels) != len(self.owners):
            return data
        clients = self.clients if data.test is self.test else None
        return with_owners(data, self.owners, clients, self.names)


def with_owners(
    data: Data,
    owners: np.ndarray,
    clients: Clients | None = None,
    names: Sequence[Name] = (),
) -> Data:
    """Attach the client of each training sample: [N] int, from 0 and without gaps.

    ``names`` are the ids of these clients.
    """
    owned = _Owned(*data)
    owned.owners = np.asarray(owners)
    owned.clients = clients
    owned.names = names
    return owned


def owners_of(data: Data) -> np.ndarray | None:
    """Return the client of each training sample, or ``None`` if the data have none."""
    return data.owners if isinstance(data, _Owned) else None


def clients_of(data: Data) -> Clients | None:
    """Return the clients of the test samples, or ``None`` if these have none."""
    return data.clients if isinstance(data, _Owned) else None


def names_of(data: Data) -> list[Name]:
    """Return the ids of the clients; those that have only test samples come last."""
    if not isinstance(data, _Owned):
        return []
    return [*(data.clients.names if data.clients else data.names)]


def for_json(names: Sequence[Name]) -> list[Name]:
    """Turn those ids into text that JSON cannot hold, such as bytes."""
    return [x if isinstance(x, str | int | float) else str(x) for x in names]


def numbered(
    ids: Sequence[Name], known: Sequence[Name] = ()
) -> tuple[np.ndarray, list[Name]]:
    """Number the clients from 0, in the sorted order of their ids.

    Args:
        ids: a number or a string for each sample.
        known: clients that keep their numbers; others follow them.

    Returns:
        The number of each sample's client, and the id of each client.

    Example:
        >>> numbered(["bob", "ada", "bob"])
        (array([1, 0, 1]), ['ada', 'bob'])
    """
    new = sorted(
        {*ids}.difference(known),
        key=lambda x: (isinstance(x, str), isinstance(x, bytes), x),
    )
    names = [*known, *new]
    numbers = {x: number for number, x in enumerate(names)}
    return np.array([numbers[x] for x in ids], np.int64), names


def checked(ids: Any, samples: int, where: str) -> list[Name]:
    """Return a user's id for each sample as one of Python's numbers or strings.

    Args:
        ids: an array or a list.
        samples: the number of samples.
        where: begins an error message.

    Raises:
        ValueError: if a sample has no id.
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
    return [x.item() if isinstance(x, np.generic) else x for x in ids]
