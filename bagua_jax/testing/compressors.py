"""Checks that every compressor must pass."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax.compressors import Compressor
from bagua_jax.compressors._sending import as_sent
from bagua_jax.compressors.base import form_of
from bagua_jax.primitives._own_blocks import in_pieces
from bagua_jax.testing.base import chex, run_all

__all__ = ["check_compressor"]

SIZES = (1, 7, 512, 4095, 4096, 5000)
DRAWS = 400
_SIZES_OF_ERRORS = (7, 512, 5000)


class Report(NamedTuple):
    """What :func:`check_compressor` has measured on 5,000 normal float32 numbers.

    Attributes:
        name: of the compressor.
        error: the mean of ``|C(x) - x|^2 / |x|^2``. Sending nothing has 1.
        bits_per_element: of the payload.
        form: what exchanges use: ``"blocks"``, ``"entries"``, ``"cast"`` or ``"none"``.
    """

    name: str
    error: float
    bits_per_element: float
    form: str

    def __repr__(self) -> str:
        return (
            f"{self.name}: relative squared error {self.error:.2g} with "
            f"{self.bits_per_element:.3g} bits per element; form: {self.form}"
        )


class _Draws(NamedTuple):
    """The errors of many messages of one vector x, relative to ``|x|^2``."""

    vector: str
    size: int
    squared: np.ndarray  # [DRAWS] |C(x) - x|^2
    along: np.ndarray  # [DRAWS] (C(x) - x) . x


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


def _draw_errors(compressor: Compressor) -> list[_Draws]:
    def decoded(x, keys):
        def send(state, key):  # the state is carried from draw to draw
            payload, state = as_sent(compressor, key, x, state)
            return state, compressor.decompress(payload, x)

        return jax.lax.scan(send, compressor.init(x), keys)[1]

    draw, found = jax.jit(decoded), []
    for d in _SIZES_OF_ERRORS:
        keys = jax.random.split(jax.random.key(d), DRAWS)
        for name, x in _test_vectors(d).items():
            error = np.asarray(draw(x, keys), np.float64) - x.astype(np.float64)
            energy = float(np.sum(x.astype(np.float64) ** 2))
            found.append(
                _Draws(name, d, (error**2).sum(1) / energy, error @ x / energy)
            )
    return found


def errors_are_as_stated(
    compressor: Compressor, draws: list[_Draws] | None = None
) -> None:
    """The relative mean squared error is within the bound in ``compressor.facts``.

    The bound is omega, or else 1 - delta. A compressor that is declared unbiased must
    also show no bias.
    """
    facts = compressor.facts
    assert not facts.unbiased or facts.delta is None, "unbiased ones state omega"
    for name, d, ratio, along in draws or _draw_errors(compressor):
        std_error = ratio.std() / np.sqrt(DRAWS)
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
            z = abs(along.mean()) / (along.std() / np.sqrt(DRAWS) + 1e-6)
            assert z < 6, f"{name}, d = {d}: biased along x by {along.mean():.3g}"


def is_nearer_than_zero(
    compressor: Compressor, draws: list[_Draws] | None = None
) -> None:
    """A decoded vector is nearer to the input than zero is, on average.

    Unbiased compressors are exempt, and so are those that state a delta of 0 or less.
    Of an unusual vector, such as a spike, a sparsifier may send nothing.
    """
    facts = compressor.facts
    for name, d, ratio, _ in draws or _draw_errors(compressor):
        if facts.unbiased or (facts.delta is not None and facts.delta(d) <= 0):
            continue
        limit = 1 - 1e-6 if name == "normal" else 1 + 1e-5
        assert ratio.mean() < limit, (
            f"{name}, d = {d}: |C(x) - x|^2 is {ratio.mean():.4g} |x|^2, and sending "
            "nothing has 1"
        )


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


def form_is_true(compressor: Compressor) -> None:
    """Entries have distinct places, and blocks do not depend on their neighbours."""
    form, key = form_of(compressor), jax.random.key(4)
    vectors = _test_vectors(5000)
    if (read := form.entries) is not None:

        @jax.jit
        def places_of(x):
            return read(compressor.compress(key, x, compressor.init(x))[0], x)[0]

        for name, x in vectors.items():  # a spike leaves room for padding
            places = np.asarray(places_of(x))
            assert places.min() >= 0, f"{name}: it reads the place {places.min()}"
            inside = places[places < len(x)]
            assert len(set(inside)) == len(inside), f"{name}: it reads a place twice"
    if form.blocks is not None:
        x = vectors["heavy tails"]
        lengths = 2999, 1300, 701
        together, alone = (
            jax.jit(functools.partial(_round_trip, in_pieces(codec, lengths)))(x, key)
            for codec in (compressor, compressor._replace(form=None))
        )
        share = np.mean(~np.isclose(together, alone, rtol=1e-4, atol=1e-6))
        assert share < 0.002, f"{share:.0%} of the elements depend on other arrays"


CHECKS: dict[Callable[..., None], str] = {
    shapes_and_bytes: "Decode with `.astype(like.dtype)`, and compute payload_bytes "
    "from shape and dtype alone.",
    zero_is_zero: "If a scale is zero, decode zeros.",
    errors_are_as_stated: "Check the decoder's signs and scales. State a bound that "
    "holds for every vector, or None, and unbiased=True only if that holds.",
    is_nearer_than_zero: "Check the decoder's signs, scales and order, and cast "
    "unsigned codes before you subtract from them. If such an error is meant, state "
    "unbiased=True, or a delta of 0 or less.",
    non_finite_values_are_seen: "Use jnp.isfinite or compressors.numerics to find "
    "values that are not finite; a floating-point maximum may drop NaN.",
    places_agree: "Draw random numbers from the given key, by shape alone.",
    form_is_true: "In Blocks, reduce only along axis 1. In Entries, give padding a "
    "place beyond the vector's end. Or state no form.",
}


def check_compressor(compressor: Compressor) -> Report:
    """Check that a compressor does what its facts state, and measure it.

    Args:
        compressor: any compressor, with any state.

    Returns:
        Its ``error`` and ``bits_per_element`` on 5,000 normal numbers, and the ``form``
        that exchanges use. Print it to see them in a line.

    Raises:
        AssertionError: with every failed check, the reason, and the fix.

    Example:
        >>> from bagua_jax import compressors
        >>> check_compressor(compressors.sign("l1"))
        sign(l1): relative squared error 0.37 with 1.01 bits per element; form: none
    """
    draws = functools.cache(lambda: _draw_errors(compressor))

    def run(check):
        if check in (errors_are_as_stated, is_nearer_than_zero):
            return check(compressor, draws())
        return check(compressor)

    name = compressor.facts.name
    checks = CHECKS.items()
    run_all(name, ((x.__name__, functools.partial(run, x), cure) for x, cure in checks))
    usual = next(x for x in reversed(draws()) if x.vector == "normal")
    like = jax.ShapeDtypeStruct((usual.size,), jnp.float32)
    bits = 8 * compressor.facts.payload_bytes(like) / usual.size
    return Report(name, float(usual.squared.mean()), bits, form_of(compressor).name)
