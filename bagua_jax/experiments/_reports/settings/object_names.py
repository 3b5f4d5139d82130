"""Show the objects of a call from Python without the modules that hold them."""

import re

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
