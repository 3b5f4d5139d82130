"""Seeded models on seeded meshes: every way in gives the gradients of one device.

XLA's partitioner can be wrong, so a sharded result proves nothing about another one.
The compressors are lossless, because the exact mean takes another path.
"""

import contextlib
import dataclasses
import functools
import math
import random
import warnings

import jax
import jax.numpy as jnp
import nested_names
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from exchanging import (
    DENSE,
    LAYERS,
    deep,
    distance,
    draw,
    mesh_of,
    mse,
    put,
    shardings_of,
)
from flax import serialization
from jax import lax
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from seeds import SEEDS

import bagua_jax
from bagua_jax import Workers, algorithms, saving
from bagua_jax._internal.workarounds import propagation, sharded_products
from bagua_jax.compressors import identity, topk
from bagua_jax.training import sharding
from bagua_jax.training._local.arrays.placing import only

D, WORDS = 32, 64
MESHES = [
    *[{"data": 2, "fsdp": 2, "model": 2}] * 4,
    {"fsdp": 2, "data": 2, "model": 2},
    {"model": 2, "data": 2, "fsdp": 2},
    {"data": 2, "fsdp": 4},
    {"data": 2, "model": 4},
    {"data": 4, "model": 2},
    {"data": 2, "fsdp": 2, "model": 2, "expert": 1},
    {"data": 2, "fsdp": 1, "model": 2, "expert": 2},
    # These need JAX_NUM_CPU_DEVICES=16.
    {"data": 2, "fsdp": 2, "model": 2, "expert": 2},
    {"data": 4, "fsdp": 2, "model": 2},
]
PARTS = "attention", "norm", "bias", "tied", "constraints", "scan", "lookup", "labels"
USUAL = {  # the shape and the spec of each parameter; layers have one more dimension
    "words": ((WORDS, D), ("model", "fsdp")),
    "head": ((D, WORDS), ("fsdp", "model")),
    "gain": ((D,), ()),
    "up": ((D, 4 * D), ("fsdp", "model")),
    "down": ((4 * D, D), ("model", "fsdp")),
    "bias": ((4 * D,), ("model",)),
    "qkv": ((3, D, 4, 8), (None, "fsdp", "model")),
    "out": ((4, 8, D), ("model", None, "fsdp")),
    "filter": ((3, D, D), (None, "fsdp", "model")),
}


