"""Between two processes, large messages are all-reduces, and nothing else changes."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P
from two_processes import run_two

from bagua_jax import Workers, wire
from bagua_jax.algorithms import bytegrad
from bagua_jax.experimental import programs
from bagua_jax.primitives import collectives

LARGE, SMALL = 2**17 + 3, 5
# For each collective: its call, the spec of its result, and the workers' results in
# NumPy, given their arrays x [worker, 2, d].
KINDS = {
    "all-gather": (lambda x: collectives.all_gather(x, "w"), P(), lambda x: [x, x]),
    "all-to-all": (
        lambda x: collectives.all_to_all(x, "w"),
        P("w"),
        lambda x: x.swapaxes(0, 1),
    ),
    "collective-permute": (
        lambda x: collectives.permute(x, "w", ((1, 0), (0, 1))),
        P("w"),
        lambda x: x[::-1],
    ),
}


@pytest.mark.release
def test_two_processes_exchange_the_same_bits_and_bytes_by_all_reduces():
    run_two([__file__], devices=1)


def test_arrays_stay_sharded_inside_each_of_two_workers():
    run_two([__file__], "sharded", devices=2)


def mapped(fn, spec, x):
    """Return this process's result of ``fn``, and the count of its program."""
    mesh = jax.sharding.Mesh(np.array(jax.devices()), ("w",))
    x = jax.make_array_from_callback(
        x.shape, jax.NamedSharding(mesh, P("w")), lambda at: x[at]
    )
    run = jax.shard_map(lambda x: fn(x[0]), mesh=mesh, in_specs=P("w"), out_specs=spec)
    compiled = jax.jit(run).lower(x).compile()
    return np.asarray(compiled(x).addressable_data(0)), wire.count(compiled)


def check_collective(kind, rng):
    fn, spec, expected = KINDS[kind]
    me = jax.process_index()
    for dtype, d in (("uint8", LARGE), ("bfloat16", LARGE), ("float32", LARGE),
                     ("float32", SMALL)):  # fmt: skip
        size = jnp.dtype(dtype).itemsize
        # Random bits include NaN and subnormal numbers, and their sums wrap around.
        x = rng.integers(0, 256, (2, 2, d * size), np.uint8).view(jnp.dtype(dtype))
        found, count = mapped(fn, spec, x)
        assert found.tobytes() == expected(x)[me].tobytes(), (kind, dtype)
        assert found.shape == expected(x)[me].shape
        assert [c.kind for c in count.collectives] == [
            "all-reduce" if d == LARGE else kind
        ]
        assert count.bytes_per_worker == d * size * (1 if kind == "all-to-all" else 2)

    x = rng.normal(size=(2, 3, 2, LARGE)).astype(np.float32)
    found, _ = mapped(jax.vmap(fn), spec, x)
    np.testing.assert_array_equal(found, [expected(x[:, k])[me] for k in range(3)])
    # Each element appears once among the distinct results.
    found, _ = mapped(jax.grad(lambda x: (fn(x) ** 2).sum()), P("w"), x[:, 0])
    np.testing.assert_array_equal(found, 2 * x[me, 0])


def check_algorithm():
    """Compare ByteGrad, in one program and in several, with simulated workers."""
    tx = bytegrad(axis_name="workers")

    def step():
        key = jax.random.fold_in(jax.random.key(0), jax.lax.axis_index("workers"))
        grads = jax.random.normal(key, (8 * LARGE,))
        return tx.update(grads, tx.init(grads))[0]

    expected, workers = Workers.simulate(2).spmd(step)(), Workers.devices(2)
    for program in (workers.spmd(step), programs.split(workers, step)):
        found = program().addressable_data(0)
        # A sum may round to the next of 256 levels.
        assert np.mean(np.abs(found - np.asarray(expected)) > 1e-5) < 1e-3


def check_sharded(kind, axis_type):
    fn, spec, expected = KINDS[kind]
    if kind == "all-gather":  # with explicit axes, jax 0.12 gathers only tiled
        fn = lambda x: collectives.all_gather(x, "w", tiled=True)  # noqa: E731
    mesh = jax.make_mesh((2, 2), ("w", "inner"), (axis_type,) * 2)
    x = np.random.default_rng(0).normal(size=(2, 2, 2 * LARGE)).astype(np.float32)
    sharding = jax.NamedSharding(mesh, P("w", None, "inner"))
    placed = jax.make_array_from_callback(x.shape, sharding, lambda at: x[at])
    with jax.set_mesh(mesh):
        options = {"in_specs": P("w"), "out_specs": spec, "axis_names": {"w"}}
        found = jax.jit(jax.shard_map(lambda x: fn(x[0]), **options))(placed)
    whole = np.concatenate(x if kind == "all-gather" else expected(x))
    for shard in found.addressable_shards:
        assert shard.data.size == 2 * LARGE * (2 if kind == "all-gather" else 1), kind
        np.testing.assert_array_equal(shard.data, whole[shard.index])


if __name__ == "__main__":
    jax.distributed.initialize(sys.argv[1], 2, int(sys.argv[2]))
    if sys.argv[3:]:
        for kind in KINDS:
            check_sharded(kind, jax.sharding.AxisType.Auto)
            check_sharded(kind, jax.sharding.AxisType.Explicit)
    else:
        for kind in KINDS:
            check_collective(kind, np.random.default_rng(0))
        check_algorithm()
