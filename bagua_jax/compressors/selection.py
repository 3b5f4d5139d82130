"""Choose k of d positions, by magnitude or at random, without a full sort."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal.replication import vary_like
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax._internal.workarounds.tracing import traced_once
from bagua_jax.compressors import _short_draws
from bagua_jax.compressors.numerics import hashed, magnitude_bits

__all__ = ["draw_places", "largest_places"]

# Rows up to this length use lax.top_k, because it compiles faster than
# _count_and_select.
_TOP_K_MAX_LENGTH = 2**17
_TOP_K_MAX_K = 512  # largest k for which lax.top_k is as fast as _count_and_select
_MIN_GROUPED_LENGTH = 512  # accelerators sort shorter rows whole
_DIGIT_BITS = 2  # bits that one pass of the radix select finds
_WORD_BITS = 32
# Words per leaf in the tree of bit counts that `_find_words` builds. Using more than
# one saves memory.
_WORDS_PER_LEAF = 4
_FEISTEL_ROUNDS = 8  # with 6 or fewer, short permutations are not uniform


# --- selection by magnitude ----------------------------------------------------------


@traced_once
def largest_places(x: jax.Array, k: int, maxima: jax.Array | None = None) -> jax.Array:
    """Return the positions of the k elements of largest magnitude in each row.

    Args:
        x: [..., d] floating.
        k: 1 .. d.
        maxima: the :func:`group_maxima` of x, at least k for each row, if the caller
            has a cheaper way to them.

    Returns:
        [..., k] int32. Ties go to the lower position; NaN and infinity
        are equal, and larger than all others. For k up to 512 and d up to 2^17 the
        largest is first. Otherwise positions increase, with those equal to the k-th
        largest last.

    Example:
        >>> largest_places(jnp.array([0.0, -3.0, jnp.nan, 2.0]), 2).tolist()
        [2, 1]
    """
    is_long = k > _TOP_K_MAX_K or x.shape[-1] > _TOP_K_MAX_LENGTH

    def on_cpu(x):
        if not is_long:
            return _top_k(_abs_as_int(x), k)[1]
        select = functools.partial(_count_and_select, k=k)
        return jnp.vectorize(select, signature="(d)->(k)")(x)

    def by_sorts(x):  # a few kernels; counting takes hundreds
        sizes, places = _top_k_of_groups(x, k, maxima)
        if not is_long:
            return places
        is_last = (sizes == sizes[..., -1:]).astype(jnp.uint32)
        order = jnp.sort(is_last << 31 | places.astype(jnp.uint32), stable=False)
        return (order & np.uint32(2**31 - 1)).astype(jnp.int32)

    return lax.platform_dependent(x, cpu=on_cpu, default=by_sorts)


def _top_k(sizes: jax.Array, k: int) -> tuple[jax.Array, jax.Array]:
    """Return the k largest results of :func:`_abs_as_int`, and their positions."""
    # Pass floats without NaN to top_k. With integers, XLA:CPU would sort the whole row,
    # which takes ten times as long.
    kind = np.dtype(f"float{8 * sizes.dtype.itemsize}")
    largest, places = lax.top_k(lax.bitcast_convert_type(sizes, kind), k)
    return lax.bitcast_convert_type(largest, sizes.dtype), places


def group_width(d: int, k: int) -> int:
    """Return a power of two near sqrt(d / k): as many groups as candidates."""
    return 2 ** ((d // k).bit_length() // 2)


def group_maxima(x: jax.Array, width: int) -> jax.Array:
    """Rank groups of neighbours by their largest magnitude: [..., d / width] ints."""
    return _abs_as_int(x.reshape(*x.shape[:-1], -1, width)).max(-1)


def _top_k_of_groups(
    x: jax.Array, k: int, maxima: jax.Array | None
) -> tuple[jax.Array, jax.Array]:
    """Do :func:`_top_k` of the magnitudes by two short sorts instead of a long one.

    The k largest elements are in the k groups of neighbours with the largest maxima.
    """
    *batch, d = x.shape
    width = group_width(d, k) if maxima is None else d // maxima.shape[-1]
    if width < 4 or d < _MIN_GROUPED_LENGTH:
        return _top_k(_abs_as_int(x), k)
    # Padding is never selected, because ties go to the lower position. The groups are
    # sorted to keep that rule among the candidates.
    x = jnp.pad(x, [(0, 0)] * len(batch) + [(0, -d % width)])
    maxima = group_maxima(x, width) if maxima is None else maxima
    chosen = jnp.sort(_top_k(maxima, k)[1], stable=False)
    groups = x.reshape(*batch, -1, width)
    take = functools.partial(jnp.take_along_axis, mode="promise_in_bounds")
    candidates = take(groups, chosen[..., None], -2).reshape(*batch, -1)
    sizes, among = _top_k(_abs_as_int(candidates), k)
    return sizes, take(chosen, among // width, -1) * width + among % width


def _abs_as_int(x: jax.Array) -> jax.Array:
    """View magnitudes as integers that sort in the same order; NaN becomes infinity."""
    if jnp.issubdtype(x.dtype, jnp.integer):
        return x  # already converted
    _, bits, infinity = magnitude_bits(x)
    return jnp.minimum(bits, infinity)


def _count_and_select(x: jax.Array, k: int) -> jax.Array:
    """Return the positions of the k largest magnitudes, without sorting.

    It finds the k-th largest magnitude by counting, and then selects the elements that
    reach it.
    """
    words = _bit_masks(x, _kth_largest(x, k))
    word, n = _find_words(words, k)
    place = _nth_set_bit(words[word], n)
    count = len(words) // 2
    return jnp.where(word < count, word, word - count) * _WORD_BITS + place


def _kth_largest(x: jax.Array, k: int) -> jax.Array:
    """Return the magnitude of the k-th largest element, as an integer.

    The k largest elements of a matrix are in the k rows with the largest maxima. So one
    pass over all elements finds the row maxima, and the search reads only those k rows.
    """
    width = min(group_width(len(x), k), 32)
    if len(x) > _TOP_K_MAX_LENGTH and width >= 8:
        end = len(x) - len(x) % width
        rows = _count_and_select(_abs_as_int(x[:end]).reshape(-1, width).max(1), k)
        # Without the barrier, XLA computes each index again for every element of its
        # row.
        candidates = x[:end].reshape(-1, width)[stored(rows, on="all")]
        x = jnp.concatenate([candidates.reshape(-1), x[end:]])
    return _radix_select(x, k)


def _radix_select(x: jax.Array, k: int) -> jax.Array:
    """Find the k-th largest magnitude digit by digit, the highest first.

    Each digit is chosen as large as possible, such that at least k magnitudes are
    greater than or equal to the number found so far.
    """
    zero = vary_like(jnp.zeros_like(_abs_as_int(x[0])), x)
    kind = zero.dtype.type
    length = 8 * zero.dtype.itemsize - 1  # without the sign

    def find_digit(turn, low):
        # The barrier makes x depend on `low`, so that XLA does not store all magnitudes
        # before the loop.
        size = _abs_as_int(lax.optimization_barrier((x, low))[0])
        shift = jnp.maximum(length - _DIGIT_BITS * (turn + 1), 0).astype(kind)
        bounds = [low + (kind(j) << shift) for j in range(1, 2**_DIGIT_BITS)]
        counts = lax.reduce(
            [(size >= bound).astype(jnp.int32) for bound in bounds],
            [np.int32(0)] * len(bounds),
            lambda a, b: [x + y for x, y in zip(a, b, strict=True)],
            (0,),
        )
        digit = sum((count >= k).astype(kind) for count in counts)
        return low + (digit << shift)

    return lax.fori_loop(0, -(-length // _DIGIT_BITS), find_digit, zero)


def _bit_masks(x: jax.Array, limit: jax.Array) -> jax.Array:
    """Return bit masks of the elements above the limit, then of those equal to it."""
    size = _abs_as_int(x)
    end = len(x) - len(x) % _WORD_BITS
    # The last word is computed separately, because padding x would copy it.
    last = jnp.pad(size[end:], (0, end + _WORD_BITS - len(x)), constant_values=-1)
    bit = np.uint32(1) << np.arange(_WORD_BITS, dtype=np.uint32)

    def pack_masks(size):
        size = size.reshape(-1, _WORD_BITS)
        masks = [jnp.where(m, bit, np.uint32(0)) for m in (size > limit, size == limit)]
        return lax.reduce(masks, [np.uint32(0)] * 2, _or_or_reducer, (1,))

    above, equal = zip(pack_masks(size[:end]), pack_masks(last), strict=True)
    return jnp.concatenate([*above, *equal])


def _or_or_reducer(a, b):
    return a[0] | b[0], a[1] | b[1]


def _find_words(words: jax.Array, k: int) -> tuple[jax.Array, jax.Array]:
    """Locate the first k set bits in an array of 32-bit words.

    For each bit, return the index of its word, and the number of set bits before it in
    that word.

    The search descends a binary tree of sums; node i has children 2i and 2i + 1.
    """
    depth = (-(-len(words) // _WORDS_PER_LEAF) - 1).bit_length()
    bit_counts = lax.population_count(words).astype(jnp.int32)
    bit_counts = jnp.pad(bit_counts, (0, _WORDS_PER_LEAF * 2**depth - len(words)))
    levels = [bit_counts.reshape(-1, _WORDS_PER_LEAF).sum(1, bit_counts.dtype)]
    while len(levels[-1]) > 2:
        levels.append(levels[-1].reshape(-1, 2).sum(1, bit_counts.dtype))
    # The first `levels[-1]` only fills the nodes 0 and 1, which are never read.
    tree = jnp.concatenate([levels[-1], *reversed(levels)])

    def descend(_, at):
        node, n = at
        left = tree[2 * node]
        is_right = n >= left
        return 2 * node + is_right.astype(node.dtype), jnp.where(is_right, n - left, n)

    n = vary_like(jnp.arange(k, dtype=jnp.int32), tree)
    node, n = lax.fori_loop(0, depth, descend, (jnp.ones_like(n), n))
    word = _WORDS_PER_LEAF * (node - 2**depth)
    for _ in range(_WORDS_PER_LEAF - 1):
        ones = lax.population_count(words[word]).astype(jnp.int32)
        is_later = n >= ones
        word, n = word + is_later.astype(word.dtype), jnp.where(is_later, n - ones, n)
    return word, n


def _nth_set_bit(word: jax.Array, n: jax.Array) -> jax.Array:
    """Return the position of the n-th set bit of each word, by bisection."""
    place = jnp.zeros_like(n)
    for half in (16, 8, 4, 2, 1):
        below = lax.population_count(word & np.uint32(2**half - 1)).astype(n.dtype)
        is_above = n >= below
        n = jnp.where(is_above, n - below, n)
        word = jnp.where(is_above, word >> half, word)
        place = jnp.where(is_above, place + half, place)
    return place


# --- random selection ----------------------------------------------------------------


@traced_once
def draw_places(key: jax.Array, d: int, k: int) -> jax.Array:
    r"""Draw k of d positions in O(k): the first k elements of a random permutation.

    Up to d = 256 the permutation is drawn exactly. For larger d it is pseudorandom: a
    Feistel network permutes the integers below the smallest power of two that is at
    least d. Results of d or more are permuted again until they are below d. With a and
    b the high and low bits of a position, and h_r a hash that depends on ``key``, round
    r of the network computes

    .. math:: (a, b) \mapsto (a \oplus h_r(b),\, b) \text{ and }
              (a,\, b \oplus h_r(a)) \text{ alternately}

    Args:
        key: equal keys draw equal positions on every backend.
        d: below 2^31.
        k: 0 .. d.

    Returns:
        [k] int32 without repetition; 0 .. d - 1 in order if k = d.

    References:
        Luby and Rackoff, `How to Construct Pseudorandom Permutations from Pseudorandom
        Functions`, 1988; Black and Rogaway, `Ciphers with Arbitrary Finite Domains`,
        2002, for the repetition until results are below d.

    Example:
        >>> places = draw_places(jax.random.key(0), 10**9, 1000)
        >>> len(set(places.tolist())), bool(places.max() < 10**9)
        (1000, True)
    """
    if k == d:
        return jnp.arange(d, dtype=jnp.int32)
    if d <= _short_draws.MAX_LENGTH:
        return _short_draws.largest(jax.random.bits(key, (d,), jnp.uint32), k)
    bits = (d - 1).bit_length()
    width = bits // 2, bits - bits // 2
    seeds = jax.random.bits(key, (_FEISTEL_ROUNDS, 2), jnp.uint32)

    def permute(x):
        high, low = x >> width[1], x & np.uint32(2 ** width[1] - 1)
        for turn in range(0, _FEISTEL_ROUNDS, 2):
            high = high ^ (hashed(seeds[turn], low) >> (32 - width[0]))
            low = low ^ (hashed(seeds[turn + 1], high) >> (32 - width[1]))
        return high << width[1] | low

    places = lax.while_loop(
        lambda x: jnp.any(x >= d),
        lambda x: jnp.where(x >= d, permute(x), x),
        permute(jnp.arange(k, dtype=jnp.uint32)),
    )
    return places.astype(jnp.int32)
