"""Check arrays of images and labels, and give them one layout and type."""

import contextlib
from collections.abc import Iterator
from typing import Literal, NamedTuple

import numpy as np

from bagua_jax._internal.system.memory import memory_bytes

_MAX_BYTES = 16 * 2**30  # of a file, unpacked
_RESERVE_BYTES = 2**29  # for Python and JAX
_BLOCK = 2**20  # pixels that are converted at once
_MAX_CLASSES = 100_000

Channels = Literal["first", "last"] | None


class Images(NamedTuple):
    """Images ``x`` [N, H, W, C] uint8, and their classes ``y`` [N] int32."""

    x: np.ndarray
    y: np.ndarray


@contextlib.contextmanager
def room_for(size: int) -> Iterator[None]:
    """Refuse to hold so many bytes if they exceed the limit, or do not fit.

    Raises:
        ValueError: above the limit.
        MemoryError: with the size.
    """
    if size > _MAX_BYTES:
        raise ValueError(
            f"it has {size / 2**30:,.1f} GiB, and the limit is {_MAX_BYTES >> 30} GiB"
        )
    _require_memory(size)
    try:
        yield
    except MemoryError:
        raise MemoryError(
            f"it needs {size / 2**30:.3g} GiB of memory, more than this process may use"
        ) from None


def _require_memory(size: int) -> None:
    """Refuse before allocating, because Linux would grant it and kill the process."""
    if size + _RESERVE_BYTES > (memory := memory_bytes()):
        raise MemoryError(
            f"it needs {size / 2**30:.3g} GiB of memory next to the program, and this "
            f"machine has {memory / 2**30:.3g} GiB"
        )


def as_images(x: np.ndarray, y: np.ndarray, channels: Channels = None) -> Images:
    """Convert the usual layouts and types without loss, or raise ``ValueError``."""
    if x.ndim not in (3, 4) or not x.size:
        raise ValueError(f"images must be [N, H, W] or [N, H, W, C], got {x.shape}")
    if x.ndim == 3:
        x = x[..., None]
    elif (channels or _place_of_channels(x.shape[1:])) == "first":
        x = np.moveaxis(x, 1, -1)
    return Images(_as_pixels(x), _as_labels(y, len(x)))


def _place_of_channels(shape: tuple[int, ...]) -> Channels:
    """Find the channels of a grey or colour image, or the odd axis of a square one."""
    first, middle, last = shape
    if last in (1, 3) or first == middle != last:
        return "last"
    if first in (1, 3) or first != middle == last:
        return "first"
    if not last <= 4 < first:
        raise ValueError(
            f"images of the shape {shape} may have their channels first or last. Add "
            "channels=first or channels=last to the task"
        )
    return "last"


def _as_pixels(x: np.ndarray) -> np.ndarray:
    if x.dtype == np.uint8 and x.flags.c_contiguous:
        return x
    _require_memory(x.nbytes + x.size)
    if x.dtype == np.uint8:
        return np.ascontiguousarray(x)
    factor = np.float32(255 if x.max() <= 1 else 1)
    pixels = np.empty(x.shape, np.uint8)
    step = max(1, _BLOCK // x[0].size)
    for start in range(0, len(x), step):
        block = x[start : start + step] * factor
        is_in_range = 0 <= block.min() <= block.max() <= 255
        if not is_in_range or np.abs(block - block.round()).max() > 0.1:
            raise ValueError(
                "pixels must be whole numbers from 0 to 255, or those divided by 255; "
                f"got {x.dtype} from {x.min():g} to {x.max():g}. For other values use "
                "tasks.from_model"
            )
        pixels[start : start + step] = block.round()
    return pixels


def _as_labels(y: np.ndarray, count: int) -> np.ndarray:
    if y.dtype.kind not in "biuf":
        raise ValueError(f"labels must be numbers, got {y.dtype}")
    if y.ndim == 2 and y.shape[1] == 1:
        y = y[:, 0]
    elif y.ndim == 2 and ((y != 0).sum(1) == 1).all():
        y = y.argmax(1)
    if y.shape != (count,):
        raise ValueError(
            f"{count:,} images have labels of the shape {y.shape}, and each needs one "
            "class. For several labels use tasks.from_model"
        )
    if not 0 <= float(y.min()) <= float(y.max()) < _MAX_CLASSES or (y % 1).any():
        raise ValueError(
            f"labels must be whole numbers from 0 to {_MAX_CLASSES - 1:,}, got "
            f"{y.min():g} to {y.max():g}"
        )
    return y.astype(np.int32)
