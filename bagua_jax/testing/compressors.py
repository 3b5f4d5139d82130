"""Checks that every compressor must pass."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.compressors import Compressor
from bagua_jax.compressors._sending import as_sent
from bagua_jax.testing.base import chex, run_all

__all__ = ["check_compressor"]

SIZES = (1, 7, 512, 4095, 4096, 5000)
DRAWS = 400


def _round_trip(compressor: Compressor, x: jax.Array, key: jax.Array) -> jax.Array:
    payload, _ = as_sent(compressor, key, x, compressor.init(x))
    return compressor.decompress(payload, x)


def _test_vectors(d: int) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(d)
    spike = np.zeros(d)
    spike[d // 2] = 3.0
    found = {
        "normal": rng.normal(size=d),
        "heavy tails": rng.standard_cauchy(size=d),
        "offset": 5 + 0.1 * rng.normal(size=d),
        "equal": np.full(d, -2.0),
        "a spike": spike,
    }
    return {name: x.astype(np.float32) for name, x in found.items()}


def shapes_and_bytes(compressor: Compressor) -> None:
    """Decoding restores shape and dtype, and the payload has the stated size."""
    for dtype in (jnp.float32, jnp.bfloat16):
        for d in SIZES:
            x = jnp.ones(d, dtype)
            state = jax.eval_shape(compressor.init, x)
            key = jax.random.key(0)
            payload, new = jax.eval_shape(compressor.compress, key, x, state)
            chex.assert_trees_all_equal_shapes_and_dtypes(state, new)
            back = jax.eval_shape(lambda p, x=x: compressor.decompress(p, x), payload)
            chex.assert_shape(back, (d,))
            assert back.dtype == dtype, f"{x.dtype} comes back as {back.dtype}"
            sent = sum(
                leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(payload)
            )
            stated = compressor.facts.payload_bytes(x)
            assert sent == stated, f"d = {d}, {x.dtype}: {sent} bytes, stated {stated}"


def zero_is_zero(compressor: Compressor) -> None:
    """A zero vector is decoded as zeros."""
    for d in SIZES:
        back = jax.jit(lambda x: _round_trip(compressor, x, jax.random.key(1)))(
            jnp.zeros(d)
        )
        assert not np.any(np.asarray(back)), f"d = {d}"


def errors_are_as_stated(compressor: Compressor) -> None:
    """The relative mean squared error is within the bound in ``compressor.facts``.

    The bound is omega, or else 1 - delta. A compressor that is declared unbiased must
    also show no bias.
    """
    facts = compressor.facts
    assert not facts.unbiased or facts.delta is None, "unbiased ones state omega"
    for d in (7, 512, 5000):
        keys = jax.random.split(jax.random.key(d), DRAWS)

        def draw(x, keys=keys):
            def send(state, key):  # the state is carried from draw to draw
                payload, state = as_sent(compressor, key, x, state)
                return state, compressor.decompress(payload, x)

            return jax.lax.scan(send, compressor.init(x), keys)[1]

        draw = jax.jit(draw)
        for name, x in _test_vectors(d).items():
            error = np.asarray(draw(x), np.float64) - x.astype(np.float64)
            energy = float(np.sum(x.astype(np.float64) ** 2))
            ratio = (error**2).sum(axis=1) / energy
            std_error = ratio.std() / np.sqrt(len(keys))
            bound = None
            if facts.omega is not None:
                bound = facts.omega(d)
            elif facts.delta is not None:
                bound = 1 - facts.delta(d)
            if bound is not None:
                assert ratio.mean() <= bound * (1 + 1e-5) + 5 * std_error + 1e-6, (
                    f"{name}, d = {d}: |C(x) - x|^2 is {ratio.mean():.4g} |x|^2, "
                    f"stated {bound:.4g}"
                )
            if facts.unbiased:
                # Test for bias on the projection of the error onto x. This is one
                # number per draw, so its mean can be compared with its standard error.
                along = error @ x / energy
                z = abs(along.mean()) / (along.std() / np.sqrt(len(keys)) + 1e-6)
                assert z < 6, f"{name}, d = {d}: biased along x by {along.mean():.3g}"


def non_finite_values_are_seen(compressor: Compressor) -> None:
    """NaN and infinities are not hidden by compression, at any position."""
    for d in SIZES:
        places = sorted({0, d // 2, d - 1})
        code = jax.jit(
            jax.vmap(lambda x: _round_trip(compressor, x, jax.random.key(2)))
        )
        for bad in (np.nan, np.inf, -np.inf):
            x = np.tile(np.linspace(-1, 1, d, dtype=np.float32), (len(places), 1))
            x[np.arange(len(places)), places] = bad
            seen = np.any(~np.isfinite(np.asarray(code(x))), axis=1)
            hidden = np.array(places)[~seen].tolist()
            assert not hidden, f"{bad} at {hidden} of {d} elements is hidden"


def places_agree(compressor: Compressor) -> None:
    """The same key gives the same payload with and without ``vmap``."""
    key, x = jax.random.key(3), jnp.asarray(_test_vectors(4096)["normal"])
    plain = jax.jit(lambda x: _round_trip(compressor, x, key))(x)
    mapped = jax.jit(jax.vmap(lambda x: _round_trip(compressor, x, key)))(
        jnp.stack([x, x])
    )
    np.testing.assert_allclose(mapped[0], plain, rtol=1e-5, atol=1e-6)
    np.testing.assert_array_equal(mapped[0], mapped[1])


CHECKS: dict[Callable[[Compressor], None], str] = {
    shapes_and_bytes: "Decode with `.astype(like.dtype)`, and compute payload_bytes "
    "from shape and dtype alone.",
    zero_is_zero: "If a scale is zero, decode zeros.",
    errors_are_as_stated: "State a bound that holds for every vector, or None.",
    non_finite_values_are_seen: "Use jnp.isfinite or compressors.numerics to find "
    "values that are not finite; a floating-point maximum may drop NaN.",
    places_agree: "Draw random numbers from the given key, by shape alone.",
}


def check_compressor(compressor: Compressor) -> None:
    """Check that a compressor does what its facts state.

    Args:
        compressor: any compressor, with any state.

    Raises:
        AssertionError: with every failed check, the reason, and the fix.

    Example:
        >>> from bagua_jax import compressors
        >>> check_compressor(compressors.sign("l1"))
    """
    run_all(
        compressor.facts.name,
        (
            (check.__name__, lambda check=check: check(compressor), cure)
            for check, cure in CHECKS.items()
        ),
    )
