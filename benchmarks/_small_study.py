"""Three methods on a logistic loss of 20 parameters, for ``benchmarks.report``.

As a program it runs one of ``run``, ``simulate`` and ``numpy``, and prints its memory.
"""

import contextlib
import functools
import io
import sys
from typing import Any

import numpy as np

WORKERS = 8
RATE = 0.05
RIDGE = 0.01
METHODS = "gradient_allreduce", "decentralized", "gradient_tracking"
RNG = np.random.default_rng(0)
FEATURES = RNG.normal(size=(WORKERS, 50, 20))
LABELS = RNG.choice([-1.0, 1.0], (WORKERS, 50))


@functools.cache
def problem() -> Any:
    """Return the problem; the loop in NumPy must not import JAX."""
    import jax

    from bagua_jax import theory

    def loss(x, batch):
        features, labels = batch
        return jax.nn.softplus(-labels * (features @ x)).mean() + RIDGE / 2 * x @ x

    return theory.from_loss(loss, np.zeros(20), (FEATURES, LABELS))


def run(steps: int, folder: str, rate: float = RATE) -> None:
    """Train with 100 evaluations, and write records, a page and figures."""
    from bagua_jax import experiments

    config = {"experiment": f"e{steps}", "output": folder, "steps": steps}
    config |= {"eval_every": steps // 100}
    config |= {"optimizer": {"name": "sgd", "learning_rate": rate}}
    methods = [*METHODS[:2], {"name": METHODS[2], "learning_rate": rate}]
    with contextlib.redirect_stdout(io.StringIO()):
        experiments.run(config, task=problem(), algorithms=methods)


def simulate(steps: int, folder: str) -> None:
    """Only take the steps."""
    from bagua_jax import theory

    for name in METHODS:
        np.asarray(
            theory.simulate(
                name, problem(), learning_rate=RATE, steps=steps, replicas=1
            )
        )


def numpy(steps: int, folder: str) -> None:
    """Train as a short script would, with gossip on a ring, and plot the losses."""
    from matplotlib.figure import Figure

    rows = FEATURES * LABELS[..., None]
    ring = np.mean([np.roll(np.eye(WORKERS), k, 0) for k in (-1, 0, 1)], 0)
    figure = Figure()
    panel = figure.subplots()
    for name in METHODS:
        x, tracker, last = np.zeros((3, WORKERS, 20))
        losses = []
        for _ in range(steps):
            odds = np.exp(-(rows @ x[..., None]))
            losses.append(np.log1p(odds).mean() + RIDGE / 2 * np.vdot(x, x) / WORKERS)
            gradient = RIDGE * x - ((odds / (1 + odds)).mT @ rows)[:, 0] / 50
            if name == "gradient_allreduce":
                x = x - RATE * gradient.mean(0)
            elif name == "decentralized":
                x = ring @ x - RATE * gradient
            else:
                tracker = ring @ tracker + gradient - last
                last = gradient
                x = ring @ (x - RATE * tracker)
        panel.plot(losses, label=name)
    panel.legend()
    figure.savefig(f"{folder}/numpy.png")


CALLS = {"run": run, "simulate": simulate, "numpy": numpy}

if __name__ == "__main__":
    import resource

    CALLS[sys.argv[1]](int(sys.argv[2]), sys.argv[3])
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    print(peak * (1 if sys.platform == "darwin" else 1024))
