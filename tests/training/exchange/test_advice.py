"""Warnings for a generator's noise and for sorted experts are true, and have cures."""

import jax
import jax.numpy as jnp
import pytest
from exchanging import DENSE, compile_step, draw, mesh_of, net, put, sent

from bagua_jax import Workers, compressors, value_and_grad

ROWS = jax.P("data")


def plain_and_our_bytes(loss_fn, params):
    mesh = mesh_of(data=4)
    ours = value_and_grad(
        loss_fn, Workers.on(mesh, "data"), exchange=compressors.blockwise(8, 128)
    )
    args = put(mesh, params), put(mesh, draw(0, 32, 64), ROWS)
    return [sent(compile_step(f, *args)) for f in (jax.value_and_grad(loss_fn), ours)]


def test_a_generator_is_told_to_divide_its_noise():
    def loss_fn(p, x, is_divided=False):
        noise = jax.random.normal(jax.random.key(0), x.shape)
        if is_divided:
            rows = jax.NamedSharding(mesh_of(data=4), ROWS)
            noise = jax.lax.with_sharding_constraint(noise, rows)
        return jnp.mean(net(p, noise) ** 2) + jnp.mean(x)

    with pytest.warns(match="not exchanged.*with_sharding_constraint"):
        assert max(plain_and_our_bytes(loss_fn, DENSE)) < 100
    plain, ours = plain_and_our_bytes(lambda p, x: loss_fn(p, x, True), DENSE)
    assert ours < 0.3 * plain


def test_experts_that_sort_the_whole_batch_are_told_that_bytes_may_rise():
    def experts(w, x):
        chosen = x[:, :4].argmax(1)
        order = jnp.argsort(chosen)
        return jax.lax.ragged_dot(x[order], w, jnp.bincount(chosen, length=4)) ** 2

    weights = draw(1, 4, 64, 128)
    with pytest.warns(match="may add bytes.*shard_map"):
        plain, ours = plain_and_our_bytes(lambda *x: experts(*x).mean(), weights)
    assert ours > plain
    local = jax.shard_map(
        experts,
        mesh=mesh_of(data=4),
        in_specs=(jax.P(), ROWS),
        out_specs=ROWS,
        check_vma=False,
    )
    plain, ours = plain_and_our_bytes(lambda *x: local(*x).mean(), weights)
    assert ours < 0.3 * plain
