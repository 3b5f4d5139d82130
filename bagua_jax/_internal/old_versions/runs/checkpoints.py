"""Convert the arrays of a run's checkpoint, by the version that wrote it.

Version 0.7 changed layouts and units under the format number of 0.6, so in format 4 the
version decides. ``saving.from_arrays`` then converts the states of algorithms.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bagua_jax._internal.old_versions.runs import files

Arrays = dict[str, np.ndarray]


def _stamp(checkpoint: Path) -> tuple[int, str]:
    """Return the format and the version; formats 1 and 2 have no stamp."""
    stamp = files.document(checkpoint / "seal.json").get("seal", {})
    return stamp.get("format", 2), stamp.get("version", "")


def _is_before_0_7(checkpoint: Path) -> bool:
    number, version = _stamp(checkpoint)
    return number <= 4 and not version.startswith("0.7.")


# --- units ---


def to_todays_units(
    checkpoint: Path,
    algorithm: Mapping[str, Any],
    learning_rate: Callable[[], Any],
    count: int,
) -> Callable[[Arrays], Arrays] | None:
    """Return ``arrays -> arrays`` if a checkpoint has other units, or else ``None``.

    With a schedule, SCAFFOLD's controls of 0.6 include the rate of the last round.

    Args:
        checkpoint: its folder.
        algorithm: the name and the arguments of the run's algorithm.
        learning_rate: builds the run's rate, a number or a schedule.
        count: the steps that the schedule had taken.
    """
    if algorithm["name"] != "scaffold" or not _is_before_0_7(checkpoint):
        return None
    if not callable(schedule := learning_rate()):
        return None
    steps = algorithm["local_steps"]
    end = count - (count - algorithm.get("warmup_steps", 0)) % steps
    rates = [schedule(np.int32(max(t, 0))) for t in range(end - steps, end)]
    rate = float(np.mean(np.array(rates)))
    factor = 1 / rate if rate else 0.0
    control = re.compile(r"\[1\]\.(mean_)?control\b")
    return lambda arrays: {
        path: np.asarray(x * factor) if control.search(path) else x
        for path, x in arrays.items()
    }


# --- the layout of workers ---


def in_layout_of(
    like: Mapping[str, Any], arrays: Mapping[str, Any], checkpoint: Path
) -> Arrays:
    """Give the arrays of a run without a server the rows that today's state has.

    Args:
        like: today's arrays, by path.
        arrays: the stored ones.
        checkpoint: their folder.
    """
    number, _ = _stamp(checkpoint)
    identity = files.document(checkpoint / "seal.json").get("identity", {})
    if number in (5, 6) and "participation" in identity:
        arrays = _without_server(like, arrays)
    arrays = _with_statistics_of(like, arrays)
    # On devices, 0.14 stored a counter once if it was in a branch on the gradient.
    return dict(arrays) | {
        path: np.repeat(x, len(like[path]))
        for path, x in arrays.items()
        if path.startswith(".opt_state") and path in like
        if not x.ndim and np.ndim(like[path]) == 1
    }


def _with_statistics_of(like: Mapping[str, Any], arrays: Mapping[str, Any]) -> Arrays:
    """Before 0.19 an outer model had no model state, so it gets the workers' own."""
    kept = ".at_exchange"
    others = {k: x for k, x in arrays.items() if k in like or not k.startswith(kept)}
    return {
        path: arrays[current]
        for path in like
        if path.startswith(kept)
        if (current := path.replace(kept, ".task.model", 1)) in arrays
    } | others


def _without_server(like: Mapping[str, Any], arrays: Mapping[str, Any]) -> Arrays:
    """Versions 0.9 to 0.16 continued 0.7's ``participation: 1.0`` with a server."""

    def with_rows(x: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
        if x.shape[1:] == shape:  # a counter for each client
            return x[0]
        return x.repeat(shape[0], 0) if shape and x.shape == (1, *shape[1:]) else x

    return {
        path: with_rows(x, np.shape(like[path])) if path in like else x
        for path, x in arrays.items()
        if not path.startswith(".server")
    }


# --- the layout of a server's clients ---


class Leaf(NamedTuple):
    """A leaf of today's state that has a row for each client of a round.

    Attributes:
        path: its path.
        role: the name of its role, such as ``CLIENT`` or ``AVERAGED``.
        ndim: the dimensions of one stored row.
        is_param: whether it is a parameter.
    """

    path: str
    role: str
    ndim: int
    is_param: bool


def has_rows_for_all(checkpoint: Path, *, needs_server: bool) -> bool:
    """Return whether every leaf has a row for each client, or none.

    Version 0.6 wrote sampled runs so, and 0.7 those in which all clients take part.
    """
    number, _ = _stamp(checkpoint)
    return _is_before_0_7(checkpoint) or (number <= 4 and not needs_server)


def of_cohort(
    arrays: Arrays,
    leaves: Iterable[Leaf],
    cohorts: Iterable[np.ndarray],
    *,
    clients: int,
    is_inside_a_round: bool,
    is_hosted: bool,
    average: Callable[[np.ndarray], Any],
) -> tuple[Arrays, np.ndarray, Callable[[str], np.ndarray]]:
    """Convert a checkpoint for which :func:`has_rows_for_all` holds.

    Args:
        arrays: those of the checkpoint.
        leaves: today's leaves.
        cohorts: the clients of each step so far.
        clients: the number of all clients.
        is_inside_a_round: whether the last step has left a round unfinished.
        is_hosted: whether the clients' own rows are kept on the host.
        average: the server's mean of rows.

    Returns:
        The arrays in today's layout; the clients that have taken a step; and a function
        that returns their rows of a leaf, by its path.
    """
    taken = np.zeros(clients, np.int32)  # steps of each client
    steps = 0
    who = np.zeros(0, int)
    for who in cohorts:
        taken[who] += 1
        steps += 1
    absent = np.setdiff1d(np.arange(clients), who)
    known = {leaf.path: leaf for leaf in leaves if leaf.path in arrays}

    def all_rows(path: str) -> np.ndarray:
        if path not in known:  # it has no elements
            return np.zeros((clients, 1))
        x = arrays[path]
        if x.ndim > known[path].ndim:
            return x
        if x.dtype.kind == "i" and not x.ndim:  # Adam's counter was shared
            return x - steps + taken
        return x[None].repeat(clients, 0)

    new = dict(arrays)
    for path, role, _, is_param in known.values():
        x = all_rows(path)
        if role == "CLIENT":
            new[path] = x[who] if is_hosted else x
        else:
            new[path] = x[: len(who)] if role == "PARTS" else x[who]
        if role == "AVERAGED" or is_param:
            model = np.asarray(average(x[who]))
            if is_param and is_inside_a_round:  # an absent client has the server's
                server = path.replace(".params", ".server[0]", 1)
                new[server] = x[absent[0]] if len(absent) else model
            elif is_inside_a_round:
                new[path.replace(".task.model", ".server[1]", 1)] = model
            elif role == "AVERAGED":
                new[path] = model[None]
    return new, np.flatnonzero(taken), lambda path: all_rows(path)[taken > 0]
