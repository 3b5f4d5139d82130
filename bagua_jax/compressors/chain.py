"""A sparsifier followed by a quantizer."""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from bagua_jax._internal.precision import wide_dtype
from bagua_jax.compressors._sparse import Entries
from bagua_jax.compressors.base import Compressor, CompressorFacts, Payload, form_of
from bagua_jax.compressors.blockwise import blockwise
from bagua_jax.compressors.topk import topk

__all__ = ["ChainPayload", "chain"]


class ChainPayload(NamedTuple):
    """The payload that :func:`chain` sends."""

    values: Payload  # the quantizer's payload
    rest: Payload  # the sparsifier's payload, without its values


def chain(
    sparsifier: Compressor = topk(),  # noqa: B008  (immutable)
    quantizer: Compressor = blockwise(),  # noqa: B008  (immutable)
) -> Compressor:
    r"""Sparsify, then quantize the remaining values.

    .. math:: C(x) = S^\top Q(S x)

    where S x are the values that the sparsifier sends, and Q is the quantizer.

    Args:
        sparsifier: a compressor whose payload has ``values``: ``topk``, ``block_topk``,
            ``threshold``, ``randk`` or ``dct_topk``.
        quantizer: any compressor; it sees the values as one vector.

    Returns:
        A compressor that is unbiased if both stages are, and linear if both are. It
        needs a key if either stage does, and splits the key between them. Payload: the
        quantizer's payload for the kept values, plus the sparsifier's payload without
        its 4 bytes per value.

    Raises:
        ValueError: if the sparsifier's payload has no values.

    Notes:
        Let k values be sent. If both are unbiased, omega = (1 + omega_S)(1 +
        omega_Q(k)) - 1. If the sparsifier is a projection with contraction delta_S and
        the quantizer's relative error is at most e = omega_Q(k) or 1 - delta_Q(k), then
        delta = delta_S (1 - e) if e < 1. Otherwise delta = 1 - e, which is not a
        contraction: give the quantizer more levels or smaller buckets. An unbiased
        sparsifier before a biased quantizer gives a compressor that has neither omega
        nor delta. The bounds are not tight.

    References:
        Basu et al., `Qsparse-local-SGD`, 2019 (arXiv 1906.02367), scales the result
        instead. Derived here: the omitted elements are orthogonal to those sent, hence
        E\|C(x) - x\|^2 <= \|x - Sx\|^2 + e \|Sx\|^2 = \|x\|^2 - (1 - e) \|Sx\|^2.

    Example:
        >>> import jax.numpy as jnp
        >>> c = chain(topk(0.5), blockwise(8))
        >>> x = jnp.array([3.0, -1.0, 0.5, -4.0])
        >>> payload, _ = c.compress(None, x, c.init(x))
        >>> c.decompress(payload, x).tolist()
        [3.0, 0.0, 0.0, -4.0]
        >>> chain(quantizer=topk(0.5)).facts.name
        'chain(topk(0.01), topk(0.5))'
    """
    for role, given in (("sparsifier", sparsifier), ("quantizer", quantizer)):
        if not isinstance(given, Compressor):
            raise ValueError(
                f"chain: {role} must be a Compressor, got {given!r}. Call its factory, "
                "as in chain(topk(0.01), blockwise(4))."
            )
    first, second = sparsifier.facts, quantizer.facts

    def sparse_shapes(like):
        """Return the shapes of the sparsifier's payload."""
        x = jax.ShapeDtypeStruct((math.prod(like.shape),), wide_dtype(like))
        compress = lambda v: sparsifier.compress(  # noqa: E731
            jax.random.key(0), v, sparsifier.init(v)
        )
        return jax.eval_shape(compress, x)[0]

    probe = sparse_shapes(jax.ShapeDtypeStruct((8,), jnp.float32))
    if not isinstance(getattr(probe, "values", None), jax.ShapeDtypeStruct):
        raise ValueError(
            f"chain: the payload of {first.name} has no values to quantize. As a "
            "sparsifier use topk, block_topk, threshold, randk or dct_topk."
        )

    def init(x):
        state = sparsifier.init(x), quantizer.init(sparse_shapes(x).values)
        return state if jax.tree.leaves(state) else ()

    def compress(key, x, state):
        keys = (None, None) if key is None else jax.random.split(key)
        first_state, second_state = state or ((), ())
        chosen, first_state = sparsifier.compress(keys[0], x, first_state)
        values, second_state = quantizer.compress(keys[1], chosen.values, second_state)
        payload = ChainPayload(values, chosen._replace(values=()))
        return payload, (first_state, second_state) if state else ()

    def dequantize(payload, like):
        values = quantizer.decompress(payload.values, sparse_shapes(like).values)
        return payload.rest._replace(values=values)

    def decompress(payload, like):
        return sparsifier.decompress(dequantize(payload, like), like)

    def add(total, payload):
        assert sparsifier.add is not None
        return sparsifier.add(total, dequantize(payload, total))

    def num_values(d: int) -> int:
        return sparse_shapes(jax.ShapeDtypeStruct((d,), jnp.float32)).values.shape[0]

    def value_bytes(values) -> int:
        return values.dtype.itemsize * values.size

    def chained_omega(omega1, omega2):
        return lambda d: (1 + omega1(d)) * (1 + omega2(num_values(d))) - 1

    def chained_delta(delta1, delta2):
        def delta(d):
            delta_q = delta2(num_values(d))
            return delta1(d) * delta_q if delta_q > 0 else delta_q

        return delta

    omega2, delta2 = second.omega, second.delta
    if omega2 is not None:  # omega also bounds the relative error
        delta2 = lambda k: 1 - omega2(k)  # noqa: E731
    lacks_delta = first.delta is None or delta2 is None
    unbiased = first.unbiased and second.unbiased
    has_omega = unbiased and first.omega is not None and omega2 is not None
    facts = CompressorFacts(
        name=f"chain({first.name}, {second.name})",
        unbiased=unbiased,
        omega=chained_omega(first.omega, omega2) if has_omega else None,
        delta=None if lacks_delta else chained_delta(first.delta, delta2),
        payload_bytes=lambda like: (
            first.payload_bytes(like)
            - value_bytes(sparse_shapes(like).values)
            + second.payload_bytes(sparse_shapes(like).values)
        ),
        linear=first.linear and second.linear,
        own_draws=first.own_draws or second.own_draws,
        source="derived; an upper bound",
        assumes="; ".join(filter(None, (first.assumes, second.assumes))),
        range=second.range,
        quantizer=quantizer,
    )
    if (read := form_of(sparsifier).entries) is not None:
        form = Entries(lambda payload, like: read(dequantize(payload, like), like))
        return form.compressor(compress, facts)._replace(init=init)
    has_add = sparsifier.add is not None and sparsifier.form is None
    return Compressor(init, compress, decompress, facts, add if has_add else None)
