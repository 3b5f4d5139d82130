"""Rounding does not pile up in the sums that algorithms conserve, on any graph."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import algorithms as alg
from bagua_jax import compressors, primitives, topologies

STEPS = 30_000
SIGN = compressors.sign("l1")
START = np.random.default_rng(0).normal(size=32).astype(np.float32)


def directed(n):
    """Return a graph whose columns add up to 1, and whose rows do not."""
    links = np.eye(n) + np.roll(np.eye(n), 1, 0) + np.roll(np.eye(n), 2, 0)
    links[0, 1] = 1
    return topologies.from_matrix(links / links.sum(0), stochastic="column")


CASES = {
    "diffusion-star": (alg.exact_diffusion, {"topology": "star"}, (7,)),
    "diffusion-complete": (alg.exact_diffusion, {"topology": "complete"}, (10,)),
    "diffusion-nodes": (alg.exact_diffusion, {}, (5, 3)),
    "d2-ring": (alg.d2, {"topology": topologies.ring(7, self_weight=0.4)}, (7,)),
    "relay-tree": (alg.relay_sgd, {}, (7,)),
    "ecd": (alg.ecd_psgd, {"compressor": compressors.identity()}, (5,)),
    "choco-sign": (
        alg.choco_sgd,
        {"compressor": SIGN, "consensus_step_size": 0.3},
        (5,),
    ),
    "delayed-choco": (
        alg.delayed_choco,
        {"compressor": SIGN, "consensus_step_size": 0.1},
        (5,),
    ),
    "proxskip": (alg.scaffnew, {"local_steps": 1, "probability": 0.3}, (10,)),
    "push": (alg.stochastic_gradient_push, {"topology": directed(7)}, (7,)),
    "overlapped-push": (
        alg.overlapped_push,
        {"topology": "ring", "staleness": 1},
        (5,),
    ),
}


def drift(factory, options, shape, dtype=jnp.float32):
    """Return how far updates that add up to zero move the mean model, relatively."""
    axes = ("node", "local")[: len(shape)]
    tx = factory(axis_name=axes if len(axes) > 1 else axes[0], **options)
    noise = np.random.default_rng(1).integers(-9, 10, (np.prod(shape), 997, 32)) / 2**16
    noise -= np.roll(noise, 1, 0)

    def train(noise):
        def step(t, carry):
            x, state = carry
            updates, state = tx.update(noise[t % 997].astype(dtype), state, x)
            return optax.apply_updates(x, updates), state

        x = jnp.asarray(START)
        return jax.lax.fori_loop(0, STEPS, step, (x, tx.init(x)))[0]

    for axis in reversed(axes):
        train = jax.vmap(train, axis_name=axis)
    models = jax.jit(train)(np.float32(noise).reshape(*shape, 997, 32))
    mean = np.reshape(models, (-1, 32)).mean(0)
    return np.linalg.norm(mean - START) / np.linalg.norm(START)


@pytest.mark.release_except("overlapped-push")
@pytest.mark.parametrize("case", CASES)
def test_the_mean_model_stays_for_30000_steps(case):
    # An all-reduce multiplies by the rounded 1/n, which is 1.5e-8 off for ten workers.
    assert drift(*CASES[case]) < (1e-3 if CASES[case][2] == (10,) else 2e-4)


@pytest.mark.release_except("complete")
@pytest.mark.parametrize("topology", ["ring", "complete", "one_peer_exponential"])
def test_gradient_tracking_rests_although_the_workers_gradients_are_large(topology):
    tx = alg.gradient_tracking(0.1, axis_name="w", topology=topology)
    slopes = np.random.default_rng(1).normal(size=(6, 32))

    def train(slope):
        def step(_, carry):
            x, state = carry
            updates, state = tx.update(0.01 * (x - START) + slope, state, x)
            return x + updates, state

        x = jnp.zeros(32)
        return jax.lax.fori_loop(0, STEPS, step, (x, tx.init(x)))[0]

    models = jax.jit(jax.vmap(train, axis_name="w"))(slopes - slopes.mean(0))
    np.testing.assert_allclose(models.mean(0), START, atol=5e-4)


@pytest.mark.release_except("ef21")
@pytest.mark.parametrize("name", ["diana", "ef21", "ef21_sgdm"])
def test_a_mean_tracker_drifts_no_more_than_its_docstring_says(name):
    codec = compressors.randk(0.25) if name == "diana" else compressors.topk(0.25)
    options = {"momentum": 0.9} if name == "ef21_sgdm" else {}
    tx = alg.REGISTRY[name].factory(codec, axis_name="w", **options)
    rng = np.random.default_rng(1)
    grads = rng.normal(size=(6, 1, 32)) + 0.1 * rng.normal(size=(6, 997, 32))

    def train(grads):
        def step(t, state):
            return tx.update(grads[t % 997], state, START)[1]

        return jax.lax.fori_loop(0, STEPS, step, tx.init(START))

    state = jax.jit(jax.vmap(train, axis_name="w"))(np.float32(grads))
    np.testing.assert_allclose(state.mean_tracker[0], state.tracker.mean(0), atol=1e-4)


def test_narrow_updates_of_wide_parameters_do_not_enter_the_correction():
    assert drift(alg.exact_diffusion, {}, (5,), jnp.bfloat16) < 1e-3


@pytest.mark.parametrize(
    "graph", [topologies.ring(5), topologies.star(7)], ids=["ring", "star"]
)
def test_mixing_equal_vectors_changes_no_bit(graph):
    x = np.tile(np.random.default_rng(0).normal(size=5000).astype("f4"), (graph.n, 1))
    mix = jax.vmap(lambda x: primitives.d_fp_s(x, graph, axis_name="w"), axis_name="w")
    np.testing.assert_array_equal(jax.jit(mix)(x), x)
