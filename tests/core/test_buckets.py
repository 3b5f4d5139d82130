"""Packing and unpacking are exact inverses, and buckets follow BAGUA's size rule."""

import jax
import jax.numpy as jnp
import ml_dtypes
import numpy as np
import optax
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from oracles import buckets as oracle

from bagua_jax import buckets

pytestmark = [pytest.mark.quick, pytest.mark.fast]

PROPERTY = settings(derandomize=True, deadline=None, max_examples=60, database=None)
MI = 2**20

SHAPES = [(), (0,), (1,), (3,), (2, 3), (2, 0, 4)]
DTYPES = [np.float32, np.float16, ml_dtypes.bfloat16, np.int32, np.uint8]


@st.composite
def leaves(draw):
    """An array whose bits are random: NaNs with payloads, -0.0 and subnormals too."""
    kind = draw(st.sampled_from(["array"] * 5 + ["none", "masked"]))
    if kind == "none":
        return None
    if kind == "masked":
        return optax.MaskedNode()
    shape, dtype = (
        draw(st.sampled_from(SHAPES)),
        np.dtype(draw(st.sampled_from(DTYPES))),
    )
    size = int(np.prod(shape)) * dtype.itemsize
    raw = np.frombuffer(draw(st.binary(min_size=size, max_size=size)), np.uint8)
    return raw.view(dtype).reshape(shape)


trees = st.recursive(
    leaves(),
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.tuples(inner, inner),
        st.dictionaries(st.sampled_from("abcd"), inner, max_size=4),
    ),
    max_leaves=8,
)


def same_bits(got, expected):
    got, expected = np.asarray(got), np.asarray(expected)
    assert got.shape == expected.shape and got.dtype == expected.dtype
    assert got.tobytes() == expected.tobytes()


def assert_exact_inverses(tree, bucket_bytes, wrap=lambda f: f):
    plan = buckets.plan(tree, bucket_bytes)
    vectors = wrap(plan.pack)(tree)
    back = wrap(plan.unpack)(vectors)
    assert jax.tree.structure(back) == jax.tree.structure(tree)
    for got, expected in zip(jax.tree.leaves(back), jax.tree.leaves(tree), strict=True):
        same_bits(got, expected)
    again = plan.pack(back)
    for got, expected in zip(again, vectors, strict=True):
        same_bits(got, expected)
    return plan, vectors


@PROPERTY
@given(trees, st.sampled_from([1, 10, 10**6]))
def test_pack_and_unpack_are_exact_inverses(tree, bucket_bytes):
    plan, vectors = assert_exact_inverses(tree, bucket_bytes)
    values = jax.tree.leaves(tree)
    assert sorted(i for bucket in plan.buckets for i in bucket) == [*range(len(values))]
    # Every bucket concatenates its leaves, grouped and ordered as in the oracle.
    expected = oracle.split([(v.size, v.dtype) for v in values], bucket_bytes)
    kept = [[i for i in bucket if values[i].size] for bucket in plan.buckets]
    assert [bucket for bucket in kept if bucket] == expected
    for bucket, vector in zip(plan.buckets, vectors, strict=True):
        assert vector.ndim == 1
        same_bits(vector, np.concatenate([values[i].ravel() for i in bucket]))


def test_pack_and_unpack_are_inverses_under_jit():
    bits = np.arange(2**16, dtype=np.uint16)
    tree = {
        "a": bits.view(ml_dtypes.bfloat16),
        "b": [bits.view(np.float16).reshape(2, -1), None, np.float32([-0.0, np.nan])],
        "c": (np.float32(3), np.zeros((0, 2), np.float32), optax.MaskedNode()),
        "d": (np.uint32(0x7F800001) + np.arange(7, dtype=np.uint32)).view(np.float32),
    }
    assert_exact_inverses(tree, 10**5, wrap=jax.jit)


def test_shapes_and_arrays_give_the_same_plan():
    tree = {"w": jnp.ones((3, 4)), "b": jnp.ones(4, jnp.bfloat16), "s": jnp.float32(1)}
    shapes = jax.eval_shape(lambda: tree)
    assert buckets.plan(shapes, 32) == buckets.plan(tree, 32)
    hash(buckets.plan(shapes, 32).buckets)


def test_plan_works_under_tracing():
    tree = {"w": jnp.arange(12.0).reshape(3, 4), "b": jnp.ones(2)}

    @jax.jit
    def double(tree):
        plan = buckets.plan(tree, 16)
        return plan.unpack([2 * v for v in plan.pack(tree)])

    np.testing.assert_array_equal(double(tree)["w"], 2 * tree["w"])


# --- the rule that assigns leaves to buckets -----------------------------------------


