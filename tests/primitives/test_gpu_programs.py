"""Run on CPUs the programs that GPUs get for many buckets and many workers."""

import functools
import re
import types
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from exchanging import compile_for
from oracles import exchanges, low_precision_decentralized, one_bit_adam
from oracles.scatter_reduce import c_lp_s

from bagua_jax import (
    Workers,
    _batches,
    aggregators,
    algorithms,
    primitives,
    topologies,
    wire,
    worker_local,
)
from bagua_jax import compressors as C
from bagua_jax.compressors import _form, _sums
from bagua_jax.error_feedback import Memory
from bagua_jax.primitives import _gathered, shards
from bagua_jax.wire._links import count_links

AXIS = "workers"
SHAPE = (66, 65)
LONG = (257, 256)  # its indices have 32 bits, so its messages can be cut into pieces
EXCESS = "sends more than the exact mean"
pytestmark = pytest.mark.filterwarnings(f"ignore:.*{EXCESS}")


def gradients(n, steps=2, shape=SHAPE):
    """Leaves [n, steps, ...] of very unequal scales; in the last step one has a NaN."""
    rng = np.random.default_rng(0)
    draw = lambda k: 30.0 ** (k - 2) * rng.standard_normal((n, steps, *shape))  # noqa: E731
    leaves = [np.float32(draw(k)) for k in range(5)]
    leaves[3][-1, -1, 0, 7] = np.nan
    return leaves


def run(platform, workers, name, grads, **options):
    """Return the updates of all steps and workers, and the floats of the states."""
    entry, axis = algorithms.REGISTRY[name], workers.axis_name
    tx = entry.factory(**options, axis_name=axis, bucket_bytes=1)

    def steps(grads):
        params = [jnp.zeros(g.shape[1:], g.dtype) for g in grads]
        params = worker_local(params, axis) if entry.own_params else params

        def step(state, grads):
            updates, state = tx.update(grads, state, params)
            floats = [x for x in jax.tree.leaves(state) if x.dtype == jnp.float32]
            return state, (updates, floats)

        return worker_local(jax.lax.scan(step, tx.init(params), grads)[1], axis)

    grads = jax.device_put(grads, jax.NamedSharding(workers.mesh, workers.spec))
    program = workers.spmd(steps, workers.spec)
    with pytest.MonkeyPatch.context() as patch:  # treat five small leaves as a model
        patch.setattr(_batches, "_MAX_SHARE", 0.5)
        patch.setattr(_gathered, "_MIN_GATHERED_BYTES", 1)
        patch.setattr(_form, "_MAX_DECODED", 10_000)
        return jax.device_get(compile_for(platform, program, grads)(grads))


def assert_close(actual, expected, ties=0.0):
    """Compare up to rounding; a share ``ties`` of the codes may round the other way."""
    actual, expected = np.float32(actual), np.float32(expected)
    np.testing.assert_array_equal(np.isnan(actual), np.isnan(expected))
    scale = np.nanmax(np.abs(expected), initial=0)
    assert np.mean(np.abs(actual - expected) > (1e-3 if ties else 1e-5) * scale) <= ties


def traced(name, n, shapes, dtype="float32", **options):
    workers = Workers.abstract(n)
    tx = algorithms.REGISTRY[name].factory(**options, axis_name=AXIS)
    tree = [jax.ShapeDtypeStruct((n, *shape), dtype) for shape in shapes]
    step = workers.spmd(lambda g: tx.update(g, tx.init(g), g), workers.spec)
    return step.trace(*workers.placed((tree,), workers.spec))


def lowered(*args, **options):
    return traced(*args, **options).lower(lowering_platforms=("cuda",))


@pytest.fixture
def in_pieces():
    """Record whether entries are gathered in pieces."""
    real = _gathered._sum_in_pieces
    with mock.patch.object(_gathered, "_sum_in_pieces", wraps=real) as spy:
        yield spy


# --- results ---


@pytest.mark.release_except("3")
@pytest.mark.parametrize("n", [3, 1, 2, 8])
def test_each_bucket_of_a_batch_has_its_own_range(n):
    grads = gradients(n)
    means, _ = run("cuda", Workers.devices(n), "bytegrad", grads, block=None)
    for leaf, mean in zip(grads, means, strict=True):
        np.testing.assert_array_equal(mean, mean[[0] * n])
        for t in range(2):
            expected = c_lp_s(leaf[:, t].reshape(n, -1))[0]
            assert_close(mean[0, t].ravel(), expected, ties=0.002)


