"""Steps keep their size when a warm-up ends, and local methods then start as if new."""

import inspect
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from table import ONE_EACH

from bagua_jax import Workers, wire
from bagua_jax import algorithms as alg

N, WARM = 4, 4  # WARM is not a multiple of local_steps
H = {"local_steps": 3}
OPTIONS = {
    "eager_diloco": H,
    "edit": H | {"watch_rounds": 2, "threshold": 0.5},
    "hierarchical_averaging": {"periods": {1: 2, 3: None}},
    "noloco": H,
    "scaffnew": H,
    "scaffold": H,
    "slowmo": H | {"learning_rate": lambda count: 1.0 + count},
    "sparse_loco": H,
    "streaming_diloco": H | {"fragments": 2},
}
MOVES = np.random.default_rng(0).normal(size=(N, WARM + 9, 5000)).astype(np.float32)


def make(name, **options):
    return getattr(alg, name)(axis_name="workers", **OPTIONS.get(name, H) | options)


def models(tx, start, moves):
    def step(carry, move):
        update, state = tx.update(move, carry[1], carry[0])
        return (carry[0] + update, state), carry[0] + update

    def run(x, moves):
        return jax.lax.scan(step, (x, tx.init(x)), moves)[1]

    return np.asarray(jax.jit(jax.vmap(run, axis_name="workers"))(start, moves))


@pytest.mark.release
@pytest.mark.parametrize("name", OPTIONS)
def test_after_the_warmup_the_algorithm_starts_afresh_from_the_mean_model(name):
    found = models(make(name, warmup_steps=WARM), 0 * MOVES[:, 0], MOVES)
    for own in found:
        np.testing.assert_allclose(own[:WARM], MOVES.mean(0).cumsum(0)[:WARM], 0, 1e-5)
    later = {"learning_rate": lambda count: 1.0 + WARM + count}
    new = make(name, **(later if name == "slowmo" else {}))
    expected = models(new, found[:, WARM - 1], MOVES[:, WARM:])
    np.testing.assert_allclose(found[:, WARM:], expected, 0, 1e-4)


def test_des_loc_averages_in_the_warmup_and_counts_periods_from_its_end():
    tx = make("des_loc", learning_rate=0.1, warmup_steps=WARM)
    spread = np.ptp(models(tx, 0 * MOVES[:, 0], MOVES), axis=0).max(1)
    assert (1 + np.flatnonzero(spread < 1e-6)).tolist() == [1, 2, 3, 4, 7, 10, 13]


@pytest.mark.release_except("streaming_diloco")
@pytest.mark.parametrize("name", ["noloco", "sparse_loco", "streaming_diloco"])
def test_warmup_bytes_are_counted_separately(name, devices):
    workers, x = Workers.devices(N, devices=devices[:N]), MOVES[:, 0]

    def text(tx):
        state = jax.eval_shape(workers.spmd(tx.init), x[0])
        specs = workers.spec, workers.specs(tx.init, x[0]), workers.spec
        step = workers.spmd(lambda *given: tx.update(*given), in_specs=specs)
        return step.lower(x, state, x).compile().as_text()

    warm, cold = text(make(name, warmup_steps=WARM)), text(make(name))
    assert wire.count(warm).bytes_per_worker == wire.count(cold).bytes_per_worker > 0
    assert wire.count(wire.in_warmup(warm)).bytes_per_worker == 1.5 * x[0].nbytes


@pytest.mark.parametrize("name", OPTIONS)
def test_a_negative_warmup_is_refused(name):
    with pytest.raises(ValueError, match=f"{name}: warmup_steps"):
        make(name, warmup_steps=-1)


# --- laws of every algorithm with a warm-up ---

LENGTHS = "warmup_steps", "var_freeze_step"
LENGTH = 48  # whole rounds of every row
WITH_WARMUP = {
    row.algorithm: (row, name)
    for row in ONE_EACH
    for name in LENGTHS
    if name in inspect.signature(row.case.factory).parameters
}
every_warmup = pytest.mark.parametrize("name", WITH_WARMUP)


def chained(name, length=LENGTH):
    """Return the algorithm with SGD, Adam's usual decays, and no outer optimizer."""
    row, argument = WITH_WARMUP[name]
    options = {argument: length}
    if row.is_optimizer:
        options |= {"learning_rate": 1e-3, "b1": 0.9, "b2": 0.999}
    elif row.own_params:
        plain = {"outer_learning_rate": 1.0, "outer_momentum": 0.0}
        options |= plain if row.plain is None else row.plain
    return row.chain("workers", optax.sgd(0.01), **options)


def updates_of(tx, grads):
    """Map the gradients [workers, steps, 16, 16] to the workers' mean updates."""

    def train(grads):
        def step(carry, grad):
            update, state = tx.update(grad, carry[1], carry[0])
            return (optax.apply_updates(carry[0], update), state), update

        x = jnp.ones_like(grads[0])
        return jax.lax.scan(step, (x, tx.init(x)), grads)[1]

    return jax.vmap(train, axis_name="workers")(grads).mean(0)


@pytest.mark.release
@pytest.mark.parametrize("length", [LENGTH, 12])
@every_warmup
def test_steps_keep_their_size_when_the_warmup_ends(name, length):
    grads = jnp.ones((N, length + 6, 16, 16))  # compressors make no error on these
    updates = jax.jit(updates_of, static_argnums=0)(chained(name, length), grads)
    sizes = updates.sum((1, 2))
    # In its first round, eager_diloco still waits for the other workers' changes.
    start = length + 3 * (name == "eager_diloco")
    np.testing.assert_allclose(sizes[start:], sizes[length - 1], rtol=0.15)


@pytest.mark.release
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@every_warmup
def test_both_phases_take_16_bits(name, dtype):
    grads = jax.ShapeDtypeStruct((N, 2, 16, 16), dtype)
    assert jax.eval_shape(lambda g: updates_of(chained(name), g), grads).dtype == dtype


def test_the_warmup_of_powersgd_is_the_exact_mean_in_16_bits():
    grads = jnp.ones((2, 3, 16, 16), "bfloat16").at[1].set(3)
    tx = alg.powersgd(axis_name="workers", warmup_steps=2)
    np.testing.assert_array_equal(np.float32(updates_of(tx, grads)), 2)


@pytest.mark.release_except("one_bit_lamb")
@every_warmup
def test_both_phases_survive_a_gradient_whose_square_overflows(name):
    row, _ = WITH_WARMUP[name]
    train = jax.jit(lambda grads: updates_of(chained(name), grads))
    grads = np.random.default_rng(0).uniform(0.5, 1.5, (N, 2 * LENGTH, 16, 16))
    usual = train(np.float32(grads))[-24:].sum(0)
    steps = 1, LENGTH - 1, LENGTH + 4
    spikes = 1.8e19, 5e19, 1e25, 1e30  # the square of the first is just finite
    for step, spike, entries in itertools.product(steps, spikes, [(2, 3), (...,)]):
        spiked = np.float32(grads)
        spiked[1, step, *entries] = spike
        updates = train(spiked)
        assert np.isfinite(updates).all(), (step, spike, entries)
        if row.is_optimizer and spike > 1e20:  # training goes on, as with Adam
            np.testing.assert_allclose(updates[-24:].sum(0), usual, rtol=0.5)
