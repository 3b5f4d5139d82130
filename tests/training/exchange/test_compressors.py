"""A compressor as the exchange follows the shardings of the parameters."""

import functools
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from exchanging import (
    DENSE,
    LAYERS,
    as_on_gpus,
    compile_step,
    deep,
    distance,
    draw,
    mesh_of,
    mse,
    net,
    put,
    sent,
)
from jax import lax
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, compressors, wire
from bagua_jax.algorithms import bytegrad
from bagua_jax.compressors import blockwise, compatibility, identity
from bagua_jax.training._per_worker import meshes

CODEC = blockwise(8, 128)
EVEN = blockwise(8, 128, keep_zero=False)
FSDP = {"up": P(None, "data"), "down": P(None, None, "data")}
X = draw(4, 1024, 64)


def rounded(vector, block=128):
    """NumPy's version of EVEN, for a vector of whole blocks."""
    rows = np.asarray(vector, np.float64).reshape(-1, block)
    low, high = rows.min(1, keepdims=True), rows.max(1, keepdims=True)
    step = (high - low) / 255
    return (low + np.rint((rows - low) / step) * step).reshape(np.shape(vector))


@pytest.mark.release
@pytest.mark.parametrize("is_sharded", [False, True], ids=["replicated", "sharded"])
@pytest.mark.parametrize("n", [1, 2, 3, 8])
def test_each_part_is_rounded_once_and_replicated_sums_once_more(n, is_sharded):
    w, x = np.zeros((48, 128), np.float32), draw(n, n, 48, 128)
    loss_fn = lambda w, x: jnp.sum(w * x)  # noqa: E731 (worker i has the term x[i])
    expected = x[0] if n == 1 else rounded(x).sum(0)
    expected = expected if is_sharded or n == 1 else rounded(expected)
    spec, mesh = P("data") if is_sharded else P(), mesh_of(data=n)
    for workers, args in (
        (Workers.simulate(n, "data"), (w, x)),
        (Workers.on(mesh, "data"), (put(mesh, w, spec), put(mesh, x, P("data")))),
    ):
        options = {"exchange": EVEN, "shardings": spec}
        options["gather_weights"] = identity() if is_sharded else None
        found = as_on_gpus(bagua_jax.grad(loss_fn, workers, **options), *args)
        # A few elements lie between two levels, and float32 rounds them the other way.
        assert np.mean(np.abs(found - expected) > 1e-6) < 1e-3


def by_index(p, x):
    layer = lambda h, i: (h + net(jax.tree.map(lambda w: w[i], p), h), None)  # noqa: E731
    return jnp.mean(lax.scan(jax.checkpoint(layer), x, jnp.arange(6))[0] ** 2)


def unrolled(p, x):
    for i in range(6):
        x = x + jax.checkpoint(net)(jax.tree.map(lambda w, i=i: w[i], p), x)
    return jnp.mean(x**2)


def by_hand(p, x):
    gather = functools.partial(lax.all_gather, axis_name="data", tiled=True)

    def layer(h, w):
        return h + net(
            {"up": gather(w["up"]), "down": gather(w["down"], axis=1)}, h
        ), None

    run = lambda p, x: lax.scan(jax.checkpoint(layer), x, p)[0]  # noqa: E731
    specs = {"in_specs": (FSDP, P("data")), "out_specs": P("data")}
    return jnp.mean(jax.shard_map(run, **specs)(p, x) ** 2)


def in_auto_axes(p, x):
    def loss_fn(p, x):
        return deep()(p, lax.with_sharding_constraint(x, P("data")))

    return jax.sharding.auto_axes(loss_fn, out_sharding=P())(p, x)


def resharded(f):
    return jax.checkpoint(lambda h, w: f(h, jax.reshard(w, P())))


SHARDED = {
    "remat": (deep(), AxisType.Auto),
    "no remat": (deep(lambda f: f), AxisType.Auto),
    "by index": (by_index, AxisType.Auto),
    "unrolled": (unrolled, AxisType.Auto),
    "by hand": (by_hand, AxisType.Auto),
    "auto_axes": (in_auto_axes, AxisType.Explicit),
    "explicit": (deep(resharded), AxisType.Explicit),
}


