"""Write a number with no more digits than are known.

An error has two digits, and its number ends at the second of them, or earlier.
"""

import decimal
import math

_MOST_DECIMALS = 6  # smaller errors get a power of ten
_ROUNDING = 1e-7  # a smaller relative error is that of float32


def written(mean: float, error: float = math.nan) -> str:
    """Format a mean to the second digit of its error, or else with four digits.

    >>> written(97.1234, 0.21), written(12345.6, 123.0), written(0.5)
    ('97.12 ± 0.21', '12,350 ± 120', '0.5')
    """
    if not is_known(mean, error):
        return f"{mean:,.0f}" if 1000 <= abs(mean) < 1e15 else f"{mean:.4g}"
    return f"{up_to(mean, error)} ± {of_error(error)}"


def is_known(mean: float, error: float) -> bool:
    """Return whether a mean has an error that is worth writing."""
    return math.isfinite(error) and error > _ROUNDING * abs(mean)


def of_error(error: float) -> str:
    """Format an error above 0 with two digits.

    >>> of_error(0.0996), of_error(4), of_error(1234), of_error(6.04e-14)
    ('0.10', '4.0', '1,200', '6.0e-14')
    """
    return up_to(error, error) if _decimals(error) <= _MOST_DECIMALS else f"{error:.1e}"


def up_to(number: float, error: float, sign: str = "") -> str:
    """Format a number to the second digit of an error; ``sign`` may be "+"."""
    decimals = _decimals(error)
    number = rounded(number, error)
    if decimals > _MOST_DECIMALS:
        return f"{number:{sign}.3g}"
    return f"{number:{sign},.{max(0, decimals)}f}"


def rounded(number: float, error: float) -> float:
    """Round a number to the second digit of an error above 0."""
    return round(float(number), _decimals(error)) + 0.0  # without the sign of -0


def three(number: float) -> float:
    """Round a number to three digits."""
    return float(f"{number:.3g}")


def outward(low: float, high: float, error: float = math.nan) -> tuple[float, float]:
    """Round the ends of a range away from each other.

    They keep three digits, or fewer if an error supports only those.

    >>> outward(1001, 1501), outward(1001, 1501, 1200)
    ((1000.0, 1510.0), (1000.0, 1600.0))
    """

    def end(number: float, direction: str) -> float:
        if not math.isfinite(number):
            return number
        exact = decimal.Decimal(f"{number:.10g}")
        place = exact.adjusted() - 2
        if is_known(number, error):
            place = max(place, -_decimals(error))
        return float(exact.quantize(decimal.Decimal(1).scaleb(place), direction))

    return end(low, decimal.ROUND_FLOOR), end(high, decimal.ROUND_CEILING)


def _decimals(error: float) -> int:
    """Return the place of an error's second digit; it is -1 for the tens."""
    return 1 - int(f"{error:.1e}".partition("e")[2])
