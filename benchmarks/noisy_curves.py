"""Measure how much tuning and noisy curves flatter a comparison; it only prints.

FedAvg and SCAFFOLD train with twelve seeds and four close learning rates. Each triple
of seeds plays a paper, and the other nine its replication.
"""

import itertools
import tempfile

import jax
import numpy as np

from bagua_jax import experiments
from bagua_jax.experiments import tasks

SEEDS = 12
RATE = "optimizer.learning_rate"
CONFIG = {
    "workers": 20,
    "participation": 4,
    "sharding": "label",
    "rounds": 50,
    "batch_size": 16,
    "eval_every": 1,
    "checkpoint_every": 1000,
    "algorithms": [{"name": x, "local_steps": 4} for x in ("fedavg", "scaffold")],
    "sweep": {"seed": [*range(SEEDS)], RATE: [0.07, 0.1, 0.15, 0.22]},
}


def held_out() -> tasks.Task:
    """Return ``digits`` with a fifth of its training samples as a validation set."""
    digits = tasks.load("digits")

    def data(seed, workers):
        full = digits.data(seed, workers)
        order = np.random.default_rng(seed).permutation(len(full.labels))
        held, rest = np.split(order, [len(order) // 5])
        train = jax.tree.map(lambda x: x[rest], full.train)
        val = jax.tree.map(lambda x: x[held], full.train)
        return tasks.Data(train, full.labels[rest], (val, full.test))

    def evaluate(params, sets):
        val, test = (digits.evaluate(params, samples) for samples in sets)
        return {"val_accuracy": val["accuracy"], **test}

    return digits._replace(data=data, evaluate=evaluate)


def optimism(chooser: np.ndarray, test: np.ndarray) -> float:
    """Return a paper's mean lead over its replication; both are [rates, seeds]."""
    leads = []
    for triple in map(list, itertools.combinations(range(SEEDS), 3)):
        best = test[chooser[:, triple].mean(1).argmax()]
        leads.append(best[triple].mean() - np.delete(best, triple).mean())
    return float(np.mean(leads))


def arrival(curves: np.ndarray, steps: np.ndarray, target: float) -> np.ndarray:
    """Return the first step of each curve at the target; infinite if there is none."""
    return np.where(curves >= target, steps, np.inf).min(-1)


def main() -> None:
    """Train the sweep, and print each effect for each method."""
    with tempfile.TemporaryDirectory() as folder:
        runs = experiments.run(CONFIG, task=held_out(), output=folder, figures=False)
    table = experiments.frame(runs).dropna(subset="eval/accuracy")
    for label, rows in table.sort_values([RATE, "seed", "step"]).groupby("label"):
        steps = np.unique(rows["step"])
        val, test = (
            100 * np.reshape(rows[f"eval/{name}"].tolist(), (-1, SEEDS, len(steps)))
            for name in ("val_accuracy", "accuracy")
        )
        finals = test[..., -1]
        best = test[finals.mean(1).argmax()]
        costs = arrival(test, steps, 80).mean(1)
        results = {
            "points from choosing on the test set": optimism(finals, finals),
            "points from choosing on validation": optimism(val[..., -1], finals),
            "points of best over final accuracy": (best.max(1) - best[:, -1]).mean(),
            "steps to 80 %, first touch": costs.min(),
            "the same of the mean curve": arrival(
                test[costs.argmin()].mean(0), steps, 80
            ),
        }
        for every in 1, 25:
            costs = arrival(test[..., ::every], steps[::every], 60).mean(1)
            results[f"steps to 60 %, evaluated every {steps[every]}"] = costs.min()
        for name, value in results.items():
            print(f"{label:9} {name:38} {value:6.1f}")


if __name__ == "__main__":
    main()
