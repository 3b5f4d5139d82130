"""Record a state of ``local_training`` whose step counts rows and tokens.

``python tests/compatibility/counters.py FILE`` stores it after two steps of four
workers, and its mean after two more.
"""

import pickle
import sys
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import bagua_jax
from bagua_jax.algorithms import diloco

FILE = "counters.pickle"
BATCH = np.sin(np.arange(8 * 3, dtype=np.float32)).reshape(8, 3)


def train_step(state: Any, x: jax.Array) -> Any:
    loss, grad = jax.value_and_grad(lambda w: jnp.mean((x @ w - 1) ** 2))(state["w"])
    return {
        "w": state["w"] - 0.1 * grad,
        "steps": state["steps"] + 1,
        "rows": state["rows"] + len(x),
        "uneven": state["uneven"] + len(x),
        "tokens": state["tokens"] + (x > 0).sum(),
        "loss": state["loss"] + loss * len(x),
    }


def start() -> tuple[Any, Any]:
    """Return the step and an ordinary state."""
    workers = bagua_jax.Workers.simulate(4)
    algorithm = diloco(axis_name="workers", local_steps=3)
    step = bagua_jax.local_training(
        train_step, algorithm, workers, params=lambda s: s["w"], batch_axes=0
    )
    counts = {"steps": 0, "rows": 8, "uneven": 7, "tokens": 5}
    first = {"w": jnp.zeros(3), "loss": jnp.zeros(())}
    return step, first | jax.tree.map(jnp.int32, counts)


def record(file: Path) -> None:
    """Record the imported version."""
    step, state = start()
    state = step(step(state, BATCH), BATCH)
    stored = jax.tree.map(np.array, state)
    mean = jax.device_get(step.average(step(step(state, BATCH), BATCH)))
    file.write_bytes(pickle.dumps({"state": stored, "mean": mean}, protocol=4))


if __name__ == "__main__":
    record(Path(sys.argv[1]))
