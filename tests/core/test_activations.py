"""Compressed moves equal those of jax.lax, with each vector rounded by itself."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P
from pages import Page

import bagua_jax
from bagua_jax import activations, compressors, wire

EXACT = compressors.identity()
HALF = compressors.cast("float16")
EIGHT = compressors.blockwise(8, 128)
PATH = [(0, 1), (1, 2), (2, 3)]


def draw(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def half(x):
    return np.asarray(x).astype(np.float16).astype(np.float32)


def mapped(place, fn, n=4):
    """Return fn on n devices, for arrays with a leading axis of n."""
    if place == "vmap":
        return jax.jit(jax.vmap(fn, axis_name="i"))
    if place == "pmap":
        return jax.pmap(fn, "i", devices=jax.devices()[:n])

    def own(*args):
        found = fn(*jax.tree.map(lambda x: x[0], args))
        return jax.tree.map(lambda x: x[None], found)

    mesh = Mesh(np.array(jax.devices()[:n]), ("i",))
    specs = {"in_specs": P("i"), "out_specs": P("i"), "check_vma": place != "untyped"}
    return jax.jit(jax.shard_map(own, mesh=mesh, **specs))


def both_ways(fn, x, seed=1):
    """Return a result, a cotangent of it, and the gradient for that."""
    y, back = jax.vjp(fn, x)
    g = draw(*y.shape, seed=seed)
    return np.asarray(y), g, np.asarray(back(g)[0])


@pytest.mark.release_except("3-pairs2-shard_map")
@pytest.mark.parametrize("place", ["shard_map", "untyped", "pmap", "vmap"])
@pytest.mark.parametrize(
    ("n", "pairs"),
    [(1, [(0, 0)]), (2, [(0, 1), (1, 0)]), (3, [(2, 0)]), (4, PATH), (2, [])],
)
def test_ppermute_rounds_there_and_back_and_gives_zeros_to_the_others(place, n, pairs):
    x = draw(n, 3, 1500)
    send = lambda x: activations.ppermute(x, "i", pairs, compressor=HALF)  # noqa: E731
    y, g, gradient = both_ways(mapped(place, send, n), x)
    there, back = np.zeros_like(x), np.zeros_like(x)
    for source, target in pairs:
        there[target], back[source] = half(x[source]), half(g[target])
    np.testing.assert_array_equal(y, there)
    np.testing.assert_array_equal(gradient, back)


@pytest.mark.release_except("vmap-0-2-options5")
@pytest.mark.parametrize(
    ("place", "split", "concat", "options"),
    [
        *((place, 0, 0, {"tiled": True}) for place in ("shard_map", "pmap", "vmap")),
        ("shard_map", 1, 0, {"tiled": True}),
        ("shard_map", 2, 1, {"tiled": True}),
        ("vmap", 0, 2, {"tiled": True}),
        ("shard_map", 0, 0, {}),
        ("shard_map", 0, 2, {}),
        ("shard_map", 1, 0, {"tiled": True, "axis_index_groups": [[0, 2], [1, 3]]}),
    ],
)
def test_all_to_all_places_parts_as_lax_does(place, split, concat, options):
    x = draw(4, 4, 8, 160)

    def run(**codecs):
        def move(x):
            return activations.all_to_all(x, "i", split, concat, **options, **codecs)

        return both_ways(mapped(place, move), x)

    exact = mapped(place, lambda x: lax.all_to_all(x, "i", split, concat, **options))
    source = np.asarray(exact(np.arange(x.size).reshape(x.shape)))
    y, gradient = x.ravel()[source], np.zeros_like(x)
    gradient.ravel()[source] = draw(*y.shape, seed=1)
    for forward, backward in (EXACT, None), (HALF, EXACT), (EXACT, HALF):
        found = run(compressor=forward, backward=backward)
        np.testing.assert_array_equal(found[0], half(y) if forward is HALF else y)
        np.testing.assert_array_equal(
            found[2], half(gradient) if backward is HALF else gradient
        )


def pipeline(shift):
    """Return the gradient of four stages under scan and remat."""

    def loss(w, x):
        stage = lax.axis_index("i")

        @jax.checkpoint
        def tick(h, t):
            h = jnp.where(stage == 0, x[jnp.minimum(t, len(x) - 1)], h)
            h += jnp.tanh(h @ w)
            done = jnp.where((stage == 3) & (t >= 3), jnp.mean(h**2), 0)
            return shift(h, "i", PATH), done

        return lax.scan(tick, 0 * x[0], jnp.arange(len(x) + 3))[1].sum()

    each = mapped("shard_map", loss)
    return jax.jit(jax.grad(lambda w, x: each(w, x).sum()))


@pytest.mark.release
def test_a_pipeline_sends_a_quarter_of_the_bytes_for_almost_the_same_gradient():
    args = draw(4, 256, 256) / 16, draw(4, 4, 32, 256)
    plain, new = pipeline(lax.ppermute), pipeline(activations.ppermute)
    right = plain(*args)
    same = pipeline(functools.partial(activations.ppermute, compressor=EXACT))
    np.testing.assert_array_equal(same(*args), right)
    assert 1e-4 < np.linalg.norm(new(*args) - right) / np.linalg.norm(right) < 0.02
    before, after = (wire.count(f.lower(*args).compile()) for f in (plain, new))
    assert after.bytes_per_worker == before.bytes_per_worker * (128 + 8) / 512
    assert after.messages_per_worker == before.messages_per_worker
    for_gpus = wire.intended(new.trace(*args).lower(lowering_platforms=("cuda",)))
    assert for_gpus.bytes_per_worker == after.bytes_per_worker
    report = bagua_jax.audit(plain.lower(*args), new.lower(*args))
    assert report.new_bytes == report.plain_bytes * (128 + 8) / 512


def test_a_tree_keeps_its_dtypes_and_all_but_its_long_float_vectors():
    tree = {
        "h": draw(4, 4, 256).astype(jnp.bfloat16),
        "ids": np.arange(2**30, 2**30 + 4096, dtype=np.int32).reshape(4, 4, 256),
        "mask": draw(4, 4, 256) > 0,
        "phase": (1j * draw(4, 4, 256)).astype(np.complex64),
        "gate": draw(4, 4, 1),
        "empty": draw(4, 4, 0),
    }
    for name, args in ("ppermute", [PATH]), ("all_to_all", [0, 0]):
        moves = (getattr(module, name) for module in (lax, activations))
        right, found = (
            mapped("shard_map", lambda x, f=f, args=args: f(x, "i", *args))(tree)
            for f in moves
        )
        assert found["h"].dtype == jnp.bfloat16
        h, exact = (np.float32(x.pop("h")) for x in (found, right))
        assert 0 < np.abs(h - exact).max() < 0.04
        jax.tree.map(
            functools.partial(np.testing.assert_equal),
            *map(jax.device_get, (found, right)),
        )


STATEFUL = ("powersgd", "round_robin")


@pytest.mark.release_except("nvfp4")
@pytest.mark.parametrize("name", [x for x in compressors.REGISTRY if x not in STATEFUL])
def test_no_sample_affects_another_and_no_nan_is_hidden(name):
    compressor = compressors.REGISTRY[name](*["float16"] * (name == "cast"))

    def send(x):
        options = {"compressor": compressor, "key": jax.random.key(0)}
        return activations.ppermute(x, "i", [(0, 1)], **options)

    run, x = mapped("shard_map", send, 2), draw(2, 30, 200)
    other = x.copy()
    other[0, 1] *= 1e4
    other[0, 3, 7] = np.nan
    before, after = np.asarray(run(x)), np.asarray(run(other))
    assert before[1].any() and not before[0].any() and not after[0].any()
    assert not np.isfinite(after[1, 3]).all()
    np.testing.assert_array_equal(
        *(np.delete(y[1], [1, 3], 0) for y in (before, after))
    )


@pytest.mark.release
def test_devices_rows_and_directions_draw_independently_and_remat_draws_again():
    coarse = compressors.blockwise(2, 128, "stochastic")
    ring, x = [(0, 1), (1, 0)], np.broadcast_to(draw(128), (2, 400, 128))

    def send(x):
        key = jax.random.key(0)
        return activations.ppermute(x, "i", ring, compressor=coarse, key=key)

    y, back = jax.vjp(mapped("shard_map", send, 2), x)
    y, gradient = np.asarray(y), np.asarray(back(x)[0])
    assert (y[0] != y[1]).any() and (y[0, 0] != y[0, 1]).any() and (y != gradient).any()
    for found in y, gradient:
        np.testing.assert_allclose(found.mean((0, 1)), x[0, 0], atol=0.15)
    np.testing.assert_allclose(mapped("vmap", send)(x), y, atol=1e-6)
    loss = lambda x: jnp.sum(send(x) ** 3)  # noqa: E731
    kept, again = (mapped("vmap", jax.grad(f))(x) for f in (loss, jax.checkpoint(loss)))
    np.testing.assert_allclose(kept, again, atol=1e-4)


@pytest.mark.release_except("axes1")
@pytest.mark.parametrize("axes", ["b", ("a", "b")])
def test_meshes_of_two_axes_and_replicated_arguments(axes):
    mesh = jax.make_mesh((2, 2), ("a", "b"), (AxisType.Auto,) * 2)

    def run(move, **codec):
        send = lambda x: move(x, axes, [(0, 1)], **codec)[None]  # noqa: E731
        fn = jax.shard_map(send, mesh=mesh, in_specs=P(), out_specs=P(("a", "b")))
        return both_ways(jax.jit(fn), draw(2, 128))

    # Unlike 8 bits, this compressor does not decode a payload of zeros to zeros.
    shifted = HALF._replace(
        compress=lambda key, x, state: HALF.compress(key, x - 1, state),
        decompress=lambda payload, like: HALF.decompress(payload, like) + 1,
    )
    right, found = run(lax.ppermute), run(activations.ppermute, compressor=shifted)
    np.testing.assert_allclose(found[0], right[0], atol=3e-3)
    np.testing.assert_allclose(found[2], right[2], atol=5e-3)


def partly_mapped(kind, spec, fn, x):
    """Return fn's result and gradient, and their program, with only "i" mapped."""
    own = lambda x: fn(x[0])[None]  # noqa: E731
    specs = {"in_specs": P("i"), "out_specs": P("i"), "axis_names": {"i"}}

    def both(x):
        y, back = jax.vjp(jax.shard_map(own, **specs), x)
        return y, back(y * 0.3)[0]

    with jax.set_mesh(jax.make_mesh((4, 2), ("i", "model"), (kind,) * 2)):
        x = jax.device_put(x, P("i", *spec))
        program = jax.jit(both).lower(x).compile()
        return program(x), program


