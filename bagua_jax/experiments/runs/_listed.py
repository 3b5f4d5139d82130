"""The type of the finished runs that a config names."""

from bagua_jax.experiments.runs.finished import Finished


class Listed(Finished):
    """A run that a config names. It is current, and tables keep the order of such runs.

    Users get a plain :class:`.Finished` back.
    """

    __slots__ = ()
