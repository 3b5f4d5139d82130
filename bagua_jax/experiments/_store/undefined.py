"""Metrics without a value, such as a precision of 0/0. They are stored as ``None``."""

from collections.abc import Iterable, Mapping
from typing import Any

WORD = "undefined"


def text(value: float | None) -> str:
    """Format a metric with four digits."""
    return WORD if value is None else f"{value:.4g}"


def left_out(records: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return records without such metrics, as if they had not been evaluated."""
    return [
        {k: x for k, x in record.items() if x is not None or not k.startswith("eval/")}
        for record in records
    ]
