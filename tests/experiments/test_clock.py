"""Test the virtual time of a run, computed from the collectives in its summary."""

import dataclasses

import numpy as np
import pytest

from bagua_jax import network
from bagua_jax.experiments import _config as config
from bagua_jax.experiments._reports.time_and_bytes import clock
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments.config.messages import ConfigError

pytestmark = pytest.mark.quick


def run(algorithm: str) -> config.Run:
    algorithms = config.parse_algorithms(algorithm)
    own = config.ExperimentConfig(
        "e", "quadratic", workers=4, steps=12, algorithms=algorithms
    )
    return catalog.written_out(algorithms[0], own)


def all_reduces(weight: float) -> list[dict]:
    """Return the record of a 4 MB all-reduce among four workers.

    ``weight`` is the fraction of the steps that run it.
    """
    return [
        {
            "kind": "all-reduce",
            "arrays": [["f32", 1_000_000]],
            "groups": [[0, 1, 2, 3]],
            "devices": 4,
            "weight": weight,
        }
    ]


def test_virtual_time_adds_the_slowest_worker_and_the_exchanges():
    timed = clock.parse("10gbit:0.01+0.005", 4)
    facts = {
        "collectives": all_reduces(0.25),
        "warmup_collectives": all_reduces(1.0),
        "warmup_steps": 4,
    }
    local = run("local_sgd(local_steps=4, warmup_steps=4)")
    ends = timed.seconds({"wire": facts}, local)
    took = network.all_reduce(network.preset("10gbit", 4), 4_000_000).seconds
    compute = timed.compute.sample(np.random.default_rng(0), (12, 4)).T
    warm = compute[:, :4].max(0).sum() + 4 * took
    assert ends[0] == 0 and len(ends) == 13
    assert ends[4] == pytest.approx(warm)
    blocks = [compute[:, k : k + 4].sum(1).max() for k in (4, 8)]
    assert ends[12] == pytest.approx(warm + sum(blocks) + 2 * took)
    assert (np.diff(ends) > 0).all()
    assert timed.seconds({"wire": None}, local) is None


def test_an_exchange_in_the_background_costs_only_the_time_that_outlasts_compute():
    timed = clock.parse("10gbit:0.001", 4)
    took = network.all_reduce(network.preset("10gbit", 4), 4_000_000).seconds
    records = {"collectives": all_reduces(0.25), "warmup_collectives": []}
    facts = {"wire": records | {"warmup_steps": 0}}
    late = run("async_model_average(local_steps=4, staleness=2)")
    assert took > 0.002
    hidden = dataclasses.replace(late, background=True)
    facts["wire"]["parameters"] = 1e6
    copies, work = 8e6 / 25e9, 20e-9 * 1e6 / 4  # per round, which has four steps
    wanted = 12 * 0.001 + 3 * (copies + work + took - 2 * (0.001 + copies / 4))
    assert timed.seconds(facts, hidden)[-1] == pytest.approx(wanted)
    assert timed.seconds(facts, late)[-1] == pytest.approx(12 * 0.001 + 3 * took)
    # Without a delay the host only costs time.
    waits = dataclasses.replace(run("local_sgd(local_steps=4)"), background=True)
    wanted = 12 * 0.001 + 3 * (copies + work + took)
    assert timed.seconds(facts, waits)[-1] == pytest.approx(wanted)
    refused = dataclasses.replace(hidden, on_nan="skip")
    with pytest.warns(UserWarning, match="in the background is not predicted"):
        assert timed.seconds(facts, refused) is None
    facts["wire"]["parameters"] = 1e10
    with pytest.warns(UserWarning, match="200 GB of a host's memory"):
        timed.seconds(facts, hidden)
    del facts["wire"]["parameters"]  # the task has a few, which cost almost nothing
    wanted = 12 * 0.001 + 3 * (took - 2 * 0.001)
    assert wanted < timed.seconds(facts, hidden)[-1] < 1.001 * wanted


def test_an_exchange_overlaps_with_the_backward_pass():
    took = network.all_reduce(network.preset("10gbit", 4), 4_000_000).seconds
    timed = clock.parse(f"10gbit:{took:.9f}", 4)
    facts = {"collectives": all_reduces(1.0), "warmup_collectives": []}
    facts |= {"warmup_steps": 0, "parts": 5}
    plain = run("gradient_allreduce")
    overlaps = dataclasses.replace(plain, overlap=True)
    ends = [timed.seconds({"wire": facts}, own)[-1] for own in (plain, overlaps)]
    # The exchange overlaps with the backward pass (2/3 of the compute time), except for
    # the first of its five parts. Compute takes as long as the exchange.
    waits = 1, 1 - 2 / 3 * 4 / 5
    np.testing.assert_allclose(ends, [12 * took * (1 + w) for w in waits], rtol=1e-6)


@pytest.mark.parametrize(
    ("text", "message"),
    [("10gbt:0.01", "did you mean '10gbit'"), ("10gbit:fast", "must be seconds A")],
)
def test_an_invalid_clock_is_refused(text, message):
    with pytest.raises(ConfigError, match=message):
        clock.parse(text, 4)
