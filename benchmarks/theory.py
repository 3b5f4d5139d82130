"""CPU seconds of a whole ``theory.predict`` for regression on tables.

Each call finds the convergence rate, the floor and the stability limit. Workers get
rows that are sorted by label, and draw two in each step. A simulation checks the floor.
The table ``a9a`` is random, with the size and density of that file and a logistic loss.

With ``--lines``, it times the training of some runs instead, and then their theory.
"""

import argparse
import contextlib
import io
import sys
import tempfile
import time

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import compressors, experiments, theory
from bagua_jax.experiments.studies.measure import average

# workers, learning rate
TABLES = {"diabetes": (8, 0.02), "breast_cancer": (16, 0.005), "a9a": (4, 0.1)}
OPTIONS = {
    "local_sgd": {"local_steps": 4},
    "scaffold": {"local_steps": 4},
    "decentralized": {"topology": "ring"},
    "gradient_tracking": {"topology": "ring"},
    "diana": {"compressor": compressors.randk(0.5, mask="private")},
    "gradient_allreduce": {},
}


def ridge(x, batch):
    """Return the loss of a batch."""
    features, labels = batch
    return jnp.mean((features @ x - labels) ** 2) / 2 + 0.1 * x @ x


def logistic(x, batch):
    """Return the loss of a batch."""
    features, labels = batch
    return jnp.logaddexp(0, -labels * (features @ x)).mean() + 0.005 * x @ x


def read(table: str):
    """Return a table's loss, features and labels."""
    if table == "a9a":
        rng = np.random.default_rng(0)
        features = 1.0 * (rng.random((32_561, 123)) < np.geomspace(0.002, 0.65, 123))
        scores = features @ rng.normal(size=123) + rng.logistic(size=len(features))
        return logistic, features, np.sign(scores - np.quantile(scores, 0.76) + 1e-9)
    from sklearn import datasets

    columns = getattr(datasets, f"load_{table}")(return_X_y=True)
    features, labels = ((a - a.mean(0)) / a.std(0) for a in columns)
    return ridge, features, labels


def row(table: str, name: str) -> str:
    """Predict and simulate an algorithm; return a row of Markdown."""
    workers, learning_rate = TABLES[table]
    loss, features, labels = read(table)
    order = np.argsort(labels, kind="stable")[: len(labels) // workers * workers]
    data = [a[order.reshape(workers, -1)] for a in (features, labels)]
    begun = time.process_time()
    problem = theory.from_loss(loss, np.zeros(features.shape[1]), data, batch_size=2)
    found = theory.predict(name, problem, OPTIONS[name], learning_rate=learning_rate)
    seconds = time.process_time() - begun
    settled = 4 * round(3 / (1 - found.rate))
    distances = theory.simulate(
        name,
        problem,
        OPTIONS[name],
        learning_rate=learning_rate,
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


def time_lines() -> None:
    """Print the CPU seconds of training, and of a figure's lines of theory."""
    jax.config.update("jax_enable_compilation_cache", False)
    rng = np.random.default_rng(0)
    data = rng.normal(size=(8, 32, 10)), rng.normal(size=(8, 32))
    problem = theory.from_loss(ridge, np.zeros(10), data, batch_size=2)
    of_problem = {"task": problem, "sharding": "natural", "batch_size": 2}
    linear = ["gradient_allreduce", "decentralized", "exact_diffusion"]
    linear += [{"name": "local_sgd", "local_steps": 8}]
    diana = {"name": "diana", "compressor": "randk(0.5, mask=private)"}
    cases = {
        "": {"algorithms": linear[:1], "workers": 2},  # pays for the imports
        "`quadratic`, no noise": {"algorithms": linear},
        "ridge regression, minibatches": {"algorithms": linear, **of_problem},
        "`quadratic`, rand-k": {"algorithms": [diana]},
    }
    print("| problem | runs | training | lines | lines / training |")
    print("|---|--:|--:|--:|--:|")
    for name, fields in cases.items():
        with (
            tempfile.TemporaryDirectory() as folder,
            contextlib.redirect_stdout(io.StringIO()),
        ):
            begun = time.process_time()
            runs = experiments.run("quadratic", output=folder, figures=False, **fields)
            trained = time.process_time()
            for run in runs:
                run.theory()
            lines = time.process_time() - trained
        training = trained - begun
        if name:
            cells = f"{training:.1f} | {lines:.1f} | {lines / training:.2f}"
            print(f"| {name} | {len(runs)} | {cells} |", flush=True)


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--table", choices=TABLES, default="diabetes")
    parser.add_argument("--only", nargs="+", choices=OPTIONS, default=[*OPTIONS][:4])
    parser.add_argument("--lines", action="store_true", help="time run.theory()")
    args = parser.parse_args()
    if args.lines:
        time_lines()
        return
    print("| workers x features | algorithm | floor | measured | limit | CPU seconds |")
    print("|---|---|--:|--:|--:|--:|")
    for name in args.only:
        print(row(args.table, name), flush=True)
    if sys.platform == "linux":
        import resource

        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        print(f"\nPeak memory: {peak / 1e9:.2f} GB")


if __name__ == "__main__":
    main()