@dataclasses.dataclass
class Case:
    """A language model, its place, and a lossless algorithm."""

    rng: random.Random
    mesh: jax.sharding.Mesh
    parts: set[str]
    is_set: bool  # whether it runs under jax.set_mesh
    is_usual: bool  # whether its specs are those of USUAL
    batch: tuple[int, int]  # the partitioner chooses by sizes
    dtype: str = "float32"

    def __post_init__(self):
        self.rows = tuple(a for a in self.mesh.axis_names if a in ("data", "fsdp"))
        self.inner = [a for a in self.mesh.axis_names if a != "data"]
        names = ["up", "down", "gain", *["bias"] * ("bias" in self.parts)]
        names += ["qkv", "out"] * ("attention" in self.parts)
        names += ["filter"] * ("convolution" in self.parts)
        layer = lambda *more: {k: self.leaf(k, *more) for k in names}  # noqa: E731
        ends = ["words", "gain", *["head"] * ("tied" not in self.parts)]
        leaves = {k: self.leaf(k) for k in ends}
        leaves["layers"] = layer(2) if "scan" in self.parts else [layer(), layer()]
        pick = lambda k: jax.tree.map(  # noqa: E731
            lambda pair: pair[k], leaves, is_leaf=lambda x: type(x) is tuple
        )
        self.weights, self.specs = pick(0), pick(1)
        self.shardings = shardings_of(self.mesh, self.specs, self.weights)
        self.tokens = np.int32(
            np.random.default_rng(0).integers(WORDS, size=self.batch)
        )

    def leaf(self, name, *more):
        shape, usual = USUAL[name]
        spec = [a if a in self.mesh.shape else None for a in usual]
        if not self.is_usual:
            spec = [() for _ in shape]
            for axis in self.rng.sample(self.inner, len(self.inner)):
                dim = self.rng.randrange(len(shape) + 1)
                axes = (*spec[dim], axis) if dim < len(shape) else ()
                if axes and shape[dim] % math.prod(map(self.mesh.shape.get, axes)) == 0:
                    spec[dim] = axes
        array = draw(self.rng.randrange(1000), *more, *shape).astype(self.dtype)
        return array, P(*[None] * len(more), *(axes or None for axes in spec))

    def loss_fn(self, w, tokens, rows=None):
        """With ``rows``, say over which axes the activations are sharded."""
        has, mesh = self.parts, self.mesh
        is_typed = rows is not None and bool(mesh.explicit_axes)
        model = "model" if "model" in mesh.shape else None

        def on(*spec):
            return P(*spec) if self.is_set else NamedSharding(mesh, P(*spec))

        def out(*spec):
            return {"out_sharding": on(rows or None, None, *spec)} if is_typed else {}

        def pin(h):
            is_pinned = rows and "constraints" in has and not is_typed
            return lax.with_sharding_constraint(h, on(rows)) if is_pinned else h

        def vector(x):
            return (jax.reshard(x, on()) if is_typed else x)[None, None]

        def norm(h, gain):
            size = lax.rsqrt((h**2).mean(-1, keepdims=True) + 1e-6)
            return (h * size if "norm" in has else h) * (1 + vector(gain))

        def layer(h, w):
            if "attention" in has:
                qkv = jnp.einsum("btd,cdhk->btchk", h, w["qkv"], **out())
                q, k, v = (qkv[:, :, i] for i in range(3))
                scores = jax.nn.softmax(jnp.einsum("bthk,bshk->bths", q, k, **out()))
                seen = jnp.einsum("bths,bshk->bthk", scores, v, **out())
                h = pin(h + jnp.einsum("bthk,hkd->btd", seen, w["out"], **out()))
            if "convolution" in has:
                kernel = jax.reshard(w["filter"], on()) if is_typed else w["filter"]
                numbers = {"dimension_numbers": ("NWC", "WIO", "NWC")}
                near = lax.conv_general_dilated(h, kernel, (1,), "SAME", **numbers)
                h = pin(h + jnp.tanh(near))
            wide = jnp.dot(norm(h, w["gain"]), w["up"], **out(model))
            wide = jax.nn.gelu(wide + vector(w["bias"]) if "bias" in has else wide)
            return pin(h + jnp.dot(wide, w["down"], **out())), None

        before, after = tokens[:, :-1], tokens[:, 1:]
        if "lookup" in has:
            h = pin(w["words"].at[before].get(**out()))
        else:
            h = pin(jnp.dot(jax.nn.one_hot(before, WORDS), w["words"], **out()))
        if "scan" in has:
            h, _ = lax.scan(layer, h, w["layers"])
        else:
            for own in w["layers"]:
                h, _ = layer(h, own)
        head = w["words"].T if "tied" in has else w["head"]
        logits = jnp.dot(norm(h, w["gain"]), head, **out())
        if "labels" in has:
            return optax.softmax_cross_entropy_with_integer_labels(logits, after).mean()
        return optax.softmax_cross_entropy(logits, jax.nn.one_hot(after, WORDS)).mean()

    def global_loss(self, w, tokens):
        return self.loss_fn(w, tokens, self.rows)

    def workers(self):
        """Draw one of the ways to name the workers."""
        choices = [("data", {})]
        if len(self.rows) == 2:
            at = list(map(self.mesh.axis_names.index, self.rows))
            choices += [(self.rows, {"joined": None})]
            choices += [(self.rows, {"joined": "rows"})] * 2 * (at[1] == at[0] + 1)
        elif self.mesh.shape["data"] == 4:
            choices += [("data", {"nodes": 2})]
        axes, options = self.rng.choice(choices)
        return Workers.on(self.mesh, axes, **options)

    def lossless(self, axis_name):
        plan = self.rng.choice(["all_gather", "scatter_reduce"])
        return algorithms.compressed_mean(
            topk(1.0) if plan == "all_gather" else identity(),
            axis_name=axis_name,
            plan=plan,
            error_feedback=self.rng.choice(["none", "worker"]),
            bucket_bytes=self.rng.choice([2**15, 2**23]),
            unsafe=True,
        )

    def trained(self, take, params, tokens):
        """Return the gradients of ``take``, as they come or through an optimizer."""
        if self.rng.random() < 0.5:
            return jax.jit(take)(params, tokens)

        def step(params, tokens):
            loss, grads = take(params, tokens)
            return loss, optax.tree.sub(params, grads)

        loss, new = jax.jit(step, out_shardings=(None, self.shardings))(params, tokens)
        return loss, optax.tree.sub(self.weights, jax.device_get(new))