@pytest.mark.release_except("pieces")
@pytest.mark.parametrize(("n", "ratio"), [(3, 0.1), (5, 0.25)], ids=["whole", "pieces"])
def test_topk_with_feedback_equals_numpy(n, ratio, in_pieces):
    grads = gradients(n, shape=LONG if n == 5 else SHAPE)
    options = {"compressor": C.topk(ratio), "plan": "all_gather"}
    means, _ = run("cuda", Workers.devices(n), "compressed_mean", grads, **options)
    assert in_pieces.called == (n == 5)
    for leaf, mean in zip(grads, means, strict=True):
        np.testing.assert_array_equal(mean, mean[[0] * n])
        error = 0
        for t in range(2):
            x = leaf[:, t].reshape(n, -1) + error
            order = np.argsort(-np.nan_to_num(np.abs(x), nan=np.inf), kind="stable")
            sent = np.where(np.argsort(order) < round(ratio * x.shape[1]), x, 0)
            error = x - sent
            assert_close(mean[0, t].ravel(), sent.mean(0))


@pytest.mark.release_except("shift_one")
@pytest.mark.parametrize("name", ["shift_one", "one_peer_exponential"])
def test_a_rotating_topology_mixes_by_its_matrices(name):
    grads, graph = gradients(4, steps=3), getattr(topologies, name)(4)
    options = {"topology": graph, "combine": "after"}
    mixed, _ = run("cuda", Workers.devices(4), "decentralized", grads, **options)
    for leaf, result in zip(grads, mixed, strict=True):
        for t in range(3):
            weights = graph.mixing_matrix(t)[..., None, None]
            assert_close(
                result[:, t], np.where(weights, weights * leaf[:, t], 0).sum(1)
            )


def test_accelerators_weight_a_gathered_mean():
    workers = Workers.devices(3)
    rows = np.random.default_rng(0).standard_normal((3, 5000), "f")
    weights = np.float32([0.5, 0.5, 2])

    def mean(x, weight):
        return primitives.gather_mean(x, C.topk(1.0), axis_name=AXIS, weight=weight)[0]

    split = jax.NamedSharding(workers.mesh, workers.spec)
    args = jax.device_put((rows, weights), split)
    found = compile_for("cuda", workers.spmd(mean, workers.spec), *args)(*args)
    assert_close(found, np.average(rows, 0, weights))


MEAN, ROTATING = "compressed_mean", {"topology": "one_peer_exponential"}
RANDOM = {"compressor": C.blockwise(4, rounding="stochastic")}
CASES = {  # workers, algorithm, options
    "keys": (3, MEAN, RANDOM),
    "owners": (3, MEAN, {"compressor": C.sign(), "memory": Memory(owners=3)}),
    "sparse parts": (3, MEAN, {"compressor": C.topk(0.1), "plan": "scatter_reduce"}),
    "ring": (3, MEAN, RANDOM | {"plan": "ring"}),
    "dense gather": (3, MEAN, RANDOM | {"plan": "all_gather"}),
    "shared mask": (2, MEAN, {"compressor": C.randk(0.1)}),
    "codec state": (2, MEAN, {"compressor": C.round_robin(0.1)}),
    "median": (
        3,
        MEAN,
        {"compressor": C.topk(0.5), "aggregator": aggregators.median()},
    ),
    "hierarchy": ((2, 2), "bytegrad", {"error_feedback": "both"}),
    "hierarchy in pieces": ((4, 2), "ef21", {"compressor": C.topk(0.4)}),
    "demo": (3, "demo", {"learning_rate": 0.1}),
    "demo in pieces": (8, "demo", {"learning_rate": 0.1, "topk": 200}),
    "choco": (3, "choco_sgd", {"compressor": C.sign(), "consensus_step_size": 0.3}),
    "replicas": (3, "low_precision_decentralized", {}),
    "rotating codes": (4, "quantized_gossip", RANDOM | ROTATING),
    "push": (4, "stochastic_gradient_push", ROTATING),
    "late push": (4, "overlapped_push", ROTATING),
}


