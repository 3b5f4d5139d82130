"""Advice on a generator's noise, sorted experts and loops is true and works."""

import jax
import jax.numpy as jnp
import pytest
from exchanging import DENSE, compile_step, distance, draw, mesh_of, net, put, sent

from bagua_jax import Workers, compressors, exchanged, value_and_grad

ROWS = jax.P("data")


def plain_and_our_bytes(loss_fn, params):
    mesh = mesh_of(data=4)
    ours = value_and_grad(
        loss_fn, Workers.on(mesh, "data"), exchange=compressors.blockwise(8, 128)
    )
    args = put(mesh, params), put(mesh, draw(0, 32, 64), ROWS)
    return [sent(compile_step(f, *args)) for f in (jax.value_and_grad(loss_fn), ours)]


@pytest.mark.release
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


@pytest.mark.release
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


LOOPS = {
    "fori": lambda take, xs: jax.lax.fori_loop(
        1, len(xs), lambda i, total: total + take(xs[i]), take(xs[0])
    ),
    "index": lambda take, xs: sum(take(xs[i]) for i in range(len(xs))),
    "iterate": lambda take, xs: sum(map(take, xs)),
}


@pytest.mark.release_except("fori-4")
@pytest.mark.parametrize("count", [3, 4])
@pytest.mark.parametrize("loop", LOOPS)
def test_a_loop_over_indexed_micro_batches_is_told_to_pass_batch_spec(loop, count):
    def total(w, xs):
        gradient = jax.grad(lambda w, x: jnp.mean(jnp.tanh(x @ w) ** 2))
        return 0.0, LOOPS[loop](lambda x: gradient(w, x), xs)

    mesh = mesh_of(data=4)
    spec = jax.P(None, "data")
    args = put(mesh, draw(0, 64, 256)), put(mesh, draw(1, count, 32, 64), spec)
    options = {"workers": Workers.on(mesh, "data")}
    options["exchange"] = compressors.blockwise(8, 128)
    with pytest.raises(
        ValueError, match=r"xs\[i\].*batch_spec=P\(None, 'data'"
    ) as told:
        jax.eval_shape(exchanged(total, **options), *args)
    assert "multiple" not in str(told.value)
    cured = compile_step(exchanged(total, **options, batch_spec=spec), *args)
    assert distance(cured(*args)[1], total(*args)[1]) < 0.02
    assert sent(cured) < 0.3 * 1.5 * args[0].nbytes
