"""``step.average`` has the plain step's counters of rows and tokens."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from local_steps import distance, draw, make_mesh, wrap

from bagua_jax import compare
from bagua_jax.algorithms import local_sgd

EVERY_STEP = local_sgd(axis_name="data", local_steps=1)
X = draw(24, 5)


def trained(state, x):
    loss, grad = jax.value_and_grad(lambda w: jnp.mean((x @ w) ** 2))(state["params"])
    return state | {"params": state["params"] - 0.1 * grad}, loss


def counting(state, x):
    new, loss = trained(state, x)
    signs = (x > 0).astype(int)
    in_parts = lambda total, part: (total + part.sum(), None)  # noqa: E731
    return new | {
        "tokens": state["tokens"] + signs.sum(),
        "rows": state["rows"] + len(x),
        "loss": state["loss"] + loss * len(x),
        "classes": state["classes"].at[signs[:, 0]].add(1),
        "scanned": jax.lax.scan(in_parts, state["scanned"], signs)[0],
        "guarded": jnp.where(loss < 1e9, state["guarded"] + x.size, state["guarded"]),
        "means": state["means"] + loss,
        "steps": state["steps"] + 1,
    }, loss


def first_state(start):
    counts = dict.fromkeys(["tokens", "rows", "scanned", "guarded", "steps"], start)
    floats = dict.fromkeys(["loss", "means"], np.float32(start))
    return {"params": draw(5), "classes": jnp.array([start, 0])} | counts | floats


def run(step, state, count=2):
    for _ in range(count):
        state, _ = step(state, X)
    return state


@pytest.mark.release
@pytest.mark.parametrize("start", [0, 7])
@pytest.mark.parametrize("where", [1, 3, 8, (4, 2)], ids=str)
def test_counters_are_those_of_the_plain_step(where, start):
    where = make_mesh(where) if isinstance(where, tuple) else where
    step, first = wrap(counting, where, EVERY_STEP, batch_axes=0), first_state(start)
    assert distance(step.average(step.init(first, X)), first) < 1e-6
    state = run(step, first)
    assert distance(step.average(state), run(counting, first)) < 1e-4
    state = run(step, step.average(state))
    assert distance(step.average(state), run(counting, first, 4)) < 1e-3


@pytest.mark.release
def test_counters_survive_a_resize_an_edit_and_a_comparison():
    four, two = (wrap(counting, n, EVERY_STEP) for n in (4, 2))
    first = first_state(8)
    state = two.resize(run(four, first), two.init(first, X))
    assert distance(two.average(run(two, state)), run(counting, first, 4)) < 1e-3
    state = four.replace(run(four, first), lambda _: first)
    assert distance(four.average(state), first) < 1e-6
    for given in first, (first, four.init(first, X)):
        assert compare(counting, four, given, X).startswith("equal")


def test_the_metrics_of_nnx_keep_their_values():
    nnx = pytest.importorskip("flax.nnx")

    def train_step(model, metrics, x):
        model.bias[...] += x.mean()
        metrics.update(values=x[:, 0], logits=x, labels=jnp.zeros(len(x), int))

    metrics = nnx.MultiMetric(a=nnx.metrics.Average(), b=nnx.metrics.Accuracy())
    state = nnx.Linear(1, 1, rngs=nnx.Rngs(0)), metrics
    step = wrap(train_step, 4, EVERY_STEP, params=lambda s: s[0].bias)
    found = step.average(step(state, X))[1]
    assert found.a.count[...] == 24
    assert distance(found.compute(), [X[:, 0].mean(), (X.argmax(1) == 0).mean()]) < 1e-6


def test_a_step_reads_the_counts_of_all_workers():
    def train_step(state, x):
        new, loss = trained(state, x)
        total = state["total"] + x[:, 0].sum()
        counts = {"count": state["count"] + len(x), "built in": state["built in"] + 24}
        return new | counts | {"total": total, "mean": total / counts["count"]}, loss

    step = wrap(train_step, 4, EVERY_STEP)
    first = {"params": draw(5), "total": 0.0, "count": 0, "built in": 0, "mean": 0.0}
    assert distance(step.average(run(step, first)), run(train_step, first)) < 1e-5


def test_large_counts_are_averaged_exactly():
    def train_step(state, x):
        tokens = state["tokens"] + (x > 0).sum(dtype=jnp.uint32) * 9_999_991
        return trained(state, x)[0] | {"tokens": tokens}, None

    step = wrap(train_step, 3, EVERY_STEP)
    first = {"params": draw(5), "tokens": np.uint32(2**31 + 1)}
    assert step.average(run(step, first))["tokens"] == run(train_step, first)["tokens"]