def through_exchange(case, workers, exchange, params, tokens):
    state = bagua_jax.exchange_state(exchange, workers, params)
    given = case.rng.choice([None, case.shardings])
    options = {"exchange": exchange, "state": state, "shardings": given}
    take = bagua_jax.value_and_grad(case.global_loss, workers, **options)
    if case.rng.random() < 0.3:
        plain = jax.value_and_grad(case.global_loss)
        take = bagua_jax.exchanged(plain, workers, **options)
    return case.trained(lambda *args: take(*args)[:2], params, tokens)


def through_spread(case, workers, tx, params, tokens):
    tx = bagua_jax.spread(tx, workers)
    state = tx.init(params)

    def take(params, tokens):
        loss, own = bagua_jax.value_and_grad(case.global_loss, workers)(params, tokens)
        return loss, tx.update(own, state, params)[0]

    return case.trained(take, params, tokens)


def algorithm(case, *args):
    workers = case.workers()
    return through_exchange(case, workers, case.lossless(workers.axis_name), *args)


def codec(case, *args):
    return through_exchange(case, case.workers(), topk(1.0), *args)


def spread(case, *args):
    workers = case.workers()
    return through_spread(case, workers, case.lossless(workers.axis_name), *args)


def sharded(case, *args):
    tx = bagua_jax.sharded(case.lossless("data"), case.shardings)
    through = case.rng.choice([through_exchange, through_spread])
    return through(case, Workers.on(case.mesh, "data"), tx, *args)


def chain(case, params, tokens):
    case.parts -= {"lookup", "labels"}  # XLA aborts on them in the user's shard_map
    tx = case.lossless("data")
    rows = tuple(a for a in case.rows if a != "data")

    def step(params, tokens):
        take = bagua_jax.value_and_grad(case.loss_fn, "data")
        loss, grads = take(params, tokens, rows)
        return lax.pmean(loss, "data"), tx.update(grads, tx.init(params))[0]

    case.is_set = True  # its specs are those of the shard_map's mesh
    case.rows = "data", *rows
    specs = {"in_specs": (P(), P("data")), "out_specs": P(), "axis_names": {"data"}}
    tokens = put(case.mesh, case.tokens, P(case.rows))
    return case.trained(jax.shard_map(step, mesh=case.mesh, **specs), params, tokens)


def local_training(case, params, tokens):
    def step(params, tokens):
        loss, grads = jax.value_and_grad(case.global_loss)(params, tokens)
        return optax.tree.sub(params, grads), loss

    workers = Workers.on(case.mesh, "data")
    if case.rows == ("data", "fsdp") and case.rng.random() < 0.3:
        workers = Workers.on(case.mesh, case.rows, joined="fsdp")
    average = algorithms.local_sgd(axis_name=workers.axis_name, local_steps=1)
    step = bagua_jax.local_training(step, average, workers, params=lambda w: w)
    state, losses = step(params, tokens)
    new = jax.device_get(step.average(state))
    return losses.mean(), optax.tree.sub(case.weights, new)


def plain(case, *args):
    return case.trained(jax.value_and_grad(case.global_loss), *args)


