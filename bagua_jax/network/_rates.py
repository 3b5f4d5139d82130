"""Networks that are named by their bandwidth, such as ``100mbit`` or ``1gbit@5ms``."""

import math
import re
from pathlib import Path

from bagua_jax._internal.text import tabular
from bagua_jax.network.base import Link

TCP = 1448 / 1538  # payload in an Ethernet frame: MTU 1500, TCP with time stamps
LATENCY = 20e-6  # of Ethernet in a data center
FORMS = "a bandwidth such as 100mbit, or one with a latency such as 100mbit@5ms"

_AMOUNT = re.compile(r"\s*(\d*\.?\d+(?:e[-+]?\d+)?)\s*(\S+)\s*")


def link_of(name: object) -> Link | None:
    """Return the Ethernet link that a name states; ``None`` for other names.

    >>> link_of("100 Mbit/s").bandwidth, link_of("1gbit@5ms").latency, link_of("wan")
    (12500000.0, 0.005, None)
    """
    rate, at, delay = str(name).partition("@")
    rate = re.sub(r"(?i)bits?\s*$", "bit/s", rate)
    rate = re.sub(r"(?i)(gbe|gige)\s*$", "Gbit/s", rate)
    bandwidth = _amount(rate, tabular.RATE)
    latency = _amount(delay, tabular.TIME) if at else LATENCY
    if 0 < bandwidth < math.inf and latency < math.inf:
        return Link(latency, bandwidth, TCP)
    return None


def described(name: str) -> str:
    """Add the latency to a name that states only a bandwidth.

    >>> described("100mbit"), described("wan")
    ('100mbit (assumed latency 20 us)', 'wan')
    """
    if "@" in name or link_of(name) is None or Path(name).is_file():
        return name
    return f"{name} (assumed latency {1e6 * LATENCY:g} us)"


def _amount(text: str, kind: str) -> float:
    """Return seconds or bytes per second; NaN if the text is not of this kind."""
    parts = _AMOUNT.fullmatch(text)
    if parts and (unit := tabular.quantity(parts[2])) and unit.kind == kind:
        return float(parts[1]) * unit.scale
    return math.nan
