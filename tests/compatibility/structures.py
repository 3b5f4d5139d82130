"""Record the structure of every algorithm's state, and its bytes, in three dtypes.

``python tests/compatibility/structures.py FILE`` records the imported version. The
``tests`` folder of that version must be on the path, next to the package.
"""

import json
import lzma
import sys
from collections.abc import Container
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax import Workers, wire, worker_local

FILE = "structures.json.xz"
DTYPES = ("float32", "bfloat16", "float16")
WORKERS = Workers.abstract(4)


def _start(tx: Any, is_own: bool, dtype: str) -> tuple[Any, Any]:
    """Return parameters, of which the smallest is always float32, and their state."""
    params = {"block": jnp.ones((96, 64), dtype), "vector": jnp.ones(64, dtype)}
    params["gain"] = jnp.ones(8, jnp.float32)
    params = worker_local(params, "workers") if is_own else params
    return params, tx.init(params)


def structure(tx: Any, is_own: bool, dtype: str) -> list[str]:
    """Describe a state: its tree with the classes, then a line for each leaf."""
    types = []

    def init():
        state = _start(tx, is_own, dtype)[1]
        types.extend(f"{x.dtype}{[*x.shape]}" for x in jax.tree.leaves(state))
        return state

    is_spec = lambda x: isinstance(x, jax.sharding.PartitionSpec)  # noqa: E731
    specs, tree = jax.tree.flatten_with_path(WORKERS.specs(init), is_spec)
    return [str(tree)] + [
        f"{jax.tree_util.keystr(path)} {kind} {'each' if spec else 'shared'}"
        for (path, spec), kind in zip(specs, types, strict=True)
    ]


def sent(tx: Any, is_own: bool, dtype: str) -> float:
    """Count the bytes that a worker sends per step, before a compiler widens them."""

    def step(scale):
        params, state = _start(tx, is_own, dtype)
        grads = jax.tree.map(lambda p: p * scale.astype(p.dtype), params)
        return tx.update(grads, state, params)

    scales = jax.ShapeDtypeStruct((WORKERS.num_workers,), jnp.float32)
    traced = WORKERS.spmd(step, in_specs=WORKERS.spec).trace(scales)
    return wire.intended(traced.lower(lowering_platforms=("cuda",))).bytes_per_worker


def record(file: Path, without: Container[str] = ()) -> None:
    """Record every algorithm of the version that is imported."""
    import states

    found = {}
    for row in states.rows(without):
        found[row.algorithm] = {"options": repr(states.options_of(row))}
        for dtype in DTYPES:
            args = row.chain("workers"), row.own_params, dtype
            found[row.algorithm][dtype] = {
                "state": structure(*args),
                "bytes": sent(*args),
            }
    file.write_bytes(lzma.compress(json.dumps(found, indent=1).encode()))


def read(file: Path) -> dict[str, Any]:
    """Read what :func:`record` wrote."""
    return json.loads(lzma.decompress(file.read_bytes()))


if __name__ == "__main__":
    record(Path(sys.argv[1]))