WAYS = algorithm, spread, chain, local_training, sharded, codec


def case_of(seed, way):
    rng = random.Random(f"{seed} {way.__name__}")
    sizes = rng.choice(
        [x for x in MESHES if math.prod(x.values()) <= jax.device_count()]
    )
    kind = rng.choice([AxisType.Auto, AxisType.Auto, AxisType.Explicit])
    parts = {part for part in PARTS if rng.random() < 0.5}
    flags = rng.random() < 0.5, rng.random() < 0.6
    batch = rng.choice([(8, 9), (8, 9), (8, 3), (16, 9), (8, 33)])
    return Case(rng, mesh_of(kind, **sizes), parts, *flags, batch)


def error_of(case, way):
    """Return the largest relative error of the loss and of a gradient."""
    params = jax.device_put(case.weights, case.shardings)
    tokens = put(case.mesh, case.tokens, P(case.rows))
    with jax.set_mesh(case.mesh) if case.is_set else contextlib.nullcontext():
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # of bytes
            found = jax.device_get(way(case, params, tokens))
    weights, found = jax.tree.map(np.float32, (case.weights, found))
    right = jax.jit(jax.value_and_grad(case.loss_fn))(weights, case.tokens)
    return max(jax.tree.leaves(jax.tree.map(distance, found, right)))


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)
def test_a_model_that_the_partitioner_got_wrong_or_aborted_on(way):
    mesh = mesh_of(data=2, fsdp=2, model=2)
    case = Case(
        random.Random(1), mesh, {"bias", "lookup", "labels"}, False, True, (8, 9)
    )
    assert error_of(case, way) < 1e-3


@pytest.mark.release
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)
def test_loss_and_gradients_are_those_of_one_device(way, seed):
    error = error_of(case_of(seed, way), way)
    if way in (chain, local_training) and not error < 1e-3:
        if not error_of(case_of(seed, way), plain) < 1e-3:
            pytest.skip("XLA's partitioner also gets the plain step wrong.")
    assert error < 1e-3


# The specs of x, w and x @ w with which jax 0.12.1 permutes rows. A letter is an axis.
PERMUTED = "df,m m,f df,m", "d,m m,fd df,m", "f,d d,m d,mf", "dm,f f,dm f,md"


def letters_to_sharding(mesh, letters):
    names = {name[0]: name for name in mesh.axis_names}
    spec = (tuple(map(names.get, dim)) or None for dim in letters.split(","))
    return NamedSharding(mesh, P(*spec))


@pytest.mark.release
@pytest.mark.filterwarnings("ignore::UserWarning")  # of bytes
@pytest.mark.parametrize("way", ["codec", "exact", "algorithm", "spread"])
@pytest.mark.parametrize(
    "kind", [AxisType.Auto, AxisType.Explicit], ids=lambda kind: kind.name
)
@pytest.mark.parametrize("specs", PERMUTED)
def test_a_product_that_xla_gets_wrong_in_plain_jax(specs, kind, way):
    mesh = mesh_of(kind, data=2, fsdp=2, model=2)
    of_x, of_w, of_y = (letters_to_sharding(mesh, x) for x in specs.split())
    shapes = (64, 16), (128, 64), (128, 16)
    arrays = [draw(k, *shape) for k, shape in enumerate(shapes)]

    def loss_fn(w, x, y, sharding=None):
        if sharding and not mesh.explicit_axes:
            return jnp.mean((lax.with_sharding_constraint(x @ w, sharding) - y) ** 2)
        return jnp.mean((jnp.dot(x, w, out_sharding=sharding) - y) ** 2)

    sharded_loss = functools.partial(loss_fn, sharding=of_y)
    w, x, y = jax.device_put(arrays, [of_w, of_x, of_y])
    workers = Workers.on(mesh, "data")
    mean = algorithms.gradient_allreduce(axis_name="data")
    lossless = algorithms.compressed_mean(topk(1.0), axis_name="data", unsafe=True)
    if way == "spread":
        tx = bagua_jax.spread(mean, workers)
        state, own = tx.init(w), bagua_jax.grad(sharded_loss, workers)
        found = jax.jit(lambda *args: tx.update(own(*args), state)[0])(w, x, y)
    else:
        exchange = {"codec": topk(1.0), "exact": mean, "algorithm": lossless}[way]
        state = bagua_jax.exchange_state(exchange, workers, w)
        take = bagua_jax.grad(sharded_loss, workers, exchange=exchange, state=state)
        found, _ = jax.jit(take)(w, x, y)
    assert distance(found, jax.grad(loss_fn)(*arrays)) < 1e-3


