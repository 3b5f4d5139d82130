"""Averages of compressed vectors, in float64 from the equations.

Compressors are functions of ``[..., d]`` that treat rows separately.
"""

import numpy as np


def topk(ratio):
    """Keep the ceil(ratio d) entries of largest magnitude of each row."""

    def compress(x):
        k = int(np.ceil(ratio * x.shape[-1]))
        order = np.argsort(-np.abs(x), axis=-1, kind="stable")[..., :k]
        kept = np.zeros_like(x)
        np.put_along_axis(kept, order, np.take_along_axis(x, order, -1), -1)
        return kept

    return compress


def signs(x):
    return np.where(x >= 0, 1.0, -1.0)


def sign_l1(x):
    return np.abs(x).mean(-1, keepdims=True) * signs(x)


def sign_l2(x):
    return np.sqrt((x**2).mean(-1, keepdims=True)) * signs(x)


def gathered(compress, x, worker, owner):
    """Average by all-gather; return the mean, worker errors and owner errors."""
    sent = compress(x + worker)
    return sent.mean(0), x + worker - sent, owner


def scatter_reduced(compress, x, worker, owner):
    """ScatterReduce with error feedback at workers and owners, and zero padding."""
    n, size = x.shape
    length = -(-size // n)
    corrected = np.zeros((n, n * length))
    corrected[:, :size] = x + worker
    sent = compress(corrected.reshape(n, n, length)).reshape(n, -1)
    owned = sent.mean(0)
    owned[size:] = 0
    owned[:size] += owner.sum(0)
    mean = compress(owned.reshape(n, length)).reshape(-1)
    part = np.repeat(np.arange(n), length) == np.arange(n)[:, None]
    unsent = (corrected - sent)[:, :size], (part * (owned - mean))[:, :size]
    return mean[:size], *unsent


def ring_reduced(compress, x, worker, owner):
    """A ring all-reduce that compresses at every hop; the last part is zero-padded."""
    n, size = x.shape
    length = -(-size // n)
    corrected = np.zeros((n, n * length))
    corrected[:, :size] = x + worker
    mean, unsent = np.zeros(n * length), np.zeros((n, n * length))
    for k in range(n):
        part = slice(k * length, (k + 1) * length)
        share = np.zeros(length)
        for i in [*range(k + 1, n), *range(k + 1)]:  # the owner last
            v = share + corrected[i, part] / n
            v[max(size - k * length, 0) :] = 0
            share = compress(v)
            unsent[i, part] = n * (v - share)
        mean[part] = share
    return mean[:size], unsent[:, :size], owner


def exchanged(compress, x, state, buckets):
    """Average with error feedback; return the mean [d] and the new errors.

    The errors are "d" for the workers and "e" for the owners.
    """
    mean, d, e = np.zeros(x.shape[1]), state["d"].copy(), state["e"].copy()
    for b in buckets:
        mean[b], d[:, b], e[:, b] = scatter_reduced(
            compress, x[:, b], state["d"][:, b], state["e"][:, b]
        )
    return mean, {"d": d, "e": e}


def sides(shapes, t):
    """Return the sign that a zero gets at each element on step t.

    The signs form a checkerboard, which is flipped if t has an odd number of 1 bits.
    """
    boards = [np.indices(shape).sum(0).ravel() for shape in shapes]
    return (-1.0) ** (np.concatenate(boards) + bin(t).count("1"))
