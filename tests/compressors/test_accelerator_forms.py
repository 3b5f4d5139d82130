"""Run on the CPU the code that only accelerators run, and compare it with the CPU's."""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import Workers, aggregators, algorithms, worker_local
from bagua_jax import compressors as C
from bagua_jax.compressors import numerics, selection

AXIS = "workers"


@contextlib.contextmanager
def as_on_accelerators():
    """Take the default branch wherever code depends on the platform."""
    taken = []

    def default(*args, default, **platforms):
        taken.append(default)
        return default(*args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jax.lax, "platform_dependent", default)
        # Traces of helpers are cached. JAX keys them by this setting, which has no
        # other effect on a CPU.
        with jax.default_matmul_precision("highest"):
            yield
    assert taken


def hard_rows(d: int) -> np.ndarray:
    """Rows with ties, zeros, subnormals, NaN and infinities, and a large last entry."""
    rng = np.random.default_rng(d)
    x = np.float32(rng.standard_normal((7, d)))
    x[1], x[2], x[3] = np.round(2 * x[1]), 0, 1e-41 * x[3]
    x[4, rng.integers(d, size=9)] = np.nan, np.inf, -np.inf, *[np.nan] * 6
    x[5, : d - 3], x[6, -1] = 0, 100
    return x


@pytest.mark.parametrize(
    ("d", "k"),
    [(5, 5), (511, 3), (4096, 32), (4099, 64), (5003, 513), (20_011, 600)]
    + [(2**17 + 5, 1), (2**17 + 5, 1311)],
)
def test_sorts_select_the_same_places_in_the_same_order(d, k):
    x = hard_rows(d)
    with as_on_accelerators():
        found = jax.jit(lambda x: selection.largest_places(x, k))(x)
    sizes = np.where(np.isnan(x), np.inf, np.abs(np.float64(x)))
    expected = np.argsort(-sizes, axis=-1, kind="stable")[:, :k]
    if k > 512 or d > 2**17:  # in increasing order, and those like the k-th last
        chosen = np.take_along_axis(sizes, expected, -1)
        order = np.lexsort((expected, chosen == chosen[:, -1:]))
        expected = np.take_along_axis(expected, order, -1)
    np.testing.assert_array_equal(found, expected)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float64"])
def test_extrema_are_exact_and_nan_if_an_element_is_not_finite(dtype):
    x = np.float32(np.random.default_rng(0).standard_normal((9, 5000)))
    x[1], x[2], x[3] = np.abs(x[1]), -np.abs(x[2]), 0
    x[4, 9], x[5, 0], x[6, -1], x[7, 7] = np.nan, -np.nan, np.inf, -np.inf
    with jax.enable_x64(dtype == "float64"), as_on_accelerators():
        x = np.asarray(jnp.asarray(x, dtype))
        low, high = jax.device_get(jax.jit(lambda x: numerics.extrema(x))(x))
    x = x.astype(np.float64)
    x[~np.isfinite(x).all(1)] = np.nan
    np.testing.assert_array_equal(low[:, 0], x.min(1))
    np.testing.assert_array_equal(high[:, 0], x.max(1))


def test_division_by_one_number_is_correctly_rounded():
    x = np.float32(np.random.default_rng(0).standard_normal(5000))
    x[:3] = np.nan, np.inf, 0
    found = jax.jit(numerics.divide)(x, 3.0)
    np.testing.assert_array_equal(found, x / np.float32(3))


mean = functools.partial(algorithms.compressed_mean, axis_name=AXIS)
demo = functools.partial(algorithms.demo, 0.01, axis_name=AXIS, bucket_bytes=4000)
EXCHANGES = {
    "bytegrad": lambda: algorithms.bytegrad(axis_name=AXIS, error_feedback="both"),
    "topk": lambda: mean(C.topk(0.03)),
    "clipped": lambda: mean(C.topk(0.03), aggregator=aggregators.median_norm_clip()),
    "powersgd": lambda: algorithms.powersgd(rank=2, axis_name=AXIS),
    "demo": demo,
    "demo with signs": lambda: demo(topk=200, signs=True),
    "sparse_loco": lambda: algorithms.sparse_loco(axis_name=AXIS, local_steps=1),
}
SHAPES = {"tiles": (128, 192), "odd": (2 * 37, 90), "small": (6, 5), "vector": (77,)}


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "place"),
    [(name, "devices") for name in EXCHANGES]
    + [("demo", "simulate"), ("sparse_loco", "simulate")],
)
def test_exchanges_give_the_results_of_the_cpu(name, place):
    """Two steps, in the second of which one worker has a NaN."""
    rng, workers = np.random.default_rng(0), getattr(Workers, place)(3)
    grads = {
        key: np.float32([k * rng.standard_normal((2, *shape)) for k in (1, 2, 3)])
        for key, shape in SHAPES.items()
    }
    grads["odd"][1, 1, 5, 7] = np.nan

    def run():
        tx = EXCHANGES[name]()

        def steps(grads):
            params = jax.tree.map(lambda g: jnp.zeros(g.shape[1:]), grads)
            if name == "sparse_loco":
                params = worker_local(params, AXIS)

            def step(state, grads):
                updates, state = tx.update(grads, state, params)
                floats = [x for x in jax.tree.leaves(state) if x.dtype == jnp.float32]
                return state, (updates, floats)

            return jax.lax.scan(step, tx.init(params), grads)[1]

        return jax.device_get(workers.spmd(steps, in_specs=workers.spec)(grads))

    expected = run()
    with as_on_accelerators():
        found = run()
    assert np.isnan(found[0]["odd"]).any() and optax.tree.max(found[0]["vector"]) > 0
    for a, b in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
        scale = np.nanmax(np.abs(b), initial=0)
        np.testing.assert_allclose(a, b, rtol=0, atol=5e-6 * scale)
