"""Show the objects of a call from Python without the modules that hold them."""

import re
from typing import Any

_PROBLEM = re.compile(r"__objects__:LossProblem(?:_(\d+))?\b")
_LAMBDA = re.compile(r"((?:learning )?rate:? )?__objects__:lambda(?:_(\d+))?\b")
_MODULE = re.compile(r"\b__(?:objects|main)__:(?=\w)")


def spoken(text: str) -> str:
    """Return a text for readers. Objects without a name are counted as they were given.

    >>> spoken("fedavg, __objects__:LossProblem_2, rate __objects__:lambda")
    'fedavg, problem 2, schedule 1'
    >>> spoken("__main__:ridge")
    'ridge'
    """
    text = _PROBLEM.sub(lambda x: f"problem {x[1] or 1}", text)
    text = _LAMBDA.sub(
        lambda x: f"{'schedule' if x[1] else 'function'} {x[2] or 1}", text
    )
    return _MODULE.sub("", text)


def in_column(header: object, value: Any) -> Any:
    """Return a cell for readers; a function in a column of rates is a schedule."""
    if not isinstance(value, str):
        return value
    is_rate = str(header).replace(" ", "_").endswith("learning_rate")
    return spoken(f"rate {value}").removeprefix("rate ") if is_rate else spoken(value)
