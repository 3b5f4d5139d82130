"""Switch between float32 and float64 without spoiling the user's NumPy arrays.

JAX keeps the converted form of a NumPy array while any trace holds it, and returns that
form in either precision. After a switch, a global array is then read rounded, or makes
a program fail. ``jax.clear_caches`` does not empty that cache, and JAX's conversion
cannot be put back. So the first switch replaces it for the whole process, by one that
has a cache for each precision. It also converts the byte orders that JAX refuses.
"""

import contextlib
import functools
import warnings
from collections.abc import Iterator

import jax
import numpy as np


@contextlib.contextmanager
def enable_x64(is_on: bool = True) -> Iterator[None]:
    """Set the precision as ``jax.enable_x64`` does."""
    if is_on != jax.enable_x64.value:
        _cache_by_precision()
    with jax.enable_x64(is_on):
        yield


def set_x64(is_on: bool) -> None:
    """Set the precision of all threads."""
    if is_on != jax.enable_x64.value:
        _cache_by_precision()
    jax.config.update("jax_enable_x64", is_on)


@contextlib.contextmanager
def without_float64() -> Iterator[None]:
    """Trace as JAX does by default, also code that asks for 64 bits."""
    with enable_x64(False), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Explicitly requested dtype")
        yield


@functools.cache
def _cache_by_precision() -> None:
    """Replace JAX's conversion; do nothing if its private names have changed."""
    try:
        from jax._src.dtypes import register_canonicalize_value_handler as register
        from jax._src.literals import TypedNdArray
        from jaxlib.weakref_lru_cache import weak_key_weak_value_cache
    except ImportError:
        return

    def convert(x: np.ndarray) -> np.ndarray:
        x = x if x.dtype.isnative else x.astype(x.dtype.newbyteorder("="))
        return TypedNdArray(np.asarray(x, jax.dtypes.canonicalize_dtype(x.dtype)))

    caches = {is_on: weak_key_weak_value_cache(convert) for is_on in (False, True)}
    register(np.ndarray, lambda x: caches[bool(jax.enable_x64.value)](x))
