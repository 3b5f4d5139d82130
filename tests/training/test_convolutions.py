"""Simulated workers run convolutions in a loop, with the same results as plain vmap."""

import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, value_and_grad

CASES = {  # shapes of input and kernel, their layouts, and further options
    "strided": ((4, 20, 18, 3), (3, 2, 3, 5), ("NHWC", "HWIO", "NHWC"), {}),
    "depthwise": (
        (2, 6, 9, 7),
        (12, 1, 3, 3),
        ("NCHW", "OIHW", "NHCW"),
        {"feature_group_count": 6},
    ),
    "dilated": ((3, 4, 17), (3, 5, 4), ("NCW", "WOI", "CWN"), {"rhs_dilation": (2,)}),
}


def problem(case, n):
    of_x, of_kernel, layouts, options = CASES[case]
    strides = (2,) * (len(of_x) - 2)

    @jax.checkpoint
    def loss_fn(kernel, x):
        y = lax.conv_general_dilated(
            x, kernel, strides, "SAME", dimension_numbers=layouts, **options
        )
        return jnp.sum(jnp.sin(y + jnp.arange(y.size).reshape(y.shape) % 7))

    def train(kernel, batches):
        take = value_and_grad(loss_fn, "workers", argnums=(0, 1))
        return lax.map(lambda x: take(kernel, x), batches)

    draw = lambda *shape: np.random.default_rng(0).standard_normal(shape, np.float32)  # noqa: E731
    return train, draw(n, *of_kernel), draw(n, 2, *of_x)


@pytest.mark.release_except("3-0-strided")
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize(("n", "shared"), [(1, 0), (2, 1), (3, 0), (8, 0)])
def test_simulated_convolutions_match_vmap_in_values_and_gradients(case, n, shared):
    train, kernels, batches = problem(case, n)
    workers, args = Workers.simulate(n), (kernels[0] if shared else kernels, batches)
    ours = workers.spmd(train, in_specs=(P() if shared else workers.spec, workers.spec))
    plain = jax.jit(jax.vmap(train, (None if shared else 0, 0), axis_name="workers"))
    chex.assert_trees_all_close(ours(*args), plain(*args), rtol=1e-4, atol=1e-3)


def test_convolutions_are_ungrouped_and_use_one_layout():
    train, *args = problem("strided", 3)
    workers = Workers.simulate(3)
    text = workers.spmd(train, in_specs=workers.spec).lower(*args).as_text()
    assert set(re.findall(r"_group_count = (\d+)", text)) == {"1"}
    layouts = set(re.findall(r"dim_numbers = (.*?), window", text))
    assert layouts == {"[b, 0, 1, f]x[0, 1, i, o]->[b, 0, 1, f]"}


def test_a_simulation_is_differentiable_in_closed_over_values():
    train, kernels, batches = problem("dilated", 2)
    workers = Workers.simulate(2)

    def slope(mapped):
        def total(scale):
            return mapped(lambda k, x: train(scale * k, x)[0])(kernels, batches).sum()

        return float(jax.jit(jax.grad(total))(0.5))

    ours = slope(lambda f: workers.spmd(f, in_specs=workers.spec))
    assert ours == pytest.approx(
        slope(lambda f: jax.vmap(f, axis_name="workers")), 1e-3
    )
