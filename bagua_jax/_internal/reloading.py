"""Recognize a function after IPython's ``%autoreload`` has patched it."""

import inspect


def is_same_function(a: object, b: object) -> bool:
    """Return whether two objects are one, or two versions of a reloaded function.

    An outdated function gets the very ``__dict__`` of its successor, whereas
    ``functools.wraps`` gives a wrapper a copy.
    """
    are_functions = inspect.isfunction(a) and inspect.isfunction(b)
    return a is b or (are_functions and vars(a) is vars(b))
