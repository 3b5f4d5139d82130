"""Who waits for whom, when the workers of a run communicate."""

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from bagua_jax import wire
from bagua_jax.experiments._costs.peer_traffic import Kind
from bagua_jax.wire.base import PAIRWISE


def ends(
    compute: np.ndarray,
    took: np.ndarray,
    kinds: Sequence[Kind],
    order: np.ndarray,
    coins: np.ndarray,
    gossips: bool = False,
) -> np.ndarray:
    """Return the time of the slowest worker after 0, 1, 2, ... steps.

    Args:
        compute: [steps, n] seconds of each worker's steps.
        took: [steps] seconds of communication.
        kinds: the kinds of steps.
        order: [steps] the kind of each.
        coins: [steps] uniform in [0, 1).
        gossips: whether messages between pairs go one hop, so that a worker waits
            only for its senders. Otherwise they may pass through all workers.
    """
    if (compute == compute[:, :1]).all():  # nobody waits for a slower worker
        return np.r_[0, compute[: len(order), 0].cumsum() + took.cumsum()]
    n = compute.shape[1]
    with_exchange = [_teams(x.sent.collectives, n, gossips) for x in kinds]
    without = [
        _teams((c for c in x.sent.collectives if c.weight >= 1), n, gossips)
        for x in kinds
    ]
    graphs = [_graphs(x.sent.collectives, n) if gossips else None for x in kinds]
    clocks, slowest = np.zeros(n), np.zeros(len(order))
    for step, k in enumerate(order):
        clocks += compute[step]
        slowest[step] = clocks.max()
        exchanges = coins[step] < kinds[k].chance
        if exchanges and (turns := graphs[k]):
            senders, receivers = next(turns)
            np.maximum.at(clocks, receivers, clocks[senders])
        for team in with_exchange[k] if exchanges else without[k]:
            clocks[team] = clocks[team].max()
    return np.r_[0, slowest + took.cumsum()]


def _graphs(collectives: Iterable[wire.Collective], n: int) -> Iterator[np.ndarray]:
    """Yield the senders and receivers of each exchange, [2, messages].

    Permutations whose shares add up to 1 take turns. The records of other changing
    graphs do not tell which run together, so all of their links count.
    """
    shares = {
        c.groups: c.weight for c in collectives if c.kind in PAIRWISE and c.messages
    }
    turns = [*shares]
    if not math.isclose(sum(shares.values()), 1):
        turns = [tuple(itertools.chain(*shares))]
    links = ([pair for pair in pairs if max(pair) < n] for pairs in turns)
    return itertools.cycle(np.array(x, int).reshape(-1, 2).T for x in links)


def _teams(
    collectives: Iterable[wire.Collective], n: int, gossips: bool
) -> list[np.ndarray]:
    """Return the sets of workers in which each waits for all others."""
    groups = {
        group
        for c in collectives
        if c.messages and not (gossips and c.kind in PAIRWISE)
        for group in ([range(n)] if c.kind in PAIRWISE else c.groups)
    }
    team_of = np.arange(n)
    for group in groups:
        joined = team_of[[worker for worker in group if worker < n]]
        team_of[np.isin(team_of, joined)] = joined.min(initial=n)
    teams = (np.flatnonzero(team_of == k) for k in np.unique(team_of))
    return [team for team in teams if len(team) > 1]
