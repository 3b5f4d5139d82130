"""A few numbers that tell whether a task has made the same data as before.

Floats are compared up to rounding, because another machine may compute them slightly
differently. Of a large array only evenly spaced blocks of rows are read.
"""

import hashlib
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.jaxprs import digests
from bagua_jax.experiments.tasks._owners import clients_of, owners_of
from bagua_jax.experiments.tasks.data import Data

Fingerprint = tuple[str, float, float]
"""A hash of shapes and whole numbers; a weighted sum of the floats, and their norm."""

_MAX_ELEMENTS = 2**22  # of all arrays together
_MAX_EXACT_BYTES = 2**30
_BLOCKS = 256
_ROUNDING = 1e-6  # relative to the norm
_FLOAT64_ROUNDING = 1e-12


def of(data: Data) -> Fingerprint:
    """Sum up the data, so that other values and another order both show."""
    leaves = _leaves(data)
    exact = hashlib.sha256()
    floats = [np.zeros(0)]
    for leaf in leaves:
        exact.update(repr(getattr(leaf, "shape", ())).encode())
        values = _sample(leaf, max(1, _MAX_ELEMENTS // len(leaves)))
        if jnp.issubdtype(values.dtype, jnp.floating):
            floats.append(values.astype(np.float64))
        elif values.dtype.kind in "biu":
            exact.update(values.astype("<i8").tobytes())
        elif not values.dtype.hasobject:
            exact.update(values.tobytes())
    # Without arcsinh, a column of large numbers would hide the others.
    values = np.arcsinh(np.nan_to_num(np.concatenate(floats), nan=math.pi))
    weights = np.random.RandomState(0).uniform(-1, 1, len(values))  # a frozen stream
    total = float(np.sum(values * weights))
    return exact.hexdigest()[:16], total, math.sqrt(np.sum(values**2))


class Exact(NamedTuple):
    """A digest of every bit of the data, with two exceptions.

    Attributes:
        digest: the digest.
        is_lazy: whether some rows are loaded on demand. They are left out.
        is_large: whether an array is above 1 GiB. It is sampled, as such a file is.
        coarse: a digest without the last bits of float64.
    """

    digest: str
    is_lazy: bool
    is_large: bool
    coarse: str


def exact(data: Data) -> Exact:
    """Digest the data without any tolerance."""
    parts: list[object] = []
    rounded: dict[int, str] = {}  # replaces some of the parts
    is_lazy = False
    is_large = False
    for leaf in _leaves(data):
        parts.append(getattr(leaf, "shape", ()))
        if isinstance(leaf, np.ndarray) and leaf.nbytes > _MAX_EXACT_BYTES:
            is_large = True
            leaf = _sample(leaf, _MAX_EXACT_BYTES // 64 + 1)
        if isinstance(leaf, np.ndarray | jax.Array) or np.isscalar(leaf):
            if digests.is_float64(leaf):
                rounded[len(parts)] = digests.of_rounded(leaf)
            parts.append(digests.of_array(leaf))
        else:
            is_lazy = True
    coarse = digests.of_values([rounded.get(k, part) for k, part in enumerate(parts)])
    return Exact(digests.of_values(parts), is_lazy, is_large, coarse)


def are_equal(a: Fingerprint, b: Fingerprint, *, in_float64: bool = False) -> bool:
    """Return whether two fingerprints are of the same data, up to rounding."""
    tolerance = _FLOAT64_ROUNDING if in_float64 else _ROUNDING
    return a[0] == b[0] and math.dist(a[1:], b[1:]) <= tolerance * a[2]


def _leaves(data: Data) -> list[Any]:
    clients = clients_of(data)
    of_test = clients.of_test if clients and clients.are_given else None
    return jax.tree.leaves((*data, owners_of(data), of_test))


def _sample(leaf: Any, most: int) -> np.ndarray:
    """Return about ``most`` elements of a leaf, which may load its rows on demand."""
    shape = getattr(leaf, "shape", None)
    if isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
        leaf = jax.random.key_data(leaf)
    if shape is None:
        return np.ravel(np.asarray(leaf)) if np.isscalar(leaf) else np.zeros(0)
    if not shape or not math.prod(shape):
        return np.ravel(np.asarray(leaf))
    is_lazy = not isinstance(leaf, np.ndarray | jax.Array)
    count = max(1, most // math.prod(shape[1:]))
    count = min(count, _BLOCKS) if is_lazy else count
    if count >= shape[0] and not is_lazy:
        return np.ravel(np.asarray(leaf))
    blocks = min(count, _BLOCKS, shape[0])
    length = min(count, shape[0]) // blocks
    starts = np.arange(blocks) * (shape[0] - length) // max(1, blocks - 1)
    rows = np.ravel(starts[:, None] + np.arange(length))
    try:
        values = np.ravel(np.asarray(leaf[rows]))
    except (TypeError, LookupError):  # test data need not have rows
        return np.zeros(0)
    return values[:: max(1, len(values) // most)]
