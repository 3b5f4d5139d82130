"""Turn the columns of a table into standardized features, a few at a time."""

import dataclasses
from collections.abc import Sequence
from typing import Any

import numpy as np

from bagua_jax.experiments.tasks import _owners, _supervised, _table_columns
from bagua_jax.experiments.tasks.data import Data

_BLOCK = 16  # features that exist in float64 at the same time

Encoding = dict[str, Any]
"""How a table became numbers, as JSON; ``Finished.model`` describes the keys."""


@dataclasses.dataclass(frozen=True)
class Feature:
    """A column of numbers, or one category of a column of text.

    Attributes:
        name: ``column``, or ``column=category``.
        values: [N] numbers with NaN for gaps, or the indices of the categories.
        category: the index at which the feature is 1, and otherwise 0.
    """

    name: str
    values: np.ndarray
    category: int | None = None


@dataclasses.dataclass(frozen=True)
class Samples:
    """The numbers of a table.

    Attributes:
        features: the inputs.
        y: [N] classes from 0, or floats for a regression.
        label: name of the predicted column.
        classes: names of the classes; empty for a regression.
        remarks: what was left out or merged, for the task's title.
        owners: the client of each row, if the table names it; or only of the rows of
            the training file.
        tested: the number of last rows, which are those of a test file.
        fills: whether gaps get the median of the training rows.
    """

    features: list[Feature]
    y: np.ndarray
    label: str
    classes: list[str]
    remarks: list[str]
    owners: Sequence[str | int] = ()
    tested: int = 0
    fills: bool = False

    @property
    def x(self) -> np.ndarray:
        """All features as [N, features] float64."""
        return _dense(self.features)


class _Encoded(_owners._Owned):
    """Scaled data. The encoding is no field, so that ``_replace`` drops it."""

    encoding: Encoding | None = None


def with_encoding(data: Data, encoding: Encoding) -> Data:
    """Attach what a prediction must know about the inputs."""
    encoded = _Encoded(*data)
    encoded.owners = _owners.owners_of(data)
    encoded.clients = _owners.clients_of(data)
    encoded.names = _owners.names_of(data)
    encoded.encoding = encoding
    return encoded


def encoding_of(data: Data) -> Encoding | None:
    """Return the names and scales of a table or of images; ``None`` for other data."""
    return data.encoding if isinstance(data, _Encoded) else None


def standardized(samples: Samples, test_share: float, seed: int) -> Data:
    """Split the samples, and scale both parts by the moments of the training rows."""
    data = _split(samples, test_share, seed)
    parts = data.train, data.test
    rows = [part["x"] for part in parts]
    count = len(samples.features)
    for part in parts:
        part["x"] = np.empty((len(part["y"]), count), np.float32)
    mean, scale, median = np.empty((3, count))
    for indices in np.array_split(np.arange(count), -(-count // _BLOCK)):
        block = slice(indices[0], indices[-1] + 1)
        x = _dense(samples.features[block])
        if samples.fills:
            median[block] = _medians(x[rows[0]], samples.features[block])
            x = np.where(np.isnan(x), median[block], x)
        mean[block], scale[block] = _moments(x[rows[0]])
        for part, chosen in zip(parts, rows, strict=True):
            part["x"][:, block] = (x[chosen] - mean[block]) / scale[block]
    encoding = {
        "features": [feature.name for feature in samples.features],
        "mean": mean.tolist(),
        "scale": scale.tolist(),
        "label": samples.label,
    }
    if samples.fills:
        encoding["median"] = median.tolist()
    if samples.classes:
        return with_encoding(data, encoding | {"classes": samples.classes})
    mean, scale = _moments(data.train["y"])
    for part in parts:
        part["y"] = ((part["y"] - mean) / scale).astype(np.float32)
    encoding |= {"label_mean": float(mean), "label_scale": float(scale)}
    return with_encoding(data, encoding)


def _split(samples: Samples, test_share: float, seed: int) -> Data:
    """Return data whose ``x`` are the numbers of the rows."""
    rows = np.arange(len(samples.y))
    end = len(rows) - samples.tested
    trained, tested = samples.owners[:end], samples.owners[end:]
    owners, names = _owners.numbered(trained, _table_columns.in_order(trained))
    if not samples.tested:
        owners = owners if names else None
        return _supervised.split(rows, samples.y, test_share, seed, owners, names)
    train, test = ({"x": x, "y": samples.y[x]} for x in np.split(rows, [end]))
    data = Data(train, _supervised.groups(train["y"]), test)
    if not names:
        return data
    new = _table_columns.in_order({*tested}.difference(trained))
    of_test, names = _owners.numbered(tested, [*names, *new])
    clients = _owners.Clients(names, of_test, are_given=True) if of_test.size else None
    return _owners.with_owners(data, owners, clients, names)


def _dense(features: list[Feature]) -> np.ndarray:
    columns = [
        x.values if x.category is None else x.values == x.category for x in features
    ]
    return np.stack(columns, 1).astype(np.float64, copy=False)


def _medians(x: np.ndarray, features: list[Feature]) -> np.ndarray:
    """Return the median of the numbers in each column of the training rows."""
    for index in np.flatnonzero(np.isnan(x).all(0)):
        raise ValueError(
            f"no training row has a number for {features[index].name}, so it has no "
            "median. Leave the column out with ignore="
        )
    return np.nanmedian(x, axis=0)


def _moments(x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean and the standard deviation; for a constant, 1 instead."""
    mean = x.mean(0)
    spread = x.std(0)
    return mean, np.where(spread > 1e-12 * np.abs(mean), spread, 1)
