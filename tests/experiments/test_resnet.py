"""The ResNets of the task `images` against He et al.'s network, written in NumPy."""

import itertools

import jax
import numpy as np
import pytest

from bagua_jax.experiments import tasks


def convolve(x, kernel, stride):
    size = len(kernel)
    sides = size // 2, size // 2
    padded = np.pad(x, ((0, 0), sides, sides, (0, 0)))
    windows = np.lib.stride_tricks.sliding_window_view(padded, (size, size), (1, 2))
    return np.tensordot(windows[:, ::stride, ::stride], kernel, ((4, 5, 3), (0, 1, 2)))


def resnet(params, running, x, blocks, is_training):
    """Return logits and running statistics; without those, the norm has two groups."""
    numbers, updated = itertools.count(), {}

    def layer(x, stride=1):
        number = next(numbers)
        y = convolve(x, params[f"Conv_{number}"]["kernel"], stride)
        name = f"{'Batch' if running else 'Group'}Norm_{number}"
        if not running:
            halves = y.reshape(*y.shape[:3], 2, -1)
            mean, var = (
                f(halves, (1, 2, 4)).repeat(halves.shape[4], 1)[:, None, None]
                for f in (np.mean, np.var)
            )
        elif is_training:
            mean, var = y.mean((0, 1, 2)), y.var((0, 1, 2))
            updated[name] = {
                "mean": 0.9 * running[name]["mean"] + 0.1 * mean,
                "var": 0.9 * running[name]["var"] + 0.1 * var,
            }
        else:
            mean, var = running[name]["mean"], running[name]["var"]
        return (y - mean) / np.sqrt(var + 1e-5) * params[name]["scale"] + params[name][
            "bias"
        ]

    x = layer(x).clip(0)
    for stage, count in enumerate(blocks):
        for block in range(count):
            shrinks = stage > 0 and block == 0
            residual = layer(layer(x, 2 if shrinks else 1).clip(0))
            x = (residual + (layer(x, 2) if shrinks else x)).clip(0)
    head = params["Dense_0"]
    return x.mean((1, 2)) @ head["kernel"] + head["bias"], updated


@pytest.mark.release_except("resnet20")
@pytest.mark.parametrize(
    ("model", "blocks"),
    [("resnet20", (3, 3, 3)), ("resnet18, norm=group", (2, 2, 2, 2))],
    ids=["resnet20", "resnet18"],
)
def test_training_and_evaluation_equal_an_independent_resnet(tmp_path, model, blocks):
    rng = np.random.default_rng(0)
    x, y = rng.integers(256, size=(6, 12, 10, 3), dtype=np.uint8), np.arange(6)
    np.savez(tmp_path / "a.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    task = tasks.load(f"images(path={tmp_path}, model={model}, standardize=false)")

    def draw(path, like):
        values = rng.random(like.shape, np.float32) - 0.5
        if path[-1].key == "kernel":
            return values * (12 / values[..., 0].size) ** 0.5
        return values + (path[-1].key in ("scale", "var"))

    key = jax.random.key(0)
    params, state = jax.tree.map_with_path(
        draw, jax.eval_shape(task.params_and_state, key)
    )
    batch, running = task.data(0, 1).train, state and state["batch_stats"]

    def cross_entropies(logits):
        return np.log(np.exp(logits).sum(1)) - logits[np.arange(6), y]

    logits, updated = resnet(params, running, x / 255, blocks, is_training=True)
    loss, new_state = jax.jit(task.loss_and_state)(params, batch, state, key)
    assert loss == pytest.approx(cross_entropies(logits).mean(), rel=1e-4)
    for found, right in zip(*map(jax.tree.leaves, (new_state, updated)), strict=True):
        np.testing.assert_allclose(found, right, rtol=1e-4, atol=1e-5)

    logits, _ = resnet(params, running, x / 255, blocks, is_training=False)
    found = jax.jit(task.evaluate.predict)(params, batch, *[state] * bool(state))
    np.testing.assert_allclose(*map(cross_entropies, (found, logits)), atol=1e-4)
