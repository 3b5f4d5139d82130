"""Programs of versions 0.9.0 and 0.10.0 that a later change had broken."""

import dataclasses
import gc
import tracemalloc
import weakref

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from bagua_jax import algorithms, compressors, diagnostics, network
from bagua_jax.algorithms import gradients, weights
from bagua_jax.experiments.tasks import from_model

pytestmark = pytest.mark.quick


def first_update(tx, updates, params):
    def update(g, x):
        return tx.update(g, tx.init(x), x)[0]

    return jax.jit(jax.vmap(update, axis_name="w"))(updates, params).tolist()


@pytest.mark.parametrize("loss", [None, lambda outputs, y: outputs.sum()])
@pytest.mark.parametrize(
    ("dtype", "last"), [("uint16", 3), ("int16", 3), ("int16", -100), ("float16", 0.5)]
)
def test_a_mapped_file_is_not_copied(tmp_path, dtype, last, loss):
    y = np.memmap(tmp_path / "train.bin", dtype, "w+", shape=(2**14, 2**10))
    y[-1, -1] = last
    x = y.view("uint16")
    tracemalloc.start()
    try:
        task = from_model(nn.Embed(4, 4), x, y, test=(x[:2], y[:2]), loss=loss)
        data = task.data(0, 2)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < y.size / 2 and np.shares_memory(data.train["y"], y)
    assert bool(task.weight) == (last == -100 and loss is None)


@pytest.mark.parametrize("last", [-100, -1, 4])
def test_classes_are_checked_up_to_the_last_row(last):
    y = np.full((2**11, 2**10), -100, np.int8)
    y[-1, -2:] = (last if last == -100 else 0), last
    with pytest.raises(ValueError, match="classes must be from 0 to 3"):
        from_model(nn.Embed(4, 4), y, y)


def test_a_task_that_is_dropped_frees_its_data():
    x = np.ones((10, 3), np.float32)
    alive = weakref.ref(x)
    from_model(nn.Dense(2), x, np.arange(10) % 2)
    del x
    gc.collect()
    assert alive() is None


def test_the_function_of_a_compressor_need_not_be_hashable():
    top = compressors.topk(0.5)

    @dataclasses.dataclass
    class Clipped:
        bound: float

        def __call__(self, key, x, state):
            return top.compress(key, x.clip(max=self.bound), state)

    codec = top._replace(compress=Clipped(3.0))
    tx = algorithms.compressed_mean(codec, axis_name="w", plan="all_gather")
    g = np.float32([[1, 5], [2, 0]])
    assert first_update(tx, g, g) == [[1, 1.5]] * 2


def test_the_error_of_a_payload_with_text_is_measured():
    codec = compressors.identity()._replace(
        compress=lambda key, x, state: ((x, "a note"), state),
        decompress=lambda payload, like: payload[0] / 2,
    )
    assert diagnostics.compression_error(codec, jnp.ones(4)) == 0.25


def test_a_step_may_return_its_pair_as_one_array():
    def step(g, state, params, plan):
        return jax.lax.pmean(jnp.stack([g, state + 1]), "w")

    tx = gradients.transform("stacked", jnp.zeros_like, step, "w")
    g = np.float32([[1], [3]])
    assert first_update(tx, g, g) == [[2], [2]]


@pytest.mark.parametrize(("model_copy", "move"), [("last", 1), (None, 0)])
def test_models_stay_personal_without_model_copy(model_copy, move):
    def init(params):
        return {"count": jnp.int32(0), "last": params}

    def step(x, state, plan):
        progress = optax.tree.sub(x, state["last"])
        x += (jax.lax.pmean(progress, "w") - progress) / 2
        return x, {"count": state["count"] + 1, "last": x}

    tx = weights.transform("personal", init, step, "w", model_copy=model_copy)
    models = np.float32([[0], [4]])
    assert first_update(tx, 0 * models, models) == [[move], [-move]]


def test_a_list_in_a_table_of_links_is_no_decimal_comma(tmp_path):
    (path := tmp_path / "links.csv").write_text(
        'from,to,latency (ms),Mbit/s,gpus\na,b,12.345,100,"0,1"\nb,a,1.250,100,"2,3"\n'
    )
    np.testing.assert_allclose(
        network.load(path).latency, [[0, 12.345e-3], [1.25e-3, 0]]
    )
