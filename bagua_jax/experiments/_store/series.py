"""The records of a run as curves.

A long run has a record for each step. A command passes over them once for each curve,
however many tables and figures show it.
"""

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from bagua_jax.experiments._digests import caches

Records = Sequence[dict[str, Any]]


def names(records: Records) -> list[str]:
    """Return the keys of all records, in the order in which they first occur."""
    keys = itertools.chain.from_iterable(records)
    return _once(records, "names", lambda: [*dict.fromkeys(keys)])


def evaluations(records: Records) -> Records:
    """Return the records that have a metric of the task."""
    metrics = {name for name in names(records) if name.startswith("eval/")}
    evaluated = itertools.filterfalse(metrics.isdisjoint, records)
    return _once(records, "evaluations", lambda: [*evaluated])


def curve(records: Records, name: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the steps at which a number has a value, and the values; read-only, [k].

    >>> records = [{"step": 0}, {"step": 1, "train/loss": 0.5}]
    >>> [x.tolist() for x in curve(records, "train/loss")]
    [[1], [0.5]]
    """

    def make() -> tuple[np.ndarray, np.ndarray]:
        among = evaluations(records) if name.startswith("eval/") else records
        having = [record for record in among if record.get(name) is not None]
        steps = np.array([record["step"] for record in having], None if having else int)
        values = np.array([record[name] for record in having], float)
        steps.setflags(write=False)
        values.setflags(write=False)
        return steps, values

    return _once(records, f"curve of {name}", make)


def _once[T](records: Records, what: str, make: Callable[[], T]) -> T:
    if not caches.is_in_a_command():
        return make()
    key = id(records), len(records), what
    known: dict[tuple[int, int, str], tuple[Records, Any]] = caches.command().curves
    if key not in known:
        known[key] = records, make()  # so no other list can get their id
    return known[key][1]
