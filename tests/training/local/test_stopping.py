"""By default, all workers stop before one of them sends a NaN."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from local_steps import descend, diloco, distance, draw, make_mesh, wrap
from two_processes import run_two

from bagua_jax import algorithms

pytestmark = pytest.mark.filterwarnings("ignore:local_training. in call:RuntimeWarning")

FIRST = {"params": {"small": draw(3), "large": draw(70, 70)}}
GOOD = np.float32([1, 2, 3, 4])
BAD = np.float32([1, np.nan, 3, 4])
WHERE = {"axis_name": "data"}
ALGORITHMS = {
    "diloco": diloco(3),
    "streaming": algorithms.streaming_diloco(
        **WHERE, local_steps=4, fragments=2, staleness=1
    ),
    "gossip": algorithms.decentralized(**WHERE),
    "8 bits": algorithms.low_precision_decentralized(**WHERE),
    "async": algorithms.async_model_average(**WHERE, local_steps=2, staleness=1),
    "scaffnew": algorithms.scaffnew(**WHERE, local_steps=1, probability=0.9),
}


@pytest.mark.release
@pytest.mark.parametrize("where", ["simulated", "devices", "background"])
@pytest.mark.parametrize("name", ALGORITHMS)
def test_the_healthy_workers_survive_the_error(name, where):
    workers = 4 if where == "simulated" else make_mesh((4, 2))
    options = {"batch_axes": 0, "background": where == "background"}
    step = wrap(descend, workers, ALGORITHMS[name], **options)
    state, _ = step(step(FIRST, GOOD)[0], GOOD)
    cures = 'apply_if_finite, or pass not_finite="undo"'
    with pytest.raises(FloatingPointError, match=f"in call 3, worker 1 .*{cures}"):
        for x in [BAD, *[GOOD] * 6]:
            state, _ = step(state, x)
    saved = jax.device_get(state)
    healthy = jax.tree.map(lambda x: x[[0, 2, 3]], saved["each"]["params"])
    assert np.isnan(saved["each"]["params"]["small"][1]).all()
    assert np.isfinite(distance(saved["exchange"], saved["exchange"]))
    mean = step.average(state)
    assert distance(mean, jax.tree.map(lambda x: x.mean(0), healthy)) < 1e-6
    for _ in range(5):
        mean, _ = step(mean, GOOD)
    assert np.isfinite(distance(step.average(mean), FIRST))


def test_one_element_that_no_sample_shows_is_found_at_the_exchange():
    def train_step(state, x):
        large = state["params"]["large"].at[9, 9].add(x.mean())
        return {"params": state["params"] | {"large": large}}

    step, state = wrap(train_step, 4, diloco(3)), FIRST
    with pytest.raises(FloatingPointError, match="between call 4 and call 6, worker 1"):
        for x in [*[GOOD] * 4, BAD, GOOD]:
            state = step(state, x)


def test_a_step_that_guards_itself_goes_on():
    tx = optax.apply_if_finite(optax.adam(0.1), 3)

    def train_step(state, x):
        updates, opt = tx.update(state["params"] - x.mean(), state["opt"])
        return {"params": state["params"] + updates, "opt": opt}

    step, state = wrap(train_step, 4), {"params": draw(3), "opt": tx.init(draw(3))}
    for x in [GOOD, BAD] * 2:
        state = step(state, x)
    assert state["each"]["opt"].total_notfinite.tolist() == [0, 2, 0, 0]
    assert jnp.isfinite(step.average(state)["params"]).all()


TWO = """
import sys, warnings
import jax
jax.distributed.initialize(
    sys.argv[1], 2, int(sys.argv[2]), coordinator_bind_address=sys.argv[1]
)
from local_steps import *
from bagua_jax import processes

warnings.simplefilter("ignore")
mesh = jax.sharding.Mesh(np.array(jax.devices()[::jax.local_device_count()]), ("data",))
where = {"axis_name": "data", "local_steps": 4, "fragments": 2, "staleness": 1}
for algorithm, background, last in [
    (algorithms.streaming_diloco(**where), False, 4),
    (algorithms.streaming_diloco(**where), True, 5),
    (algorithms.decentralized(axis_name="data"), False, 3),
]:
    step = wrap(descend, mesh, algorithm, batch_axes=0, background=background)
    state = {"params": {"a": draw(8), "b": draw(8)}}
    try:
        for call in range(1, 9):
            state, _ = step(state, np.float32([1, np.nan if call == 3 else 2]))
        raise AssertionError("nothing has stopped")
    except FloatingPointError as error:
        assert "worker 1 computed" in str(error) and call == last, (call, error)
    own = jax.tree.map(lambda x: x[0], processes.fetch(state["each"]))
    assert distance(processes.fetch(step.average(state)), own) == 0
"""


@pytest.mark.release
def test_all_processes_stop_in_the_same_call():
    run_two(["-c", TWO], devices=1)
