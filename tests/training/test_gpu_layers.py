"""Layers that people use on GPUs give one device's gradient, through every way in."""

import functools

import cudnn_on_cpu
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.experimental.custom_partitioning import custom_partitioning
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from local_steps import distance, draw, make_mesh, put

import bagua_jax
from bagua_jax import Workers, algorithms, compressors

ROWS, LENGTH, HEADS, WIDTH = 12, 8, 2, 64
BATCH = {"x": draw(ROWS, LENGTH, WIDTH), "lengths": np.int32(3 + np.arange(ROWS) % 6)}
MEAN = algorithms.gradient_allreduce(axis_name="data")
EIGHT_BITS = compressors.blockwise(8, 128)
mesh = functools.partial(make_mesh, (4,), ("data",))

pytestmark = pytest.mark.filterwarnings("ignore:(value_and_)?grad.*numbers are right")


def attention(options, wrap=lambda f: f, **more):
    def loss(params, batch):
        parts = jnp.split((batch["x"] @ params["qkv"]).astype(jnp.bfloat16), 3, -1)
        heads = (x.reshape(*x.shape[:2], HEADS, -1) for x in parts)
        given = {"implementation": "cudnn", **options(params, batch)}
        out = wrap(functools.partial(jax.nn.dot_product_attention, **given))(*heads)
        out = out.reshape(batch["x"].shape).astype(jnp.float32)
        return jnp.mean((out @ params["out"] - batch["x"]) ** 2)

    return {
        "qkv": draw(WIDTH, 3 * WIDTH) / 8,
        "out": draw(WIDTH, WIDTH) / 8,
        **more,
    }, loss


def causal(params, batch):
    return {"is_causal": True}


def masked(params, batch):
    is_real = jnp.arange(LENGTH)[None] < batch["lengths"][:, None]
    return {"mask": is_real[:, None, None] & jnp.ones((1, 1, LENGTH, 1), bool)}


def by_rows(f):
    specs = {"in_specs": P("data"), "out_specs": P("data")}
    return jax.shard_map(lambda *xs: f(*xs), mesh=mesh(), **specs)


def of_a_library(f, rule):
    """Like NVIDIA's kernels, it has a rule for partitioning, and none for vmap."""

    def partition(mesh, args, result):
        return mesh, f, result.sharding, tuple(result.sharding for _ in args)

    kernel = custom_partitioning(f)
    kernel.def_partition(partition=partition, sharding_rule=rule)
    return kernel


forward = of_a_library(lambda x: jnp.tanh(x), "b t w -> b t w")
backward = of_a_library(lambda y, g: g * (1 - y * y), "b t w, b t w -> b t w")
fused = jax.custom_vjp(lambda x: forward(x))
fused.defvjp(lambda x: (forward(x),) * 2, lambda y, g: (backward(y, g),))


def perceptron(activation, wrap=lambda f: f):
    def loss(params, batch):
        layer = wrap(lambda params, x: activation(x @ params["up"]) @ params["down"])
        return jnp.mean((layer(params, batch["x"]) - batch["x"]) ** 2)

    return {"up": draw(WIDTH, 128) / 8, "down": draw(128, WIDTH) / 11}, loss


def offloaded(f):
    policy = jax.checkpoint_policies.offload_dot_with_no_batch_dims
    return jax.checkpoint(f, policy=policy("device", "pinned_host"))


def in_float8():
    """Its scales stay fixed: their "gradient" is a maximum over a worker's rows."""
    layer = nn.Dense(WIDTH, dot_general_cls=nn.Fp8DirectDotGeneralOp)
    variables = jax.device_get(jax.jit(layer.init)(jax.random.key(0), BATCH["x"]))

    def loss(params, batch):
        out = layer.apply(variables | {"params": params}, batch["x"])
        return jnp.mean((out - batch["x"]) ** 2)

    return variables["params"], loss


BIAS = draw(1, HEADS, LENGTH, LENGTH)
MODELS = {
    "causal": lambda: attention(causal),
    "mask": lambda: attention(masked),
    "lengths": lambda: attention(lambda p, x: {"key_value_seq_lengths": x["lengths"]}),
    "bias": lambda: attention(
        lambda p, x: {"bias": jnp.bfloat16(p["bias"])}, bias=BIAS
    ),
    "fixed bias": lambda: attention(lambda p, x: {"bias": jnp.bfloat16(BIAS)}),
    "mapped": lambda: attention(causal, by_rows),
    "library": lambda: perceptron(fused),
    "offload": lambda: perceptron(jnp.tanh, offloaded),
    "float8": in_float8,
}


def exchanged(params, loss, exchange, spec=None):
    options = {"exchange": exchange}
    if spec is not None:
        of_leaf = lambda x: NamedSharding(mesh(), spec if x.ndim == 2 else P())  # noqa: E731
        options["shardings"] = jax.tree.map(of_leaf, params)
        params = jax.device_put(params, options["shardings"])
    take = bagua_jax.grad(loss, Workers.on(mesh(), "data"), **options)
    return jax.jit(take)(params, put(BATCH, mesh(), P("data")))


