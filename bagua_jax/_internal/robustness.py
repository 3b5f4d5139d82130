"""Whether an aggregator gives the protection that it was chosen for."""

from collections.abc import Callable

_MANY_WORKERS = 10**9


def tolerates_nobody(breakdown: Callable[[int], int], workers: int) -> bool:
    """Return whether an aggregator tolerates faulty workers only among more of them.

    One that never claims any, such as ``trimmed_mean(0)``, is what its user wants.

    >>> tolerates_nobody(lambda n: n // 10, 5), tolerates_nobody(lambda n: 0, 5)
    (True, False)
    """
    return not breakdown(workers) and breakdown(_MANY_WORKERS) > 0
