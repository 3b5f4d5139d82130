"""The rare average of a first update is right, and reserves little memory."""

import jax
import numpy as np
import optax
import pytest

from bagua_jax import Workers, algorithms, worker_local
from bagua_jax._internal.extra_args import accepting
from bagua_jax.primitives import _agreement

AXIS = "workers"


@pytest.mark.parametrize("place", [Workers.simulate, Workers.devices])
def test_arrays_of_all_parts_get_their_mean(place):
    rng, workers = np.random.default_rng(0), place(3)
    sizes = 5, 5000, 0, 7, 7, 300, 1, 2, 64
    arrays = [rng.standard_normal((3, size), np.float32) for size in sizes]
    average = workers.spmd(lambda xs: _agreement.made_equal(xs, (AXIS,)), workers.spec)
    for x, found in zip(arrays, average(arrays), strict=True):
        np.testing.assert_allclose(found, [x.mean(0)] * 3, atol=1e-6)


@pytest.mark.parametrize(
    ("name", "options"),
    [("diloco", {"local_steps": 8}), ("low_precision_decentralized", {})],
)
def test_the_first_update_adds_no_temporary_memory(name, options):
    algorithm = algorithms.REGISTRY[name].factory(axis_name=AXIS, **options)
    workers, chain = Workers.devices(4), optax.chain(optax.sgd(0.1), algorithm)
    params = [jax.ShapeDtypeStruct((1024, 1024), "float32")] * 6

    def init(x):
        x = worker_local(x, AXIS)
        return x, chain.init(x)

    def temporary_bytes(tx):
        def step(carry):
            updates, state = tx.update(carry[0], carry[1], carry[0])
            return optax.apply_updates(carry[0], updates), state

        program = workers.spmd(step, (workers.specs(init, params),), donate_argnums=0)
        lowered = program.lower(jax.eval_shape(workers.spmd(init), params))
        return lowered.compile().memory_analysis().temp_size_in_bytes

    assert temporary_bytes(chain) <= 1.05 * temporary_bytes(accepting(chain))
