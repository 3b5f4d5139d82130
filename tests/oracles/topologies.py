"""Mixing matrices: W[i, j] is the weight that worker i puts on worker j's vector."""

import numpy as np


def ring(n, step=0):
    """Give weight 1/3 to the worker and to each neighbour; for n = 2 these coincide."""
    del step
    w = np.zeros((n, n))
    for i in range(n):
        for j in (i, i - 1, i + 1):
            w[i, j % n] += 1 / 3
    return w


def complete(n, step=0):
    """Give every worker the same weight."""
    del step
    return np.full((n, n), 1 / n)


def static_exponential(n, step=0):
    """Worker i sends to i + 2^k for every 2^k < n; all weights are equal."""
    del step
    offsets = [0]
    hop = 1
    while hop < n:
        offsets.append(hop)
        hop *= 2
    w = np.zeros((n, n))
    for i in range(n):
        for offset in offsets:
            w[(i + offset) % n, i] += 1 / len(offsets)
    return w


def one_peer_exponential(n, step=0):
    """At step s worker i sends to i + 2^(s mod ceil(log2 n)); both weights are 1/2."""
    hops = []
    while 2 ** len(hops) < n:
        hops.append(2 ** len(hops))
    w = np.zeros((n, n))
    for i in range(n):
        to = i + hops[step % len(hops)] if hops else i
        w[i, i] += 0.5
        w[to % n, i] += 0.5
    return w


def shift_one_peers(n, step):
    """Pair workers as BAGUA does: the lower half with a rotating upper half."""
    if n % 2:
        raise ValueError(f"shift_one pairs workers: n must be even, got {n}.")
    half = n // 2
    peers = []
    for r in range(n):
        if r < half:
            peers.append((step + r) % ((n + 1) // 2) + half)
        else:
            peers.append((r - half - step) % half)  # Python's % is never negative here
    return peers


def shift_one(n, step=0):
    """Average with this step's partner."""
    w = np.zeros((n, n))
    for r, peer in enumerate(shift_one_peers(n, step)):
        w[r, r] += 0.5
        w[r, peer] += 0.5
    return w


MATRICES = {
    "ring": ring,
    "complete": complete,
    "static_exponential": static_exponential,
    "one_peer_exponential": one_peer_exponential,
    "shift_one": shift_one,
}
