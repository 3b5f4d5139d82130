"""With skip_not_finite, a non-finite step has no effect on any algorithm."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from table import ONE_EACH, loss, one_in, params, targets

import bagua_jax
from bagua_jax import Workers, skip_not_finite

PLACES = {"simulate": Workers.simulate, "devices": Workers.devices}
AXIS = "workers"
N, STEPS, BAD = 4, 9, 4


def batches(bad_step, value=jnp.nan, worker=2):
    """Return batches [n, STEPS] with a bad batch inserted at index ``bad_step``."""
    drift = np.linspace(0, 0.5, STEPS - 1, dtype=np.float32)
    sound = np.asarray(targets(N))[:, None] + drift
    bad = np.asarray(targets(N)).copy()
    bad[worker] = value
    return jnp.asarray(np.insert(sound, bad_step, bad, axis=1))


def trained(row, tx, place, start):
    """Return a compiled function that maps batches to the final params and state."""
    workers = PLACES[place](N)

    def init():
        x = bagua_jax.worker_local(start, AXIS) if row.own_params else start
        return x, tx.init(x)

    def train(state, batches):
        def step(carry, target):
            x, opt = carry
            grads = jax.grad(loss)(bagua_jax.worker_local(x, AXIS), target)
            updates, opt = tx.update(grads, opt, x)
            return (optax.apply_updates(x, updates), opt), None

        return jax.lax.scan(step, state, batches)[0]

    specs = (workers.specs(init), workers.spec)
    program = workers.spmd(train, in_specs=specs, donate_argnums=0)
    begin = workers.spmd(init)
    return lambda batches: program(begin(), batches)


def assert_no_trace(inside, last, start):
    """Assert that a bad step in the middle gives the same bits as one at the end.

    Also assert that the model has moved.
    """
    (x, opt), (same_x, same_opt) = inside, last
    assert np.all(opt.last_finite) and np.all(opt.consecutive == 0)
    assert not np.any(same_opt.last_finite) and np.all(same_opt.consecutive == 1)
    assert np.all(opt.skipped == 1) and np.all(same_opt.skipped == 1)
    assert not np.any(opt.gave_up) and not np.any(same_opt.gave_up)
    states = (x, opt.inner_state), (same_x, same_opt.inner_state)
    chex.assert_trees_all_equal(*states)
    for leaf, old in zip(*map(jax.tree.leaves, (x, start)), strict=True):
        assert np.isfinite(np.asarray(leaf, np.float32)).all()
        if leaf.size:
            assert (np.asarray(leaf) != np.asarray(old)).any()


DTYPES, VALUES = (jnp.float32, jnp.bfloat16, jnp.float16), (jnp.nan, jnp.inf)
# The guard is the same for every algorithm, so a sample is enough. Some algorithms are
# simulated, with alternating dtypes. Others run on devices, where JAX checks that the
# replicas agree.
SIMULATED = one_in(3, including="marina")
RUNS = [(row, "simulate", DTYPES[i % 3]) for i, row in enumerate(SIMULATED)]
RUNS += [(row, "devices", jnp.float32) for row in ONE_EACH[::6]]


@pytest.mark.release
@pytest.mark.parametrize(
    ("row", "place", "dtype"),
    RUNS,
    ids=[f"{row.id}-{place}-{dtype.__name__}" for row, place, dtype in RUNS],
)
def test_one_bad_step_leaves_no_trace(row, place, dtype):
    """A bad step in the middle of a run gives the same bits as one at the end.

    The run uses ``lax.scan``, which checks that types do not change, and donates its
    state.
    """
    start = params(dtype)
    run = trained(row, skip_not_finite(row.chain(AXIS), AXIS), place, start)
    for value in VALUES:
        inside, last = (run(batches(at, value)) for at in (BAD, STEPS - 1))
        assert {leaf.dtype for leaf in jax.tree.leaves(inside[0])} == {jnp.dtype(dtype)}
        assert_no_trace(inside, last, start)
