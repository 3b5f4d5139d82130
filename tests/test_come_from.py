"""Trace each line that docs/adopt.md offers as a replacement for another library."""

import re
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
import pytest

import bagua_jax
from bagua_jax import algorithms, compressors

PAGE = (Path(__file__).parents[1] / "docs" / "adopt.md").read_text("utf-8")
_, _, TABLES = PAGE.partition("\n## Lines of other systems\n")
ROWS = re.findall(r"^\| [^|]*`[^|]*\| `([^|]*)` \|", TABLES, re.MULTILINE)
NAMES = {
    **compressors.REGISTRY,
    **{name: entry.factory for name, entry in algorithms.REGISTRY.items()},
    "bagua_jax": bagua_jax,
    "optax": optax,
    "optimizer": optax.adamw(3e-4),
}


def test_every_table_row_has_a_bagua_jax_equivalent():
    tables = re.findall(r"^\| [^|]*`", TABLES, re.MULTILINE)
    assert len(ROWS) == len(tables) > 20


@pytest.mark.parametrize("line", list(dict.fromkeys(ROWS)))
def test_each_listed_equivalent_is_a_transform_with_updates_of_the_right_shape(line):
    tx = eval(line, dict(NAMES))

    def step(gradient):
        params = bagua_jax.worker_local({"w": jnp.ones((4, 3))}, "data")
        updates, _ = tx.update({"w": gradient}, tx.init(params), params)
        return updates["w"]

    workers = bagua_jax.Workers.simulate(8, "data")
    gradients = jax.ShapeDtypeStruct((8, 4, 3), jnp.float32)
    updates = jax.eval_shape(workers.spmd(step, in_specs=workers.spec), gradients)
    assert updates.shape in ((4, 3), (8, 4, 3))