@pytest.mark.release_except("owners", "hierarchy")
@pytest.mark.parametrize("case", CASES)
def test_gpus_get_the_results_and_states_of_cpus(case, in_pieces):
    shape, name, options = CASES[case]
    workers = Workers.devices(shape)
    is_cut = case == "hierarchy in pieces"
    grads = gradients(
        workers.num_workers, shape=(2, np.prod(LONG)) if is_cut else SHAPE
    )
    on_gpus, on_cpus = (
        run(p, workers, name, grads, **options) for p in ("cuda", "cpu")
    )
    jax.tree.map(functools.partial(assert_close, ties=0.002), on_gpus, on_cpus)
    assert in_pieces.called == is_cut


def _with_errors(exchange):
    def updates(grads):
        errors = np.zeros((2, *grads[0].shape), "f4")
        for g in grads:
            mean, *errors = exchange(g, *errors)
            yield mean

    return updates


def _from_zero(oracle):
    def updates(grads):
        zeros = np.zeros_like(grads[0])
        state = oracle.init(zeros)
        for t, g in enumerate(grads):
            state = oracle.step(state | {"x": zeros}, g, t, np.rint)
            yield state["x"]

    return updates


def _largest(x):
    """Top-k that ranks NaN first."""
    return np.where(exchanges.topk(0.1)(np.nan_to_num(x, nan=1e30)), x, 0)


AS_GIVEN = types.SimpleNamespace(init=lambda x: {}, update=lambda state, g: (g, {}))
OWN_PARTS = {  # options, and the updates of one shard in NumPy
    "bytegrad": ({"block": None, "error_feedback": "both"}, _with_errors(c_lp_s)),
    MEAN: (
        {"compressor": C.topk(0.1), "plan": "scatter_reduce"},
        _with_errors(functools.partial(exchanges.scatter_reduced, _largest)),
    ),
    "one_bit_adam": (
        {"learning_rate": 0.1, "warmup_steps": 1, "eps": 1.0, "revise_variance": False},
        _from_zero(one_bit_adam.oracle(0.1, [slice(None)], 1, 0.9, 0.999, 1.0)),
    ),
    "low_precision_decentralized": (
        {},
        _from_zero(low_precision_decentralized.oracle(AS_GIVEN, [slice(None)])),
    ),
}


@pytest.mark.release_except("low_precision_decentralized")
@pytest.mark.filterwarnings("ignore:invalid value:RuntimeWarning")
@pytest.mark.parametrize("name", OWN_PARTS)
def test_own_parts_in_a_hierarchy_equal_numpy(name):
    options, oracle = OWN_PARTS[name]
    grads = gradients(6, steps=3, shape=(2, 4099))  # each row is a shard
    memory = Memory(owners=(3, 2))
    updates, _ = run(
        "cuda", Workers.devices((3, 2)), name, grads, **options, memory=memory
    )
    assert np.isnan(updates[3]).any()
    for leaf, update in zip(grads, updates, strict=True):
        np.testing.assert_array_equal(update[::2], update[1::2])
        of_nodes = (leaf[::2] + leaf[1::2]) / 2
        for shard in range(2):
            for t, expected in enumerate(oracle(of_nodes[:, :, shard].swapaxes(0, 1))):
                expected = np.broadcast_to(expected, (3, 4099))
                assert_close(update[::2, t, shard], expected, ties=0.002)


@pytest.mark.release_except("512")
@pytest.mark.parametrize("n", [3, 127, 512])
def test_sums_of_entries_are_precise_at_each_place_in_any_order(n):
    rng, size = np.random.default_rng(n), 5000
    scales = 10 ** rng.uniform(-28, 34, size + 9)  # the last places are padding
    places = np.int32([[0, *1 + rng.permutation(size + 8)[:999]] for _ in range(n)])
    values = np.float32(rng.standard_normal(places.shape) * scales[places])
    values[:, 0] = np.nextafter(np.float32(2), np.float32(0))  # fills the integers
    values[0, 1:4] = np.nan, np.inf, -np.inf
    add = jax.jit(_sums.sum_entries, static_argnums=2)
    total = add(places, values, size)
    np.testing.assert_array_equal(total, add(places[::-1], values[::-1], size))
    exact, mass = (
        np.bincount(places.flat, x.flat, size)[:size] for x in (values, abs(values))
    )
    finite = np.isfinite(exact)
    np.testing.assert_array_equal(np.isfinite(total), finite)
    assert (abs(np.float64(total) - exact) <= 1e-6 * mass)[finite].all()


# --- sizes of programs ---


