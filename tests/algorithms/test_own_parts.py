"""With ``Memory(owners=shape)`` a device stores only its part, and results stay."""

import functools
import inspect
import pickle
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, _storage, aggregators, saving, worker_local
from bagua_jax import compressors as C
from bagua_jax._internal import warning
from bagua_jax.algorithms import REGISTRY, Memory

pytestmark = pytest.mark.quick

SHAPES = {"a": (67, 63), "b": (4,), "empty": (0,)}  # with 3 x 2, two levels of padding
RNG = np.random.default_rng(0)
PARAMS = {k: np.float32(RNG.standard_normal(s)) for k, s in SHAPES.items()}
SIGN = {"compressor": C.sign("l1")}
ADAM = {"learning_rate": 0.1, "warmup_steps": 1, "eps": 1.0}
GOSSIP = {"compressor": C.minmax_uint8(), "consensus_step_size": 0.3}
CASES = {  # by the algorithm's name, and a label
    "bytegrad": {"error_feedback": "both"},
    "low_precision_decentralized": {},
    "one_bit_adam": ADAM,
    "qadam": ADAM | {"warmup_steps": 2, "error_feedback": "both"},
    "compressed_mean": SIGN,
    "compressed_mean ring": SIGN | {"plan": "ring"},
    "compressed_mean gathered": SIGN | {"plan": "all_gather"},
    "compressed_mean median": SIGN | {"aggregator": aggregators.median()},
    "one_bit_lamb": ADAM,
    "zero_one_adam": {"learning_rate": 0.1, "eps": 1.0},
    "diloco": SIGN | {"local_steps": 1},
    "streaming_diloco": SIGN | {"local_steps": 2, "fragments": 2},
    "sparse_loco": {"compressor": C.topk(0.1), "local_steps": 1},
    "cocktail_sgd": SIGN,
    "demo": SIGN | {"learning_rate": 0.1},
    "dgc": {"ratio": 0.1, "momentum": 0.9},
    "diana": {"compressor": C.qsgd(127)},
    "ef21": SIGN,
    "ef21_sgdm": SIGN | {"momentum": 0.9},
    "choco_sgd": GOSSIP,
    "deep_squeeze": GOSSIP,
    "delayed_choco": GOSSIP,
    "ecd_psgd": {"compressor": C.identity()},
    "relay_sgd": {},
    "overlapped_push": {},
}


def transform(case, axis_name, owners, **memory):
    return REGISTRY[case.split()[0]].factory(
        **CASES[case],
        axis_name=axis_name,
        memory=Memory(owners=owners, **memory),
        bucket_bytes=16,
    )


def gradients(workers, seed):
    rng = np.random.default_rng(seed)
    n = workers.num_workers
    return {k: np.float32(rng.normal(1, 1, (n, *s))) for k, s in SHAPES.items()}


@functools.cache
def loop_of(case, shape, is_small, wrap=lambda tx: tx, **memory):
    workers = Workers.simulate(shape)
    tx = wrap(transform(case, workers.axis_name, shape if is_small else 0, **memory))

    def init():
        params = worker_local(PARAMS, workers.axis_name)
        return params, tx.init(params)

    def step(state, grads):
        updates, new = tx.update(grads, state[1], state[0])
        return optax.apply_updates(state[0], updates), new

    return workers.loop(init, step, inputs=(gradients(workers, 0),))


def trained(loop, state=None, steps=3):
    state = loop.init() if state is None else state
    for seed in range(steps):
        state = loop.step(state, gradients(loop.workers, seed))
    return state


def assert_close(actual, expected):
    """Compare trees up to rounding, by which a few codes may flip."""
    actual, expected = map(saving.to_arrays, (actual, expected))
    assert actual.keys() == expected.keys()
    for name, x in expected.items():
        is_close = np.isclose(np.float32(actual[name]), np.float32(x), 1e-4, 2e-5)
        assert is_close.mean() > 0.998, name


def nbytes(tree):
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree))


@pytest.mark.release
def test_every_algorithm_with_the_argument_has_a_case():
    names = {
        name
        for name, entry in REGISTRY.items()
        if ":" not in name and "memory" in inspect.signature(entry.factory).parameters
    }
    assert names == {case.split()[0] for case in CASES}


