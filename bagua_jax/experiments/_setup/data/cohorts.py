"""The cohort of each round: the clients that take part."""

import functools
import math

import numpy as np

from bagua_jax.experiments._config import Conditions, Run
from bagua_jax.experiments._config.participation import read
from bagua_jax.experiments.tasks.data import generator

_MAX_MASKED = 4_096  # populations that `virtual.sampled` draws; it sorts all clients


def of_round(run: Conditions, number: int, skipped: int = 0) -> np.ndarray:
    """Return the clients of a round: [m] int32, increasing.

    ``skipped`` are the rounds of earlier runs. A clock starts anew after them.
    """
    if isinstance(run, Run) and run._timeline and run._timeline.who is not None:
        return run._timeline.who[number]
    return invited(run, skipped + number)


def invited(run: Conditions, number: int) -> np.ndarray:
    """Return the clients that ``participation`` draws for a round."""
    taking, is_cyclic = read(run.participation, run.workers)
    return _draw(run.workers, taking, is_cyclic, run.seed, number)


@functools.lru_cache(maxsize=4096)  # runs of a sweep share them
def _draw(n: int, taking: int, is_cyclic: bool, seed: int, number: int) -> np.ndarray:
    rng = generator(seed, "workers", number)
    if is_cyclic or taking == n:
        who = (number * taking + np.arange(taking)) % n
    elif n > _MAX_MASKED:
        who = rng.choice(n, taking, replace=False)
    else:
        from bagua_jax import virtual  # other runs start sooner without it

        who = np.flatnonzero(virtual.sampled(rng, n, 1, taking))
    return np.sort(who).astype(np.int32)


def catching_up(run: Conditions, message: float, model: float) -> float:
    """Return the expected bytes that bring a returning client up to date.

    It gets the server's ``message`` of every round since its last one, or the ``model``
    if that is smaller; but never less than one message.

    Example:
        >>> run = Conditions("e", "digits", workers=20, participation="cyclic(2)")
        >>> catching_up(run, 8, 256), catching_up(run, 80, 256)
        (80.0, 256.0)
    """
    taking, is_cyclic = read(run.participation, run.workers)
    if isinstance(run, Run) and run._has_late_clients:
        return max(message, model)  # jobs begin at any time, each with the model
    if not 0 < message < model or taking == run.workers:
        return message
    if is_cyclic:  # the gap is one of the two whole numbers around its mean
        gap, longer = divmod(run.workers / taking, 1)
        costs = [min(g * message, model) for g in (gap, gap + 1)]
        return (1 - longer) * costs[0] + longer * costs[1]
    p, most = taking / run.workers, math.floor(model / message)  # a geometric gap
    beyond = (1 - p) ** most
    return message * (1 - beyond) / p + (model - most * message) * beyond