def test_messages_do_not_grow_with_the_buckets_and_bytes_stay():
    step = traced("bytegrad", 64, [SHAPE] * 32, bucket_bytes=1)
    cpu, gpu = (
        wire.intended(step.lower(lowering_platforms=(p,))) for p in ("cpu", "cuda")
    )
    assert (len(cpu.collectives), len(gpu.collectives)) == (64, 16)
    assert cpu.bytes_per_worker == gpu.bytes_per_worker


def test_a_server_sends_the_dense_mean_of_every_bucket():
    options = {"compressor": C.topk(0.1), "plan": "all_gather", "bucket_bytes": 1}
    step = traced(MEAN, 64, [(1000,)] * 16, **options)
    links = count_links(step.jaxpr, AXIS, 64, 4000 * 16)
    assert links[:2] == (600 * 16, 4000 * 16)


@pytest.mark.release_except("quantized_gossip-options2")
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("decentralized", {}),
        ("decentralized", {"dtype": "bfloat16"}),
        ("quantized_gossip", RANDOM),
        ("moniqua", {"theta": 1.0}),
        ("gradient_tracking", {"learning_rate": 0.1}),
        ("stochastic_gradient_push", {}),
        ("overlapped_push", {}),
    ],
)
def test_a_rotating_topology_branches_once(name, options):
    step = lowered(name, 8, [(9,), (8,), (9,)], bucket_bytes=1, **ROTATING, **options)
    hlo = step.as_text("hlo")
    assert len(re.findall(r"branch_computations={[^,}]+,[^,}]+,[^,}]+}", hlo)) == 1


@pytest.mark.release_except("demo-options1")
@pytest.mark.parametrize(
    ("name", "options"),
    [(MEAN, {"compressor": C.topk(0.01)}), ("demo", {"learning_rate": 0.1})],
)
def test_gathers_do_not_grow_with_the_workers(name, options):
    text = lowered(name, 2048, [(4096, 4096)], **options).as_text()
    ((*shape, dtype),) = [
        x.split("x") for x in re.findall(r"all_gather.*-> tensor<(\w+)>", text)
    ]
    assert np.prod([*map(int, shape)]) * {"ui8": 1, "i32": 4}[dtype] < 8.1 * 4096**2


# --- sending more than the exact mean ---


@pytest.mark.release_except("bfloat16-50")
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("dtype", "most"), [("float32", 100), ("bfloat16", 50)])
def test_the_warning_states_the_counted_bytes_of_both_plans(dtype, most):
    def sent(n, **plan):
        step = lowered(MEAN, n, [(2**20,)], dtype, compressor=C.topk(0.01), **plan)
        return f"{wire.intended(step).bytes_per_worker / 2**20:.2f}"

    sent(most)
    with pytest.warns(UserWarning, match=EXCESS) as said:
        gathered = sent(most + 2)
    cured = sent(most + 2, plan="scatter_reduce")
    assert re.search(
        f"{gathered} bytes.*'scatter_reduce'.* {cured}", str(said[0].message)
    )


@pytest.mark.release_except("demo-options2-smaller topk")
@pytest.mark.parametrize(
    ("name", "options", "cure"),
    [
        ("ef21", {"compressor": C.topk(0.01)}, "scatter_reduce"),
        ("dgc", {"ratio": 0.01, "momentum": 0.9}, "scatter_reduce"),
        ("demo", {"learning_rate": 0.1}, "smaller topk"),
        (MEAN, {"compressor": C.topk(0.9)}, "Compress more"),
    ],
)
def test_other_exchanges_warn_too(name, options, cure):
    with pytest.warns(UserWarning, match=f"{name}: .*{EXCESS}.*{cure}"):
        traced(name, 512, [(512, 512)], **options)


# --- more than 2^31 elements ---


@pytest.mark.release_except("scatter_reduce")
@pytest.mark.parametrize("plan", ["scatter_reduce", "ring"])
def test_no_offset_is_beyond_int32(plan):
    step = lowered(MEAN, 3, [(50_003, 50_003)], compressor=C.sign(), plan=plan)
    sliced = re.findall(
        r"dynamic_(?:update_)?slice .*: \(tensor<(\d+)x", step.as_text()
    )
    assert sliced and max(map(int, sliced)) < 2**31


def test_padding_is_found_beyond_int32():
    filled = shards._filled(jnp.arange(5), 2**30, 3 * 2**30 + 7)
    assert filled.tolist() == [2**30, 2**30, 2**30, 7, 0]
    with pytest.raises(ValueError, match="fewer than 2.31 elements"):
        shards._filled(jnp.arange(2), 2**31, 2**32 - 1)
