"""The arrays of a message share an encoder, but no block."""

import functools

import jax
import numpy as np
import pytest
from exchanging import compile_for, draw, mesh_of, put
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, wire
from bagua_jax.compressors import blockwise
from bagua_jax.primitives import _sharded

CODEC = blockwise(8, 128)
SHAPES = [(192, 128), (24, 77), (102,), (102,), (5,)]


def separate(compressor):
    """Hide that this is `blockwise`, so that each array gets its own encoder."""
    return compressor._replace(decompress=functools.partial(compressor.decompress))


def loss_fn(ws, xs):
    """Use matrices in products, so that `gather_weights` applies to them."""
    pairs = zip(ws, xs, strict=True)
    terms = ((x[:, :2] @ w.T) ** 2 if w.ndim > 1 else w[None] * x for w, x in pairs)
    return sum(term.sum().real for term in terms)


def later(*values):
    return pytest.param(*values, marks=pytest.mark.release)


@pytest.mark.release
@pytest.mark.parametrize(
    ("platform", "sizes", "compressor", "is_sharded", "dtype"),
    [
        ("cuda", {"node": 3, "local": 2}, blockwise(4, 100), True, "float32"),
        ("cpu", {"data": 2}, CODEC, False, "float32"),
        later("cpu", {"data": 2}, blockwise(4, keep_zero=False), False, "bfloat16"),
        later("cuda", {"data": 8}, CODEC, False, "float32"),
        later("cuda", {"data": 2}, CODEC, False, "bfloat16"),
        later("cuda", {"data": 4}, blockwise(5, 2**30), True, "float32"),
        later("cuda", {"node": 2, "local": 2}, CODEC, True, "complex64"),
        later("cuda", {"data": 3}, blockwise(8, 128, "stochastic"), False, "float32"),
    ],
)
def test_numbers_and_bytes_are_those_of_separate_encoders(
    platform, sizes, compressor, is_sharded, dtype
):
    mesh = mesh_of(**sizes)
    axis = "data" if "data" in sizes else tuple(sizes)
    specs = [P(axis) if is_sharded and shape[1:] else P() for shape in SHAPES]
    ws = [(1 + draw(9, *shape)).astype(dtype) for shape in SHAPES]
    xs = [
        ((draw(k, mesh.size, *shape) + k % 2) / 100**k).astype(dtype)
        for k, shape in enumerate(SHAPES)
    ]
    xs[2][1, -1] = np.nan
    args = put(mesh, ws, specs), put(mesh, xs, P(axis))

    def run(compressor):
        take = bagua_jax.grad(
            loss_fn,
            Workers.on(mesh, axis),
            exchange=compressor,
            gather_weights=compressor if is_sharded else None,
            shardings=specs,
        )
        compiled = compile_for(platform, take, *args)
        grads = [np.asarray(x).astype(complex) for x in compiled(*args)]
        return grads, wire.count(compiled.as_text()).bytes_per_worker

    grads, sent = run(compressor)
    expected, expected_bytes = run(separate(compressor))
    assert sent == expected_bytes
    assert [k for k, x in enumerate(grads) if np.isnan(x).any()] == [2]
    for x, y in zip(grads, expected, strict=True):
        # Another order of the sum can decide a near-tie the other way.
        assert np.isclose(x, y, rtol=1e-5, atol=0, equal_nan=True).mean() > 0.995


@pytest.mark.release
def test_more_arrays_need_no_more_encoders(monkeypatch):
    mesh = mesh_of(data=4)
    sizes = 4096, 1000, 96, 96, 50
    ws = put(mesh, [draw(0, size) for size in sizes])
    xs = put(mesh, [draw(0, 4, size) for size in sizes], P("data"))

    def encoders(compressor, platform):
        take = bagua_jax.grad(loss_fn, Workers.on(mesh, "data"), exchange=compressor)
        lowered = jax.jit(take).trace(ws, xs).lower(lowering_platforms=(platform,))
        text = lowered.as_text()
        return max(text.count("call @rint"), text.count("round_nearest_even"))

    assert encoders(CODEC, "cuda") == encoders(CODEC, "cpu") == 2  # one for each hop
    assert encoders(separate(CODEC), "cuda") == 2 * len(sizes)
    monkeypatch.setattr(_sharded, "_MAX_JOINED_ON_CPU", 1000)  # it copies no large one
    assert (encoders(CODEC, "cuda"), encoders(CODEC, "cpu")) == (2, 4)
