"""Styles from the current guides of JAX, Flax and Equinox work, or get a cure."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax.algorithms import local_sgd
from bagua_jax.compressors import blockwise


@pytest.fixture
def workers():
    with jax.set_mesh(mesh := jax.make_mesh((4,), ("data",))):
        yield bagua_jax.Workers.on(mesh, "data")


def local(train_step, workers, params=lambda s: s[0]):
    algorithm = local_sgd(axis_name="data", local_steps=1)
    return bagua_jax.local_training(train_step, algorithm, workers, params=params)


def rows():
    return jax.device_put(np.arange(8, dtype=np.float32), P("data"))


@pytest.mark.parametrize("params", [{"w": np.ones(3, "f")}, np.ones(3, "f")])
def test_an_unchanged_call_is_told_to_pass_one_tuple(workers, params):
    train_step = lambda params, opt_state, x: (params, opt_state, x.sum())  # noqa: E731
    with pytest.raises((KeyError, ValueError), match="whole state as one tuple"):
        local(train_step, workers)(params, (), rows())
    with pytest.raises(AttributeError) as raised:
        local(train_step, workers, lambda s: s.typo)(params, (), rows())
    assert "one tuple" not in str(getattr(raised.value, "__notes__", ""))


def test_a_split_module_is_selected_without_its_rngs(workers):
    nnx = pytest.importorskip("flax.nnx")
    model = nnx.Dict(w=nnx.Param(jnp.ones(3)), rngs=nnx.Rngs(0))
    step = local(lambda state, x: state, workers)
    each = step.init((nnx.state(model),), rows())["each"]
    assert [x.shape for x in jax.tree.leaves(each)] == [(), (), (4, 3)]
    model["calls"] = nnx.Variable(jnp.zeros((), int))
    with pytest.raises(ValueError, match="params=nnx.Param"):
        step.init((model,), rows())


def test_refs_are_refused_with_a_cure(workers):
    def in_place(refs, x):
        refs[0][...] += x.mean()

    def wrapped(state, x):
        refs = jax.tree.map(jax.new_ref, state)
        in_place(refs, x)
        return jax.tree.map(jax.freeze, refs)

    with pytest.raises(ValueError, match="selects a jax.Ref"):
        local(in_place, workers)([jax.new_ref(jnp.zeros(3))], rows())
    step = local(wrapped, workers)
    assert step.average(step([jnp.zeros(3)], rows()))[0].tolist() == [3.5] * 3


def test_unreduced_gradients_cause_a_warning_with_a_cure(workers):
    def total(axes):
        @jax.jit
        def grad_fn(w, xs):
            shared = jax.reshard(w, P(reduced=axes))

            def add(so_far, x):
                loss, g = jax.value_and_grad(lambda w: jnp.tanh(x @ w).mean())(shared)
                return so_far + g, loss

            zeros = jax.reshard(jnp.zeros_like(w), P(unreduced=axes))
            grads, losses = jax.lax.scan(add, zeros, xs)
            return losses.mean(), jax.reshard(grads, P())

        codec = blockwise(8, 128)
        return jax.jit(bagua_jax.exchanged(grad_fn, workers, exchange=codec))

    w = jnp.ones((64, 128))
    xs = jax.device_put(np.ones((3, 16, 64), np.float32), P(None, "data"))
    with pytest.warns(UserWarning, match="Remove reduced= and unreduced="):
        total({"data"}).trace(w, xs)
    sent = bagua_jax.wire.count(total(set()).lower(w, xs).compile()).bytes_per_worker
    assert sent < 0.28 * 1.5 * w.nbytes


def test_a_compiled_step_of_equinox_is_counted(workers):
    eqx = pytest.importorskip("equinox")
    compiled = eqx.filter_jit(jnp.sum).lower(rows()).compile()
    assert bagua_jax.wire.count(compiled).bytes_per_worker == 6