@pytest.mark.release_except("parts of two rows-0-AxisType.Auto")
@pytest.mark.parametrize("kind", [AxisType.Explicit, AxisType.Auto])
@pytest.mark.parametrize("divided", [0, 1, 2])
@pytest.mark.parametrize(
    "move",
    [
        lambda of, h, **codec: of.ppermute(h, "i", PATH, **codec),
        lambda of, h, **codec: of.all_to_all(h, "i", 0, 0, tiled=True, **codec),
        lambda of, h, **codec: of.all_to_all(h, "i", 1, 0, tiled=True, **codec),
    ],
    ids=["ppermute", "parts of one row", "parts of two rows"],
)
def test_an_axis_that_is_not_mapped_may_divide_the_array(kind, divided, move):
    spec, x = [None] * divided + ["model"], draw(4, 4, 8, 256)
    right, _ = partly_mapped(kind, spec, lambda h: move(lax, h), x)
    found, _ = partly_mapped(kind, spec, lambda h: move(activations, h), x)
    for ours, theirs in zip(found, right, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=0.02)
        assert not np.array_equal(ours, theirs)


@pytest.mark.release_except("AxisType.Explicit-2")
@pytest.mark.parametrize(
    ("kind", "divided"),
    [(AxisType.Explicit, 1), (AxisType.Explicit, 2), (AxisType.Auto, 1)],
)
def test_a_device_sends_only_its_shard(kind, divided):
    send = functools.partial(activations.ppermute, axis_name="i", perm=PATH)
    spec = [None] * divided + ["model"]
    _, program = partly_mapped(kind, spec, send, draw(4, 4, 8, 256))
    shapes = re.findall(r"u8\[(\S+)\]\S* collective-permute\(", program.as_text())
    sent = [np.prod([*map(int, shape.split(","))]) for shape in shapes]
    assert sent == [4 * 8 * 128 * 8.5 / 8] * 2


