"""``sharded(algorithm, shardings)``: a device holds and sends only its own shards."""

import contextlib
import functools
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from exchanging import distance, draw, mesh_of, put, shardings_of
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, algorithms, exchange_state, sharded, wire
from bagua_jax.compressors import cast, topk
from bagua_jax.error_feedback import Memory
from bagua_jax.training.sharding import state_specs

AUTO, EXPLICIT = AxisType.Auto, AxisType.Explicit
PARAMS = {
    "up": draw(0, 64, 256),
    "down": draw(1, 256, 64),
    "side": draw(2, 64, 64),
    "bias": draw(3, 256),
    "gain": draw(4, 64),
}
SPECS = {
    "up": P("fsdp", "model"),
    "down": P("model", "fsdp"),
    "side": P(None, "fsdp"),
    "bias": P("model"),
    "gain": P(),
}
SIZE = sum(x.size for x in PARAMS.values())
BATCHES = [8 * draw(seed, 16, 64) for seed in range(4)]
EXCHANGES = {
    "topk": algorithms.ef_sgd(topk(0.05), axis_name="hosts"),
    "powersgd": algorithms.powersgd(axis_name="hosts"),
    "8 bits": algorithms.bytegrad(axis_name="hosts", block=32, error_feedback="both"),
    "owners": algorithms.bytegrad(
        axis_name="hosts", error_feedback="both", memory=Memory(owners=(2,))
    ),
    "int8": algorithms.compressed_mean(
        topk(0.05), axis_name="hosts", memory=Memory(dtype="int8")
    ),
    "float16": algorithms.ef_sgd(cast("float16"), axis_name="hosts"),
}
OPTIMIZERS = {
    "qadam": algorithms.qadam(1e-2, axis_name="hosts", warmup_steps=2),
    "one_bit_adam": algorithms.one_bit_adam(1e-3, axis_name="hosts", warmup_steps=2),
    "demo": algorithms.demo(1e-2, axis_name="hosts"),
}


class Trainer:
    """Steps of SGD with ``exchange=``, or of an optimizer in ``spread``."""

    def __init__(self, name, kind=AUTO, specs=SPECS, **sizes):
        sizes = sizes or {"hosts": 2, "fsdp": 2, "model": 2}
        self.mesh = mesh_of(kind, **sizes)
        here = lambda spec: P(*(a if a in sizes else None for a in spec))  # noqa: E731
        self.specs = jax.tree.map(here, specs)
        self.shardings = shardings_of(self.mesh, self.specs, PARAMS)
        self.rows = tuple(axis for axis in sizes if axis != "model")
        self.workers = Workers.on(self.mesh, "hosts")
        self.inner = (EXCHANGES | OPTIMIZERS)[name]
        self.algorithm = sharded(self.inner, self.shardings)
        self.is_spread = name in OPTIMIZERS
        self.params = jax.device_put(PARAMS, self.shardings)

    def loss_fn(self, p, x):
        out, vector = {}, lambda v: v[None]
        if self.mesh.explicit_axes and self.workers.mesh:
            out = {"out_sharding": NamedSharding(self.mesh, P(self.rows))}
            vector = lambda v: jax.reshard(v, NamedSharding(self.mesh, P()))[None]  # noqa: E731
        hidden = jnp.tanh(jnp.dot(x, p["up"], **out) + vector(p["bias"]))
        y = jnp.dot(hidden, p["down"], **out) + jnp.dot(x, p["side"], **out)
        return jnp.mean((y * vector(p["gain"]) - x) ** 2)

    def init(self, **saved):
        if self.is_spread:
            return bagua_jax.spread(self.algorithm, self.workers).init(self.params)
        return exchange_state(self.algorithm, self.workers, self.params, **saved)

    @functools.cached_property
    def step(self):
        def step(params, state, x):
            if self.is_spread:
                grads = bagua_jax.grad(self.loss_fn, self.workers)(params, x)
                tx = bagua_jax.spread(self.algorithm, self.workers)
                updates, state = tx.update(grads, state, params)
                return optax.apply_updates(params, updates), state
            options = {"exchange": self.algorithm, "state": state}
            take = bagua_jax.grad(self.loss_fn, self.workers, **options)
            grads, state = take(params, x)
            return optax.tree.sub(params, grads), state

        return jax.jit(step)

    def placed(self, x):
        return put(self.mesh, x, P(self.rows)) if self.workers.mesh else x

    def train(self, batches, params=None, state=None):
        now = params or self.params, self.init() if state is None else state
        for x in batches:
            now = jax.block_until_ready(self.step(*now, self.placed(x)))
        return now

    def simulated(self):
        self.workers = Workers.simulate(self.mesh.shape["hosts"], "hosts")
        self.params = PARAMS
        return self