def assert_like_the_default(case, shape, new_shape, gone=(), **options):
    """Train both forms, continue the default one in the small form, and resize both."""
    loops = [loop_of(case, shape, is_small, **options) for is_small in (False, True)]
    whole, small = map(trained, loops)
    assert_close(small[0], whole[0])
    assert nbytes(small) < nbytes(whole)

    converted = saving.upgrade(jax.device_get(saving.to_arrays(whole)), small)
    whole, small = map(trained, loops, (whole, converted))
    assert_close(small[0], whole[0])

    workers = Workers.simulate(new_shape)

    def resized(state, old, is_small):
        like = loop_of(case, new_shape, is_small, **options).init()
        sizes = {"workers": workers.num_workers, "nodes": shape[0], "gone": gone}
        return bagua_jax.resize(state, old.specs, like, **sizes)

    after = resized(small, loops[1], True)
    assert_close(after, saving.upgrade(resized(whole, loops[0], False), after))


@pytest.mark.release
@pytest.mark.parametrize("case", CASES)
def test_the_small_form_trains_converts_and_resizes_like_the_default(case):
    gone = (2, 3) if case == "overlapped_push" else (2, 3, 5)  # its shards are shifted
    assert_like_the_default(case, (3, 2), (2, 3), gone)


@pytest.mark.release
@pytest.mark.parametrize(
    ("old", "new"), [((3,), (2, 2)), ((1, 8), (2,)), ((2, 1), (1,))]
)
def test_other_shapes_of_workers(old, new):
    assert_like_the_default("bytegrad", old, new)


@pytest.mark.release
def test_shards_of_parameters_and_the_other_fields_of_memory():
    specs = {"a": P(None, "model"), "b": P(), "empty": P()}
    wrap = functools.partial(bagua_jax.sharded, specs=specs, num_shards=3)
    options = {"wrap": wrap, "decay": 0.9, "reset": 4, "dtype": "bfloat16"}
    assert_like_the_default("compressed_mean", (2, 2), (3, 2), **options)


@pytest.mark.release
@pytest.mark.parametrize("was_small", [True, False])
def test_a_checkpoint_continues_on_other_workers(tmp_path, was_small):
    ends = []
    for forms in (False, False), (was_small, True):
        old, new = map(loop_of, ["bytegrad"] * 2, [(3, 2), (2, 3)], forms)
        folder = tmp_path / str(len(ends))
        saving.save(folder, pickle.loads(pickle.dumps(trained(old))), old)
        ends.append(trained(new, saving.restore(folder, new))[0])
    assert_close(*ends)


@pytest.mark.release
def test_flax_and_optax_see_a_named_tuple():
    serialization = pytest.importorskip("flax.serialization")
    loop = loop_of("bytegrad", (3, 2), True)
    state = trained(loop)
    back = serialization.from_bytes(loop.init(), serialization.to_bytes(state))
    jax.tree.map(np.testing.assert_array_equal, back, state)
    tx = transform("one_bit_adam", ("node", "local"), (3, 2))
    mapped = optax.tree.map_params(tx, jnp.add, tx.init(PARAMS), PARAMS)
    assert mapped.mu["b"].all() and not mapped.error.worker.buckets[0].any()


@pytest.mark.release
def test_replicas_from_an_init_outside_the_axes_begin_with_the_first_weights():
    case = "low_precision_decentralized"
    loop = loop_of(case, (3, 2), True)
    params, inside = loop.init()
    outside = transform(case, loop.workers.axis_name, (3, 2)).init(PARAMS)
    rows = jax.tree.map(lambda x, y: jnp.broadcast_to(x, y.shape), outside, inside)
    assert_close(trained(loop, (params, rows)), trained(loop))


