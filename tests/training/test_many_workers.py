"""Gathered payloads are added one by one, so memory does not grow with the workers."""

import json
import os
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, compressors, primitives

C = compressors
GATHERED = {
    c.facts.name: c
    for c in (
        C.topk(0.01),
        C.block_topk(0.01, 999),  # the last block is incomplete
        C.randk(0.01, "private"),
        C.chain(C.topk(0.1), C.blockwise(8)),
        C.sign(),
    )
}


@pytest.mark.release
def test_the_mean_of_payloads_equals_the_mean_of_decoded_vectors():
    x = jax.random.normal(jax.random.key(0), (8, 5000))
    key = jax.random.key(1)

    def program(x):
        where = {"axis_name": "workers", "key": key}
        return {
            name: (primitives.gather_mean(x, c, **where)[0],)
            + primitives.mean_and_own(x, c, **where)
            for name, c in GATHERED.items()
        }

    found = [
        workers.spmd(program, in_specs=P("workers"))(x)
        for workers in (Workers.simulate(8), Workers.devices(8))
    ]
    for name in GATHERED:
        (mean, same, own), (on_devices, _, own_on_devices) = (f[name] for f in found)
        assert 0 < np.count_nonzero(own[0]), name
        np.testing.assert_allclose(mean, np.mean(own, axis=0), rtol=2e-6, atol=1e-7)
        np.testing.assert_array_equal(mean, same)
        np.testing.assert_allclose(mean, on_devices, rtol=1e-6)
        np.testing.assert_allclose(own, own_on_devices, rtol=1e-6)


@pytest.mark.release_except("topk(0.01)")
@pytest.mark.parametrize("name", GATHERED)
def test_adding_a_payload_equals_adding_its_decoded_vector(name):
    c, x = GATHERED[name], jnp.linspace(-1, 2, 5000)
    if c.add is not None:
        payload, _ = c.compress(jax.random.key(0), x, ())
        whole = x + c.decompress(payload, x)
        np.testing.assert_array_equal(c.add(x, payload), whole)


MEMORY = """
import json, sys, jax, jax.numpy as jnp
from bagua_jax import Workers, aggregators, algorithms as alg, compressors as C, wire
from bagua_jax import _guard
is_guarded = sys.argv[1] == "True"
params = [jax.ShapeDtypeStruct((2**14,), jnp.float32)] * 12
size, found = 12 * 2**16, {}
given = {"axis_name": "workers", "bucket_bytes": 2**17}
gathered = {"plan": "all_gather", **given}
median = aggregators.median()
for name, tx, numbers in (
    ("mean", alg.gradient_allreduce(axis_name="workers"), (8,)),
    ("topk", alg.compressed_mean(C.topk(), **gathered), (8, 32, 128)),
    ("sign", alg.compressed_mean(C.sign(), **gathered), (8, 128)),
    ("median", alg.compressed_mean(C.topk(), aggregator=median, **given), (8, 128)),
    ("dgc", alg.dgc(momentum=0.9, **given), (8, 128)),
    ("diana", alg.diana(C.qsgd(7, bucket=512), **given), (8, 128)),
    ("sparse_loco", alg.sparse_loco(local_steps=1, **given), (8, 128)),
):
    tx = tx if is_guarded else _guard.unguarded(tx)
    for n in numbers:
        workers = Workers.devices(n)
        specs = workers.specs(tx.init, params)
        state = jax.eval_shape(workers.spmd(tx.init), params)
        run = workers.spmd(lambda s, g: tx.update(g, s, g), (specs, workers.spec))
        grads = [jax.ShapeDtypeStruct((n, *x.shape), x.dtype) for x in params]
        step = run.lower(state, grads).compile()
        gathers = [c for c in wire.count(step).collectives if c.kind == "all-gather"]
        received = sorted(c.operand_bytes * c.group_size for c in gathers)
        kept = step.memory_analysis().temp_size_in_bytes - sum(received[-2:])
        if is_guarded:
            own = jax.tree.leaves(jax.eval_shape(tx.init, params))
            kept -= sum(x.size * x.dtype.itemsize for x in own)
        found.setdefault(name, []).append(kept / size)
print(json.dumps(found))
"""


@pytest.mark.release
@pytest.mark.parametrize("is_guarded", [False, True])
def test_memory_grows_neither_with_the_workers_nor_with_the_buckets(is_guarded):
    """Temporary memory stays below 2.1 copies of the parameters, up to 128 workers.

    The receive buffers of the two largest all-gathers are not counted. There are six
    buckets. The guard against NaN may also hold the new state, next to the old one.
    """
    environment = {**os.environ, "JAX_NUM_CPU_DEVICES": "128", "JAX_PLATFORMS": "cpu"}
    # The flags from conftest.py turn off optimizations that save memory.
    del environment["XLA_FLAGS"]
    run = [sys.executable, "-c", MEMORY, str(is_guarded)]
    out = subprocess.run(run, env=environment, capture_output=True, text=True)
    assert out.returncode == 0, out.stderr[-2000:]
    found = json.loads(out.stdout)
    assert found.pop("mean")[0] < 0.6  # a plain pmean of the leaves needs 0.5
    for name, kept in found.items():
        assert max(kept) < 2.1, (name, found)
        assert max(kept) - kept[0] < 0.5, (name, found)
