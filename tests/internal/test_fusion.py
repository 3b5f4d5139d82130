"""Test how XLA's CPU compiler handles the barriers and hints that control fusion."""

import re

import jax
import jax.numpy as jnp
import pytest

from bagua_jax._internal.workarounds.fusion import (
    delay_on_cpu,
    in_place_on_cpu,
    zeros_after,
)
from bagua_jax.compressors import blockwise, qsgd, sign, topk


def test_a_donated_array_is_written_over_without_a_copy():
    """The compiled step updates the array in place.

    Like a worker's state, the array has a leading axis that the step removes.
    """

    def step(x, gradient):
        return in_place_on_cpu((in_place_on_cpu(x)[0] + 2 * gradient)[None])

    x = jnp.ones((1, 300, 300))
    compiled = jax.jit(step, donate_argnums=0).lower(x, x[0]).compile()
    assert not re.search(r"f32\[[\d,]+\]\S* copy\(", compiled.as_text())
    assert float(compiled(x, x[0])[0, 0, 0]) == 3


@pytest.mark.release
@pytest.mark.parametrize("codec", [sign(), topk(0.1), blockwise(4), qsgd(7)])
def test_codecs_outside_of_jit_are_compiled_once(codec):
    x = jnp.linspace(-1, 1, 1000)

    def around():
        payload, _ = codec.compress(jax.random.key(0), x, codec.init(x))
        return codec.decompress(payload, x)

    around()
    with jax.no_tracing(True):
        around()


def test_delay_on_cpu_and_zeros_after_are_compiled_once_outside_of_jit():
    after = {"a": jnp.ones(3)}

    def wait():
        return delay_on_cpu(jnp.ones(4), after), zeros_after(
            (5,), "bfloat16", after["a"], on="cpu"
        )

    wait()
    with jax.no_tracing(True):
        ones, nothing = wait()
    assert ones.sum() == 4 and nothing.dtype == "bfloat16" and not nothing.any()


def test_the_grid_of_blockwise_is_one_kernel():
    codec, x = blockwise(8, 128), jnp.ones(1024)
    payload = jax.eval_shape(lambda x: codec.compress(None, x, ())[0], x)
    text = jax.jit(lambda p: codec.decompress(p, x)).lower(payload).compile().as_text()
    divisions = 3 if jax.__version_info__ < (0, 12) else 0  # old XLA fuses none
    assert text.count(" fusion(") <= 2 + divisions  # the grid, and the elements