@pytest.mark.quick
@pytest.mark.parametrize(("model", "is_protected"), [(2, True), (1, False)])
def test_products_on_three_axes_are_protected(model, is_protected, monkeypatch):
    """With any jax; the test above sees the fault only with an old one."""
    monkeypatch.setattr(propagation, "CAN_BE_WRONG", True)
    mesh = mesh_of(AxisType.Auto, data=2, fsdp=2, model=model)
    safe = sharded_products.protected(lambda x: x @ x, mesh)
    program = str(jax.make_jaxpr(safe)(jnp.ones((8, 8))))
    assert program.count("dot_general") == 1 + is_protected


@pytest.mark.skipif(not propagation.CAN_BE_WRONG, reason="this XLA is right")
def test_a_worker_with_four_automatic_axes_is_refused():
    names = "data", "fsdp", "model", "expert", "sequence"

    def grad_on(kind):
        mesh = jax.sharding.AbstractMesh((2,) * 5, names, (kind,) * 5)
        return bagua_jax.grad(mse, Workers.on(mesh, "data"), exchange=identity())

    with pytest.raises(ValueError, match="Use jax 0.12.2 or later, explicit axes"):
        grad_on(AxisType.Auto)
    assert callable(grad_on(AxisType.Explicit))


@pytest.mark.release
@pytest.mark.parametrize(
    "way, seed", [(spread, 43), (algorithm, 40), (chain, 48), (codec, 88)]
)
def test_a_seed_that_raised_an_error(way, seed):
    assert error_of(case_of(seed, way), way) < 1e-3


@pytest.mark.release
@pytest.mark.parametrize(
    "kind", [AxisType.Auto, AxisType.Explicit], ids=lambda kind: kind.name
)
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)
def test_convolutions(way, kind):
    mesh = mesh_of(kind, data=2, fsdp=2, model=2)
    case = Case(random.Random(1), mesh, {"convolution"}, True, True, (8, 9))
    assert error_of(case, way) < 1e-3


@pytest.mark.release
@pytest.mark.parametrize("name", ["exact", "lossless"])
@pytest.mark.parametrize("through", [through_exchange, through_spread])
def test_bfloat16_weights_of_workers_in_nodes(through, name):
    """XLA:CPU aborted on the sum inside a node, next to a model axis."""

    def in_nodes(case, *args):
        workers = Workers.on(case.mesh, case.rows, joined=None)
        tx = algorithms.gradient_allreduce(axis_name=case.rows)
        tx = tx if name == "exact" else case.lossless(case.rows)
        return through(case, workers, tx, *args)

    mesh = mesh_of(data=2, fsdp=2, model=2)
    case = Case(random.Random(0), mesh, {"lookup"}, False, True, (8, 3), "bfloat16")
    case.specs = jax.tree.map(lambda s: only(s, ["model"]), case.specs)
    case.shardings = shardings_of(mesh, case.specs, case.weights)
    case.trained = lambda take, *args: jax.jit(take)(*args)  # an update would round
    assert error_of(case, in_nodes) < 0.05


@pytest.mark.release
@pytest.mark.parametrize("shape", [(2, 4, 1), (2, 1, 2), None])
def test_diloco_is_restored_on_another_mesh(shape, tmp_path):
    step, state, x = nested_names.start((2, 2, 2))
    with ocp.StandardCheckpointer() as saver:
        saver.save(tmp_path / "3", nested_names.train(step, state, x, 3))
        saver.wait_until_finished()
        step, _, x = nested_names.start(shape)
        state = saver.restore(tmp_path / "3", step.abstract())
    found = step.average(nested_names.train(step, state, x, 3))
    assert distance(found, nested_names.on_one_device(6)) < 1e-5


