"""Primitives give the same numbers in any composition, however it is run."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from exchanging import compile_for

from bagua_jax import Workers, _batches, buckets, primitives, topologies, wire
from bagua_jax.algorithms import bytegrad, gradients, weights
from bagua_jax.compressors import identity, minmax_uint8, topk

AXIS = "workers"
ON = {"axis_name": AXIS}


def operations(n):
    """Return pairs: a function of one worker's vector, and the same of all rows."""
    graph = topologies.ring(n)
    mixing = graph.steps[0]
    exact = identity()

    def mixed(rows):
        return graph.mixing_matrix(0) @ rows

    def mean(rows):
        return rows.mean(0, keepdims=True)

    def swapped_parts(x):
        first, second = buckets.plan([x[7:], x[:7]]).unpack([x])
        return jnp.concatenate([first, second])

    return [
        (lambda x: weights.send(x, exact, mixing, AXIS, None)[1], mixed),
        (
            lambda x: weights.send(x, exact, mixing, AXIS, None, relative=True)[1],
            lambda rows: mixed(rows) - rows,
        ),
        (lambda x: primitives.d_fp_s(x, graph, **ON), mixed),
        (lambda x: primitives.d_lp_s(x, exact, graph, **ON), mixed),
        (lambda x: primitives.c_fp_s(x, **ON), mean),
        (lambda x: primitives.c_lp_s(x, exact, **ON)[0], mean),
        (lambda x: primitives.ring_mean(x, exact, **ON)[0], mean),
        (lambda x: primitives.gather_mean(x, topk(1.0), **ON)[0], mean),
        (lambda x: primitives.mean_and_own(x, exact, **ON)[1], lambda rows: rows),
        (swapped_parts, lambda rows: np.roll(rows, -7, 1)),
    ]


def equations(chosen, strides, x, grad):
    """Read each vector both directly and through a primitive, also at other places."""
    y = x - 0.1 * grad
    for operation, stride in zip(chosen, strides, strict=True):
        y = y + operation(y)[..., ::stride]
    return y, grad - y


# Codecs and buckets change their form at 2^12, 2^16 and 2^18 elements.
MODELS = [  # workers, sizes of leaves, bytes of a bucket
    (8, [30, 20], 2**20),
    (3, [30, 20] * 3, 200),
    (1, [50, 0], 2**20),
    (2, [2**12, 2**16], 2**20),
    (3, [2**18, 2**18 + 1], 2**22),
]


@pytest.mark.release_except("3")
@pytest.mark.parametrize("seed", range(2 * len(MODELS)))
def test_jit_simulation_and_devices_equal_numpy(seed):
    rng = np.random.default_rng(seed)
    n, sizes, bucket_bytes = MODELS[seed % len(MODELS)]
    known = operations(n)
    drawn = [*rng.integers(len(known), size=2), seed % len(known)]
    in_jax, in_numpy = zip(*(known[k] for k in drawn), strict=True)
    strides = rng.choice([1, -1], 3).tolist()
    trees = [[rng.standard_normal((n, size), "f") for size in sizes] for _ in "xg"]
    plan = buckets.plan([leaf[0] for leaf in trees[0]], bucket_bytes)

    def step(x, grads):
        return plan.map(lambda *xs: equations(in_jax, strides, *xs), x, grads)

    def rows(tree, bucket):
        return np.hstack([tree[k] for k in bucket])

    simulated = jax.vmap(step, axis_name=AXIS)
    workers = Workers.devices(n)
    on_devices = workers.spmd(step, workers.spec)
    split = jax.NamedSharding(workers.mesh, workers.spec)
    donated = (0, 1) if seed % 2 else ()
    ways = {
        "without jit": (simulated, None),
        "with jit": (jax.jit(simulated, donate_argnums=donated), None),
        "on devices": (jax.jit(on_devices, donate_argnums=donated), split),
    }
    for way, (run, sharding) in ways.items():
        copies = jax.device_put(jax.tree.map(np.copy, trees), sharding)
        results = jax.device_get(run(*copies))
        for bucket in plan.buckets:
            due = equations(in_numpy, strides, *(rows(x, bucket) for x in trees))
            found = [rows(tree, bucket) for tree in results]
            assert np.abs(np.subtract(found, due)).max() < 1e-4, (way, drawn)


def test_an_own_bytegrad_has_the_gpu_program_of_ours():
    codec = minmax_uint8()

    def step(grads, state, params, plan):
        def mean(g):
            return primitives.c_lp_s(g, codec, **ON)[:1]

        return plan.map(mean, grads, batched=True)[0], state

    def messages(tx):
        workers = Workers.abstract(8)
        tree = [jax.ShapeDtypeStruct((8, 2048, 2048), "float32")] * 32
        step = workers.spmd(lambda g: tx.update(g, tx.init(g)), workers.spec)
        traced = step.trace(*workers.placed((tree,), workers.spec))
        count = wire.intended(traced.lower(lowering_platforms=("cuda",)))
        return len(count.collectives), count.bytes_per_worker

    own = messages(gradients.transform("own", lambda x: (), step, AXIS))
    assert own == messages(bytegrad(**ON, block=None)) and own[0] == 16


def test_code_that_cannot_be_batched_still_runs(monkeypatch):
    monkeypatch.setattr(_batches, "_MAX_SHARE", 1)
    doubled = jax.custom_batching.custom_vmap(lambda x: 2 * x)

    @doubled.def_vmap
    def refuse(*args):
        raise NotImplementedError("a kernel without a rule")

    def step(tree):
        plan = buckets.plan(tree, 1)
        calls = iter(range(4))
        (tree,) = plan.map(lambda x: (x + next(calls),), tree)
        return plan.map(lambda x: (doubled(x),), tree, batched=True)[0]

    workers = Workers.devices(2)
    split = jax.NamedSharding(workers.mesh, workers.spec)
    tree = jax.device_put([np.ones((2, 5), "f")] * 4, split)
    mapped = jax.shard_map(
        step, mesh=workers.mesh, in_specs=split.spec, out_specs=split.spec
    )
    with pytest.warns(UserWarning, match="own kernels.*a kernel without a rule"):
        program = compile_for("cuda", mapped, tree)
    assert [np.unique(x).tolist() for x in program(tree)] == [[8], [6], [4], [2]]