def held(state):
    """Return the largest share of one worker's whole state that a device has."""
    leaves = [x for x in jax.tree.leaves(state) if x.size > 4096]
    return max(x.addressable_shards[0].data.size / x.size for x in leaves)


def moved(params):
    return optax.tree.sub(jax.device_get(params), PARAMS)


@pytest.mark.release
@pytest.mark.parametrize("kind", [AUTO, EXPLICIT], ids=["auto", "explicit"])
@pytest.mark.parametrize("name", EXCHANGES | OPTIMIZERS)
def test_three_axes_give_the_numbers_of_one_device_and_keep_the_shards(name, kind):
    trainer = Trainer(name, kind)
    first = trainer.init()
    params, state = trainer.train(BATCHES[:3], state=first)
    right, _ = Trainer(name).simulated().train(BATCHES[:3])
    assert distance(moved(params), moved(right)) < 0.02  # a rounding may change a code
    assert held(first) == held(state) <= 0.5
    for old, new in zip(*map(jax.tree.leaves, (first, state)), strict=True):
        assert new.sharding.is_equivalent_to(old.sharding, old.ndim)


@pytest.mark.release
@pytest.mark.parametrize("name", EXCHANGES | OPTIMIZERS)
def test_one_axis_gives_the_numbers_of_the_form_with_num_shards(name):
    new, old = (Trainer(name, hosts=2, model=4) for _ in range(2))
    old.algorithm = sharded(old.inner, old.specs, num_shards=4)
    found, right = (moved(x.train(BATCHES[:3])[0]) for x in (new, old))
    assert distance(found, right) < 1e-5


@pytest.mark.release
@pytest.mark.parametrize("name", ["topk", "powersgd", "8 bits"])
def test_a_step_sends_only_the_messages_of_its_shards_between_hosts(name):
    trainer = Trainer(name)
    args = trainer.params, trainer.init(), trainer.placed(BATCHES[0])
    sent = wire.count(trainer.step.lower(*args).compile())
    share = {"topk": 0.1, "powersgd": 0.12, "8 bits": 0.33}[name]
    assert 0 < sent.bytes_between([0] * 4 + [1] * 4) < share * 4 * 0.29 * SIZE


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "bad"),
    [("topk", np.nan), ("8 bits", np.inf), ("powersgd", 3e38), ("float16", 1e9)],
)
def test_one_bad_element_of_one_shard_stops_all_devices(name, bad):
    trainer = Trainer(name)
    trainer.loss_fn = lambda p, x: sum(
        jnp.mean(jnp.sum(p[k][None] * x[k], tuple(range(1, x[k].ndim)))) for k in p
    )

    @jax.jit
    def step(state, x):
        options = {"exchange": trainer.algorithm, "state": state, "batch": x}
        return bagua_jax.grad(trainer.loss_fn, trainer.workers, **options)(
            trainer.params, x
        )

    x = {k: draw(1, 4, *p.shape) for k, p in PARAMS.items()}
    grads, state = step(trainer.init(), trainer.placed(x))
    assert all(np.isfinite(g).all() for g in grads.values())
    x["up"][3, 63, 255] = bad
    grads, after = step(state, trainer.placed(x))
    assert all(np.isnan(g).all() for g in grads.values())
    jax.tree.map(np.testing.assert_array_equal, after, state)


