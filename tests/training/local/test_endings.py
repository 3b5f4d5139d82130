"""Test that NaN is undone in place, with the results of undoing it afterwards."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from local_steps import diloco, draw, make_mesh, put, wrap

from bagua_jax.training._local import not_finite

SHAPE = 128, 128
RATE = optax.cosine_decay_schedule(0.1, 10)
CLIP = optax.clip_by_global_norm(1.0)
OPTIMIZERS = {
    "adamw": optax.adamw(RATE),
    "clipped": optax.chain(CLIP, optax.adamw(RATE)),
    "lion": optax.lion(RATE),  # the parameter reads the old moment
    "decay": optax.chain(optax.add_decayed_weights(0.1), optax.sgd(RATE, 0.9, True)),
    "narrow moment": optax.adam(RATE, mu_dtype=jnp.bfloat16),
    "adan": optax.adan(0.1),  # it stores the gradient
    "lamb": optax.lamb(RATE),  # it reduces its own update
    "in a branch": optax.conditionally_transform(optax.adam(0.1), lambda n: n >= 0),
}
# These spread one bad element over the whole array.
WITH_NORM = "clipped", "lamb"


def _trainer(tx, sharding=None):
    def train_step(state, x):
        grads = jax.grad(lambda w: jnp.sum(w * x.mean(0).astype(w.dtype)))(
            state["params"]
        )
        updates, opt = tx.update(grads, state["opt"], state["params"])
        params = optax.apply_updates(state["params"], updates)
        if sharding:
            params = jax.lax.with_sharding_constraint(params, sharding)
        mean = 0.9 * state["mean"] + 0.1 * params
        return {"params": params, "opt": opt, "mean": mean}, x.mean()

    return jax.jit(train_step)


def _start(tx, dtype=jnp.float32):
    params = jnp.asarray(draw(*SHAPE), dtype)
    return {"params": params, "opt": tx.init(params), "mean": params / 2}


def _large(state):
    leaves = [state["params"], *jax.tree.leaves(state["opt"]), state["mean"]]
    return np.array([x for x in leaves if x.shape[-2:] == SHAPE], np.float32)


def _case(name, where, dtype=jnp.float32, *, is_quick=False):
    return pytest.param(name, where, dtype, marks=[pytest.mark.quick] * is_quick)


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "where", "dtype"),
    [
        *(_case(name, "devices", is_quick=name == "adamw") for name in OPTIMIZERS),
        _case("adamw", "simulated"),
        _case("adamw", "sharded"),
        _case("adamw", "devices", jnp.bfloat16),
    ],
)
def test_ruined_elements_keep_their_values_and_the_others_move(name, where, dtype):
    tx, is_sharded = OPTIMIZERS[name], where == "sharded"
    mesh = make_mesh((2, 1 + is_sharded))
    sharding = NamedSharding(mesh, P("fsdp")) if is_sharded else None
    workers = 2 if where == "simulated" else mesh
    step = wrap(
        _trainer(tx, sharding), workers, diloco(9), batch_axes=0, not_finite="undo"
    )
    first, plain = _start(tx, dtype), _trainer(tx)
    good, bad = draw(2, *SHAPE, seed=1), draw(2, *SHAPE, seed=2)
    bad[1, 0, :3] = np.nan, np.inf, 1e30  # the last ruins only a second moment
    given = jax.tree.map(lambda x: put(x, mesh, P("fsdp") if x.ndim else P()), first)
    state, _ = step(given if is_sharded else first, good)
    before = _large(state["each"])
    with pytest.warns(RuntimeWarning, match="call 2, worker 1"):
        state, _ = step(state, bad)
        step.average(jax.block_until_ready(state))
    for worker in range(2):
        rows = slice(worker, worker + 1)
        new = _large(plain(plain(first, good[rows])[0], bad[rows])[0])
        is_ruined = ~np.isfinite(new[:-1]).all(0)
        assert is_ruined.any() == worker and (name in WITH_NORM or is_ruined.sum() < 4)
        found = _large(state["each"])[:, worker]
        np.testing.assert_array_equal(found[:, is_ruined], before[:, worker, is_ruined])
        tolerance = 1e-2 if dtype == jnp.bfloat16 or "narrow" in name else 1e-5
        np.testing.assert_allclose(
            found[:, ~is_ruined], new[:, ~is_ruined], tolerance, tolerance / 10
        )


@pytest.mark.release
@pytest.mark.parametrize("name", ["adamw", "clipped", "decay"])
def test_undoing_needs_a_mask_and_no_second_state(name):
    tx, x = OPTIMIZERS[name], draw(2, *SHAPE)

    def temporary(**options):
        mesh = make_mesh((2, 1))
        step = wrap(_trainer(tx), mesh, diloco(9), batch_axes=0, **options)
        compiled = step.lower(step.init(_start(tx), x), x).compile()
        return compiled.memory_analysis().temp_size_in_bytes / np.prod(SHAPE)

    assert temporary(not_finite="undo") < temporary() + 3  # bytes per parameter


@pytest.mark.quick
def test_an_end_does_not_reach_into_an_elementwise_model():
    def lengths(weights, h):
        groups = [not_finite.Group([k], 0) for k in range(len(weights))]
        tape = not_finite.tape_for(weights, groups)
        for w in weights:
            h = tape.run(jnp.multiply, h, w)
        ends = [tape.ending([w], [tape.run(jnp.subtract, w, h)]) for w in weights]
        assert [len(end.operations) for end, _ in ends] == [1] * len(weights)

    jax.eval_shape(lengths, [np.ones(SHAPE)] * 8, np.ones(SHAPE))
