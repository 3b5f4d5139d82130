"""The costs of a summary that were not counted in the program.

A summary has these keys only if it has such costs:

- ``cost_origins``: "recorded" or "expected", by the name of a cost: ``uplink``,
  ``downlink``, ``bytes`` (between devices), ``rounds``, ``epochs`` or ``simulated``,
  the time of a clock.
- ``recorded_links``: by the name of a link, the bytes of each step as :func:`packed`
  writes them. Only their proportions are used; ``LINK_bytes_per_worker`` is the mean.
- ``clock_links``: the same, for a downlink that also serves the unused jobs of a clock.
"""

import base64
import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np

KEY = "cost_origins"
STEPS = "recorded_links"
OF_CLOCK = "clock_links"
SIMULATED = "simulated"

RECORDED = "recorded"  # by the method, with ``client.record``
EXPECTED = "expected"  # from the stated shares of branches


def packed(sizes: np.ndarray) -> str:
    """Write the costs of many steps as a short text."""
    return base64.b64encode(zlib.compress(sizes.astype("<f8").tobytes())).decode()


def unpacked(text: str) -> np.ndarray:
    """Undo :func:`packed`."""
    return np.frombuffer(zlib.decompress(base64.b64decode(text)), "<f8")


def by_step(summary: Mapping[str, Any]) -> dict[str, str]:
    """Return the packed bytes of the links that a summary has for each step."""
    return summary.get(OF_CLOCK, {}) | summary.get(STEPS, {})


def recorded_totals(summary: Mapping[str, Any], link: str) -> np.ndarray | None:
    """Add up a link's bytes over 0, 1, 2, ... steps; ``None`` if it is not recorded.

    >>> steps = {"uplink": packed(np.array([8, 0, 4]))}
    >>> recorded_totals({STEPS: steps, "uplink_bytes_per_worker": 4}, "uplink").tolist()
    [0.0, 8.0, 8.0, 12.0]
    """
    text = by_step(summary).get(link)
    if text is None:
        return None
    sizes = unpacked(text)
    factor = summary[f"{link}_bytes_per_worker"] / (sizes.mean() or 1)
    return factor * np.r_[0, sizes.cumsum()]