@pytest.mark.release
@pytest.mark.parametrize("kind", [AUTO, EXPLICIT], ids=["auto", "explicit"])
@pytest.mark.parametrize("name", ["powersgd", "8 bits", "owners", "qadam"])
def test_a_state_resumes_exactly(name, kind):
    trainer = Trainer(name, kind)
    params, state = trainer.train(BATCHES[:2])
    right, _ = trainer.train(BATCHES[2:], params, state)
    saved = pickle.loads(pickle.dumps(jax.device_get(state)))
    if trainer.is_spread:
        restored = jax.device_put(saved, jax.tree.map(lambda x: x.sharding, state))
    else:
        restored = trainer.init(saved=saved)
        assert distance(trainer.init(saved=state), state) == 0
    assert held(restored) == held(state)
    assert distance(trainer.train(BATCHES[2:], params, restored)[0], right) == 0


@pytest.mark.release
@pytest.mark.parametrize("name", EXCHANGES)
def test_a_state_converts_to_another_number_of_hosts_and_keeps_its_mean_error(name):
    two, four = Trainer(name, hosts=2, fsdp=2), Trainer(name, hosts=4, fsdp=2)
    params, state = two.train(BATCHES[:2])
    converted = four.init(saved=jax.device_get(state))
    assert held(converted) <= 1 / 4
    for key, x in jax.device_get(state).items():
        if "/owner/" in key and name == "8 bits":
            assert distance(np.asarray(converted[key])[3], x.sum(0)) < 1e-6
        elif "/owner/" in key:
            assert np.isfinite(converted[key]).all()
        elif "error" in key and x.dtype == np.float32 and x.shape[1:] == (64, 256):
            assert distance(np.asarray(converted[key])[3], x.mean(0)) < 1e-6
    params = jax.device_put(jax.device_get(params), four.shardings)
    after, _ = four.train(BATCHES[2:3], params, converted)
    right, _ = two.train(BATCHES[2:3], jax.device_put(params, two.shardings), state)
    assert distance(after, right) < 0.02


@pytest.mark.release
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_resize_converts_the_state_of_spread(name):
    two, four = Trainer(name, hosts=2, fsdp=2), Trainer(name, hosts=4, fsdp=2)
    old = two.train(BATCHES[:3])
    params, state = bagua_jax.resize(old, None, (four.params, four.init()), workers=4)
    assert not any(isinstance(x, jax.Array) for x in jax.tree.leaves(params))
    after, _ = four.train(BATCHES[3:], jax.device_put(params, four.shardings), state)
    assert np.isfinite(after["up"]).all()
    saved = dict(jax.tree.leaves_with_path(jax.device_get(old[1])))
    for path, x in jax.tree.leaves_with_path(state):
        name = jax.tree_util.keystr(path)
        if name.endswith("['up']") and "owner" not in name:  # the mean stays
            means = [y.reshape(-1, 64, 256).mean(0) for y in (x, saved.pop(path))]
            np.testing.assert_allclose(*means, atol=1e-6)
    assert len(saved) < len(jax.tree.leaves(state))


@pytest.mark.release
@pytest.mark.parametrize(
    "other",
    [
        {"hosts": 2, "fsdp": 4},
        {"hosts": 2, "model": 2},
        {"hosts": 2, "fsdp": 2, "specs": SPECS | {"side": P("fsdp")}},
    ],
)
def test_a_state_of_other_shards_is_refused(other):
    saved = Trainer("topk", hosts=2, fsdp=2).init()
    with pytest.raises(ValueError, match="made for other shards"):
        Trainer("topk", **other).init(saved=saved)


@pytest.mark.release
@pytest.mark.parametrize("joined", ["hosts", "rows", None])
@pytest.mark.parametrize("is_spread", [False, True])
def test_shards_over_the_workers_are_refused_with_the_codec(joined, is_spread):
    trainer = Trainer("topk", hosts=2, fsdp=2)
    workers = Workers.on(trainer.mesh, trainer.rows, joined=joined)
    tx = algorithms.ef_sgd(topk(0.1), axis_name=workers.axis_name)
    tx = sharded(tx, trainer.shardings)
    with pytest.raises(
        ValueError, match=r"'fsdp' is an axis of the workers.*blockwise"
    ):
        if is_spread:
            bagua_jax.spread(tx, workers).init(trainer.params)
        exchange_state(tx, workers, trainer.params)


