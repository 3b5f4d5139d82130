"""DeMo in NumPy, and the configurations that tests run."""

import numpy as np
from scipy import fft

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {"learning_rate": 0.015, "topk": 2},
        floor=0.1,
        # The leaves are 14 blocks of 43 x 7, one block of 13, and a scalar. Their
        # indices take 2, 1 and 1 bytes, and each leaf is one message.
        sends=lambda n, sizes: ((n - 1) * (14 * 2 * 6 + 2 * 5 + 5), 3),
        plain=None,
    ),
    Contract(
        # With this seed, the first steps do not select entries that are already at
        # their optimum. The signs of such entries depend on rounding errors.
        {
            "learning_rate": 0.08,
            "compressor": compressors.randk(0.25, scaled=False),
            "seed": 1,
        },
        floor=0.2,
        # A message has a quarter of the elements and the seed that selects them.
        sends=lambda n, sizes: (
            2
            * (n - 1)
            / n
            * traffic.payload(compressors.randk(0.25, scaled=False), sum(sizes)),
            1,
        ),
        plain=None,
    ),
)
RUNS = {
    "": Run(
        {"learning_rate": 0.03, "decay": 0.9, "topk": 3, "chunk": 4}
        | {"weight_decay": 0.05},
        lambda p: oracle(0.03, p.leaves, p.shapes, 0.9, 3, 4, 0.05),
    ),
    "strides": Run(
        {"learning_rate": 0.03, "decay": 0.9}
        | {"compressor": compressors.round_robin(0.5)},
        lambda p: in_turns(0.03, lambda t: p.buckets()[0][t % 2 :: 2], 0.9, 0.0),
    ),
    "slices": Run(
        {"learning_rate": 0.03, "decay": 0.9, "weight_decay": 0.05}
        | {"compressor": compressors.round_robin(0.5, "slices")},
        lambda p: in_turns(
            0.03, lambda t: np.array_split(p.buckets()[0], 2)[t % 2], 0.9, 0.05
        ),
    ),
}


def _blocks(x, chunk):
    """Yield views of the blocks of a vector, a matrix or a stack of matrices.

    Each side of a block is the largest divisor of the axis length up to `chunk`.
    """
    if x.ndim > 2:
        for layer in x:
            yield from _blocks(layer, chunk)
        return
    matrix = np.atleast_2d(x)
    sides = [
        max(d for d in range(1, chunk + 1) if size % d == 0) for size in matrix.shape
    ]
    h, w = sides if x.ndim > 1 else (1, sides[1])
    for i in range(0, matrix.shape[0], h):
        for j in range(0, matrix.shape[1], w):
            yield matrix[i : i + h, j : j + w]


def oracle(lr, leaves, shapes, decay, k, chunk, weight_decay):
    """Send each block's k largest DCT coefficients; step by the sign of their mean."""

    def init(x0):
        return {"x": x0, "delta": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del t, rounding
        delta = decay * state["delta"] + lr * grads
        n, direction = len(grads), np.zeros(grads.shape[1])
        for leaf, shape in zip(leaves, shapes, strict=True):
            workers = [delta[i, leaf].reshape(shape) for i in range(n)]
            target = np.zeros(shape)
            views = [list(_blocks(x, chunk)) for x in [*workers, target]]
            for *blocks, out in zip(*views, strict=True):
                total, count = np.zeros(out.shape), np.zeros(out.shape)
                for block in blocks:
                    spectrum = fft.dctn(block, norm="ortho")
                    order = np.argsort(-np.abs(spectrum), axis=None, kind="stable")[:k]
                    at = np.unravel_index(order, spectrum.shape)
                    sent = np.zeros(out.shape)
                    sent[at] = spectrum[at]
                    total, count[at] = total + sent, count[at] + 1
                    block -= fft.idctn(sent, norm="ortho")
                out[...] = fft.idctn(total / np.maximum(count, 1), norm="ortho")
            for i, worker in enumerate(workers):
                delta[i, leaf] = worker.reshape(-1)
            direction[leaf] = np.sign(target).reshape(-1)
        x = state["x"]
        return {"x": x - lr * (direction + weight_decay * x), "delta": delta}

    return Oracle(init, step)


def in_turns(lr, turn, decay, weight_decay):
    """Step by the sign of the mean momentum, at the indices `turn(t)` only.

    The momentum at those indices is then set to zero.
    """

    def init(x0):
        return {"x": x0, "delta": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del rounding
        delta = decay * state["delta"] + lr * grads
        direction = np.zeros(grads.shape[1])
        direction[turn(t)] = np.sign(delta[:, turn(t)].mean(0))
        delta[:, turn(t)] = 0
        x = state["x"]
        return {"x": x - lr * (direction + weight_decay * x), "delta": delta}

    return Oracle(init, step)
