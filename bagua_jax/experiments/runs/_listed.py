"""The finished runs that a config names."""

import dataclasses

from bagua_jax.experiments._config import Run
from bagua_jax.experiments.runs import finished
from bagua_jax.experiments.runs.finished import Finished


class Listed(Finished):
    """A run that a config names. It is current, and tables keep the order of such runs.

    Users get a plain :class:`.Finished` back.
    """

    __slots__ = ()


def read(run: Run) -> Finished:
    """Read the result in a run's folder with the run's label, which may be newer.

    Raises:
        RunError: if it has not finished, or is damaged.
    """
    found = finished.read(run.folder)
    if run._asked:  # it keeps an earlier default, which its readers must know
        vars(found.run)["_asked"] = run._asked
    if found.run.label == run.label:
        return found
    renamed = found.run.stored_in(run.folder, found.run.key)
    vars(renamed)["algorithm"] = dataclasses.replace(renamed.algorithm, label=run.label)
    return found._replace(summary=found.summary | {"label": run.label}, run=renamed)
