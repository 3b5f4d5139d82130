"""The compressor interface: pure functions of a flat vector, and their properties."""

from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

from bagua_jax.compressors._form import Form, Plain

__all__ = ["Compressor", "CompressorFacts", "Payload"]

Payload = Any
"""A pytree of arrays in the dtypes in which they are sent."""
Shapes = tuple[tuple[int, ...], ...]


class CompressorFacts(NamedTuple):
    r"""Properties of a compressor that hold for all data.

    C(x) is the vector x after compression and decompression, and E is the expectation
    over the compressor's random numbers.

    Attributes:
        name: as in ``compressors.REGISTRY``, with its parameters.
        unbiased: whether ``E C(x) = x``.
        payload_bytes: ``like -> int``, bytes of the payload of a vector of this shape
            and dtype; equal to the summed bytes of the real payload's leaves.
        source: where the constants come from, and their assumptions.
        omega: for unbiased compressors, ``d -> omega`` with
            ``E|C(x) - x|^2 <= omega |x|^2`` for every x of d elements.
        delta: for biased compressors, ``d -> delta`` with
            ``E|C(x) - x|^2 <= (1 - delta) |x|^2``; ``None`` if no such bound is known.
            Zero or less: the bound holds, but the compressor is not a contraction.
        linear: whether payloads may be summed elementwise and the sum decompressed.
        padding: how to pad a vector to equal parts without changing how its real
            elements are encoded: ``"zero"``, or ``"edge"`` (copies of the last element)
            for compressors that depend on the range of the values. Elementwise
            compressors also use ``"edge"``, because XLA fuses this padding into the
            packing, but copies the vector to add zeros.
        attained: ``d -> x``, a vector of d elements whose relative error equals omega,
            or 1 - delta; ``None`` if no vector of that length attains the bound.
        max_error: a number m with ``max|C(x) - x| <= m max|x|`` for every x and every
            draw; below 1 it is a contraction in the maximum norm, whatever delta is.
        assumes: conditions for omega or delta, besides finite elements in the normal
            range of float32; empty if there are none.
        range: for number formats without a scale, the smallest and the largest
            magnitude that they represent: values below half the smallest become zero,
            and values beyond the largest are not finite. ``None`` if there is a scale.
        quantizer: the compressor for the values that a sparsifier keeps, as
            in ``chain``.
        own_draws: whether workers draw their own random numbers in ``mean_and_own``,
            although a common draw would let them sum their payloads.
        block: for a stateless compressor, the consecutive elements that share a scale,
            if each array should get its own blocks in exchanges without error
            feedback. ``None`` if it is defined on the whole vector of a bucket.
        for_leaves: ``(compressor, shapes) -> Compressor`` of a vector that joins leaves
            of these shapes, if that is another one, as for ``powersgd``.
    """

    name: str
    unbiased: bool
    payload_bytes: Callable[[Any], int]
    source: str
    omega: Callable[[int], float] | None = None
    delta: Callable[[int], float] | None = None
    linear: bool = False
    padding: Literal["zero", "edge"] = "zero"
    attained: Callable[[int], np.ndarray | None] | None = None
    assumes: str = ""
    max_error: float | None = None
    range: tuple[float, float] | None = None
    quantizer: "Compressor | None" = None
    own_draws: bool = False
    block: int | None = None
    for_leaves: "Callable[[Compressor, Shapes], Compressor] | None" = None

    @property
    def _is_summed(self) -> bool:
        """Whether ``mean_and_own`` gives all workers one key, and sums the payloads."""
        return self.linear and not self.own_draws


class Compressor(NamedTuple):
    """Three pure functions on a flat vector, and the facts about them.

    Attributes:
        init: ``x -> state`` for this vector; ``()`` for stateless compressors.
        compress: ``(key, x [d], state) -> (payload, state)``. ``key`` may be ``None``
            for deterministic compressors.
        decompress: ``(payload, like) -> x_hat``, of the shape and dtype of ``like``
            (an array or a ``jax.ShapeDtypeStruct``).
        facts: see :class:`CompressorFacts`.
        add: for sparse payloads, ``(total, payload) -> total + x_hat`` without a dense
            vector for each payload; ``None`` for others. ``total`` is [d] float32 or
            wider.
        form: :class:`Blocks` or :class:`Entries`, whose method ``compressor`` sets it;
            or ``None``. A form changes only the speed. If you replace a function
            that it stands for, it is ignored.
    """

    init: Callable[[Any], Any]
    compress: Callable[[jax.Array | None, jax.Array, Any], tuple[Payload, Any]]
    decompress: Callable[[Payload, Any], jax.Array]
    facts: CompressorFacts
    add: Callable[[jax.Array, Payload], jax.Array] | None = None
    form: Form | None = None


def form_of(compressor: Compressor) -> Form:
    """Return the form with which exchanges work on the compressor's payloads."""
    stated = compressor.form
    if stated is None:
        return Plain(compressor.decompress, compressor.add)
    if stated.describes(compressor.compress, compressor.decompress):
        return stated
    return Plain(compressor.decompress)  # `add` was the form's, too


def stateless(x: Any) -> tuple[()]:
    """Return the empty state of a stateless compressor."""
    del x
    return ()


def require_key(name: str, key: jax.Array | None) -> jax.Array:
    """Return the key, or raise if there is none."""
    if key is None:
        raise ValueError(
            f"{name}: it draws random numbers, and key is None. Pass a PRNG key to "
            "compress, or to the primitive that calls it. In an algorithm, "
            "plan.map(..., keys=client.shared_key) gives each bucket a key."
        )
    return key