def division(named_sizes, bucket_bytes=20_000_000):
    """Return the names of the leaves in each bucket, without allocating arrays.

    `named_sizes` is in backward order, with sizes in units of 2^20 elements.
    """
    tree = [
        jax.ShapeDtypeStruct((size * MI,), dtype)
        for _, size, dtype in reversed(named_sizes)
    ]
    plan = buckets.plan(tree, bucket_bytes)
    names = [name for name, *_ in reversed(named_sizes)]
    return [[names[i] for i in bucket] for bucket in plan.buckets]


F, H = jnp.float32, jnp.float16


@pytest.mark.parametrize(
    "leaves_, expected",
    [
        (
            [("A", 1, F), ("B", 2, F), ("C", 3, F), ("D", 4, F), ("E", 5, F)],
            ["ABC", "D", "E"],
        ),
        (
            [("C", 5, H), ("A", 1, F), ("B", 3, F), ("D", 7, H), ("E", 11, F)],
            ["CD", "AB", "E"],
        ),
        (
            [("D", 4, F), ("E", 5, F), ("A", 1, F), ("B", 2, F), ("C", 3, F)],
            ["D", "E", "ABC"],
        ),
    ],
)
def test_buckets_match_the_examples_of_the_original_bagua(leaves_, expected):
    assert division(leaves_) == [list(bucket) for bucket in expected]


def test_the_default_bucket_size_is_ten_mebibytes():
    assert buckets.DEFAULT_BUCKET_BYTES == 10 * MI
    # Each leaf has 4 MiB. A third leaf still joins a bucket because 8 + 4 / 2 <= 10.
    tree = [jax.ShapeDtypeStruct((MI,), F)] * 6
    plan = buckets.plan(tree)
    assert [len(bucket) for bucket in plan.buckets] == [3, 3]


@settings(PROPERTY, max_examples=300)
@given(
    st.lists(
        st.tuples(st.integers(0, 60), st.sampled_from([np.float32, np.float16])),
        max_size=14,
    ),
    st.integers(1, 200),
)
def test_buckets_match_the_oracle_and_respect_their_size_bounds(sizes, bucket_bytes):
    tree = [jax.ShapeDtypeStruct((size,), dtype) for size, dtype in sizes]
    plan = buckets.plan(tree, bucket_bytes)
    kept = [[i for i in bucket if sizes[i][0]] for bucket in plan.buckets]
    kept = [bucket for bucket in kept if bucket]
    assert kept == oracle.split(sizes, bucket_bytes)
    for bucket in kept:
        assert len({sizes[i][1] for i in bucket}) == 1  # one dtype
        assert bucket == sorted(bucket, reverse=True)  # backward order
        nbytes = [sizes[i][0] * np.dtype(sizes[i][1]).itemsize for i in bucket]
        # A bucket exceeds bucket_bytes by at most half a leaf, or has a single leaf.
        assert len(bucket) == 1 or sum(nbytes) <= bucket_bytes + nbytes[-1] / 2
    per_dtype = {}
    for bucket in kept:
        per_dtype.setdefault(sizes[bucket[0]][1], []).append(bucket)
    for same in per_dtype.values():
        for bucket, following in zip(same, same[1:], strict=False):
            filled = sum(sizes[i][0] for i in bucket)
            nbytes = (filled + sizes[following[0]][0] / 2) * np.dtype(
                sizes[bucket[0]][1]
            ).itemsize
            assert nbytes > bucket_bytes  # the next leaf did not fit


@pytest.mark.parametrize("tree", [{}, [], None, {"a": None}, optax.MaskedNode()])
def test_trees_without_leaves_have_no_buckets(tree):
    plan = buckets.plan(tree)
    assert plan.buckets == () and plan.pack(tree) == ()
    assert jax.tree.structure(plan.unpack(())) == jax.tree.structure(tree)


def test_empty_leaves_add_no_elements_to_a_bucket():
    """An empty leaf shares a bucket with other leaves of its dtype, if any exist."""
    empty, full = jnp.zeros((0, 3)), jnp.ones(8)
    tree = {"a": full, "z": empty}  # the empty leaf comes first in backward order
    plan = buckets.plan(tree, bucket_bytes=4)
    assert [v.shape for v in plan.pack(tree)] == [(8,)]
    alone = buckets.plan({"z": empty})
    assert [v.shape for v in alone.pack({"z": empty})] == [(0,)]


# --- map -----------------------------------------------------------------------------


def test_map_applies_a_function_to_each_bucket():
    tree = {"a": jnp.arange(3.0), "b": jnp.ones((2, 2)), "c": None}
    plan = buckets.plan(tree, 4)
    assert len(plan.buckets) == 2

    def fn(x, y, absent):
        assert x.ndim == 1 and absent is None
        return x + y, None, 2 * x

    added, nothing, doubled = plan.map(fn, tree, tree, None)
    assert nothing is None
    np.testing.assert_array_equal(added["a"], [0, 2, 4])
    np.testing.assert_array_equal(doubled["b"], 2 * np.ones((2, 2)))
    assert added["c"] is None