@pytest.mark.release
@pytest.mark.parametrize("name", SHARDED)
def test_fsdp_sends_a_fifth_and_differentiates_at_the_rounded_weights(name):
    loss_fn, kind = SHARDED[name]
    mesh = mesh_of(kind, data=4)
    args = put(mesh, LAYERS, FSDP), put(mesh, X, P("data"))
    take = functools.partial(
        bagua_jax.value_and_grad,
        loss_fn,
        Workers.on(mesh, "data"),
        gather_weights=EVEN,
        shardings=FSDP if kind == AxisType.Auto else None,
    )
    with jax.set_mesh(mesh):
        plain = compile_step(jax.value_and_grad(loss_fn), *args)
        exact = compile_step(take(exchange=identity()), *args)
        small = compile_step(take(exchange=CODEC), *args)
    weights = {
        key: np.float32(np.concatenate([*map(rounded, np.split(LAYERS[key], 4, k))], k))
        for key, k in (("up", 1), ("down", 2))
    }
    expected = plain(put(mesh, weights, FSDP), args[1])
    assert distance(exact(*args), expected) < 3e-4
    assert distance(small(*args), expected) < 0.02
    assert sent(small) < (0.27 if name in ("unrolled", "by hand") else 0.21) * sent(
        plain
    )
    if name not in ("unrolled", "by hand"):
        memory = [c.memory_analysis().temp_size_in_bytes for c in (small, plain)]
        assert memory[0] < 1.1 * memory[1]
    if name in ("remat", "no remat", "explicit"):  # a layer is one message each time
        codes = [c for c in wire.count(small).collectives if c.dtype == "u8"]
        assert sorted((c.kind, c.weight) for c in codes) == [
            *[("all-gather", 6)] * 2,
            ("all-to-all", 6),
        ]


@pytest.mark.release
def test_sharded_gradients_of_micro_batches_stay_sharded():
    def grad_fn(p, xs):
        add = lambda total, x: jax.tree.map(  # noqa: E731
            jnp.add, total, jax.value_and_grad(deep())(p, x)
        )
        start = 0.0, jax.tree.map(jnp.zeros_like, p)
        return lax.scan(lambda total, x: (add(total, x), None), start, xs)[0]

    mesh = mesh_of(data=4)
    args = put(mesh, LAYERS, FSDP), put(mesh, X.reshape(2, -1, 64), P(None, "data"))
    options = {"exchange": CODEC, "gather_weights": CODEC, "shardings": FSDP}
    take = bagua_jax.exchanged(grad_fn, Workers.on(mesh, "data"), **options)
    plain, small = (compile_step(f, *args) for f in (grad_fn, take))
    assert distance(small(*args), plain(*args)) < 0.03
    assert sent(small) < 0.21 * sent(plain)
    memory = [c.memory_analysis().temp_size_in_bytes for c in (small, plain)]
    assert memory[0] < 1.1 * memory[1]


BOTH = ("node", "local")


