"""Record the states of ``exchange_state`` and of ``local_training``.

``python tests/compatibility/doors.py FILE`` trains every algorithm that one of them
takes, as ``states.py`` does. Of the two parameters, one is bfloat16.
"""

import pickle
import sys
from collections.abc import Callable, Container
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import bagua_jax

FILE = "doors.msgpack.xz"
WORKERS = bagua_jax.Workers.simulate(4)
BATCH = np.sin(np.arange(8 * 12, dtype=np.float32)).reshape(8, 12) + 0.5
OPTIMIZER = optax.sgd(0.05, momentum=0.5)


def loss(params: Any, x: jax.Array) -> jax.Array:
    y = x @ params["block"] + params["vector"].astype(jnp.float32)[None]
    return jnp.mean((y - x[:, :5]) ** 2)


def door(algorithm: Any, placement: str) -> tuple[Any, Callable, Callable]:
    """Return the first state, the step, and a function that reads the parameters."""
    params = {"block": jnp.linspace(-0.2, 0.2, 60).reshape(12, 5)}
    params["vector"] = jnp.full(5, 0.25, jnp.bfloat16)
    first = {"params": params, "opt": OPTIMIZER.init(params)}

    def apply(state, grads):
        updates, opt = OPTIMIZER.update(grads, state["opt"])
        return {"params": optax.apply_updates(state["params"], updates), "opt": opt}

    if placement == "weight":
        step = bagua_jax.local_training(
            lambda state, x: apply(state, jax.grad(loss)(state["params"], x)),
            algorithm,
            WORKERS,
            params=lambda state: state["params"],
            batch_axes=0,
            donate=False,
        )
        return step.init(first, BATCH), step, lambda state: state["each"]["params"]

    @jax.jit
    def exchanging(state, x):
        options = {"exchange": algorithm, "state": state["kept"]}
        take = bagua_jax.value_and_grad(loss, WORKERS, **options)
        _, grads, kept = take(state["params"], x)
        return apply(state, grads) | {"kept": kept}

    first["kept"] = bagua_jax.exchange_state(algorithm, WORKERS, params)
    return first, exchanging, lambda state: state["params"]


def record(file: Path, without: Container[str] = ()) -> None:
    """Record the imported version, if it has the two functions."""
    import states

    if not hasattr(bagua_jax, "local_training"):
        return
    found = {}
    for row in states.rows(without):
        if row.placement not in ("gradient", "weight"):
            continue
        try:
            state, step, params_of = door(row.make("workers"), row.placement)
            history = [state := step(state, BATCH) for _ in range(2 * states.STEPS)]
        except ValueError as error:
            print(f"{row.algorithm} is refused: {error}")
            continue
        kept = states.plain(history[states.STEPS - 1])
        found[row.algorithm] = states.Stored(
            states.options_of(row),
            states.by_path(kept),
            pickle.dumps(kept),
            states.by_path(params_of(state)),
        )
    states.write(file, found)


if __name__ == "__main__":
    record(Path(sys.argv[1]))
