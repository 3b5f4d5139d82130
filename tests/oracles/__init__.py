"""Every algorithm in NumPy, one file each, with the configurations that tests run.

Each file is named after its algorithm and defines three things:

- ``CASES``: configurations that ``tests/algorithms/test_contracts.py`` checks;
- ``oracle``: the algorithm with its optimizer, written from the equations;
- ``RUNS``: configurations that ``tests/algorithms/test_equations.py`` compares with
  the oracle.

An oracle is a pair ``(init, step)``:

- ``init(x0)`` with ``x0`` ``[n, d]`` returns the state, a dict that holds at least the
  parameters ``x`` ``[n, d]``;
- ``step(state, grads, t, rounding)`` returns the next state. ``grads`` is ``[n, d]``,
  worker i's gradient at its own ``x[i]``; ``t`` counts steps from 0; ``rounding`` is
  the quantizer's rounding function, with which test_trajectories.py reproduces every
  quantized value exactly.

Everything that a step needs is in the state and ``t``, so a step can be checked from
any state. Compressors are functions of ``[..., d]`` that treat rows separately.
``buckets`` and ``leaves`` list each bucket's or leaf's positions in the flat vector.
Matrices are ``w[i, j]``, the weight that worker i gives to worker j's vector.

In the equations, n is the number of workers, g a gradient, u the update of the inner
optimizer, C the compressor and W the mixing matrix. A prime marks the next value. In
ScatterReduce, the owner of a part of the vector is the worker that averages that part.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from oracles.codec import f32


class Oracle(NamedTuple):
    """An algorithm in NumPy: see the module's docstring."""

    init: Callable
    step: Callable


class Run(NamedTuple):
    """A configuration that is compared with an oracle at every step.

    Both options and oracle may depend on the problem, a ``stepping.Problem``.
    """

    options: Mapping[str, Any] | Callable[[Any], Mapping[str, Any]]
    oracle: Callable[[Any], Oracle]
    workers: tuple[int, int] = (5, 8)  # number of workers under vmap, and on devices
    resample: bool = False  # whether update gets gradient_fn


def trajectory(oracle, x0, gradient, steps):
    """Run an oracle.

    Args:
        oracle: the algorithm.
        x0: initial parameters, float32 `[n, d]`.
        gradient: `(x [n, d], t) -> [n, d]`.
        steps: number of optimizer steps T.

    Returns:
        The parameters before each step and after the last, `[T + 1, n, d]`.
    """
    state = oracle.init(x0)
    visited = [state["x"]]
    for t in range(steps):
        state = oracle.step(state, gradient(state["x"], t), t, np.rint)
        visited.append(state["x"])
    return np.stack(visited)


def mean_over_workers(x):
    """Average `[n, ...]` over the workers and return the mean in every row."""
    total = np.zeros_like(x[0])
    for row in x:
        total = total + row
    return np.broadcast_to(total / x.dtype.type(len(x)), x.shape)


def mix(w, x):
    """Compute sum_j W_ij x_j in the dtype of x: `w` `[n, n]`, `x` `[n, d]`."""
    rows = []
    for i in range(len(x)):
        row = np.zeros_like(x[0])
        for j in range(len(x)):
            if w[i, j]:
                row = row + x.dtype.type(w[i, j]) * x[j]
        rows.append(row)
    return np.stack(rows)


class Sgd(NamedTuple):
    """The inner optimizer, SGD with momentum.

    trace = gradient + momentum * trace
    update = -lr * trace
    """

    lr: float
    momentum: float = 0.0

    def init(self, x0):
        return {"trace": np.zeros_like(x0)} if self.momentum else {}

    def update(self, state, grads):
        if not self.momentum:
            return -f32(self.lr) * grads, {}
        trace = grads + f32(self.momentum) * state["trace"]
        return -f32(self.lr) * trace, {"trace": trace}


def added_up(dormant, sums, message, eps):
    """Add a message to the sums of entries without variance; return which ones wake."""
    sums = message + dormant * sums
    return sums, dormant & (np.abs(sums) > 5 * (np.abs(message) + eps))
