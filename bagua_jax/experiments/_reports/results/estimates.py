"""A cost or a gain, with the range that the records allow for it.

A run reaches its target between two evaluations, so its cost is between theirs. These
are the rules of all tables, figures and pages:

- One number is shown only if it is within a tenth of the whole range.
- A gain whose range includes 1 is shown as that range.
- Costs whose ranges overlap are not ranked.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from bagua_jax.experiments._reports.quality import digits

_TENTH = 0.1 + 1e-9
_LEAST_ERROR = 0.25  # of a range's width; a smaller one only tells where it begins
_ROUNDING = 1e-9  # of sums of costs


class Estimate(NamedTuple):
    """A mean over seeds.

    Attributes:
        mean: of a cost, that up to the first evaluation at the target.
        error: of that mean; NaN for one seed.
        low: the least mean that the records allow.
        high: the largest one.
        is_gain: whether it is a ratio of two costs.
    """

    mean: float
    error: float
    low: float
    high: float
    is_gain: bool = False

    @classmethod
    def of(cls, point: Mapping[Any, Any], is_gain: bool = False) -> "Estimate":
        """Read a row of ``Pipeline.points``."""
        return cls(point["mean"], point["error"], point["low"], point["high"], is_gain)

    @classmethod
    def of_gain(cls, point: Mapping[Any, Any]) -> "Estimate":
        """Read the gain in a row of ``baselines.joined``."""
        keys = "gain", "gain_error", "gain_low", "gain_high"
        mean, error, low, high = (point[key] for key in keys)
        return cls(mean, error, low, high, is_gain=True)

    @property
    def is_range(self) -> bool:
        """Whether it is shown as its range, and not as its mean."""
        is_far = self.mean > (1 + _TENTH) * self.low
        is_far |= self.mean < (1 - _TENTH) * self.high
        return is_far or (self.is_gain and self.overlaps(Estimate(1, 0, 1, 1)))

    @property
    def shown_error(self) -> float:
        """The error; NaN if the evaluations are too far apart to show it."""
        is_seen = self.error >= _LEAST_ERROR * (self.high - self.low)
        is_seen = is_seen and digits.is_known(self.mean, self.error)
        return self.error if is_seen else math.nan

    def overlaps(self, other: "Estimate") -> bool:
        """Return whether each of the two may be smaller than the other."""
        factor = 1 - _ROUNDING
        return self.low < factor * other.high and other.low < factor * self.high

    def over(self, cost: "Estimate") -> "Estimate":
        """Return the gain of a cost above 0 over this one, without an error."""
        high = self.high / cost.low if cost.low else math.inf
        gain = self.mean / cost.mean
        return Estimate(gain, math.nan, self.low / cost.high, high, is_gain=True)

    def without_error(self) -> "Estimate":
        """Return the same for a narrow column."""
        return self._replace(error=math.nan)

    def text(self, unit: str = "") -> str:
        """Format it; a ``unit`` such as "B" gets a prefix.

        >>> Estimate(150, 0, 101, 150).text(), Estimate(2620, 42.4, 2601, 2620).text()
        ('101 to 150', '2,620 ± 42')
        >>> Estimate(3e6, 1.24e6, 9e5, 3e6).text("bit")
        '0.9 to 3 Mbit ± 1.2 Mbit'
        >>> Estimate(150, 0, 101, 150).over(Estimate(50, 0, 0, 50)).text()
        '2.02x or more'
        """
        if math.isnan(self.mean):
            return "-"
        error = self.shown_error
        has_error = not math.isnan(error)
        is_exact = self.low == self.high
        if not (unit or self.is_gain or self.is_range) and (has_error or is_exact):
            return digits.written(self.mean, error)
        if self.is_range:
            ends = digits.outward(self.low, self.high, error)
        else:
            mean = digits.rounded(self.mean, error) if has_error else self.mean
            ends = (digits.three(mean),)
        ends = [end for end in ends if end < math.inf]
        size, suffix = _prefixed(ends[-1], unit)
        text = " to ".join(digits.written(end / size) for end in ends) + suffix
        text += "x" * self.is_gain + " or more" * math.isinf(self.high)
        if has_error:
            size, suffix = _prefixed(digits.rounded(error, error), unit)
            text += f" ± {digits.of_error(error / size)}{suffix}"
        return text


def _prefixed(number: float, unit: str) -> tuple[float, str]:
    """Return the size and the name of the multiple of a unit that suits a number."""
    if not unit:
        return 1, ""
    thousands = sum(number >= 1000**k for k in range(1, 5))
    return 1000**thousands, f" {('', 'k', 'M', 'G', 'T')[thousands]}{unit}"
