"""Record pickled states of the wrappers, whose modules or fields have changed.

``python tests/compatibility/wrapped_states.py FILE`` trains those that the imported
version has, as ``states.py`` does.
"""

import importlib
import pickle
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import algorithms, compressors

FILE = "wrapped.msgpack.xz"
NODES = "node", "local"
SGD = optax.sgd(0.1, momentum=0.5)


def _memory(**fields: Any) -> Any:
    try:
        module = importlib.import_module("bagua_jax.error_feedback")
    except ImportError:  # 0.3.0 and earlier
        module = importlib.import_module("bagua_jax.algorithms.memory")
    return module.Memory(**fields)


def _feedback(**options: Any) -> Any:
    exchange = algorithms.compressed_mean(
        axis_name="w", compressor=compressors.sign(), error_feedback="both", **options
    )
    return optax.chain(exchange, SGD)


def _sharded(tx: Any) -> Any:
    specs = {"block": P("model"), "scalar": P(), "vector": P()}
    return bagua_jax.sharded(tx, specs, num_shards=2)


def _in_nodes(factory: Callable[..., Any], *args: Any) -> Any:
    owners = _memory(owners=(2, 2))
    return optax.chain(SGD, factory(*args, axis_name=NODES, memory=owners))


def _diffusion() -> Any:
    return algorithms.exact_diffusion(axis_name="w")


CASES: dict[str, Callable[[], Any]] = {
    "accumulate": lambda: bagua_jax.accumulate(_feedback(), 2),
    "skip_not_finite": lambda: bagua_jax.skip_not_finite(_feedback(), "w"),
    "loss_scale": lambda: bagua_jax.dynamic_loss_scale(_feedback(), "w"),
    "sharded": lambda: _sharded(_feedback()),
    "int8": lambda: _feedback(memory=_memory(dtype="int8")),
    "owners": lambda: _feedback(memory=_memory(owners=4)),
    "diffusion, sharded": lambda: optax.chain(SGD, _sharded(_diffusion())),
    "diffusion, flattened": lambda: optax.chain(
        SGD, bagua_jax.flattened(_diffusion(), "w", bucket_bytes=64)
    ),
    "relay_sgd in nodes": lambda: _in_nodes(algorithms.relay_sgd),
    "ecd_psgd in nodes": lambda: _in_nodes(algorithms.ecd_psgd, compressors.identity()),
}


def training(name: str, start: Any) -> tuple[Callable, Callable]:
    """Return ``init()`` and ``step(state)`` of four workers; all leaves have rows."""
    tx = CASES[name]()
    axes = NODES if "in nodes" in name else ("w",)
    targets = jnp.array([0.6, 0.9, 1.2, 1.3])

    def on_workers(fn):
        for axis in reversed(axes):
            fn = jax.vmap(fn, axis_name=axis)
        shape = (2, 2) if len(axes) == 2 else (4,)

        def run(*args):
            args = jax.tree.map(lambda x: x.reshape(shape + x.shape[1:]), args)
            rows = lambda x: x.reshape(4, *x.shape[len(shape) :])  # noqa: E731
            return jax.tree.map(rows, fn(targets.reshape(shape), *args))

        return jax.jit(run)

    def step(target, state):
        x, opt = state
        scale = getattr(opt, "scale", 1)
        grads = jax.tree.map(lambda x: scale * (x - target), x)
        updates, opt = tx.update(grads, opt, x)
        return optax.apply_updates(x, updates), opt

    return on_workers(lambda _: (start, tx.init(start))), on_workers(step)


def record(file: Path) -> None:
    """Record the imported version."""
    import states

    found = {}
    for name in CASES:
        try:
            init, step = training(name, states.start())
            history = [init()]
        except (AttributeError, ImportError, TypeError, ValueError) as error:
            print(f"This version lacks {name}: {error}")
            continue
        for _ in range(2 * states.STEPS):
            history.append(step(history[-1]))
        kept = states.plain(history[states.STEPS])
        after = states.by_path(history[-1][0])
        found[name] = states.Stored({}, states.by_path(kept), pickle.dumps(kept), after)
    states.write(file, found)


if __name__ == "__main__":
    record(Path(sys.argv[1]))
