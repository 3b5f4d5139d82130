"""An exact mean in float16 keeps small values as `pmean` does, and never overflows."""

import jax
import numpy as np
import pytest

from bagua_jax import Workers, buckets, primitives, topologies, worker_local

QUANTUM = 2.0**-24  # the smallest float16


def of_tree(x, axis):
    tree = [x[:20], np.float32(1) * x[:3].astype("float32"), x[20:]]
    first, _, last = primitives.exact_mean(tree, buckets.plan(tree), axis_name=axis)
    return jax.numpy.concatenate([first, last])


def gossiped(x, axis):
    graph = topologies.complete(primitives.num_peers(axis, "test"))
    return primitives.d_fp_s(x, graph, axis_name=axis)


MEANS = {
    "tree": (Workers.simulate, 64, of_tree),
    "devices": (Workers.devices, 8, of_tree),
    "nodes": (Workers.devices, (2, 4), of_tree),
    "simulated nodes": (Workers.simulate, (4, 8), of_tree),
    "gossip": (Workers.simulate, 16, gossiped),
    "groups": (
        Workers.devices,
        8,
        lambda x, a: primitives.group_mean(x, 4, axis_name=a),
    ),
    "simulated groups": (
        Workers.simulate,
        32,
        lambda x, axis: primitives.group_mean(x, 16, axis_name=axis),
    ),
}


@pytest.mark.release_except("tree", "nodes")
@pytest.mark.parametrize("name", MEANS)
def test_small_and_huge_values_arrive_together(name):
    place, shape, mean = MEANS[name]
    workers = place(shape)
    n, axis = workers.num_workers, workers.axis_name
    # A quotient of one or two quanta would be zero.
    x = np.float16(QUANTUM * np.random.default_rng(0).integers(1, 3, (n, 50)))
    x[:, 7], x[:, 30] = 60_000, -40_000
    run = workers.spmd(lambda x: worker_local(mean(x, axis), axis), workers.spec)
    found = np.asarray(run(x))
    group = n // 2 if "groups" in name else n
    expected = np.float64(x[:group]).mean(0)
    assert found.dtype == np.float16
    roundings = 2 if "nodes" in name else 1
    small = np.abs(expected) < 1
    assert np.abs(found[0] - expected)[small].max() <= roundings * QUANTUM / 2
    np.testing.assert_allclose(found[0, ~small], expected[~small], rtol=0.02)