@pytest.mark.release_except("False")
@pytest.mark.parametrize("was_small", [True, False])
def test_the_state_of_an_exchange_converts(was_small):
    def state(shape, is_small, saved=None):
        workers = Workers.simulate(shape)
        tx = transform("bytegrad", workers.axis_name, shape if is_small else 0)
        return bagua_jax.exchange_state(tx, workers, np.zeros(11, "f4"), saved=saved)

    saved = state((3, 2), False)
    saved["error/worker"] = saved["error/owner"] = jnp.tile(jnp.arange(1.0, 12), (6, 1))
    new = state((2, 2), True, state((3, 2), was_small, saved))
    parts = [[1, 2, 3], [7, 8, 9], [4, 5, 6], [10, 11, 0]]
    assert new["error/owner/buckets/0"].tolist() == parts
    assert new["error/worker/buckets/0"][3].tolist() == [7, 8, 9, 10, 11, 0]


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:local_training. the host keeps")
@pytest.mark.parametrize("background", [False, True])
def test_local_training_takes_it_and_resizes(background):
    def train(shape, owners, saved=None):
        step = bagua_jax.local_training(
            lambda w, batch: (w - batch.mean(0), ()),
            transform("diloco", ("node", "local"), owners),
            Workers.devices(shape),
            params=lambda w: w,
            batch_axes=0,
            background=background and bool(owners),
        )
        batch = gradients(step.workers, 0)["a"]
        state = step.init(PARAMS["a"], batch)
        if saved:
            assert nbytes(step.abstract(3)) == nbytes(saved)
            state = step.resize(saved, state)
        return step(state, batch)[0]

    whole, small = (train((2, 2), x, train((3, 2), x)) for x in (0, (3, 2)))
    assert_close(small["each"], whole["each"])


@pytest.mark.parametrize(
    ("case", "expected"),
    [("one_bit_adam", 8 + 4 / 8 + 4 / 64), ("low_precision_decentralized", 12 / 8)],
)
def test_a_device_stores_no_more_than_it_uses(case, expected):
    params = jax.ShapeDtypeStruct((2**20,), jnp.float32)
    state = jax.eval_shape(transform(case, ("node", "local"), (8, 8)).init, params)
    assert nbytes(state) / params.size == pytest.approx(expected, abs=1e-3)


@pytest.mark.release_except("bytegrad-1000000000-owners3-wasted3")
@pytest.mark.parametrize(
    ("case", "size", "owners", "wasted"),
    [
        ("bytegrad", 10**8, 0, ["1.5"]),
        ("streaming_diloco", 10**8, 0, ["1.5"]),
        ("bytegrad", 6 * 10**7, 0, []),
        ("bytegrad", 10**9, (8, 8), []),
    ],
)
def test_a_step_that_wastes_a_gigabyte_says_so_once(
    case, size, owners, wasted, monkeypatch
):
    workers = Workers.abstract((8, 8))
    tx = transform(case, workers.axis_name, owners)
    grads = [jax.ShapeDtypeStruct((64, size), jnp.float32)] * 2

    def steps(g):
        return tx.update(g, tx.update(g, tx.init(g), g)[1], g)

    monkeypatch.setattr(_storage, "_once", warning.Once())
    with warnings.catch_warnings(record=True, action="always") as said:
        jax.eval_shape(workers.spmd(steps, workers.spec), grads)
    for warned, gigabytes in zip(said, wasted, strict=True):
        assert f"{gigabytes} GB of zeros" in str(warned.message)
        assert "memory=Memory(owners=(8, 8))" in str(warned.message)


def test_a_state_that_does_not_fit_is_refused():
    workers = Workers.simulate((3, 2))
    axis = workers.axis_name

    def step(owners, params):
        tx = transform("bytegrad", axis, owners)
        state = tx.init(params)
        update = workers.spmd(lambda g: tx.update(g, state), workers.spec)
        jax.eval_shape(update, gradients(workers, 0))

    with pytest.raises(ValueError, match=r"Pass Memory\(owners=\(3, 2\)\)"):
        step((2, 3), PARAMS)
    with pytest.raises(ValueError, match="a size for each axis"):
        step(6, PARAMS)
    with pytest.raises(ValueError, match="dtypes of the gradients"):
        step((3, 2), PARAMS | {"a": np.float16(PARAMS["a"])})
    with pytest.raises(ValueError, match="sets only `owners`"):
        transform("qadam", axis, (3, 2), decay=0.5)
    with pytest.raises(ValueError, match="use dtype='bfloat16'"):
        Memory(owners=(3, 2), dtype="int8")
    for owners in (), (2, 2, 2), (2, 0), (2.5, 2):
        with pytest.raises(ValueError, match="Memory: owners must be"):
            Memory(owners=owners)
