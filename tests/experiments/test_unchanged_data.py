"""Padding, damaged text, rounding and frozen layers change no number in silence."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx

from bagua_jax import experiments
from bagua_jax._internal.text import tabular
from bagua_jax.experiments import tasks
from bagua_jax.experiments.tasks import _checks, from_model
from bagua_jax.experiments.tasks.corpus import read_corpus

RNG = np.random.default_rng(0)
KEY = jax.random.key(0)
TOKENS = RNG.integers(5, size=(32, 6))
PADDED = np.where(np.arange(6) < RNG.integers(6, size=(32, 1)), TOKENS, -100)
NORMAL = RNG.normal(size=(500, 3))
GREEK = "ένα δύο τρία\n" * 100 + "ένα"


def masked_loss(scores, y):
    each = optax.softmax_cross_entropy_with_integer_labels(scores, jnp.maximum(y, 0))
    return each.mean(where=y >= 0)


@pytest.mark.parametrize("loss", [None, masked_loss])
def test_padding_counts_in_no_metric(loss):
    task = from_model(nn.Embed(5, 5), TOKENS, PADDED, loss=loss)
    table = np.diag([2.0, 2, 2, 2, -2])  # it copies all tokens but the last
    batch = {"x": TOKENS, "y": PADDED}
    y = PADDED[PADDED >= 0]
    right = np.mean(np.log(np.exp(table[y]).sum(1)) - table[y, y])
    metrics = jax.jit(task.evaluate)({"embedding": table}, batch)
    assert metrics["accuracy"] == pytest.approx(np.mean(y != 4))
    assert metrics["loss"] == pytest.approx(right)
    assert jax.jit(task.loss)({"embedding": table}, batch, KEY) == pytest.approx(right)


def test_workers_with_unequal_padding_take_the_step_of_the_whole_batch(tmp_path):
    task = from_model(nn.Embed(5, 5), TOKENS, PADDED, test=(TOKENS, PADDED))
    config = {"task": task, "algorithms": ["gradient_allreduce"], "output": tmp_path}
    sizes = {"workers": 8, "batch_size": 1, "accumulate": 4, "steps": 1}
    (run,) = experiments.run(config | sizes, figures=False)
    table = task.init(KEY)["embedding"]
    gradient = jax.jit(jax.grad(lambda x: masked_loss(x[TOKENS], PADDED)))(table)
    np.testing.assert_allclose(run.model()["embedding"], table - gradient / 10, 1e-5)


@pytest.mark.parametrize(
    ("raw", "text"),
    [
        (GREEK.encode()[:-1], GREEK[:-1]),
        (GREEK.encode()[1:], GREEK[1:]),
        ("“CAFÉ” à 5 €".encode("cp1252"), "“CAFÉ” à 5 €"),
    ],
    ids=["head", "tail", "Windows"],
)
def test_a_cut_letter_does_not_change_the_encoding(raw, text, tmp_path):
    (tmp_path / "a.txt").write_bytes(raw)
    assert tabular.read_text(tmp_path / "a.txt") == text


def test_a_stray_byte_is_named_and_text_has_its_own_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(tabular, "MAX_BYTES", 100)
    (tmp_path / "a.txt").write_bytes(b"\ncaf\xe9 " + GREEK.encode())
    with pytest.warns(UserWarning, match="1 of its bytes, first in line 2"):
        corpus = read_corpus(str(tmp_path), "", 20)
    assert corpus.sections[0].tobytes().decode() == "\ncafé ένα δύο"


@pytest.mark.parametrize("column", [np.arange(500), 1000 + NORMAL[:, 0]])
def test_a_column_that_bfloat16_cannot_hold_is_named(column):
    (said,) = _checks.lost_in_bfloat16({"x": np.c_[NORMAL, column]})
    assert "train['x'][..., 3]" in said


def test_usual_data_fit_bfloat16():
    x = np.c_[NORMAL, np.arange(500) % 256, np.full(500, 0.1)]
    images = [tasks.load(name).data(0, 1).train for name in ("digits", "mnist5k")]
    assert _checks.lost_in_bfloat16([x, np.arange(500), images]) == []


def test_a_frozen_layer_of_nnx_is_named_and_the_cure_keeps_it_frozen():
    class Net(nnx.Module):
        def __init__(self, **built):
            self.norm = nnx.BatchNorm(3, rngs=nnx.Rngs(0), **built)
            self.mode = None if built else True

        def __call__(self, x):
            return self.norm(x, use_running_average=self.mode)

    with pytest.warns(UserWarning, match="use_running_average of the layer 'norm'"):
        from_model(Net(use_running_average=True), NORMAL, NORMAL)
    task = from_model(Net(), NORMAL, NORMAL)
    params, state = task.params_and_state(KEY)
    _, after = jax.jit(task.loss)(params, task.data(0, 1).train, KEY, state)
    jax.tree.map(np.testing.assert_array_equal, after, state)


def test_a_frozen_layer_of_equinox_is_named():
    eqx = pytest.importorskip("equinox")
    layers = [eqx.nn.Linear(3, 3, key=KEY), eqx.nn.Dropout(inference=True)]
    with pytest.warns(UserWarning, match="inference of the layer 'layers/1'"):
        from_model(eqx.nn.Sequential(layers), NORMAL, NORMAL)
