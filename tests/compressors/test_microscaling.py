"""Test microscaling formats against ml_dtypes, and the lookup-table compressor."""

import functools

import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import pytest

from bagua_jax import compressors
from bagua_jax.compressors import microscaling
from bagua_jax.compressors.packing import pack, unpack

DTYPES = {
    "e4m3": ml_dtypes.float8_e4m3fn,
    "e5m2": ml_dtypes.float8_e5m2,
    "e2m1": ml_dtypes.float4_e2m1fn,
}
ELEMENTS = {**microscaling._FP8_FORMATS, "e2m1": microscaling._FP4_FORMAT}


@functools.cache
def data(d=4133):
    """Return values over eight powers of ten, with rounding ties and a zero block."""
    rng = np.random.default_rng(2)
    x = rng.standard_normal(d) * 10.0 ** rng.integers(-4, 4, -(-d // 48)).repeat(48)[:d]
    x[::7] = rng.integers(-15, 16, len(x[::7])) / 4
    x[96:128] = 0
    return x.astype("f4")


def there_and_back(c, x, key=None):
    @jax.jit
    def run(x, key):
        payload, _ = c.compress(key, x, ())
        return c.decompress(payload, x)

    return np.asarray(run(jnp.asarray(x), key))


@pytest.mark.release_except("e2m1")
@pytest.mark.parametrize("name", ELEMENTS)
def test_every_code_is_decoded_as_the_format_says(name):
    element, dtype = ELEMENTS[name], np.dtype(DTYPES[name])
    codes = np.arange(16 if name == "e2m1" else 256, dtype=np.uint8)
    expected = (
        codes.view(dtype) if name != "e2m1" else codes.astype(np.int8).view(dtype)
    )
    expected = expected.astype("f4")
    sent = pack(jnp.asarray(codes), 16) if name == "e2m1" else codes
    found = np.asarray(microscaling._decode(jnp.asarray(sent), element, len(codes)))
    np.testing.assert_array_equal(found, expected)
    finite = np.isfinite(expected)
    assert np.abs(expected[finite]).max() == element.largest
    back = microscaling._encode(jnp.asarray(expected[finite]), element)
    back = unpack(back, 16, len(codes)) if name == "e2m1" else back
    np.testing.assert_array_equal(back, codes[finite])


@pytest.mark.parametrize("name", ELEMENTS)
def test_rounding_matches_ml_dtypes(name):
    """Ties and subnormals round as in ml_dtypes; values that are too large saturate."""
    element = ELEMENTS[name]
    x = np.concatenate([data(), np.float32([0, 5, -5, 2.5, 0.75, 0.25, 0.01, 1e-9])])
    x = np.clip(x, -element.largest, element.largest)
    found = np.asarray(jax.jit(lambda x: microscaling._rounded(x, element))(x))
    np.testing.assert_array_equal(found, x.astype(DTYPES[name]).astype("f4"))
    beyond = microscaling._rounded(jnp.float32([1e9, -1e9]), element)
    assert beyond.tolist() == [element.largest, -element.largest]


def by_definition(x, block, dtype, power, top):
    """Compute MX in NumPy: a power-of-two scale per block, then a saturating cast."""
    rows = np.pad(x, (0, -len(x) % block)).reshape(-1, block)
    largest = np.abs(rows).max(1, keepdims=True)
    exponent = np.floor(np.log2(np.where(largest > 0, largest, 1))) - power
    scale = np.float32(2.0) ** exponent.astype("f4")
    values = np.clip(rows / scale, -top, top).astype(dtype).astype("f4")
    return (values * scale).reshape(-1)[: len(x)]


def test_microscaled_vectors_match_the_definition():
    x = data()
    for c, name, power in (
        (compressors.mxfp8(), "e4m3", 8),
        (compressors.mxfp8("e5m2"), "e5m2", 15),
        (compressors.mxfp4(), "e2m1", 2),
    ):
        due = by_definition(x, 32, DTYPES[name], power, ELEMENTS[name].largest)
        np.testing.assert_array_equal(there_and_back(c, x), due, err_msg=c.facts.name)


def scaled_ties(largest: float) -> tuple[np.ndarray, np.ndarray]:
    """Return test vectors for fp8 and nvfp4 whose elements are rounding ties.

    Each element is halfway between two neighbouring values of the format. The vector
    for nvfp4 has one block per scale code. Elements that float32 cannot represent
    exactly are set to zero, because they would not be ties.
    """
    bytes_ = np.arange(127, dtype=np.uint8).view(DTYPES["e4m3"]).astype(float)
    nibbles = np.arange(8, dtype=np.int8).view(DTYPES["e2m1"]).astype(float)
    middles, few = ((x[1:] + x[:-1]) / 2 for x in (bytes_, nibbles))
    whole = np.r_[448, middles, -middles] * largest / 448
    blocks = np.outer(bytes_[8:], np.r_[6, few, -few, 0]) * largest / 2688
    is_tie = blocks == blocks.astype("f4")
    # The largest element of a block sets its scale, so always keep it.
    is_tie[:, 0] = True
    whole = np.where(whole == whole.astype("f4"), whole, 0)
    return whole.astype("f4"), np.where(is_tie, blocks, 0).astype("f4").ravel()


@pytest.mark.release_except("2688.0")
@pytest.mark.parametrize("largest", [2688.0, 3.0, 7.0, 3 * 2.0**-70, None])
def test_ties_of_scaled_values_go_to_even(largest):
    """Ties round to even, as in a float64 reference that represents them exactly."""
    # bfloat16 values have many ties, as real gradients do.
    coarse = data().astype(ml_dtypes.bfloat16).astype("f4")
    x, y = (coarse, coarse) if largest is None else scaled_ties(largest)

    due = (x.astype(float) * 448 / np.abs(x).max()).astype(DTYPES["e4m3"])
    found = jax.jit(lambda x: compressors.fp8().compress(None, x, ())[0])(x)
    np.testing.assert_array_equal(found.codes, due.view(np.uint8))

    rows = np.pad(y.astype(float), (0, -len(y) % 16)).reshape(-1, 16)
    top = np.abs(rows).max()
    ideal = np.abs(rows).max(1, keepdims=True) * 448 / top
    scales = np.clip(ideal, 2.0**-6, 448).astype(DTYPES["e4m3"])
    due = np.clip(rows * 2688 / (top * scales.astype(float)), -6, 6)
    due = due.astype(DTYPES["e2m1"]).astype("f4").ravel()[: len(y)]
    found = jax.jit(lambda y: compressors.nvfp4().compress(None, y, ())[0])(y)
    np.testing.assert_array_equal(found.scales, scales.ravel().view(np.uint8))
    codes = microscaling._decode(found.codes, ELEMENTS["e2m1"], len(y))
    np.testing.assert_array_equal(codes, due)


@pytest.mark.release_except("mxfp4(rounding=stochastic)")
@pytest.mark.parametrize(
    "c",
    [
        compressors.fp8(rounding="stochastic"),
        compressors.mxfp8(rounding="stochastic"),
        compressors.mxfp4("stochastic"),
        compressors.nvfp4("stochastic"),
    ],
    ids=lambda c: c.facts.name,
)
def test_random_rounding_is_unbiased_and_within_its_variance_bound(c):
    """Even the largest elements are unbiased, so they must not be clipped."""
    x = np.random.default_rng(4).standard_normal(100).astype("f4") ** 3
    x[[3, 50]] = 7.9, -6.4
    keys = jax.random.split(jax.random.key(1), 3000)
    decode = jax.jit(jax.vmap(lambda k: c.decompress(c.compress(k, x, ())[0], x)))
    error = np.asarray(decode(keys), np.float64) - x
    # Use Bernstein's inequality, because the error of an element that is rarely rounded
    # up is not normally distributed.
    allowed = 5 * error.std(0) / len(keys) ** 0.5 + 12 * np.abs(error).max() / len(keys)
    assert (np.abs(error.mean(0)) < allowed).all()
    assert (error**2).sum(1).mean() / (x**2).sum() <= c.facts.omega(100)
    with pytest.raises(ValueError, match="it draws random numbers, and key is None"):
        c.compress(None, jnp.asarray(x), ())


def test_scaled_formats_have_a_small_relative_error_at_any_magnitude():
    """The error is small at any magnitude; a plain 8-bit cast under- or overflows."""
    x = np.random.default_rng(5).standard_normal(4096).astype("f4")
    for c in (compressors.fp8(), compressors.mxfp8(), compressors.nvfp4()):
        off = [
            np.linalg.norm(there_and_back(c, s * x) / s - x) / np.linalg.norm(x)
            for s in np.array([1e-12, 1e-4, 1.0, 1e6], "f4")
        ]
        assert max(off) < (0.13 if "nv" in c.facts.name else 0.05)


def test_sparse_loco_encodes_a_block_in_112_bytes():
    """A block keeps 64 of 4096 elements, each with a 12-bit index and a 2-bit value.

    All blocks share one lookup table of 16 bytes.
    """
    c = compressors.chain(compressors.block_topk(64 / 4096), compressors.table(2))
    chunks = 8
    x = np.random.default_rng(6).standard_normal(4096 * chunks).astype("f4")
    payload, _ = c.compress(None, jnp.asarray(x), ())
    sent = sum(leaf.nbytes for leaf in jax.tree.leaves(payload))
    assert sent == 112 * chunks + 16 == c.facts.payload_bytes(x)
    found = there_and_back(c, x).reshape(chunks, 4096)

    rows = x.reshape(chunks, 4096).astype(float)
    at = np.argsort(-np.abs(rows), 1)[:, :64]
    v = np.take_along_axis(rows, at, 1)
    code = np.clip(np.round((v - v.mean()) / (6 * v.std(ddof=1) / 4)) + 2, 0, 3)
    due = np.zeros_like(rows)
    means = np.array(
        [v[code == k].mean() if (code == k).any() else 0 for k in range(4)]
    )
    np.put_along_axis(due, at, means[code.astype(int)], 1)
    np.testing.assert_allclose(found, due, atol=1e-5)
