"""Choose colors that the eye tells apart. All are written as ``#rrggbb``.

Distances are those of Ottosson's space Oklab, in which black and white are 1 apart.
"""

import functools
import itertools
from collections.abc import Collection, Iterable

import numpy as np

BLACK = "#000000"
USUAL = "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#8c8c00"
"""Okabe and Ito's colors, as in the style sheet: distinct with any color vision."""
APART = 0.11
"""The least distance of two lines. The closest usual colors are just above it."""

_RGB_TO_CONES = np.array(
    [
        [0.4122214708, 0.5363325363, 0.0514459929],
        [0.2119034982, 0.6806995451, 0.1073969566],
        [0.0883024619, 0.2817188376, 0.6299787005],
    ]
)
_CONES_TO_OKLAB = np.array(
    [
        [0.2104542553, 0.7936177850, -0.0040720468],
        [1.9779984951, -2.4285922050, 0.4505937099],
        [0.0259040371, 0.7827717662, -0.8086757660],
    ]
)
_LIGHTNESS = 0.36, 0.82  # of a thin line that is visible on white, and is not black
_MAX_CHROMA = 0.24  # stronger colors glare
_LEAST_FROM_BLACK = 0.5  # lightness plus chroma; a dark gray line looks black
_SHADES_APART = 0.18  # thin lines of one hue need more
_SAME_HUE = np.array([0.2, 1, 1])  # weights under which lightness hardly counts


def is_apart(color: str, others: Collection[str]) -> bool:
    """Return whether a line in this color differs clearly from all the others.

    >>> is_apart("#0072b2", ["#56b4e9"]), is_apart("#0072b2", ["#1f77b4"])
    (True, False)
    """
    return bool(_distances(oklab([color]), others)[0] >= APART)


def farthest(used: Collection[str]) -> str:
    """Return the color that differs most from the nearest of the used ones."""
    colors, points = _choices()
    return colors[_distances(points, used).argmax()]


def next_to(used: Collection[str]) -> str:
    """Return the first usual color that is apart, or else the :func:`farthest`."""
    return next((x for x in USUAL if is_apart(x, used)), None) or farthest(used)


def shade_of(color: str, used: Collection[str]) -> str:
    """Return the color with the most similar hue among those that are far apart."""
    colors, points = _choices()
    (free,) = np.nonzero(_distances(points, used) >= _SHADES_APART)
    if not len(free):
        return farthest(used)
    changes = (points[free] - oklab([color])) * _SAME_HUE
    return colors[free[np.linalg.norm(changes, axis=1).argmin()]]


def of_position(index: int) -> str:
    """Return the color of a figure's line by its position; the first is black."""
    used = [BLACK]
    for _ in range(index):
        used.append(next_to(used))
    return used[-1]


def channels(color: str) -> bytes:
    """Return red, green and blue, from 0 to 255."""
    return bytes.fromhex(color[1:])


def oklab(colors: Iterable[str]) -> np.ndarray:
    """Return the lightness and the two coordinates of the hue: [colors, 3].

    >>> oklab(["#ff0000"]).round(3).tolist()
    [[0.628, 0.225, 0.126]]
    """
    rgb = np.reshape([[*channels(color)] for color in colors], (-1, 3)) / 255
    linear = np.where(rgb > 0.04045, ((rgb + 0.055) / 1.055) ** 2.4, rgb / 12.92)
    return np.cbrt(linear @ _RGB_TO_CONES.T) @ _CONES_TO_OKLAB.T


def _distances(points: np.ndarray, others: Collection[str]) -> np.ndarray:
    """Return how far each of the points [k, 3] is from the nearest other color."""
    each = np.linalg.norm(points[:, None] - oklab(others)[None], axis=-1)
    return each.min(axis=1, initial=1.0)


@functools.cache
def _choices() -> tuple[list[str], np.ndarray]:
    """Return the colors that suit a line, and their points."""
    grid = itertools.product(range(0, 256, 17), repeat=3)
    colors = ["#" + bytes(rgb).hex() for rgb in grid]
    points = oklab(colors)
    lightness, a, b = points.T
    suits = (_LIGHTNESS[0] <= lightness) & (lightness <= _LIGHTNESS[1])
    chroma = np.hypot(a, b)
    suits &= (chroma <= _MAX_CHROMA) & (lightness + chroma >= _LEAST_FROM_BLACK)
    return [*itertools.compress(colors, suits)], points[suits]
