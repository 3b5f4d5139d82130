"""On accelerators messages travel while layers compute, with the same numbers."""

import functools

import jax
import jax.numpy as jnp
import pytest
from exchanging import (
    LAYERS,
    as_on_gpus,
    compile_step,
    distance,
    draw,
    mesh_of,
    net,
    put,
    sent,
)
from jax import lax
from jax.sharding import AbstractMesh, AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from training.exchange.test_compressors import CODEC, FSDP, SHARDED

import bagua_jax
from bagua_jax import Workers, planning
from bagua_jax.compressors import identity
from bagua_jax.planning import _steps

pytestmark = pytest.mark.quick

X = draw(4, 64, 64)


def counted(p, x, net=net):
    """The index is in the carry, as in haliax."""
    layer = lambda i, h: h + net(jax.tree.map(lambda w: w[i], p), h)  # noqa: E731
    return jnp.mean(lax.fori_loop(0, len(p["up"]), layer, x) ** 2)


def nested(p, x, net=net):
    layer = jax.checkpoint(lambda h, w: (h + net(w, h), None))
    blocks = jax.tree.map(lambda w: w.reshape(2, -1, *w.shape[1:]), p)
    block = lambda h, ws: lax.scan(layer, h, ws)  # noqa: E731
    return jnp.mean(lax.scan(block, x, blocks)[0] ** 2)


def with_nnx(p, x, net=net):
    nnx = pytest.importorskip("flax.nnx", exc_type=ImportError)
    layers = nnx.Dict(jax.tree.map(nnx.Param, p))

    @nnx.scan(in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)
    @nnx.remat
    def layer(h, own):
        return h + net({name: own[name][...] for name in p}, h)

    return jnp.mean(layer(x, layers) ** 2)


def logging(p, x):
    # An effect. A callback could not be exported, and jax.grad fails on an integer.
    calls = jax.new_ref(0.0)

    def layer(h, w):
        calls[...] += 1
        return h + net(w, h), h.mean()

    h, means = lax.scan(layer, x, p, reverse=True, unroll=2)
    return jnp.mean(h**2) + means @ jnp.arange(len(means), dtype=h.dtype)


OTHERS = {
    "counted": counted,
    "nested": nested,
    "nnx": with_nnx,
    "logging": logging,
}
LOSSES = SHARDED | {name: (f, AxisType.Auto) for name, f in OTHERS.items()}


@pytest.mark.release_except("no remat-6")
@pytest.mark.parametrize(
    ("name", "layers"),
    [*((name, 6) for name in LOSSES), ("remat", 1), ("remat", 2), ("remat", 3)],
)
def test_numbers_and_bytes_are_those_of_the_program_for_cpus(name, layers):
    (loss_fn, kind), params = LOSSES[name], jax.tree.map(lambda w: w[:layers], LAYERS)
    mesh = mesh_of(kind, data=4)
    args = put(mesh, params, FSDP), put(mesh, X, P("data"))
    options = {"exchange": identity(), "gather_weights": CODEC, "shardings": FSDP}

    take = bagua_jax.value_and_grad(loss_fn, Workers.on(mesh, "data"), **options)
    with jax.set_mesh(mesh):
        as_it_is = compile_step(take, *args)
        moved = compile_step(take, *args, platform="cuda")
    assert distance(moved(*args), as_it_is(*args)) < 1e-6
    # On CPUs XLA merges the two gathers of unrolled layers, and keeps the weights.
    assert sent(moved) <= (1.2 if name == "unrolled" else 1.001) * sent(as_it_is)


def with_auto_axes(p, x):
    auto = jax.sharding.auto_axes(net, out_sharding=P("data"))
    return jnp.mean(lax.scan(lambda h, w: (h + auto(w, h), None), x, p)[0] ** 2)


WAITING = {  # the loss, the type of the axis, the weights' specs, and further options
    "two hops": (*SHARDED["remat"], P(), {"shardings": P()}),
    "one hop": (*SHARDED["remat"], FSDP, {"shardings": FSDP}),
    "auto_axes, send": (with_auto_axes, AxisType.Explicit, FSDP, {}),
    "auto_axes, fetch": (
        with_auto_axes,
        AxisType.Explicit,
        FSDP,
        {"gather_weights": identity()},
    ),
}