def test_the_shuffled_outer_model_of_0_16_opens_on_its_own_mesh():
    step, like, x = nested_names.start((2, 2, 2))
    stored = dict(np.load(nested_names.OF_0_16))
    bare = {key: like[key] for key in ("each", "exchange", "remainder")}
    leaves = [stored[path] for path in saving.to_arrays(bare)]
    tree = jax.tree.structure(bare).unflatten(leaves)
    packed = serialization.to_bytes(tree)
    forms = (stored, step.abstract()), (leaves, like), (tree, like), (packed, like)
    for form, target in forms:
        state = saving.upgrade(form, target)
        state = saving.upgrade(saving.to_arrays(state), target)  # this changes nothing
        found = step.average(nested_names.train(step, state, x, 3))
        assert distance(found, nested_names.on_one_device(6)) < 1e-5
    with pytest.raises(ValueError, match="kernel and out/kernel.*saving.upgrade"):
        step(tree, x)


def test_a_moment_is_sharded_like_its_own_parameter():
    workers, params, _ = nested_names.ordinary((2, 2, 2))
    specs = jax.tree.map(lambda x: x.sharding.spec, params)
    adam = optax.scale_by_adam()
    assert sharding.state_specs(adam.init(params), params, specs).mu == specs
    tx = optax.chain(algorithms.gradient_allreduce(axis_name="data"), adam)
    moments = bagua_jax.spread(tx, workers).init(params)[1].mu
    assert jax.tree.map(lambda x: x.sharding.spec, moments) == specs


@pytest.mark.release_except("gradient_allreduce")
@pytest.mark.parametrize("name", ["gradient_allreduce", "powersgd"])
def test_scanned_gradients_keep_the_shardings_of_the_plain_step(name):
    """They get those from the optimizer, through the barriers around the algorithm."""
    mesh = mesh_of(data=2, fsdp=4)
    specs = {"up": P(None, "fsdp"), "down": P(None, None, "fsdp")}
    params, x = put(mesh, LAYERS, specs), put(mesh, draw(0, 8, 64), P(("data", "fsdp")))
    workers = Workers.on(mesh, "data")
    exchange = getattr(algorithms, name)(axis_name="data")

    def step(params, state, x):
        take = bagua_jax.grad(deep(), workers, exchange=exchange, state=state)
        grads, state = take(params, x)
        return optax.tree.sub(params, grads), state

    kept = shardings_of(mesh, specs, params), None
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # of bytes
        state = bagua_jax.exchange_state(exchange, workers, params)
        compiled = jax.jit(step, out_shardings=kept).lower(params, state, x).compile()
    loops = [line for line in compiled.as_text().splitlines() if " while(" in line]
    assert loops and not any("6,64,256]" in line for line in loops)


@pytest.mark.release
def test_an_algorithm_may_scatter_in_a_worker_with_two_axes():
    """XLA aborted on the top-k of DeMo's sharded chunks."""
    mesh = mesh_of(data=2, fsdp=2, model=2)
    specs = {"up": P("fsdp", "model"), "down": P("model", "fsdp")}
    x = draw(0, 8, 64)

    def update(workers, params, x):
        tx = bagua_jax.spread(algorithms.demo(0.1, axis_name="data", topk=2), workers)
        grads = lambda params, x: bagua_jax.grad(mse, workers)(params, x)  # noqa: E731
        step = jax.jit(lambda p, state, x: tx.update(grads(p, x), state, p)[0])
        return step(params, tx.init(params), x)

    right = update(Workers.simulate(2, "data"), DENSE, x)
    args = put(mesh, DENSE, specs), put(mesh, x, P(("data", "fsdp")))
    assert distance(update(Workers.on(mesh, "data"), *args), right) < 0.02
