"""A model's init gives the same bits with its draws outside of the compiled program."""

import jax
import numpy as np

from bagua_jax._internal.jaxprs import rewriting, seeded


def test_results_are_those_of_jit_bit_for_bit():
    def init(key):
        a, b = jax.random.split(key)
        return {
            "kernel": jax.nn.initializers.lecun_normal()(a, (3, 3, 16, 33)),
            "normal": 0.3 * jax.random.normal(jax.random.fold_in(b, 7), (5000,)) + 1,
            "half": jax.random.uniform(b, (7, 3), "float16"),
            "stack": jax.vmap(jax.random.uniform)(jax.random.split(key)),
            "constant": np.ones(3),
        }

    key = jax.random.key(3)
    body = rewriting.without_dead_code(jax.make_jaxpr(init)(key))
    assert len(seeded._known_draws(body, key)) == 3
    jax.tree.map(
        np.testing.assert_array_equal, seeded.call(init, key), jax.jit(init)(key)
    )
