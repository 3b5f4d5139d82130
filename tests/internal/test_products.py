"""Test that matrix products match NumPy and use the order that is fast on XLA CPU."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from bagua_jax._internal.workarounds.products import (
    low_rank_product,
    matmul,
    transposed_matmul,
)


@pytest.mark.release_except("alone-16")
@pytest.mark.parametrize("columns", [1, 2, 16, 200])
@pytest.mark.parametrize("how", ["alone", "stacked", "simulated"])
def test_transposed_matmul_matches_numpy_and_puts_a_narrow_operand_first(how, columns):
    numbers = np.random.default_rng(0)
    workers = () if how == "alone" else (3,)
    a = numbers.standard_normal((*workers, 300, 256)).astype("f4")
    b = numbers.standard_normal((*workers, 300, columns)).astype("f4")
    fn = jax.vmap(transposed_matmul) if how == "simulated" else transposed_matmul
    compiled = jax.jit(fn).lower(a, b).compile()
    expected = a.astype(float).swapaxes(-1, -2) @ b
    np.testing.assert_allclose(compiled(a, b), expected, atol=1e-4)
    # The product is computed as (B^T A)^T, because otherwise XLA's kernel transposes A.
    if 1 < columns <= 16:
        (shape,) = re.findall(r"f32\[([\d,]+)\]\S* dot\(", compiled.as_text())
        assert shape.endswith(f"{columns},256")


def test_products_are_in_full_precision():
    for product in (matmul, transposed_matmul):
        program = jax.make_jaxpr(product)(jnp.ones((64, 64)), jnp.ones((64, 2)))
        (dot,) = (e for e in program.eqns if e.primitive.name == "dot_general")
        assert set(dot.params["precision"]) == {jax.lax.Precision.HIGHEST}


@pytest.mark.parametrize(("rank", "is_summed"), [(8, True), (9, False)])
def test_gpus_add_outer_products_only_up_to_rank_8(rank, is_summed):
    left, right = np.random.default_rng(0).standard_normal((2, 70, rank)).astype("f4")
    product = jax.jit(low_rank_product)
    np.testing.assert_allclose(product(left, right), left @ right.T, atol=1e-5)
    program = product.trace(left, right).lower(lowering_platforms=("cuda",)).as_text()
    assert ("dot_general" not in program) == is_summed
