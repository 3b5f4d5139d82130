"""No outer step extrapolates an ``nnx.BatchStat``."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import bagua_jax
from bagua_jax import aggregators, algorithms, compressors

nnx = pytest.importorskip("flax.nnx")
PERIOD, SIZE = 4, 4100
TARGETS = np.random.default_rng(0).uniform(1e-3, 0.1, (4, SIZE)).astype(np.float32)


def of(name, *args, **options):
    make = getattr(algorithms, name)
    return functools.partial(
        make, *args, axis_name="data", local_steps=PERIOD, **options
    )


EXACT = {
    "diloco": of("diloco"),
    "adam": of("diloco", outer_optimizer=optax.adam(0.7), warmup_steps=PERIOD),
    "streaming": of("streaming_diloco", fragments=2),
    "eager": of("eager_diloco"),
    "edit": of("edit"),
    "slowmo": of("slowmo", 0.1),
    "noloco": of("noloco"),
    "scaffold": of("scaffold", outer_learning_rate=1.5),
    "quasi_global": lambda: algorithms.quasi_global_momentum(
        0.1, axis_name="data", momentum=0.9
    ),
}
TOPK = compressors.topk(0.1)
COMPRESSED = {
    "topk": of("diloco", TOPK),
    "median": of("diloco", compressors.blockwise(4), aggregator=aggregators.median()),
    "streaming_topk": of("streaming_diloco", TOPK, fragments=2),
    "fedavgm": of("fedavgm", TOPK),
    "sparse_loco": of("sparse_loco"),
}


def model(kind):
    return {"var": kind(jnp.ones(SIZE)), "w": nnx.Param(jnp.ones(SIZE))}


def run(tx, kind):
    """Move halfway to a worker's target in each step; return [n, steps, SIZE] twice."""

    def worker(target):
        def step(carry, _):
            params, state = carry
            moves = jax.tree.map(lambda x: (target - x) / 2, params)
            updates, state = tx.update(moves, state, params)
            params = optax.apply_updates(params, updates)
            return (params, state), jax.tree.leaves(params)

        return jax.lax.scan(step, (model(kind), tx.init(model(kind))), length=24)[1]

    return jax.device_get(jax.jit(jax.vmap(worker, axis_name="data"))(TARGETS))


@pytest.mark.release
@pytest.mark.parametrize("name", EXACT | COMPRESSED)
def test_variances_stay_in_the_range_of_the_workers_values(name):
    tx = (EXACT | COMPRESSED)[name]()
    variances, weights = run(tx, nnx.BatchStat)
    assert np.all(variances >= TARGETS.min(0) - 1e-6)
    assert np.all(variances[:, -1] < 0.1)
    if name in EXACT:
        overshot, expected = run(tx, nnx.Param)
        assert overshot.min() < 0
        np.testing.assert_array_equal(weights, expected)


def local_step(tx, params=lambda s: s, **options):
    def train_step(state, rows):
        return jax.tree.map(lambda x: (x + rows.mean(0)) / 2, state)

    workers = bagua_jax.Workers.on(jax.make_mesh((4,), ("data",)), "data")
    return bagua_jax.local_training(
        train_step, tx, workers, params=params, batch_axes=0, **options
    )


@pytest.mark.release_except("diloco")
@pytest.mark.parametrize(
    "name", ["diloco", "slowmo", "topk", "sparse_loco", "scaffold"]
)
def test_the_background_gives_every_worker_the_mean(name):
    step = local_step((EXACT | COMPRESSED)[name](), background=True)
    state = model(nnx.BatchStat)
    for _ in range(2 * PERIOD):
        state = step(state, TARGETS)
    mean = TARGETS.mean(0) + (1 - TARGETS.mean(0)) / 2 ** (2 * PERIOD)
    found = jax.tree.leaves(state["each"])[0]
    np.testing.assert_allclose(found, np.stack([mean] * 4), atol=1e-6)


def test_linens_statistics_without_a_proof_are_refused_only_in_an_outer_model():
    state = {"params": jnp.ones(SIZE), "batch_stats": {"var": jnp.ones(SIZE)}}
    diloco = of("diloco")()
    both = lambda s: (s["params"], s["batch_stats"])  # noqa: E731
    with pytest.raises(ValueError, match=r"such as statistics: state\['batch_stats'\]"):
        local_step(diloco, both).init(state, TARGETS)
    apart = optax.partition({"p": diloco, "s": of("local_sgd")()}, ("p", "s"))
    local_step(apart, both).init(state, TARGETS)
    local_step(diloco, lambda s: s["params"]).init(state, TARGETS)


def test_compressed_gossip_gives_a_dead_channel_no_negative_variance():
    step = local_step(algorithms.low_precision_decentralized(axis_name="data"))
    state = model(nnx.BatchStat)
    for t in range(20):  # in the end, every other channel is dead
        is_alive = (np.arange(SIZE) % 2 == 0) | (t < 10)
        state = step(state, np.roll(TARGETS, t, 1) * is_alive)
    mean = np.mean(jax.tree.leaves(state["each"])[0], 0)
    assert mean.min() < 0
    found = jax.tree.leaves(step.average(state))[0]
    assert found.min() == 0
    np.testing.assert_allclose(found, np.maximum(mean, 0), atol=1e-7)
