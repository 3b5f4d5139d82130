"""Tasks compute losses and metrics in float32, also for a model in bfloat16."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from bagua_jax.experiments import tasks

# The others need files, or share their loss with one of these.
NAMES = "digits kjv kjv_gpt verses quadratic logistic libsvm(path=rows)".split()
NAMES += ["sign_counterexamples", "top1_counterexample", "hostile_workers"]


def narrow(tree):
    return jax.tree.map(
        lambda x: x.astype(jnp.bfloat16) if x.dtype == np.float32 else x, tree
    )


@pytest.mark.release
@pytest.mark.parametrize(
    "loss", [None, optax.softmax_cross_entropy_with_integer_labels]
)
def test_well_fitted_samples_keep_their_small_loss(loss):
    y = np.arange(200) % 10
    x = 10 * np.eye(10, dtype=np.float32)[y]
    task = tasks.from_model(nn.Dense(10, use_bias=False), x, y, loss=loss)
    params, batch = narrow(({"kernel": jnp.eye(10)}, {"x": x, "y": y}))
    right = pytest.approx(np.log1p(9 * np.exp(-10)), rel=0.01)
    assert float(task.loss(params, batch, jax.random.key(0))) == right
    assert float(task.evaluate(params, batch)["loss"]) == right


@pytest.mark.release
@pytest.mark.parametrize("name", NAMES)
def test_the_loss_of_every_task_is_float32(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows").write_text("1 1:1\n-1 2:1\n" * 6)
    task = tasks.load(name)
    batch = jax.tree.map(lambda x: x[:2], task.data(0, 3).train)

    def loss(key):
        return task.loss_and_state(*narrow((task.init(key), batch)), None, key)[0]

    assert jax.eval_shape(loss, jax.random.key(0)).dtype == jnp.float32
