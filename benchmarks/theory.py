"""CPU seconds of a whole ``theory.predict`` for ridge regression on real tables.

Each call finds the convergence rate, the floor and the stability limit. Workers get
rows that are sorted by label, and draw two in each step. A simulation checks the floor.
"""

import argparse
import time

import jax.numpy as jnp
import numpy as np
from sklearn import datasets

from bagua_jax import compressors, theory
from bagua_jax.experiments.studies.measure import average, simulate, with_sgd

TABLES = {"diabetes": (8, 0.02), "breast_cancer": (16, 0.005)}  # workers, learning rate
OPTIONS = {
    "local_sgd": {"local_steps": 4},
    "scaffold": {"local_steps": 4},
    "decentralized": {"topology": "ring"},
    "gradient_tracking": {"topology": "ring"},
    "diana": {"compressor": compressors.randk(0.5, mask="private")},
}


def ridge(x, batch):
    """Return the loss of a batch."""
    features, labels = batch
    return jnp.mean((features @ x - labels) ** 2) / 2 + 0.1 * x @ x


def row(table: str, name: str) -> str:
    """Predict and simulate an algorithm; return a row of Markdown."""
    workers, learning_rate = TABLES[table]
    columns = getattr(datasets, f"load_{table}")(return_X_y=True)
    features, labels = ((a - a.mean(0)) / a.std(0) for a in columns)
    order = np.argsort(labels, kind="stable")[: len(labels) // workers * workers]
    data = [a[order.reshape(workers, -1)] for a in (features, labels)]
    begun = time.process_time()
    problem = theory.from_loss(ridge, np.zeros(features.shape[1]), data, batch_size=2)
    found = theory.predict(name, problem, OPTIONS[name], learning_rate=learning_rate)
    seconds = time.process_time() - begun
    settled = 4 * round(3 / (1 - found.rate))
    distances = simulate(
        with_sgd(name, learning_rate, **OPTIONS[name]),
        problem=problem,
        steps=2 * settled,
        replicas=24,
        observe=lambda x, _: jnp.sum((x - problem.optimum) ** 2),
    )
    measured = average(distances[:, settled::4].mean((1, 2)))
    error = f" ± {found.standard_error.floor:.1g}" if found.standard_error else ""
    return (
        f"| {workers} x {problem.d} | `{name}` | {found.floor:.4g}{error} "
        f"| {measured.value:.4g} ± {measured.error:.1g} "
        f"| {found.largest_learning_rate:.4g} | {seconds:.0f} |"
    )


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--table", choices=TABLES, default="diabetes")
    parser.add_argument("--only", nargs="+", choices=OPTIONS, default=[*OPTIONS][:4])
    args = parser.parse_args()
    print("| workers x features | algorithm | floor | measured | limit | CPU seconds |")
    print("|---|---|--:|--:|--:|--:|")
    for name in args.only:
        print(row(args.table, name), flush=True)


if __name__ == "__main__":
    main()
