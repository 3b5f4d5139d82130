"""The compressed mean of the BAGUA paper (C_LP_S), computed by ScatterReduce.

Workers compress their vectors and send each partition to its owner. The owner averages
it, compresses the mean and sends it to all workers.

A partition is the slice of the vector that one owner gets. Partitions are not padded
here, so padding cannot affect a quantization range. Padding a short last partition with
copies of the vector's last entry gives the same result; a test checks this with
`padded_partitions`.
"""

import numpy as np

from oracles.codec import f32, minmax_uint8


def bounds(size, n):
    """List `n` slices of ceil(size / n) entries; the last may be short or empty."""
    m = -(-size // n)
    return [slice(min(k * m, size), min((k + 1) * m, size)) for k in range(n)]


def padded_partitions(x, n):
    """Cut `[N]` into `[n, ceil(N / n)]`, padded with copies of the last entry."""
    m = -(-len(x) // n)
    return np.concatenate([x, np.repeat(x[-1:], n * m - len(x))]).reshape(n, m)


def c_lp_s(x, worker_error=None, owner_error=None, rounding=np.rint):
    """Average the workers' vectors with both phases compressed.

    worker i: v = x_i + d_i;  c = C(v);  d_i' = v - c
    owner k:  v = mean_i c_i + e_k on partition k;  y = C(v);  e_k' = v - y

    Args:
        x: float32 `[n, N]`.
        worker_error: d, float32 `[n, N]`, or None for no error feedback at workers.
        owner_error: e, float32 `[n, N]`, row k zero outside partition k, or None.
        rounding: see `codec.minmax_uint8`.

    Returns:
        The mean `[N]`, the same for all workers, and the two new errors.
    """
    n, size = x.shape
    mean = np.zeros(size, f32)
    v = x if worker_error is None else x + worker_error
    new_worker = None if worker_error is None else np.zeros_like(x)
    new_owner = None if owner_error is None else np.zeros_like(x)
    for k, part in enumerate(bounds(size, n)):
        sent = minmax_uint8(v[:, part], rounding)
        if new_worker is not None:
            new_worker[:, part] = v[:, part] - sent
        total = np.zeros_like(x[0, part], f32)
        for i in range(n):
            total = total + sent[i]
        owned = total / f32(n)
        if owner_error is not None:
            owned = owned + owner_error[k, part]
        mean[part] = minmax_uint8(owned, rounding)
        if new_owner is not None:
            new_owner[k, part] = owned - mean[part]
    return mean, new_worker, new_owner
