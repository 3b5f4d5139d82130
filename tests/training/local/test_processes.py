"""Run ``local_training`` in two processes, each of which is a worker of two devices."""

import pytest
from two_processes import run_two

PROGRAM = """
import pathlib, sys, time, warnings
import jax
jax.distributed.initialize(sys.argv[1], 2, int(sys.argv[2]))
from local_steps import *
from bagua_jax import processes
from bagua_jax.training._local.checks import equal_arrays

me, signal = jax.process_index(), pathlib.Path(sys.argv[3])
mesh = make_mesh()

def train_step(state, x):
    grad = jax.grad(lambda w: jnp.mean((x @ w - x) ** 2))(state["params"])
    return {"params": state["params"] - grad}, x.sum(0)

def own(x, spec):
    sharding = NamedSharding(mesh, spec)
    return jax.make_array_from_callback(x.shape, sharding, lambda i: x[i])

plain = {"params": PARAMS["head"]}
first = {"params": own(PARAMS["head"], P("fsdp"))}
step = wrap(train_step, mesh, diloco(3), batch_axes=0)
state, sums = step(first, own(BATCHES[0], ROWS))
own_sums = np.split(BATCHES[0], 2)[me].sum(0)
assert distance(step.workers.rows(sums), 2 * own_sums) < 1e-4
assert step.workers.rows(sums).shape == (1, 48)

# The second worker starts its local step only after the first has finished its own.
while me and not signal.exists():
    time.sleep(0.05)
state, _ = step(state, BATCHES[1])
signal.touch()

for batch in BATCHES[2:4]:
    state, _ = step(state, batch)
right = reference(train_step, plain, BATCHES[:4], 2, 3)["params"]
assert distance(step.workers.rows(state["each"]["params"]), right[me]) < 1e-5
assert distance(processes.fetch(step.average(state)), right.mean(0)) < 1e-5

four = wrap(train_step, make_mesh((4, 1)), diloco(3), batch_axes=0)
resized = four.resize(state, four.init(plain, BATCHES[0]))
assert distance(processes.fetch(resized["each"]), right.mean(0)) < 1e-5

step = wrap(train_step, mesh, diloco(3), batch_axes=0, not_finite="undo")
step.init(first, BATCHES[0])
state = step.replace(state, lambda _: plain)
with warnings.catch_warnings(record=True) as said:
    warnings.simplefilter("always")
    state, _ = step(state, np.concatenate([np.nan * BATCHES[0, :48], BATCHES[0, 48:]]))
    step.average(state)
assert sum("worker 0 computed" in str(w.message) for w in said) == 1 - me
moved = distance(step.workers.rows(state["each"]["params"]), plain)
assert (moved > 0) == me

def refused(weights, batch, algorithm):
    step, names = wrap(descend, mesh, algorithm, batch_axes=0), []
    state = step.init({"params": weights}, batch)
    for _ in range(2):
        try:
            state, _ = jax.block_until_ready(step(state, batch))
        except ValueError as error:
            names.append(str(error).split()[1])
    jax.block_until_ready(step({"params": same}, own(same, ROWS)))  # the cures
    return names

equal_arrays._PATIENCE_S = 300  # so that both raise, however busy the machine is
same, other = np.float32([0, 1, 2, 3]), np.roll(np.float32([0, 1, 2, 3]), me)
assert refused(jnp.array(other), same, diloco(3)) == ["state['params']"] * 2
assert refused(same, other, diloco(3)) == ["inputs[0]"] * 2
assert not refused(other, own(other, ROWS), algorithms.decentralized(axis_name="data"))
assert not refused(other, same, algorithms.noloco(axis_name="data", local_steps=3))
"""


@pytest.mark.release
def test_processes_take_local_steps_without_waiting_for_each_other(tmp_path):
    run_two(["-c", PROGRAM], tmp_path / "done", devices=2)
