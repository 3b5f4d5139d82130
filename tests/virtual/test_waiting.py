"""The rule of a config's server gives the older schedules; unused input is refused."""

import itertools
import math

import jax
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


@pytest.mark.parametrize("lead", [0, 2, math.inf])
def test_equal_times_give_the_staleness_of_nearly_equal_ones(lead):
    n = 16
    nearly = virtual.bounded(np.ones((n, 6)) + 1e-9 * np.c_[:n], lead)
    expected = nearly.staleness[: 5 * n, 0].tolist()
    assert expected[-n:] == ([n - 1] * n if lead else [*range(n)])
    equal = virtual.bounded(np.ones((n, 6)), lead)
    assert equal.staleness[: 5 * n, 0].tolist() == expected
    rule = {"workers": n, "running": n, "first": 1, "max_lead": lead}
    updates = itertools.islice(with_a_server(lambda _: 1, iter(()), **rule), 5 * n)
    assert [k - x.messages[0].version for k, x in enumerate(updates)] == expected


def test_input_that_would_be_used_in_part_is_refused():
    trip = np.ones((4, 3))
    with pytest.raises(ValueError, match="only 3 of the mask's 5 rounds. Pass 5 jobs"):
        virtual.participation(trip, np.ones((4, 5)))
    changing = topologies.one_peer_exponential(4)
    with pytest.raises(ValueError, match="the same graph in every step"):
        virtual.pairs(trip, np.random.default_rng(0), topology=changing)


def test_a_report_that_is_never_reached_has_no_number():
    events = virtual.pairs(np.ones((4, 3)), np.random.default_rng(0))

    def losses(report):
        options = {"params": jnp.ones(4), "report": report, "evaluate": jnp.mean}
        return virtual.simulate_replicas(events, lambda x, *_: (x, None), **options)[-1]

    with pytest.raises(ValueError, match=r"events from 0 to .*999"):
        losses([1, 999])
    found = jax.jit(losses)(jnp.array([0, len(events.time), 999]))
    np.testing.assert_array_equal(np.isnan(found), [False, False, True])
    assert found[0] == 1 < found[1]
