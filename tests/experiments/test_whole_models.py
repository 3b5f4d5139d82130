"""A trained model comes with all that a prediction needs."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from bagua_jax import experiments, saving
from bagua_jax.experiments.tasks import Data, Task

X = np.random.default_rng(0).normal(2, size=(96, 3)).astype(np.float32)
Y = X @ np.float32([1, -2, 3])
CONFIG = {"workers": 4, "steps": 6, "batch_size": 4, "algorithms": ["decentralized"]}


class Pixels(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.Dense(2)(x.reshape(len(x), -1))


@pytest.mark.release
def test_an_exported_image_model_has_its_scaling(lab):
    x = np.random.default_rng(0).integers([50, 100, 200], size=(96, 4, 4, 3))
    x, y = x.astype(np.uint8), (Y > 4).astype(int)
    np.savez(file := lab.root / "i.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    task = {"task": "images", "task.path": file, "task.model": Pixels}
    (run,) = experiments.run(CONFIG, output=lab.root, **task)
    assert lab.main("export", str(run.folder), str(lab.root / "m.npz"))[0] == 0
    with np.load(lab.root / "m.npz") as arrays:
        mean, scale = arrays["table['mean']"], arrays["table['scale']"]
        params = saving.from_arrays(arrays, run.model())
    logits = Pixels().apply({"params": params}, ((x - mean) / scale).astype("float32"))
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, y).mean()
    assert loss == pytest.approx(run.summary["eval/loss"], rel=1e-4)
    (run.folder / "table.json").unlink()  # as in a run of version 0.10
    np.testing.assert_equal(run.model("table"), {"mean": mean, "scale": scale})


def partly_free(learning_rate):
    free = optax.contrib.schedule_free_sgd(learning_rate / 10)
    return optax.partition({"w": free, "b": optax.sgd(learning_rate)}, [("w", "b")])


@pytest.mark.release
def test_a_list_of_layers_comes_without_its_task(lab, in_another_process):
    def loss(layers, batch):
        return jnp.mean((batch[0] @ layers[0][0] + layers[0][1] - batch[1]) ** 2)

    task = Task(
        "a title with the broken formula $a^$",
        lambda key: [(jnp.zeros(3), jnp.zeros(1))],
        loss,
        lambda seed, workers: Data((X, Y), np.zeros(96, int), (X, Y)),
        lambda layers, test: {"loss": loss(layers, test)},
    )
    lab.draws = True
    fields = {"optimizer": {"name": partly_free}, "algorithms": ["gradient_allreduce"]}
    (run,) = experiments.run(CONFIG, task=task, output=lab.root, **fields)
    run = in_another_process(run)
    [[weights, bias]] = run.model()
    errors = X @ weights + bias - Y
    assert np.mean(errors**2) == pytest.approx(run.summary["eval/loss"], rel=1e-4)
    with pytest.warns(UserWarning, match="has only 4 parameters"):
        assert experiments.compare(run, panel="steps", parameters=1e6) == [run]
