"""Read the duration of a worker's step, in a flag or in a config."""

import math
import re

from bagua_jax._internal.text.units import SECONDS_PER_UNIT
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.network import ShiftedExponential

_UNIT = "|".join(SECONDS_PER_UNIT)
_TIME = rf"\s*((?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?)\s*({_UNIT})?\s*"


def duration(text: str, flag: str) -> ShiftedExponential:
    """Parse the time of a worker's step, ``A`` or ``A+B``.

    A is a constant time, and B is the mean of an additional exponential time. Each is
    in seconds, unless it has a unit.

    Raises:
        ConfigError: if the text has another form; the message names the flag.

    Example:
        >>> duration("0.01+5ms", "--compute")
        ShiftedExponential(shift=0.01, scale=0.005)
        >>> duration("5 sec + 1min", "--compute")
        ShiftedExponential(shift=5.0, scale=60.0)
    """
    if match := re.fullmatch(rf"{_TIME}(?:\+{_TIME})?", text.lower()):
        shift = _in_seconds(match[1], match[2])
        scale = _in_seconds(match[3] or "0", match[4])
        if math.isfinite(shift + scale):
            return ShiftedExponential(shift, scale)
    raise ConfigError(
        f"{flag}: must be seconds A, or A+B to add an exponentially distributed "
        f"time with mean B, such as 0.01+0.005 or 50ms; got {quote(text)}."
    )


def _in_seconds(number: str, unit: str | None) -> float:
    """Convert a time, so that 9ms is the very number 0.009."""
    return float(f"{float(number) * SECONDS_PER_UNIT[unit]:.15g}" if unit else number)
