"""An algorithm has the same curves and bytes alone, in a chain and behind a wrapper."""

import importlib

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from table import ONE_EACH, ids

from bagua_jax import primitives
from bagua_jax._internal.jaxprs.weighting import with_weights
from bagua_jax._internal.workarounds import fusion

pytestmark = pytest.mark.quick

EPOCHS = {
    "task": "own_federated:task",
    "workers": 5,
    "participation": 2,
    "where": "simulate",
    "sharding": "plain_trainer:unequal",
    "seed": 3,
    "batch_size": 2,
    "local_epochs": 2,
    "rounds": 3,
    "optimizer": {"learning_rate": 0.05},
}
STEPS = EPOCHS | {"local_epochs": None, "weighting": "size"}


def results(lab, output, algorithm, fields):
    """Return the final model, the records and the costs of a run."""
    algorithms = [algorithm | {"label": "it"}]
    status, _, complaint = lab.run(algorithms=algorithms, output=output, **fields)
    assert status == 0, complaint
    summary = lab.summary("it", output)
    kept = "eval/", "method/", "uplink_bytes", "downlink_bytes", "rounds", "epochs"
    found = {k: x for k, x in summary.items() if k.startswith(kept)}
    return found | {"sent": summary["wire"]["bytes_per_worker"]}


@pytest.mark.release
@pytest.mark.usefixtures("plain")
@pytest.mark.parametrize(
    ("name", "wrappers", "options"),
    [
        ("own_methods:by_size", "chained plain", {}),
        ("own_methods:by_size", "counted jitted", {}),
        ("own_methods:fednova", "plain", {"local_steps": 2}),
        ("own_methods:feddyn", "chained", {}),
        ("own_methods:fedsam", "chained", {}),
        ("own_methods:mimelite", "chained", {}),
        ("own_methods:fedcm", "plain", {}),
        ("own_methods:fedpaq", "counted", {"compressor": "topk(0.5)"}),
        ("scaffold", "chained", {}),
    ],
)
def test_a_wrapper_changes_no_result_of_a_run(lab, name, wrappers, options):
    wrapped = importlib.import_module("own_methods").wrapped
    fields = STEPS if "local_steps" in options else EPOCHS
    alone = results(lab, "alone", options | {"name": name}, fields)
    for wrapper in wrappers.split():
        found = results(
            lab, wrapper, options | {"name": wrapped(name, wrapper)}, fields
        )
        assert found == pytest.approx(alone, abs=1e-5), wrapper


@pytest.mark.release_except("hierarchical_averaging-periods={2: 2, 4: None}")
@pytest.mark.parametrize("row", ONE_EACH, ids=ids(ONE_EACH))
def test_a_wrapper_changes_no_operation_of_an_algorithm(row):
    def program(tx):
        def step(grads, x):
            return jax.tree.leaves(tx.update(grads, tx.init(x), x))

        tree = [np.ones((8, 8), "f")] * 2
        return str(jax.make_jaxpr(step, axis_env=[("w", 4)])(tree, tree))

    tx = row.make("w")
    behind = optax.GradientTransformation(tx.init, lambda *args: tx.update(*args))
    assert program(optax.chain(behind)) == program(tx)


def test_a_jitted_helper_sees_each_context():
    mean = jax.jit(lambda x: primitives.c_fp_s(x, axis_name="w"))

    def step(x):
        weights = jnp.array([[0.5, 1.5], [2.0, 0.0]])
        return mean(x), *(with_weights(lambda: mean(x), w, "w") for w in weights)

    found = jax.jit(jax.vmap(step, axis_name="w"))(jnp.array([[0.0], [4.0]]))
    assert [float(x[0, 0]) for x in found] == [2, 3, 0]
    is_ordered = jax.jit(fusion.are_buckets_ordered)
    assert is_ordered()
    with fusion.unordered_buckets():
        assert not is_ordered()