def local(params, loss, is_simulated=False, **options):
    def descend(params, batch):
        return jax.tree.map(jnp.subtract, params, jax.grad(loss)(params, batch))

    step = bagua_jax.local_training(
        jax.jit(descend),
        algorithms.local_sgd(local_steps=1, axis_name="data"),
        workers(is_simulated),
        params=lambda params: params,
        batch_axes=0,
        **options,
    )
    return jax.tree.map(np.subtract, params, step.average(step(params, BATCH)))


def own_step(params, loss, is_simulated=False):
    def step(params, batch):
        grads = bagua_jax.grad(loss, "data")(params, batch)
        return MEAN.update(grads, MEAN.init(params))[0]

    return workers(is_simulated).spmd(step, (P(), "batch"))(params, BATCH)


def workers(is_simulated):
    return Workers.simulate(4, "data") if is_simulated else Workers.on(mesh(), "data")


WAYS = {
    "exact": functools.partial(exchanged, exchange=MEAN),
    "8 bits": functools.partial(exchanged, exchange=EIGHT_BITS),
    "FSDP": functools.partial(exchanged, exchange=EIGHT_BITS, spec=P("data")),
    "local": local,
    "local as written": functools.partial(local, written_for="worker"),
    "local, simulated": functools.partial(local, is_simulated=True),
    "own step": own_step,
    "own step, simulated": functools.partial(own_step, is_simulated=True),
}
CELLS = [(model, way) for model in MODELS for way in WAYS]


@pytest.mark.release_except("bias-local", "mapped-local as written", "bias-own step")
@pytest.mark.parametrize(
    ("model", "way"),  # a step for one worker has no shard_map over the workers
    [x for x in CELLS if not (x[0] == "mapped" and x[1].startswith("own"))],
)
def test_a_layer_gives_the_gradient_of_one_device(model, way, monkeypatch):
    cudnn_on_cpu.install(monkeypatch.setattr)
    params, loss = MODELS[model]()
    right = jax.jit(jax.grad(loss))(params, BATCH)
    found = WAYS[way](params, loss)
    limit = 0.02 if way in ("8 bits", "FSDP") else 0.005
    for a, b in zip(*map(jax.tree.leaves, jax.device_get((found, right))), strict=True):
        assert np.linalg.norm(a - b) < limit * np.linalg.norm(b)


@pytest.mark.release_except("library-local")
@pytest.mark.parametrize("way", ["local", "background", "data_parallel"])
@pytest.mark.parametrize("model", ["causal", "library"])
def test_a_kernel_runs_on_a_mesh_with_explicit_axes(model, way, monkeypatch):
    cudnn_on_cpu.install(monkeypatch.setattr)
    params, loss = MODELS[model]()
    explicit = mesh(kind=AxisType.Explicit)

    def descend(params, batch, grad=None):
        grad = grad or jax.grad(loss)
        return jax.tree.map(jnp.subtract, params, grad(params, batch))

    def averaged(params, batch):
        grads = bagua_jax.grad(loss, "data")(params, batch)
        return MEAN.update(grads, MEAN.init(params))[0]

    if way == "data_parallel":
        wrap = bagua_jax.data_parallel(explicit, axis="data")
        step = wrap(functools.partial(descend, grad=averaged))
    else:
        step = bagua_jax.local_training(
            descend,
            algorithms.local_sgd(local_steps=1, axis_name="data"),
            Workers.on(explicit, "data"),
            params=lambda params: params,
            batch_axes=0,
            background=way == "background",
        )
    state = step(step(put(params, explicit, P()), BATCH), BATCH)
    found = state if way == "data_parallel" else step.average(state)
    assert jax.tree.leaves(found)[0].sharding.mesh == explicit
    assert distance(found, descend(descend(params, BATCH), BATCH)) < 1e-3


@pytest.mark.parametrize("is_integer", [False, True])
def test_offloaded_weights_are_compressed_and_a_product_of_integers_is_named(
    is_integer,
):
    product = jax.custom_vjp(jnp.matmul)

    def rounded_gradient(x, g):
        a, b = (jnp.int8(9 * v.reshape(-1, v.shape[-1])) for v in (x, g))
        return None, jnp.float32(jnp.dot(a.T, b, preferred_element_type=jnp.int32))

    product.defvjp(lambda x, w: (x @ w, x), rounded_gradient)

    def loss(params, x):
        params = jax.device_put(params, jax.memory.Space.Device)
        first = product if is_integer else jnp.matmul
        return jnp.mean((first(x, params["up"]) @ params["down"]) ** 2)

    on_host = NamedSharding(mesh(), P(), memory_kind="pinned_host")
    params = jax.device_put(perceptron(jnp.tanh)[0], on_host)
    take = bagua_jax.grad(loss, workers(False), exchange=EIGHT_BITS)

    def sent(f):
        lowered = jax.jit(f).lower(params, put(BATCH["x"], mesh(), P("data")))
        return bagua_jax.wire.count(lowered.compile()).bytes_per_worker

    if is_integer:
        with pytest.warns(UserWarning, match="That product adds integers"):
            sent(take)
    else:
        assert sent(take) < 0.3 * sent(jax.grad(loss))
