"""Compute with an algorithm's counters in NumPy, so that no device is waited for."""

import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.jaxprs import kinds

# The operations that usually see a counter itself. All others run in JAX, once for each
# value; after a remainder or a comparison these repeat.
_IN_NUMPY: dict[str, Callable[..., Any]] = {
    "add": np.add,
    "sub": np.subtract,
    "mul": np.multiply,
    "rem": np.fmod,
    "div": lambda a, b: (a - np.fmod(a, b)) // b,
    "sign": np.sign,
    "max": np.maximum,
    "min": np.minimum,
    "lt": np.less,
    "le": np.less_equal,
    "gt": np.greater,
    "ge": np.greater_equal,
    "eq": np.equal,
    "ne": np.not_equal,
    "and": np.bitwise_and,
    "or": np.bitwise_or,
    "select_n": lambda which, *cases: np.choose(which.astype(int), cases),
} | dict.fromkeys((*kinds.RETYPINGS, "convert_element_type", "copy"), lambda x: x)


def is_countable(dtype: Any) -> bool:
    """Return whether a dtype is that of counters or predicates; keys are unsigned."""
    return jnp.issubdtype(dtype, jnp.signedinteger) or dtype == jnp.bool_


class Counters:
    """The known values of one step (see :class:`.graph.Value`), computed on demand."""

    def __init__(self, arrays: Mapping[Any, jax.Array]):
        """Take the array of each input."""
        self._arrays, self._known = arrays, {}

    def __getitem__(self, x: Any) -> np.ndarray:
        if x.constant is not None:
            return x.constant
        if x not in self._known:
            self._known[x] = np.asarray(self._compute(x)).astype(x.dtype)
        return self._known[x]

    def _compute(self, x: Any) -> Any:
        if x.op is None:
            array = self._arrays[x]
            return array.addressable_data(0) if isinstance(array, jax.Array) else array
        inputs = [self[y] for y in x.op.inputs]
        if x.op.name in _IN_NUMPY:
            return _IN_NUMPY[x.op.name](*inputs)
        return _in_jax(x.op, *(y.tobytes() for y in inputs))[x.op.outputs.index(x)]


@functools.lru_cache(maxsize=2**14)
def _in_jax(op: Any, *inputs: bytes) -> list[np.ndarray]:
    pairs = zip(inputs, op.inputs, strict=True)
    arrays = [np.frombuffer(data, x.dtype).reshape(x.shape) for data, x in pairs]
    with jax.set_mesh(None):
        return list(map(np.asarray, op.run(*arrays)))
