"""SparseLoCo in NumPy, and the configurations that tests run."""

import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import topk

CASES = (
    Contract(
        {
            "compressor": compressors.topk(0.25),
            "local_steps": 2,
            "bucket_bytes": 4,
            "sparse_vectors": True,
        },
        floor=0.9,
        sends=traffic.gather(compressors.topk(0.25), share=1 / 2),
        plain={"compressor": compressors.identity(), "decay": 1.0},
    ),
)
RUNS = {
    # Leaves with fewer than two dimensions are sent uncompressed.
    "": Run(
        {"compressor": compressors.topk(0.3), "local_steps": 3, "decay": 0.7}
        | {"outer_learning_rate": 0.8, "bucket_bytes": 1},
        lambda p: oracle(
            p.lr,
            3,
            p.leaves,
            topk(0.3),
            0.7,
            0.8,
            [i for i, shape in enumerate(p.shapes) if len(shape) < 2],
        ),
    ),
}


def oracle(lr, local_steps, leaves, compress, beta, eta, vectors=()):
    """Send compressed parameter changes, with the error-feedback buffer e_i.

    After the local steps, e_i = beta e_i + theta - x_i, where theta is the outer model.
    Worker i sends compress(e_i). The messages are clipped to their median norm, and
    each element is averaged over the workers that sent it.

    The leaves whose indices are in ``vectors`` are sent uncompressed.
    """

    def init(x0):
        return {"x": x0, "theta": x0, "e": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        del rounding
        x, theta, e = state["x"] - lr * grads, state["theta"], state["e"].copy()
        if (t + 1) % local_steps == 0:
            theta = theta.copy()
            for number, leaf in enumerate(leaves):
                e[:, leaf] = beta * e[:, leaf] + theta[:, leaf] - x[:, leaf]
                is_whole = number in vectors
                q = e[:, leaf].copy() if is_whole else compress(e[:, leaf])
                e[:, leaf] -= q
                norms = np.linalg.norm(q, axis=1)
                median = np.sort(norms)[(len(norms) - 1) // 2]
                clipped = q * np.minimum(1, median / norms)[:, None]
                senders = len(q) if is_whole else np.maximum((q != 0).sum(0), 1)
                theta[:, leaf] -= eta * clipped.sum(0) / senders
            x = theta
        return {"x": x, "theta": theta, "e": e}

    return Oracle(init, step)
