"""Our DiLoCo takes the same steps as recorded runs of torchft and MaxText."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from stepping import AXIS, per_worker

from bagua_jax import algorithms as alg

# torchft 73dafee, test_fixtures/torchft.diloco_regression_test.DiLoCoMockedUpdateTest.
# test_diloco_mocked_updates_{0..5}.json. Two workers move each of two layers by -2 at
# every step, from 1. Every third step ends with the synchronization of one layer, the
# first, the second, the first, ...; its outer optimizer is SGD with a rate of 2.
# The values are those after steps 3, 6, 9, 12 and 15.
TORCHFT = {  # (delay, alpha): (synchronized layer, its outer parameter)
    (0, 0.0): ([-11, -23, -35, -47, -59], [-11, -23, -35, -47]),
    (0, 0.5): ([-8, -17, -24.5, -32, -40.25], [-11, -23, -29, -35]),
    (0, 1.0): ([-5, -11, -17, -23, -29], [-11, -23, -23, -23]),
    (1, 0.0): ([-7, -19, -27, -39, -47], [-7, -19, -27, -39]),
    (1, 0.5): ([-6, -15, -21.5, -29, -35.75], [-7, -19, -25, -31]),
    (1, 1.0): ([-5, -11, -17, -23, -29], [-7, -19, -23, -23]),
}


# The output of build_streaming_diloco_train_step in MaxText e591f30, for two workers
# that move by -2 and 6, three fragments, a period of 6, an overlap of 1 step, and an
# outer learning rate and momentum of 0.5. (MaxText's step counter is unsigned, so with
# a longer overlap it may merge before the first synchronization. With a signed counter,
# those runs agree with ours too.)
MAXTEXT = [  # the merged fragment on both workers, after steps 3, 5, 7, ...
    [-1.5, 10.5],
    [-2.0, 18.0],
    [-2.5, 25.5],
    [-0.6875, 29.3125],
    [1.0, 35.0],
    [2.6875, 40.6875],
    [5.1328125, 44.1328125],
    [8.0, 49.0],
]


def replay(tx, moves, fragments, start, steps, count=0):
    """Add ``moves[i]`` to every fragment of worker i at every step.

    Returns:
        The workers' models [steps, n, fragments], and the outer one [steps, fragments].
    """

    def train(move):
        def step(carry, _):
            x, state = carry
            updates, state = tx.update((move,) * fragments, state, x)
            x = optax.apply_updates(x, updates)
            return (x, state), (jnp.stack(x), jnp.stack(state.anchor))

        x = (jnp.full((), start),) * fragments
        state = tx.init(x)._replace(count=jnp.asarray(count, jnp.int32))
        return jax.lax.scan(step, (x, state), length=steps)[1]

    models, outer = per_worker(train, len(moves))(jnp.asarray(moves))
    return np.swapaxes(models, 0, 1), outer[0]


def recorded(merged, every, first, moves, fragments, start):
    """Expand recorded merge results into models per step, as `replay` returns them."""
    x = np.full((len(moves), fragments), start)
    seen = []
    for t in range(1, first + every * (len(merged) - 1) + 1):
        x = x + np.asarray(moves)[:, None]
        turn, left = divmod(t - first, every)
        if turn >= 0 and not left:
            x[:, turn % fragments] = merged[turn]
        seen.append(x)
    return seen


@pytest.mark.release_except("0-1.0")
@pytest.mark.parametrize(("delay", "alpha"), TORCHFT)
def test_streaming_diloco_matches_a_recorded_torchft_run(delay, alpha):
    """torchft sends a fragment ``delay`` steps before its scheduled synchronization.

    We send it at the scheduled step and merge it later. The runs are the same if our
    step count starts at ``delay``.
    """
    tx = alg.streaming_diloco(
        axis_name=AXIS,
        local_steps=6,
        fragments=2,
        staleness=delay,
        mixing=alpha,
        outer_learning_rate=2.0,
        outer_momentum=0.0,
    )
    merged, merged_outer = TORCHFT[delay, alpha]
    run = {"moves": [-2.0, -2.0], "fragments": 2, "start": 1.0}
    models, outer = replay(tx, **run, steps=15, count=delay)
    np.testing.assert_array_equal(models, recorded(merged, every=3, first=3, **run))
    synchronized = [outer[3 * turn + 2, turn % 2] for turn in range(4)]
    np.testing.assert_array_equal(synchronized, merged_outer)


def test_streaming_diloco_matches_a_recorded_maxtext_run():
    tx = alg.streaming_diloco(
        axis_name=AXIS,
        local_steps=6,
        fragments=3,
        staleness=1,
        mixing=0.5,
        outer_learning_rate=0.5,
        outer_momentum=0.5,
    )
    run = {"moves": [-2.0, 6.0], "fragments": 3, "start": 0.0}
    models, _ = replay(tx, **run, steps=17)
    np.testing.assert_array_equal(models, recorded(MAXTEXT, every=2, first=3, **run))


def test_diloco_matches_the_losses_that_maxtext_expects():
    """Match the losses that MaxText's tests/integration/diloco_test.py expects.

    The run (commit e591f30) takes three local SGD steps on a linear model,
    synchronizes, and takes one more step.
    """
    inputs = jnp.array([[[0.0, 1.0], [1.0, 0.0]], [[1.0, 0.0], [0.0, 1.0]]])
    labels = jnp.array([[1.0, 2.0], [2.0, 3.0]])
    tx = optax.chain(
        optax.sgd(0.1),
        alg.diloco(
            axis_name=AXIS, local_steps=3, outer_learning_rate=1.0, outer_momentum=0.9
        ),
    )

    def train(inputs, labels):
        def loss(x):
            return jnp.mean((inputs @ x["w"] + x["b"] - labels) ** 2)

        def step(carry, _):
            x, state = carry
            value, grads = jax.value_and_grad(loss)(x)
            updates, state = tx.update(grads, state, x)
            return (optax.apply_updates(x, updates), state), value

        x = {"w": jnp.array([2.0, 1.0]), "b": jnp.array(1.0)}
        return jax.lax.scan(step, (x, tx.init(x)), length=4)[1]

    losses = per_worker(train, 2)(inputs, labels)[0]
    np.testing.assert_allclose(losses, [1, 0.49, 0.2401, 0.207545], atol=2e-6)
