"""Local-step methods average exactly during the warm-up, then start as if new."""

import jax
import numpy as np
import pytest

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


@pytest.mark.release_except("sparse_loco")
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
