"""Compression errors of scanned layers: all as one leaf, or each separately.

``python -m benchmarks.layers`` trains the scanned decoder of the task ``kjv_gpt`` on
one worker with Adam, and compresses its gradients at some steps in both ways. It uses
three compressors: the best low-rank approximation (from singular values), the largest
elements, and signs with one scale. Errors are relative squared errors over all matrices
of the layers; bytes are those of float32 factors. Prints a table and writes
benchmarks/results/layers.json.
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
from rich.console import Console
from rich.table import Table

from bagua_jax.experiments import tasks

RESULTS = Path(__file__).parent / "results" / "layers.json"


def lost_by_rank(matrices: Sequence[np.ndarray], rank: int) -> float:
    """Return the squared error of the best approximations of this rank."""
    lost = 0.0
    for m in matrices:
        narrow = m if m.shape[0] >= m.shape[1] else m.T
        lost += np.linalg.eigvalsh(narrow.T @ narrow)[:-rank].clip(0).sum()
    return lost


def lost_by_topk(matrices: Sequence[np.ndarray], ratio: float) -> float:
    """Return the squared error of keeping only each matrix's largest elements."""
    squares = [np.sort(m.ravel() ** 2) for m in matrices]
    return sum(s[: -round(ratio * s.size)].sum() for s in squares)


def lost_by_signs(matrices: Sequence[np.ndarray]) -> float:
    """Return the squared error of signs, scaled by each matrix's mean magnitude."""
    return sum(((abs(m) - abs(m).mean()) ** 2).sum() for m in matrices)


def errors(layers: dict[str, np.ndarray]) -> list[dict[str, Any]]:
    """Compress stacks {name: [layers, m, n]} as one leaf, and layer by layer."""
    stacks = [x.astype(np.float64) for x in layers.values() if x.ndim == 3]
    whole = [x.reshape(-1, x.shape[-1]) for x in stacks]
    each = [m for x in stacks for m in x]
    norm = sum((x**2).sum() for x in stacks)
    rows = []
    for rank in (1, 2, 4, 8):
        for way, parts in (("one matrix", whole), ("each layer", each)):
            sent = 4 * rank * sum(sum(m.shape) for m in parts)
            lost = lost_by_rank(parts, rank) / norm
            rows.append(
                {"codec": f"rank {rank}", "as": way, "KB": sent / 1e3} | {"error": lost}
            )
    for way, parts in (("one vector", whole), ("each layer", each)):
        rows += [
            {"codec": "top 1 %", "as": way, "error": lost_by_topk(parts, 0.01) / norm},
            {"codec": "signs", "as": way, "error": lost_by_signs(parts) / norm},
        ]
    return rows


def gradients(steps: Sequence[int], batch: int, seed: int = 0) -> dict[int, Any]:
    """Return the gradients of the layers after the given numbers of training steps."""
    task = tasks.kjv_gpt()
    text = task.data(seed, 1).train
    tx = optax.adam(1e-3)

    @jax.jit
    def step(params, state, batch):
        grads = jax.grad(task.loss)(params, batch)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state, grads["layers"]

    params = task.init(jax.random.key(seed))
    state, rng, found = tx.init(params), np.random.default_rng(seed), {}
    size = len(jax.tree.leaves(text)[0])
    for number in range(max(steps) + 1):
        own = rng.integers(size, size=batch)
        params, state, grads = step(
            params, state, jax.tree.map(lambda x, own=own: x[own], text)
        )
        if number in steps:
            found[number] = jax.device_get(grads)
    return found


def main() -> None:
    """Measure, write and print."""
    parser = argparse.ArgumentParser(
        description="Measure what compressing scanned layers loses."
    )
    parser.add_argument("--steps", type=int, nargs="+", default=[5, 60])
    parser.add_argument(
        "--batch", type=int, default=8, help="windows of 129 characters"
    )
    options = parser.parse_args()
    measured = {
        step: errors(layers)
        for step, layers in gradients(options.steps, options.batch).items()
    }
    facts = {"batch": options.batch, "steps": measured}
    RESULTS.write_text(json.dumps(facts, indent=1) + "\n")
    table = Table("codec", "layers as", "KB", *(f"step {s}" for s in measured))
    for rows in zip(*measured.values(), strict=True):
        first = rows[0]
        size = f"{first['KB']:.0f}" if "KB" in first else ""
        table.add_row(
            first["codec"], first["as"], size, *(f"{r['error']:.3f}" for r in rows)
        )
    Console().print(table)


if __name__ == "__main__":
    main()
