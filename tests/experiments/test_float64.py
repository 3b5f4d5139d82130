"""Test full batches and double precision in configs."""

import warnings

import jax
import numpy as np
import pytest

from bagua_jax import compressors
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step import float64
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments.tasks import _problems

WIDE = {"task": "breast_cancer", "batch_size": "full", "compute": "float64"}


@pytest.mark.release_except("simulate")
@pytest.mark.filterwarnings("ignore:.* full leaves out 1 of the 569")
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_gradient_descent_equals_numpy_and_sends_eight_bytes(lab, where):
    optimizer = {"name": "sgd", "learning_rate": "linear(0.3)"}
    status, _, complaint = lab.run(**WIDE, where=where, optimizer=optimizer)
    assert (status, complaint) == (0, "") and not jax.config.jax_enable_x64
    with jax.enable_x64():
        data = tasks.load("breast_cancer").data(0, 4)
    rows = data.train["rows"][tasks.data.shard(data.labels, 4, "label", 0).ravel()]
    x, losses = np.zeros(30), []
    for t in range(12):
        losses.append(np.logaddexp(0, -rows @ x).mean() + x @ x / 2 / 569)
        gradient = x / 569 - rows.T @ (1 / (1 + np.exp(rows @ x))) / len(rows)
        x = x - 0.3 * (1 - t / 12) * gradient
    _, arrays = checkpoint.newest(lab.folder() / "checkpoints")
    np.testing.assert_allclose(arrays[".params"], x, rtol=1e-12)
    found = [line["train/loss"] for line in lab.lines()[1:]]
    np.testing.assert_allclose(found, losses, rtol=1e-13)
    summary = lab.summary()
    distance = np.linalg.norm(x - _problems._minimize_logistic(rows, 1 / 569))
    assert summary["eval/distance_to_optimum"] == pytest.approx(distance, rel=1e-9)
    assert summary["wire"]["bytes_per_worker"] == 2 * 3 / 4 * 30 * 8
    assert summary["epochs"] == 12


@pytest.mark.release_except("algorithm3-bytegrad")
@pytest.mark.parametrize(
    ("algorithm", "named"),
    [
        ({"name": "diana", "compressor": "randk(0.2)"}, ""),
        ({"name": "ef21", "compressor": "topk(0.2)"}, ""),
        ({"name": "diloco", "local_steps": 2}, ""),
        ({"name": "bytegrad"}, "bytegrad"),
        ({"name": "diana", "compressor": "natural"}, "diana with natural"),
    ],
)
def test_a_part_that_stays_in_float32_is_named(lab, algorithm, named):
    adam = {"name": "adam", "learning_rate": "cosine(0.1)"}
    path = lab.config(**WIDE, algorithms=[algorithm], optimizer=adam)
    (run,) = catalog.resolve(config.load(path))
    with float64.if_asked(run):
        batch = {"rows": np.ones((4, 3, 30))}
        said = float64.narrow_parts(run, tasks.load(run.task), batch)
    assert len(said) == bool(named)
    assert all(named in text and "in float32" in text for text in said)


def test_a_run_warns_of_a_loss_in_float32(lab, monkeypatch):
    task = tasks.load("breast_cancer")
    narrow = task._replace(loss=lambda x, batch: task.loss(x.astype("f4"), batch))
    monkeypatch.setitem(tasks.TASKS, "breast_cancer", lambda: narrow)
    with warnings.catch_warnings():
        warnings.simplefilter("always", UserWarning)
        status, _, complaint = lab.run(**WIDE, where="simulate", steps=1)
    assert status == 0 and "the task's loss computes some values in f" in complaint
    assert "float32" in (lab.folder() / "log.txt").read_text()


@pytest.mark.release_except("round_robin")
@pytest.mark.parametrize(
    "name",
    ["randk(0.1, scaled=false)", "topk(0.1)", "block_topk(0.1, 300)", "round_robin"],
)
def test_sparsifiers_send_float64_values_exactly(name):
    codec, x = catalog.compressor(name), np.random.default_rng(0).normal(size=5000)
    with jax.enable_x64():
        payload, _ = jax.jit(codec.compress)(jax.random.key(0), x * 1e50, codec.init(x))
        back = np.asarray(jax.jit(codec.decompress)(payload, x))
        both = compressors.chain(compressors.topk(0.1), compressors.identity())
        for each in (codec, both):
            sent = jax.eval_shape(each.compress, jax.random.key(0), x, each.init(x))[0]
            size = sum(v.size * v.dtype.itemsize for v in jax.tree.leaves(sent))
            assert each.facts.payload_bytes(x) == size
    assert back.any() and np.array_equal(back[back != 0], (x * 1e50)[back != 0])


def test_batch_size_is_a_number_or_full(lab):
    assert config.load(lab.config(batch_size="Full")).samples == "full"
    for changes, words in (
        ({"batch_size": "all"}, "must be a whole number or full"),
        ({"batch_size": 0}, "must be from 1"),
        ({"batch_size": "full", "accumulate": 2}, "must be 1 with batch_size: full"),
    ):
        with pytest.raises(config.ConfigError, match=words):
            config.load(lab.config(**changes))
    for size in ("full", "7"):
        assert lab.run("--batch-size", size, "--check")[0] == 0
