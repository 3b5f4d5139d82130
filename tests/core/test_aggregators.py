"""Test robust aggregators with corrupt input, up to their breakdown point.

Each row of the input is one worker's vector.
"""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax import Workers, aggregators, compressors, wire
from bagua_jax import algorithms as alg

N, D, AXIS = 9, 4100, "workers"
ALL = {
    "median": aggregators.median(),
    "trimmed_mean": aggregators.trimmed_mean(0.25),
    "centered_clip": aggregators.centered_clip(80.0, rounds=3),
    "median_norm_clip": aggregators.median_norm_clip(),
}
HONEST = 1 + np.random.default_rng(0).standard_normal((N, D)).astype("f4")


def test_every_aggregator_is_tested():
    assert set(ALL) == set(aggregators.REGISTRY)


@functools.cache
def combine(name):
    return jax.jit(ALL[name].combine)


def off(name, rows, honest):
    """Return the aggregate's distance to the mean of the honest rows.

    The unit is the distance of the first honest row to that mean.
    """
    found = np.asarray(combine(name)(rows), np.float64) - honest.mean(0)
    return np.linalg.norm(found) / np.linalg.norm(honest[0] - honest.mean(0))


@pytest.mark.release_except("trimmed_mean")
@pytest.mark.parametrize("name", ALL)
def test_aggregators_tolerate_corrupt_rows_up_to_their_breakdown_point(name):
    """The result is near the honest mean for up to `breakdown(N)` corrupt rows.

    With a corrupt majority it is far away.
    """
    bears = ALL[name].breakdown(N)
    assert bears == {"trimmed_mean": 2}.get(name, 4)
    # median_norm_clip lets NaN through, so it gets a finite value instead.
    last = 3.0 if name == "median_norm_clip" else np.nan
    for wrong in (1e9, -1e9, last):
        rows = HONEST.copy()
        rows[:bears] = wrong
        # Four corrupt rows of nine, all on one side, push the median to the largest or
        # smallest honest value.
        assert off(name, rows, HONEST[bears:]) < 2, wrong
    rows = HONEST.copy()
    rows[: N // 2 + 1] = 1e9
    assert off(name, rows, HONEST[N // 2 + 1 :]) > 1e3


def test_without_corrupt_rows_aggregators_are_near_the_mean():
    for name in ALL:
        assert off(name, HONEST, HONEST) < 0.35, name
    same = np.broadcast_to(HONEST[:1], HONEST.shape)
    for name in ALL:
        np.testing.assert_allclose(combine(name)(same), HONEST[0], atol=1e-5)


def test_aggregation_in_blocks_matches_numpy():
    rows = np.random.default_rng(1).standard_normal((33, 1001)).astype("f4")
    np.testing.assert_array_equal(combine("median")(rows), np.median(rows, axis=0))
    inner = np.sort(rows, axis=0)[8:-8].mean(axis=0)
    np.testing.assert_allclose(combine("trimmed_mean")(rows), inner, atol=1e-6)


@pytest.mark.release
def test_aggregating_payloads_equals_aggregating_decoded_vectors():
    codec = compressors.block_topk(0.1, 999)

    def program(g):
        found = {}
        for name, aggregator in ALL.items():
            tx = alg.compressed_mean(codec, axis_name=AXIS, aggregator=aggregator)
            found[name], _ = tx.update(g, tx.init(g))
        return found

    found = jax.jit(jax.vmap(program, axis_name=AXIS))(HONEST)
    sent = [codec.decompress(codec.compress(None, x, ())[0], x) for x in HONEST]
    for name in ALL:
        expected = combine(name)(np.stack(sent))
        np.testing.assert_allclose(found[name][-1], expected, atol=1e-6)


def test_each_element_is_averaged_over_its_senders_only():
    clip = aggregators.median_norm_clip(senders=True)
    rows = jnp.array([[3.0, 0.0], [0.0, 3.0], [0.0, 3.0], [0.0, -30.0]])
    np.testing.assert_allclose(clip.combine(rows), [3.0, 1.0], atol=1e-6)


def test_median_training_tolerates_byzantine_workers_and_sends_the_expected_bytes():
    """Two of eight workers scale their gradients by -1000, simulated and on devices."""
    n, d = 8, 600
    targets = 1 + 0.1 * jax.random.normal(jax.random.key(0), (n, d))
    tx = alg.compressed_mean(
        compressors.identity(), axis_name=AXIS, aggregator=aggregators.median()
    )

    def init():
        return jnp.zeros(d), tx.init(jnp.zeros(d))

    def step(state, inputs):
        x, opt = state
        target, size = inputs
        update, opt = tx.update(size * (x - target), opt)
        return x - 0.3 * update, opt

    inputs = targets, jnp.where(jnp.arange(n) < 2, -1e3, 1.0)
    for workers in (Workers.simulate(n), Workers.devices(n)):
        loop = workers.loop(init, step, inputs=(inputs,))
        state = loop.init()
        for _ in range(40):
            state = jax.block_until_ready(loop.step(state, inputs))
        assert np.abs(np.asarray(state[0]) - 1).max() < 0.4
    sent = wire.count(loop.step.lower(state, inputs).compile())
    assert sent.bytes_per_worker == (n - 1) * 4 * d


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"plan": "scatter_reduce"}, "median needs the whole messages"),
        ({"aggregator": aggregators.median}, "aggregator must be an Aggregator"),
    ],
)
def test_invalid_aggregator_options_are_refused(options, message):
    given = {"axis_name": AXIS, "aggregator": aggregators.median()} | options
    with pytest.raises(ValueError, match=f"compressed_mean: .*{message}"):
        alg.compressed_mean(compressors.blockwise(), **given)
    with pytest.raises(ValueError, match=r"trim must be in \[0, 0.5\), got 0.5"):
        aggregators.trimmed_mean(0.5)


@pytest.mark.parametrize(("trim", "n"), [(0.1, 5), (0.1, 9), (0.25, 3), (0.001, 700)])
def test_a_trim_that_removes_nobody_is_refused_with_one_that_works(trim, n):
    rows = jnp.ones((n, 1)).at[0].set(1e9)
    with pytest.raises(ValueError, match=f"removes none of {n} workers") as refusal:
        aggregators.trimmed_mean(trim).combine(rows)
    (cure,) = re.findall(r"Use trimmed_mean\((.*?)\)", str(refusal.value))
    np.testing.assert_allclose(aggregators.trimmed_mean(float(cure)).combine(rows), 1)


@pytest.mark.parametrize("rounds", [0, 2.5, 101, 100_000])
def test_the_rounds_of_centered_clip_have_a_limit(rounds):
    with pytest.raises(ValueError, match="rounds an integer from 1 to 100"):
        aggregators.centered_clip(1, rounds)