def test_wrong_shardings_are_named():
    trainer = Trainer("topk")
    with pytest.raises(TypeError, match="specs has no NamedSharding"):
        sharded(trainer.inner, trainer.specs)
    with pytest.raises(ValueError, match="must divide each parameter evenly.*'up'"):
        trainer.algorithm.init(PARAMS | {"up": np.zeros((3, 256), "f4")})
    with pytest.raises(ValueError, match="for the parameter 'more'"):
        trainer.algorithm.init(PARAMS | {"more": PARAMS["gain"]})


def test_stacked_layers_need_no_leaf_in_each_group_of_shards():
    mesh = mesh_of(AUTO, hosts=2, fsdp=2)
    grads = {"layers": draw(0, 2, 3, 8, 4), "norm": draw(1, 2, 4)}  # of two hosts
    specs = {"layers": P(None, "fsdp"), "norm": P()}
    shardings = {k: NamedSharding(mesh.abstract_mesh, x) for k, x in specs.items()}

    def mean(key):
        tx = bagua_jax.stacked(algorithms.ef_sgd(topk(1.0), axis_name="hosts"), key)
        tx = sharded(tx, shardings)
        step = jax.vmap(lambda g: tx.update(g, tx.init(g))[0], axis_name="hosts")
        return jax.jit(step)(grads)

    for name, found in mean("layers").items():
        np.testing.assert_allclose(found[1], grads[name].mean(0), atol=1e-6)
    with pytest.raises(ValueError, match="the leaves below 'blocks'"):
        mean("blocks")


CURES = {
    "unwrapped": r"algorithm = bagua_jax\.sharded\(algorithm, param_shardings\)\. ",
    "other shardings": "sharded was given another sharding",
    "whole state": r"not as P\('hosts', .*Keep the shardings that exchange_state",
}


@pytest.mark.release
@pytest.mark.parametrize("mistake", CURES)
def test_a_lost_saving_is_said(mistake):
    trainer = Trainer("topk", hosts=2, model=2)
    if mistake == "unwrapped":
        trainer.algorithm = trainer.inner
    if mistake == "other shardings":
        trainer.algorithm = sharded(trainer.inner, NamedSharding(trainer.mesh, P()))
    state = trainer.init()
    if mistake == "whole state":
        state = put(trainer.mesh, state, P("hosts"))
    with pytest.warns(UserWarning, match=CURES[mistake]):
        trainer.step.lower(trainer.params, state, trainer.placed(BATCHES[0]))


@pytest.mark.release
@pytest.mark.parametrize("is_set", [False, True])
@pytest.mark.parametrize("kind", [AUTO, EXPLICIT], ids=["auto", "explicit"])
def test_init_outside_of_the_workers_is_sharded_as_state_specs_says(kind, is_set):
    trainer = Trainer("powersgd", kind)
    with jax.set_mesh(trainer.mesh) if is_set else contextlib.nullcontext():
        state = trainer.algorithm.init(trainer.params)
    specs = state_specs(state, PARAMS, trainer.specs)
    for x, spec in zip(*map(jax.tree.leaves, (state, specs)), strict=True):
        assert x.sharding.is_equivalent_to(NamedSharding(trainer.mesh, spec), x.ndim)
    assert held(state) == 1 / 4


@pytest.mark.release
def test_an_abstract_mesh_gives_the_shapes_and_shardings_of_the_state():
    trainer = Trainer("powersgd")
    workers = Workers.on(trainer.mesh.abstract_mesh, "hosts")
    found = exchange_state(trainer.algorithm, workers, PARAMS)
    describe = lambda x: (x.shape, x.dtype, x.sharding.spec)  # noqa: E731
    assert jax.tree.map(describe, found) == jax.tree.map(describe, trainer.init())