@pytest.mark.release_except("one hop")
@pytest.mark.parametrize("name", WAITING)
def test_messages_that_wait_for_products_give_the_right_gradients(name):
    loss_fn, kind, specs, options = WAITING[name]
    mesh = mesh_of(kind, data=4)
    workers = Workers.on(mesh, "data")
    take = bagua_jax.grad(loss_fn, workers, exchange=identity(), **options)
    with jax.set_mesh(mesh):
        args = put(mesh, LAYERS, specs), put(mesh, X, P("data"))
        right = jax.jit(jax.grad(loss_fn))(*args)
        assert distance(as_on_gpus(take, *args), right) < 1e-5


def test_products_without_weights_between_layers_close_no_circle_of_ties():
    @jax.checkpoint
    def layer(h, w):
        rows = h.reshape(len(h), 8, 8)
        h += (rows @ rows @ rows).reshape(h.shape) / 64
        return h + net(w, h)

    loss_fn = lambda p, x: jnp.mean(functools.reduce(layer, p, x) ** 2)  # noqa: E731
    params = [jax.tree.map(lambda w, i=i: w[i], LAYERS) for i in range(3)]
    mesh, exact = (
        mesh_of(data=2),
        {"exchange": identity(), "gather_weights": identity()},
    )
    take = bagua_jax.grad(
        loss_fn, Workers.on(mesh, "data"), shardings=P("data"), **exact
    )
    found = as_on_gpus(take, *put(mesh, (params, X), P("data")))
    assert distance(found, jax.jit(jax.grad(loss_fn))(params, X)) < 1e-5


def dropped(h, w, key):
    return h + jnp.tanh(h @ w) * jax.random.bernoulli(key, 0.9, h.shape)


def folded_key(ws, x, key):
    layer = jax.checkpoint(dropped)
    body = lambda h, a: (layer(h, a[0], jax.random.fold_in(key, a[1])), None)  # noqa: E731
    return lax.scan(body, x, (ws, jnp.arange(len(ws))))[0]


def carried_key(ws, x, key):
    @jax.checkpoint
    def body(carry, w):
        key, own = jax.random.split(carry[1])
        return (dropped(carry[0], w, own), key), None

    return lax.scan(body, (x, key), ws)[0][0]


def offloaded(ws, x, _):
    policy = jax.checkpoint_policies.offload_dot_with_no_batch_dims(
        "device", "pinned_host"
    )
    body = jax.checkpoint(lambda h, w: (h + jnp.tanh(h @ w), None), policy=policy)
    return lax.scan(body, x, ws)[0]


def cast_to(dtype):
    def body(h, w):
        h8, w8 = ((16 * a).astype(dtype) for a in (h, w))
        product = jnp.dot(h8, w8, preferred_element_type="float32")
        return jnp.tanh(h @ w + lax.stop_gradient(product) / 256), None

    return lambda ws, x, _: lax.scan(body, x, ws)[0]


STACKS = {  # layers that keep or fetch values of unusual types
    "folded key": folded_key,
    "carried key": carried_key,
    "offloaded": offloaded,
    "float8_e4m3fn": cast_to("float8_e4m3fn"),
    "float8_e5m2": cast_to("float8_e5m2"),
    "int8": cast_to("int8"),
}


@pytest.mark.release_except("int8")
@pytest.mark.parametrize("name", STACKS)
def test_a_rotated_loop_keeps_values_of_any_type(name):
    loss_fn = lambda *args: jnp.sum(STACKS[name](*args) ** 2)  # noqa: E731
    mesh, spec = mesh_of(data=2), P(None, "data")
    args = put(mesh, draw(0, 3, 32, 32), spec), put(mesh, draw(1, 8, 32), P("data"))
    args = *args, jax.random.key(0)
    exact = {"exchange": identity(), "gather_weights": identity(), "shardings": spec}
    take = bagua_jax.grad(loss_fn, Workers.on(mesh, "data"), **exact)
    right = jax.jit(jax.grad(loss_fn))(*args)
    assert distance(as_on_gpus(take, *args), right) < 1e-5


def block(p, x):
    """A transformer's layer."""
    if jax.sharding.get_abstract_mesh().explicit_axes:
        p = jax.reshard(p, P())
    qkv = (jax.nn.standardize(x) @ p["qkv"]).reshape(*x.shape[:2], 3, -1, 128)
    shares = jax.nn.softmax(jnp.einsum("bthd,bshd->bhts", qkv[:, :, 0], qkv[:, :, 1]))
    mixed = jnp.einsum("bhts,bshd->bthd", shares, qkv[:, :, 2]).reshape(x.shape)
    y = mixed @ p["out"]
    return y + jax.nn.gelu(jax.nn.standardize(x + y) @ p["up"]) @ p["down"]


