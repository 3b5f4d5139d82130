"""Two processes with two devices each give the numbers of four simulated workers."""

import sys

import jax
import numpy as np
import pytest
from exchanging import LAYERS, deep, draw, mesh_of
from jax.sharding import PartitionSpec as P
from two_processes import run_two

import bagua_jax
from bagua_jax import Workers, exchange_state
from bagua_jax.algorithms import bytegrad
from bagua_jax.compressors import blockwise

FSDP = {"up": P(None, "data"), "down": P(None, None, "data")}


def norms(workers, place):
    """Take steps with restored error feedback, and one of compressed FSDP."""
    x, found = place(draw(0, 16, 64), P("data")), []
    exchange = bytegrad(axis_name="data", error_feedback="both")

    @jax.jit
    def step(params, x, state):
        options = {"exchange": exchange, "state": state}
        if state is None:
            codec = blockwise(8, 128)
            options = {"exchange": codec, "gather_weights": codec, "shardings": FSDP}
        _, grads, *new = bagua_jax.value_and_grad(deep(), workers, **options)(params, x)
        return sum((g**2).sum() for g in grads.values()), new

    params, saved = {k: place(w, P()) for k, w in LAYERS.items()}, None
    for _ in range(2):
        state = exchange_state(exchange, workers, params, saved=saved)
        norm, (saved,) = step(params, x, state)
        found.append(float(norm))
    sharded = {k: place(w, FSDP[k]) for k, w in LAYERS.items()}
    return [*found, float(step(sharded, x, None)[0])]


@pytest.mark.release
def test_state_and_sharded_parameters_work_across_processes():
    said = run_two([__file__], devices=2)
    expected = norms(Workers.simulate(4, "data"), lambda x, spec: x)
    assert expected[0] != expected[1]  # the second step adds the errors of the first
    for text in said:
        found = [float(word) for word in text.splitlines()[-1].split()]
        np.testing.assert_allclose(found, expected, rtol=1e-4)


if __name__ == "__main__":
    jax.distributed.initialize(sys.argv[1], 2, int(sys.argv[2]))
    mesh = mesh_of(data=4)

    def place(x, spec):
        sharding = jax.NamedSharding(mesh, spec)
        return jax.make_array_from_callback(x.shape, sharding, lambda at: x[at])

    print(*norms(Workers.on(mesh, "data"), place))
