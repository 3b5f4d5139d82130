"""What a custom method computes from gathered values is equal on all workers."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from bagua_jax import experiments
from bagua_jax.algorithms import REGISTRY, gradients
from bagua_jax.entries import Sampling, algorithm

pytestmark = [
    pytest.mark.quick,
    pytest.mark.filterwarnings("ignore:.*the downlink is unknown"),
]


def median(g, axis):
    return jnp.median(lax.all_gather(g, axis), axis=0)


def in_a_loop(g, axis):
    rows = lax.all_gather(g, axis)
    return lax.scan(lambda _, x: (None, jnp.median(x)), None, rows.T)[1]


def in_turn(g, axis_name):
    rows = g[None]
    for axis in jax.tree.leaves(axis_name)[::-1]:
        rows = lax.all_gather(rows, axis, tiled=True)
    return jnp.median(rows, axis=0)


RULES = {
    "median": median,
    "loop": in_a_loop,
    "jit": lambda g, axis: jax.jit(median, static_argnums=1)(g, axis),
    "sum": lambda g, axis: median(g, axis) + 0 * lax.psum(g, axis),
    "in_turn": in_turn,
    # These differ between workers.
    "own": lambda g, axis: median(g, axis) + g,
    "row": lambda g, axis: lax.all_gather(g, axis)[lax.axis_index(axis)],
    "passed": lambda g, axis: lax.ppermute(
        median(g, axis), axis, [(0, 1), (1, 0), (2, 3), (3, 2)]
    ),
    "branch": lambda g, axis: lax.cond(g[0] > 0, jnp.abs, jnp.sin, median(g, axis)),
}


@algorithm("gradient", sampling=Sampling())
def robust(*, axis_name, rule: str):
    def step(grads, state, params, plan):
        mean = RULES[rule](grads, axis_name)
        return mean, {"last": 0.5 * state["last"] + mean}

    def init(params):
        return {"last": jnp.zeros_like(params)}

    return gradients.transform("robust", init, step, axis_name)


del REGISTRY[f"{__name__}:robust"]  # other tests go through all algorithms


def train(lab, rule: str, **fields):
    config = {"task": "quadratic", "workers": 4, "steps": 3, "sharding": "label"}
    config |= {"batch_size": "full", "optimizer": "sgd(0.5, momentum=0.5)"}
    entry = {"name": robust, "rule": rule, "label": rule}
    return experiments.run(config, algorithms=[entry], output=lab.root, **fields)[0]


FIELDS = {
    "simulate": {},
    "devices": {"where": "devices", "check_replicas_every": 1},
    "sweep": {"sweep": {"optimizer.learning_rate": [0.5, 0.25]}},
    "skip": {"on_nan": "skip"},
}
NODES = {"nodes": {"per_node": 2}, "real_nodes": {"per_node": 2, "where": "devices"}}


@pytest.mark.release
@pytest.mark.parametrize(
    ("rule", "place"),
    [
        *(("median", x) for x in FIELDS),
        *((x, "simulate") for x in ("loop", "jit", "sum")),
        ("in_turn", "nodes"),
        ("median", "real_nodes"),
    ],
)
def test_a_gathered_median_trains(lab, rule, place):
    run = train(lab, rule, **(FIELDS | NODES)[place])
    x = momentum = np.zeros(32)
    for _ in range(3):
        grads = [(c["curvature"] * (x - c["target"])).mean(0) for c in run.clients()]
        momentum = 0.5 * momentum + np.median(grads, axis=0)
        x = x - 0.5 * momentum
    np.testing.assert_allclose(run.model(), x, atol=1e-5)
    if rule not in ("sum", "in_turn") and place != "skip":
        assert run.summary["wire"]["bytes_per_worker"] == 3 * 32 * 4


@pytest.mark.release
def test_sampled_clients_may_gather_too(lab):
    run = train(lab, "median", participation=3)
    assert run.summary["eval/excess_loss"] < run.metrics[0]["eval/excess_loss"]


@pytest.mark.release_except("median")
@pytest.mark.parametrize("rule", ["median", "loop", "jit"])
def test_a_simulation_says_that_it_cannot_gather_over_two_axes(lab, rule):
    words = r"over both axes at once \(.*test_gathered.py, line \d+\). Take one axis"
    with pytest.raises(experiments.RunError, match=words):
        train(lab, rule, per_node=2)


@pytest.mark.release_except("own", "row")
@pytest.mark.parametrize("rule", ["own", "row", "passed", "branch"])
def test_values_that_may_differ_are_still_refused(lab, rule):
    with pytest.raises(experiments.RunError, match="differs between workers"):
        train(lab, rule)
