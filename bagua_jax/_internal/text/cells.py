"""Tell what the cells of a table of samples are: gaps, numbers or categories."""

import itertools
import re
from collections.abc import Iterable

GAP = re.compile(  # after #, the errors of spreadsheets in any language
    r"|[-?.\u2013\u2014]+|n\.?a\.?|n/a|nan|none|null|(?-i:NaT)|<(na|nil|null)>|\(null\)"
    r"|\\n|\.[a-z]|#([a-z/0]+[!?]|[a-z]/[a-z]|nv)",
    re.IGNORECASE,
)
"""The marks of a missing value that spreadsheets, databases and languages write."""

NUMBER = re.compile(r"[-+]?[.,]?\d[\d.,'\u2019\s]*([eE][-+]?\d+)?")
"""A number without a unit, with any separators of decimals and of thousands."""

_CURRENCY = r"[A-Z]{0,2}[$\u00a2-\u00a5\u20a0-\u20bf]|USD|EUR|GBP|CHF|JPY|CNY|INR|Rs\.?"
_QUANTITY = re.compile(
    rf"[<>=~\u2248\u2264\u2265(\s+-]*({_CURRENCY})?\s*(?:{NUMBER.pattern})"
    r"(?!(st|nd|rd|th)\b)(?P<unit>[^\d\s-][^\d]{0,14}[23]?)?"
)
_CODE = re.compile(r"\d{1,2}([A-Za-z])")
_SAMPLED = 1_000
_FEW = 3  # two categories say as much as two numbers
_MANY = 20


def quantities(cells: Iterable[str]) -> list[str]:
    """Return the distinct numbers among texts, if these look like measurements.

    A number may have a unit or a currency. Each distinct text counts once, because one
    mark of a gap may fill most rows.

    >>> quantities(["20%", "35%", "", "7%"]), quantities(["n.d."] * 9 + ["1", "2", "4"])
    (['20%', '35%', '7%'], ['1', '2', '4'])
    >>> quantities(["1st", "2nd", "3rd"]), quantities(["1A", "1B", "2A", "Q1"])
    ([], [])
    """
    given = itertools.filterfalse(GAP.fullmatch, dict.fromkeys(cells))
    distinct = [*itertools.islice(given, _SAMPLED)]
    found = [*filter(_QUANTITY.fullmatch, distinct)]
    letters = {code[1] for code in map(_CODE.fullmatch, found) if code}
    if len(letters) > 1:  # such as seats, or the stages of a disease
        found = [cell for cell in found if not _CODE.fullmatch(cell)]
    are_most = len(found) >= _FEW and 2 * len(found) > len(distinct)
    return found if are_most or len(found) >= _MANY else []
