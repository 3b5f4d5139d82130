"""A compiled program is reused only for the same program, whatever its text omits."""

import collections

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import experiments
from bagua_jax._internal import compiling
from bagua_jax.experiments.tasks import Data, Task

pytestmark = pytest.mark.quick

COLUMNS = {1: np.full(8, 1, np.float32), 3: np.full(8, 3, np.float32)}


def from_a_constant(target):
    values = np.full(5000, target, np.float32)
    return lambda batch: jnp.max(batch[1][0] * values)


def from_a_column(target):
    return lambda batch: batch[target][0]


def from_a_callback(target):
    like = jax.ShapeDtypeStruct((), jnp.float32)
    return lambda batch: jax.pure_callback(lambda: np.float32(target), like)


@pytest.mark.parametrize("make", [from_a_constant, from_a_column, from_a_callback])
def test_programs_with_one_text_keep_their_own_results(make):
    for target in COLUMNS:
        compiled = compiling.compile_once(jax.jit(make(target)).lower(COLUMNS))
        assert compiled(COLUMNS) == target


@pytest.mark.release
@pytest.mark.parametrize("make", [from_a_constant, from_a_column])
def test_a_run_on_devices_trains_with_its_own_arrays(make, tmp_path):
    config = {"experiment": "e", "where": "devices", "workers": 2, "steps": 1}
    config |= {"batch_size": 4, "optimizer": "sgd(0.5)"}
    data = Data(COLUMNS, np.zeros(8, int), COLUMNS)
    for target in COLUMNS:
        read = make(target)
        task = Task(
            "a mean",
            lambda key: jnp.zeros(1),
            lambda x, batch: (x[0] - read(batch)) ** 2,  # noqa: B023
            lambda seed, workers: data,
            lambda x, test: {"x": x[0]},
        )
        (run,) = experiments.run(
            config,
            task=task,
            algorithms=["gradient_allreduce"],
            output=tmp_path / str(target),
            figures=False,
        )
        assert run.summary["eval/x"] == target


def test_a_class_that_is_defined_again_gets_its_own_results():
    for _ in range(2):
        state = collections.namedtuple("State", "x")(1.0)
        compiled = compiling.compile_once(jax.jit(lambda x: x).lower(state))
        assert type(compiled(state)) is type(state)


def test_the_counted_text_has_its_own_scopes():
    for name in ("often", "rarely"):
        lowered = jax.jit(jax.named_scope(name)(jax.lax.sin)).lower(1.0)
        assert name in compiling.optimized_text(lowered)


def test_counting_compiles_once_also_with_large_constants(monkeypatch):
    monkeypatch.setattr(compiling, "_programs", {})
    compiling.optimized_text(jax.jit(from_a_constant(3)).lower(COLUMNS))
    before = dict(compiling._programs)
    compiling.optimized_text(jax.jit(from_a_constant(3)).lower(COLUMNS))
    assert before and compiling._programs == before
