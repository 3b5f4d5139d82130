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
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import _checks, from_model
from bagua_jax.experiments.tasks._corpus import read_corpus

RNG = np.random.default_rng(0)
KEY = jax.random.key(0)
TOKENS = RNG.integers(5, size=(32, 6))
PADDED = np.where(np.arange(6) < RNG.integers(6, size=(32, 1)), TOKENS, -100)
NORMAL = RNG.normal(size=(500, 3))
GREEK = "ένα δύο τρία\n" * 100 + "ένα"


def masked_loss(scores, y):
    each = optax.softmax_cross_entropy_with_integer_labels(scores, jnp.maximum(y, 0))
    return each.mean(where=y >= 0)


@pytest.mark.release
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


@pytest.mark.release
def test_workers_with_unequal_padding_take_the_step_of_the_whole_batch(tmp_path):
    task = from_model(nn.Embed(5, 5), TOKENS, PADDED, test=(TOKENS, PADDED))
    config = {"task": task, "algorithms": ["gradient_allreduce"], "output": tmp_path}
    sizes = {"workers": 8, "batch_size": 1, "accumulate": 4, "steps": 1}
    (run,) = experiments.run(config | sizes, figures=False)
    table = task.init(KEY)["embedding"]
    gradient = jax.jit(jax.grad(lambda x: masked_loss(x[TOKENS], PADDED)))(table)
    np.testing.assert_allclose(run.model()["embedding"], table - gradient / 10, 1e-5)


@pytest.mark.parametrize(
    ("raw", "place"),
    [
        (GREEK.encode()[:-1], "line 101 has the byte 0xce"),
        ("a\ncafé".encode("cp1252"), "line 2 has the byte 0xe9"),
        ("a".encode("utf-16"), "line 1 has the byte 0xff"),
        ("a".encode("utf-16-le"), "line 1 has the byte 0x00"),
    ],
    ids=["cut", "Windows", "UTF-16", "UTF-16 without a mark"],
)
def test_a_file_that_is_not_utf8_is_refused_with_its_line(raw, place, tmp_path):
    (tmp_path / "a.txt").write_bytes(raw)
    with pytest.raises(ValueError, match=f"a.txt: .* {place}. Save it as UTF-8"):
        tabular.read_text(tmp_path / "a.txt")


def test_text_has_its_own_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(tabular, "MAX_BYTES", 100)
    (tmp_path / "a.txt").write_text("\ncafé " + GREEK, "utf-8")
    corpus = read_corpus(str(tmp_path), "", 20)
    assert corpus.sections[0].tobytes().decode() == "\ncafé ένα δύο"


def on_rows(change):
    def loss(params, batch):
        return params * change(batch["x"]).sum()

    return tasks.Task("t", lambda key: jnp.ones(()), loss, dict, dict)


@pytest.mark.parametrize(
    ("column", "change"),
    [(np.arange(500), lambda x: x.astype(int)), (1000 + NORMAL[:, 0], jnp.abs)],
    ids=["indices", "merged"],
)
def test_a_column_that_bfloat16_cannot_hold_is_refused(column, change):
    with pytest.raises(ConfigError, match=r"train\['x'\]\[..., 3\].*float32"):
        _checks.require_fit_for_bfloat16(on_rows(change), {"x": np.c_[NORMAL, column]})


def test_usual_data_fit_bfloat16():
    x = np.c_[NORMAL, np.arange(500) % 256, np.full(500, 0.1), np.arange(500)]
    images = [tasks.load(name).data(0, 1).train for name in ("digits", "mnist5k")]
    train = {"x": x, "others": [np.arange(500), images]}
    _checks.require_fit_for_bfloat16(on_rows(lambda x: x * (x > 0).astype(int)), train)


class Norms(nnx.Module):
    def __init__(self, *frozen, called=None):
        self.first, self.second = (
            nnx.BatchNorm(3, rngs=nnx.Rngs(0), use_running_average=x) for x in frozen
        )
        self.called = called

    def __call__(self, x):
        x = self.first(x, use_running_average=self.called)
        return self.second(x, use_running_average=self.called)


@pytest.mark.release
@pytest.mark.parametrize(
    ("frozen", "called", "updated"),
    [
        ((False, False), None, {"first", "second"}),
        ((True, False), None, {"second"}),
        ((False, False), True, set()),
        ((True, True), True, set()),
    ],
)
def test_frozen_layers_of_nnx_stay_frozen(frozen, called, updated):
    task = from_model(Norms(*frozen, called=called), NORMAL, NORMAL)
    params, state = task.params_and_state(KEY)
    _, after = jax.jit(task.loss)(params, task.data(0, 1).train, KEY, state)
    assert {k.split("/")[0] for k in state if (state[k] != after[k]).any()} == updated


def test_a_frozen_layer_of_equinox_stays_frozen():
    eqx = pytest.importorskip("equinox")
    layers = [eqx.nn.Dropout(inference=True), eqx.nn.Dropout(0.0)]
    task = from_model(eqx.nn.Sequential(layers), NORMAL, NORMAL)
    params, state = task.params_and_state(KEY)
    assert task.loss_and_state(params, task.data(0, 1).train, state, KEY)[0] == 0


@pytest.mark.release
def test_a_model_that_is_left_from_an_evaluation_is_refused():
    model = Norms(True, True)
    with pytest.raises(ValueError, match=r"first.use_running_average.*model.train\(\)"):
        from_model(model, NORMAL, NORMAL)
    model.train()
    from_model(model, NORMAL, NORMAL)
    eqx = pytest.importorskip("equinox")
    layers = [eqx.nn.Linear(3, 3, key=KEY), eqx.nn.Dropout(inference=True)]
    model = eqx.nn.Sequential(layers)
    with pytest.raises(ValueError, match=r"layers/1/inference.*\(model, False\)"):
        from_model(model, NORMAL, NORMAL)
    from_model(eqx.nn.inference_mode(model, False), NORMAL, NORMAL)
