"""The rule of a config's server gives the older schedules; unused input is named."""

import itertools

import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import topologies, virtual
from bagua_jax.virtual._waiting import with_a_server

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("older", "rule"),
    [
        (virtual.asynchronous, {"first": 1}),
        (lambda trip: virtual.quorum(trip, 8), {"first": 8}),
        (lambda trip: virtual.quorum(trip, 5), {"first": 5}),
        (
            lambda trip: virtual.quorum(trip, 5, late="drop"),
            {"first": 5, "max_staleness": 0},
        ),
        (lambda trip: virtual.bounded(trip, 0), {"first": 1, "max_lead": 0}),
        (lambda trip: virtual.bounded(trip, 2), {"first": 1, "max_lead": 2}),
    ],
)
def test_one_rule_has_the_older_ones_as_cases(older, rule):
    trip = np.random.default_rng(0).integers(1, 10**9, (8, 60)) * np.c_[1:9]
    expected = older(trip)
    rows = [iter(row) for row in trip.tolist()]
    endless = with_a_server(
        lambda i: next(rows[i]), iter(()), workers=8, running=8, **rule
    )
    updates = [*itertools.islice(endless, len(expected.time))]
    assert [x.time for x in updates] == expected.time.tolist()
    messages = np.array([x.messages for x in updates])[..., 1:]
    assert np.array_equal(messages, np.stack(expected[1:4], 2))


def test_a_function_that_uses_a_part_of_its_input_warns():
    trip = np.ones((4, 3))
    with pytest.warns(UserWarning, match="only the first 3 of the mask's 5 rounds"):
        virtual.participation(trip, np.ones((4, 5)))
    changing = topologies.one_peer_exponential(4)
    with pytest.warns(UserWarning, match="only the first of the 2 graphs"):
        events = virtual.pairs(trip, np.random.default_rng(0), topology=changing)
    with pytest.warns(UserWarning, match=r"never reaches \[999\]"):
        virtual.simulate_replicas(
            events, lambda x, own, *_: (x, own), params=jnp.ones(4), report=[1, 999]
        )
