"""Store the rows of a sparse matrix as a task's samples: arrays with N rows.

Small or well-filled matrices are dense. Of the others each row has K columns and K
values, padded with zeros. The few rows with more than K values have the rest in one
table, so that they do not widen all others.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

_ALWAYS_DENSE = 2**22  # entries
_SPARSE_COST = 8  # time of a stored value in a sparse product, in dense entries
_LONG_SHARE = 1 / 32  # small, because every worker multiplies the whole table


def stored(matrix: Any) -> "Dense | Padded":
    """Choose the form of a CSR matrix; this allocates no samples."""
    count, dim = matrix.shape
    lengths = np.diff(matrix.indptr)
    width = max(1, int(np.quantile(lengths, 1 - _LONG_SHARE, method="lower")))
    if count * dim <= _ALWAYS_DENSE or dim <= _SPARSE_COST * width:
        return Dense(matrix)
    return Padded(matrix, width)


class Dense:
    """Samples ``{"rows": [N, d]}``."""

    def __init__(self, matrix: Any):
        self.matrix = matrix
        self.nbytes = 8 * matrix.shape[0] * matrix.shape[1]

    def samples(self, chosen: Any, dtype: Any) -> dict[str, np.ndarray]:
        """Return some rows as samples."""
        return {"rows": self.matrix[chosen].astype(dtype).toarray()}

    def features(self, dtype: Any) -> np.ndarray:
        """Return all rows as a matrix."""
        return self.matrix.astype(dtype).toarray()

    def times(self, batch: Any, x: jax.Array) -> jax.Array:
        """Multiply the rows of a batch by x."""
        return batch["rows"] @ x

    def matrix_of(self, batch: Any) -> Any:
        """Return the rows of a batch as a dense or sparse matrix."""
        return batch["rows"]


class Padded:
    """Samples ``{"columns": [N, K], "values": [N, K], "index": [N]}``."""

    def __init__(self, matrix: Any, width: int):
        self.matrix, self._width = matrix, width
        rows, places = _positions(matrix)
        is_rest = places >= width
        self._rest = rows[is_rest], matrix.indices[is_rest], matrix.data[is_rest]
        self.nbytes = 12 * matrix.shape[0] * width + 16 * int(is_rest.sum())

    def samples(self, chosen: Any, dtype: Any) -> dict[str, np.ndarray]:
        """Return some rows as samples."""
        part = self.matrix[chosen]
        rows, places = _positions(part)
        fits, shape = places < self._width, (part.shape[0], self._width)
        columns, values = np.zeros(shape, np.int32), np.zeros(shape, dtype)
        at = rows[fits], places[fits]
        columns[at], values[at] = part.indices[fits], part.data[fits]
        index = chosen.astype(np.int32)
        return _Samples(self, columns=columns, values=values, index=index)

    def features(self, dtype: Any) -> dict[str, np.ndarray]:
        """Return all rows as samples that have a matrix's ``shape`` and ``@``."""
        return self.samples(np.arange(self.matrix.shape[0]), dtype)

    def times(self, batch: Any, x: jax.Array) -> jax.Array:
        """Multiply the rows of a batch by x."""
        if "rows" in batch:  # made by a program
            return batch["rows"] @ x
        products = jnp.sum(batch["values"] * _take(x, batch["columns"]), axis=-1)
        rows, columns, values = self._rest
        if not len(rows):
            return products
        long, owners = np.unique(rows, return_inverse=True)
        slots = np.full(self.matrix.shape[0], len(long), np.int32)  # its sum is 0
        slots[long] = np.arange(len(long))
        terms = values.astype(products.dtype) * _take(x, columns)
        sums = jax.ops.segment_sum(terms, owners.astype(np.int32), len(long) + 1)
        return products + _take(sums, _take(slots, batch["index"]))

    def matrix_of(self, batch: Any) -> Any:
        """Return the rows of a batch as a dense or sparse matrix."""
        return self.matrix[batch["index"]]


@jax.tree_util.register_pytree_with_keys_class
class _Samples(dict[str, Any]):
    """Padded samples. Programs that read ``rows`` get them as a dense array."""

    def __init__(self, source: Padded, /, **arrays: Any):
        super().__init__(arrays)
        self._source = source

    def __missing__(self, key: str) -> Any:
        if key != "rows":
            raise KeyError(key)
        matrix, index = self._source.matrix.astype(self["values"].dtype), self["index"]
        if isinstance(index, jax.Array):
            return jnp.asarray(matrix.toarray())[index]
        return matrix[np.ravel(index)].toarray().reshape(*np.shape(index), -1)

    @property
    def shape(self) -> tuple[int, ...]:
        return (*self["index"].shape, self._source.matrix.shape[1])

    def __matmul__(self, x: jax.Array) -> jax.Array:
        return self._source.times(self, x)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        return np.asarray(self["rows"], dtype)

    def tree_flatten_with_keys(self) -> tuple[list[tuple[Any, Any]], Any]:
        names = tuple(sorted(self))
        return [(jax.tree_util.DictKey(k), self[k]) for k in names], (
            self._source,
            names,
        )

    @classmethod
    def tree_unflatten(cls, static: Any, arrays: Any) -> "_Samples":
        return cls(static[0], **dict(zip(static[1], arrays, strict=True)))


def _take(x: Any, places: Any) -> jax.Array:
    at = jnp.asarray(x).at[places]
    return at.get(mode="promise_in_bounds", wrap_negative_indices=False)


def _positions(matrix: Any) -> tuple[np.ndarray, np.ndarray]:
    """Return the row of each stored value, and its place in that row."""
    rows = np.arange(matrix.shape[0], dtype=np.int32).repeat(np.diff(matrix.indptr))
    return rows, np.arange(matrix.nnz) - matrix.indptr[rows]