def test_map_accepts_vectors_that_are_stacked():
    tree = {"a": jnp.arange(3.0)}
    once, twice = buckets.plan(tree).map(lambda x: jnp.stack([x, 2 * x]), tree)
    assert (once["a"].tolist(), twice["a"].tolist()) == ([0, 1, 2], [0, 2, 4])


def test_map_names_a_function_that_returns_no_tuple():
    tree = {"a": jnp.arange(3.0)}
    with pytest.raises(ValueError, match=r"got one array. Write `return \(x,\)`"):
        buckets.plan(tree).map(lambda x: x, tree)


def test_map_keeps_float32_inputs_under_a_bfloat16_plan():
    """A plan for bfloat16 leaves also packs float32 state of the same shapes."""
    params = {"a": jnp.ones(3, jnp.bfloat16), "b": jnp.ones(2, jnp.bfloat16)}
    state = jax.tree.map(lambda x: x.astype(jnp.float32), params)
    (out,) = buckets.plan(params).map(lambda v: (v + 2.0**-20,), state)
    assert out["a"].dtype == jnp.float32
    np.testing.assert_array_equal(out["a"], np.float32(1 + 2.0**-20) * np.ones(3))


# --- refusals ------------------------------------------------------------------------


@pytest.mark.parametrize(
    "bucket_bytes", [0, -1, 0.5, True, float("nan"), float("-inf"), "big", None]
)
def test_invalid_bucket_bytes_are_refused(bucket_bytes):
    with pytest.raises(ValueError, match="bucket_bytes must be at least 1 byte, got "):
        buckets.plan({"a": jnp.ones(3)}, bucket_bytes)


@pytest.mark.parametrize(
    "other",
    [
        {"a": jnp.ones(3)},
        {"a": jnp.ones(3), "b": jnp.ones(5)},
        {"a": jnp.ones(3), "b": jnp.ones((4, 1))},
        {"a": jnp.ones(3), "c": jnp.ones(4)},
        [jnp.ones(3), jnp.ones(4)],
        {"a": jnp.ones(3), "b": None},
    ],
)
def test_pack_refuses_a_tree_that_does_not_match_the_plan(other):
    plan = buckets.plan({"a": jnp.ones(3), "b": jnp.ones(4)})
    with pytest.raises(
        ValueError, match="Layout.pack: the tree must have the structure"
    ):
        plan.pack(other)


@pytest.mark.parametrize(
    "vectors",
    [
        (),
        (jnp.ones(7), jnp.ones(7)),
        (jnp.ones(6),),
        (jnp.ones((7, 1)),),
        (jnp.ones(()),),
    ],
)
def test_unpack_refuses_vectors_that_do_not_match_the_plan(vectors):
    plan = buckets.plan({"a": jnp.ones(3), "b": jnp.ones(4)})
    with pytest.raises(ValueError, match=r"Layout.unpack: .*lengths \[7\]; got shapes"):
        plan.unpack(vectors)


def instructions(leaves: int) -> int:
    """Count the HLO instructions that pack, quantize and unpack this many leaves."""
    tree = {i: jnp.ones((4, 4 + i % 3)) for i in range(leaves)}
    plan = buckets.plan(tree)

    def run(tree):
        (x,) = plan.pack(tree)
        levels = jnp.round(x / jnp.sqrt(jnp.sum(x**2)) * 7).astype(jnp.uint8)
        return jax.tree.map(lambda a, b: (a + b, a * b), plan.unpack([levels]), tree)

    return jax.jit(run).lower(tree).compile().as_text().count(" = ")


def test_the_program_grows_by_at_most_24_hlo_instructions_per_leaf():
    """The program grows by at most 24 HLO instructions per leaf.

    It would grow faster if XLA repeated the concatenation for each use of the vector,
    or the decoding for each leaf.
    """
    assert (instructions(40) - instructions(20)) / 20 <= 24


def test_unpacking_large_leaves_needs_no_temporary_copy():
    """Unpacking large leaves needs no temporary copy of the decoded vector.

    Such a copy would cost two passes over memory per step.
    """
    tree = {"a": jnp.ones((512, 512)), "b": jnp.ones(300_000)}
    plan = buckets.plan(tree)

    def run(levels, tree):
        decoded = plan.unpack([levels.astype(jnp.float32) / 7])
        return jax.tree.map(jnp.add, tree, decoded)

    levels = jnp.ones(plan.sizes, jnp.uint8)
    memory = jax.jit(run).lower(levels, tree).compile().memory_analysis()
    assert memory.temp_size_in_bytes < 2**16