def perceptron(p, x, net):
    """Its layers have no small kernels that XLA could put between two hops."""
    return scanned(p, x, lambda w, h: jax.nn.gelu(h @ w["up"]) @ w["down"])


def scanned(p, x, net, wrap=jax.checkpoint):
    return jnp.mean(lax.scan(wrap(lambda h, w: (h + net(w, h), None)), x, p)[0] ** 2)


def unscanned(p, x, net):
    layers = [{name: p[name][i] for name in p} for i in range(len(p["up"]))]
    layer = jax.checkpoint(lambda h, w: h + net(w, h))
    return jnp.mean(functools.reduce(layer, layers, x) ** 2)


BOTH = ("node", "local")
SCHEDULES = {  # the loss, the cluster, the axes that shard weights, width and depth
    "replicated": (scanned, "2x4:h100", None, 1024, 8),
    "fsdp": (scanned, "4x2:h100", BOTH, 1536, 12),
    "hybrid": (scanned, "2x8:h100", "local", 2048, 7),
    "no remat": (
        functools.partial(scanned, wrap=lambda f: f),
        "2x8:h100",
        BOTH,
        1024,
        6,
    ),
    "replicated perceptron": (perceptron, "2x4:h100", None, 1024, 16),
    "fsdp perceptron": (perceptron, "4x8:h100", BOTH, 2048, 16),
    "hybrid perceptron": (perceptron, "2x8:h100", "local", 1024, 16),
    "explicit": (scanned, "2x4:h200", BOTH, 1024, 8),
    "counted": (counted, "2x4:h100", BOTH, 1024, 8),
    "nested": (nested, "2x4:h100", BOTH, 1024, 16),
    "nnx": (with_nnx, "2x4:h100", BOTH, 1024, 8),
    "unscanned": (unscanned, "2x4:h100", BOTH, 1024, 5),
}


@pytest.mark.release
@pytest.mark.plan
@pytest.mark.parametrize("name", SCHEDULES)
def test_products_run_between_the_start_and_the_end_of_messages(name):
    pytest.importorskip("jax_cuda13_plugin", reason="needs bagua-jax[plan-gpu]")
    loss_fn, cluster, axes, width, depth = SCHEDULES[name]
    cluster = planning.Cluster.parse(cluster)
    kind = AxisType.Explicit if name == "explicit" else AxisType.Auto
    mesh = AbstractMesh((cluster.num_nodes, cluster.per_node), BOTH, (kind,) * 2)

    def array(spec, *shape):
        return jax.ShapeDtypeStruct(
            shape, "bfloat16", sharding=NamedSharding(mesh, spec)
        )

    shapes = {
        "qkv": (P(axes), width, 3 * width),
        "out": (P(None, axes), width, width),
        "up": (P(axes), width, 4 * width),
        "down": (P(None, axes), 4 * width, width),
    }
    if loss_fn is perceptron:
        shapes = {key: shapes[key] for key in ("up", "down")}
    params = {
        key: [array(spec, *shape)] * depth
        if name == "unscanned"
        else array(P(None, *spec), depth, *shape)
        for key, (spec, *shape) in shapes.items()
    }
    shardings = jax.tree.map(lambda x: x.sharding, params)
    take = bagua_jax.value_and_grad(
        functools.partial(loss_fn, net=block),
        Workers.on(mesh, "node" if axes == "local" else BOTH),
        exchange=CODEC,
        gather_weights=CODEC if axes == BOTH else None,
        shardings=shardings,
    )
    with jax.sharding.use_abstract_mesh(mesh):
        step = jax.jit(take, out_shardings=(None, shardings))
        traced = step.trace(
            params, array(P(BOTH), 16 * cluster.num_devices, 1024, width)
        )
        lowered = traced.lower(lowering_platforms=("cuda",))
    _, compiled = _steps.predict(
        lowered, cluster, planning.Constants(50 / 8), "default"
    )
    is_product = lambda work: "dot_general" in work.path or "gemm" in work.name  # noqa: E731
    sent = _steps._by_scheduled_name(compiled)
    ours = [
        c
        for c in planning.timeline(compiled).collectives
        if "bagua_exchange" in c.path and sent[c.name].dtype == "u8"
    ]
    alone = [c for c in ours if not any(map(is_product, c.covered))]
    assert sum(c.weight for c in ours) >= depth
    # Nothing can hide the first fetch and the last send.
    size = lambda messages: sum(c.weight * c.latency for c in messages)  # noqa: E731
    assert size(alone) < 0.2 * size(ours), alone