@pytest.mark.release
def test_shards_of_an_explicit_axis_draw_independently_and_its_copies_alike():
    def send(h):
        codec = {"compressor": compressors.randk(0.25), "key": jax.random.key(0)}
        return activations.ppermute(h, "i", PATH, **codec)

    x = np.ones((4, 2, 256), np.float32)
    (y, _), _ = partly_mapped(AxisType.Explicit, ["model"], send, x)
    assert not np.array_equal(*np.asarray(y)[1])
    (y, _), _ = partly_mapped(AxisType.Explicit, [], send, x)
    for shard in y.addressable_shards:
        np.testing.assert_array_equal(shard.data, np.asarray(y)[shard.index])


def test_a_second_derivative_passes_through_the_rounding():
    def curvature(move):
        loss = lambda x: jnp.sum(move(x, "i", [(0, 1), (1, 0)]) ** 2)  # noqa: E731
        return mapped("vmap", jax.grad(lambda x: jax.grad(loss)(x).sum()))(draw(2, 128))

    np.testing.assert_allclose(curvature(activations.ppermute), curvature(lax.ppermute))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *(({"compressor": compressors.REGISTRY[x]()}, "no state") for x in STATEFUL),
        ({"backward": compressors.qsgd()}, "without key="),
        ({"compressor": compressors.blockwise}, "must be a compressor"),
        ({"perm": [(0, 1), (2, 1)]}, "at most once"),
        ({"perm": [(i, i + 1) for i in range(4)]}, "indices below 4"),
    ],
)
def test_misuse_is_refused(options, message):
    send = lambda x: activations.ppermute(x, "i", **{"perm": PATH} | options)  # noqa: E731
    with pytest.raises(ValueError, match=f"activations.ppermute: .*{message}"):
        mapped("vmap", send)(draw(4, 256))


