"""Test Replica, which a training loop and an exchange thread update concurrently."""

import threading

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax.asynchrony import Replica

pytestmark = pytest.mark.quick


def test_no_concurrent_step_or_correction_is_lost():
    """No concurrent step or correction is lost.

    The values are integers, so that sums are exact in any order.
    """
    replica = Replica({"x": jnp.zeros(3), "y": jnp.zeros((2, 2))})
    ones = jax.tree.map(jnp.ones_like, replica.params)
    started = threading.Event()

    def correct():
        for _ in range(200):
            replica.apply(ones)
            started.set()

    thread = threading.Thread(target=correct)
    thread.start()
    started.wait()
    for _ in range(100):
        replica.step(lambda x: (jax.tree.map(lambda v: v + 1000, x), None))
    thread.join()
    for leaf in jax.tree.leaves(replica.params):
        np.testing.assert_array_equal(leaf, 100_200)
    assert replica.steps == 100


def test_a_correction_during_a_step_is_added_to_the_steps_result():
    replica = Replica(jnp.array([1.0]))

    def step(x):
        assert replica.apply(jnp.array([8.0]))[:2] == (0, True)
        assert replica.snapshot()[0].tolist() == [9.0]
        return x * 3, "loss"

    assert replica.step(step) == "loss"
    assert replica.params.tolist() == [11.0]  # 9 + (3 - 1)
    assert replica.apply(jnp.array([0.5]))[:2] == (1, False)


def test_a_step_without_a_correction_is_stored_bit_for_bit():
    """The new parameters are stored as they are, because x + (new - x) would round."""
    replica = Replica(jnp.array([1e8]))
    replica.step(lambda x: (jnp.array([0.1]), None))
    assert replica.params.tolist() == jnp.array([0.1]).tolist()


def test_a_step_waits_if_it_would_exceed_the_staleness_bound():
    replica = Replica(jnp.zeros(2), staleness=2)
    replica.send()
    waiting, done = threading.Event(), threading.Event()

    def train():
        for step in range(3):
            if step == 2:
                waiting.set()
            replica.step(lambda x: (x + 1, None))
        done.set()

    thread = threading.Thread(target=train)
    thread.start()
    assert waiting.wait(1200) and not done.wait(0.2)
    assert replica.steps == 2
    assert replica.apply(jnp.ones(2)).steps == 2  # the largest allowed staleness
    thread.join(1200)
    assert done.is_set() and replica.params.tolist() == [4, 4]
    assert replica.waited_s >= 0.1


def test_a_snapshot_does_not_change_with_the_replica():
    replica = Replica(jnp.zeros(2, jnp.bfloat16))
    snapshot, moment = replica.snapshot()
    replica.apply(jnp.ones(2))
    assert snapshot.tolist() == [0, 0] and moment[:2] == (0, False)
    assert replica.params.tolist() == [1, 1] and replica.params.dtype == jnp.bfloat16


def test_a_step_that_donates_its_parameters_is_refused():
    replica = Replica(jnp.zeros(2))
    step = jax.jit(lambda x: (x + 1, jnp.zeros(())), donate_argnums=0)
    with pytest.raises(ValueError, match=r"Replica\.step: .* donated"):
        replica.step(step)


def test_an_error_in_the_exchange_thread_is_raised_by_the_next_step():
    replica = Replica(jnp.zeros(2))
    replica.fail(OSError("the network is gone"))
    replica.fail(ValueError("a later one says less"))
    with pytest.raises(OSError, match="network is gone"):
        replica.step(lambda x: (x, None))


def test_adopt_is_allowed_only_before_the_first_step():
    replica = Replica(jnp.zeros(2))
    replica.adopt(jnp.ones(2), steps=7)
    replica.step(lambda x: (x + 1, None))
    assert replica.params.tolist() == [2, 2] and replica.steps == 8
    with pytest.raises(RuntimeError, match="8 local steps would be lost"):
        replica.adopt(jnp.ones(2), steps=9)


def test_integer_leaves_are_refused():
    with pytest.raises(ValueError, match="Replica: every leaf must be floating"):
        Replica({"x": jnp.zeros(2, jnp.int32)})


def test_a_step_does_not_wait_for_the_correction_of_a_failed_exchange(monkeypatch):
    replica = Replica(jnp.zeros(1), staleness=1)
    replica.send()
    replica.step(lambda x: (x, None))
    replica.fail(ConnectionError("the link is down"))
    monkeypatch.setattr(replica._lock, "wait", lambda _: pytest.fail("it waits"))
    with pytest.raises(ConnectionError, match="the link is down"):
        replica.begin()