@pytest.mark.release
@pytest.mark.parametrize("axes", [None, BOTH, BOTH[::-1], "node", "local"], ids=str)
def test_in_a_hierarchy_only_the_hop_between_nodes_is_compressed(axes):
    mesh = mesh_of(node=2, local=4)
    specs = {"up": P(None, axes), "down": P(None, None, axes)}
    args = put(mesh, LAYERS, specs), put(mesh, X, P(BOTH))
    is_far = axes not in (None, "local")
    options = {"shardings": specs, "gather_weights": CODEC if is_far else None}
    take = functools.partial(
        bagua_jax.value_and_grad, deep(), exchange=CODEC, **options
    )
    small = compile_step(take(Workers.on(mesh, BOTH)), *args)
    found = small(*args)
    assert distance(found, jax.jit(jax.value_and_grad(deep()))(LAYERS, X)) < 0.03
    simulated = jax.jit(take(Workers.simulate((2, 4))))(LAYERS, X)
    assert distance(simulated, found) < 2e-3
    for c in wire.count(small).collectives:
        is_inside = all(len({i // 4 for i in group}) == 1 for group in c.groups)
        assert c.bytes_sent < 100 or is_inside == (c.dtype != "u8"), c
    # Hierarchical bfloat16 sends each device's quarter, half of it to the other node.
    hops, size = 3 if is_far else 2, sum(x.size for x in LAYERS.values())
    codes = [c for c in wire.count(small).collectives if c.dtype == "u8"]
    bfloat16 = (hops if axes != "node" else 1 + 2 * 4) * 2 * size / 8
    assert sum(c.weight * c.bytes_sent for c in codes) < 0.54 * bfloat16


@pytest.mark.release
def test_one_axis_that_spans_nodes_is_split():
    mesh = mesh_of(data=8)
    args = put(mesh, LAYERS, FSDP), put(mesh, X, P("data"))
    workers = Workers.on(mesh, "data", nodes=2)
    options = {"exchange": CODEC, "gather_weights": CODEC, "shardings": FSDP}
    small = compile_step(bagua_jax.value_and_grad(deep(), workers, **options), *args)
    assert distance(small(*args), jax.value_and_grad(deep())(LAYERS, X)) < 0.03
    large = [c for c in wire.count(small).collectives if c.bytes_sent > 100]
    assert {(c.dtype, c.group_size) for c in large} == {("u8", 2), ("f32", 4)}

    exchange = bytegrad(axis_name=BOTH, error_feedback="both")
    state = bagua_jax.exchange_state(exchange, workers, DENSE)
    step = jax.jit(
        lambda p, state, x: bagua_jax.value_and_grad(
            mse, workers, exchange=exchange, state=state
        )(p, x)
    )
    _, grads, state = step(put(mesh, DENSE), state, args[1])
    assert distance(grads, jax.grad(mse)(DENSE, X)) < 0.03
    assert all(x.addressable_shards[0].data.shape[0] == 1 for x in state.values())
    with pytest.raises(ValueError, match="nodes=3 must divide one axis"):
        Workers.on(mesh, "data", nodes=3)


def test_a_flat_exchange_over_processes_of_many_devices_warns(monkeypatch):
    """The devices are mocks: two processes with four each."""
    workers = Workers.on(mesh_of(data=8), "data")
    mocks = [[SimpleNamespace(process_index=k // 4, platform="gpu")] for k in range(8)]
    monkeypatch.setattr(meshes, "device_groups", lambda *_: np.array(mocks))
    with pytest.warns(UserWarning, match=r"Workers.on\(mesh, 'data', nodes=2\)"):
        bagua_jax.value_and_grad(mse, workers, exchange=CODEC)
    bagua_jax.value_and_grad(mse, workers, exchange=identity())


def test_an_algorithm_takes_a_hierarchy():
    mesh = mesh_of(node=2, local=4)
    args = put(mesh, DENSE), put(mesh, X, P(BOTH))
    workers, exchange = Workers.on(mesh, BOTH), bytegrad(axis_name=BOTH)
    small = compile_step(
        bagua_jax.value_and_grad(mse, workers, exchange=exchange), *args
    )
    assert distance(small(*args), jax.value_and_grad(mse)(DENSE, X)) < 0.03
    between = [c for c in wire.count(small).collectives if c.group_size == 2]
    assert sum(c.bytes_sent for c in between) < 0.28 * sum(
        x.size for x in DENSE.values()
    )


MESHES = {  # the mesh, the workers on it, the spec of the batch and that of `up`
    "joined": ({"replica": 2, "data": 2}, ("replica", "data"), P(None, None)),
    "joined, sharded over one": (
        {"replica": 2, "data": 2},
        ("replica", "data"),
        P(None, "data"),
    ),
    "tensor parallel": ({"data": 2, "model": 2}, "data", P(None, None, "model")),
    "both": ({"data": 2, "model": 2}, "data", P(None, "data", "model")),
    "one dimension": (
        {"data": 2, "model": 2},
        "data",
        P(None, None, ("data", "model")),
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("name", MESHES)
def test_other_axes_of_the_mesh_keep_their_shards(name):
    sizes, axes, spec = MESHES[name]
    mesh, specs = mesh_of(**sizes), {"up": spec, "down": P()}
    args = put(mesh, LAYERS, specs), put(mesh, X[:16], P(axes))
    joined = {"joined": "data"} if isinstance(axes, tuple) else {}
    workers = Workers.on(mesh, axes, **joined)
    is_fsdp = "data" in jax.tree.leaves(tuple(spec))

    def step(codec, platform):
        options = {"exchange": codec, "gather_weights": codec if is_fsdp else None}
        take = bagua_jax.value_and_grad(deep(), workers, shardings=specs, **options)
        return compile_step(take, *args, platform=platform)

    right = jax.jit(jax.value_and_grad(deep()))(LAYERS, X[:16])
    small = step(CODEC, "cpu")
    assert distance(step(identity(), "cuda")(*args), right) < 1e-5
    assert distance(small(*args), right) < 0.03
    n, size = workers.num_workers, LAYERS["up"].size
    # Two replicas send the bytes of both hops in one.
    kind, hops = ("all-gather", 2) if n == 2 and not is_fsdp else ("all-to-all", 1)
    codes = [c for c in wire.count(small).collectives if c.kind == kind]
    own = size + size // sizes.get("model", 1)
    assert sum(c.weight * c.bytes_sent for c in codes if c.dtype == "u8") == (
        pytest.approx(hops * own * (n - 1) / n, rel=0.07)
    )


ARGUMENTS = {"topk": (0.25,), "randk": (0.25,), "cast": ("bfloat16",), "qsgd": (127,)}
BIASED = "table sign topk block_topk threshold dct_topk hadamard chain".split()


@pytest.mark.parametrize("argument", ["exchange", "gather_weights"])
def test_a_cast_to_8_bits_is_refused(argument):
    options = {"exchange": CODEC, argument: compressors.cast("float8_e4m3fn")}
    with pytest.raises(ValueError, match=r"needs a scale.*Use fp8\(\)"):
        bagua_jax.grad(jnp.sum, Workers.simulate(3), **options)


@pytest.mark.release
@pytest.mark.parametrize("name", compressors.REGISTRY)
def test_every_stateless_compressor_goes_through_or_is_refused(name):
    codec = compressors.REGISTRY[name](*ARGUMENTS.get(name, ()))
    w, x = jnp.zeros((40, 131)), 8 * draw(0, 3, 40, 131)
    make = functools.partial(
        bagua_jax.value_and_grad, lambda w, x: jnp.sum(w * x), Workers.simulate(3)
    )
    if compatibility.is_stateful(codec):
        with pytest.raises(ValueError, match="stateless .*compressed_mean"):
            make(exchange=codec)
        return
    if name in BIASED:
        with pytest.raises(ValueError, match="is biased.*compressed_mean"):
            make(exchange=codec)
        return
    take = jax.jit(make(exchange=codec))
    found, right = np.ravel(take(w, x)[1]), x.sum(0).ravel()
    assert found @ right > 0.02 * right @ right
    assert not np.isfinite(take(w, jnp.asarray(x).at[1, 3, 5].set(np.nan))[1]).all()


@pytest.mark.release
def test_stochastic_rounding_is_unbiased_over_steps():
    codec, w = blockwise(2, 128, "stochastic"), jnp.zeros(4608)
    loss_fn = lambda w, x: jnp.sum(w * x)  # noqa: E731
    take = jax.jit(
        bagua_jax.value_and_grad(loss_fn, Workers.simulate(2), exchange=codec)
    )
    x = draw(0, 2, 4608)
    errors = []
    for step in range(64):
        x[:, 1::2304] = 1e-4 * step  # nearly the same gradient gets other noise
        errors.append(take(w, x.copy())[1] - x.sum(0))
    assert np.std(np.mean(errors, 0)) < 1.2 * np.std(errors) / 8


@pytest.mark.release_except("exchange0-Pass shardings=")
@pytest.mark.parametrize(
    ("exchange", "cure"),
    [(CODEC, "Pass shardings="), (bytegrad(axis_name="data"), "A compressor follows")],
)
def test_shardings_that_the_exchange_ignores_are_named(exchange, cure):
    mesh = mesh_of(data=4)
    args = put(mesh, LAYERS, FSDP), put(mesh, X, P("data"))
    take = bagua_jax.value_and_grad(deep(), Workers.on(mesh, "data"), exchange=exchange)
    with pytest.warns(UserWarning, match=f"'down' is sharded as P.None, None.*{cure}"):
        jax.jit(take).lower(*args)
