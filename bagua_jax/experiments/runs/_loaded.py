"""The list that ``experiments.load`` returns."""

from typing import Any


class Loaded(list):
    """All runs of a folder. Unlike the runs of any other list, nobody chose them."""

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        """Pickle a plain list, which every version can read."""
        return list, ([*self],)