def test_wrong_axes_are_named_and_a_lost_saving_warns():
    with pytest.raises(NameError, match="ppermute: no mapped axis is named 'j'"):
        mapped("vmap", lambda x: activations.ppermute(x, "j", PATH))(draw(4, 8))
    with pytest.raises(ValueError, match="a multiple of 4 elements"):
        send = lambda x: activations.all_to_all(x, "i", 0, 0, tiled=True)  # noqa: E731
        mapped("vmap", send)(draw(4, 6, 8))
    with pytest.warns(UserWarning, match="does not shorten vectors of 2 elements"):
        mapped("vmap", lambda x: activations.ppermute(x, "i", PATH))(draw(4, 4096, 2))


@pytest.mark.release
def test_the_recipes_print_what_their_page_shows(capsys):
    page = Page("docs/activations.md")
    code, shown = ([block.text for block in page.of(x)] for x in ("python", "text"))
    exec("\n".join(code), {})
    number = r"\d+(?:\.\d+)?"
    found, shown = capsys.readouterr().out, "".join(shown)
    assert re.sub(number, "N", found) == re.sub(number, "N", shown)
    values = ([float(x) for x in re.findall(number, text)] for text in (found, shown))
    np.testing.assert_allclose(*values, rtol=0.1, atol=1e-3)
