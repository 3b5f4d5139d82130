"""The programs that XLA compiles for H100s and T4s give the CPU's results."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import table
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, algorithms, compressors, experiments
from bagua_jax.testing import algorithms as checks
from benchmarks.gpu_results import AXIS, distance

pytestmark = pytest.mark.plan
SGD = optax.sgd(0.1, momentum=0.9)
CODES = compressors.blockwise(8, 128)
# A product in another order changes its last bits, and so flips a few codes.
FLIPPED_CODES = 1e-3


@pytest.fixture
def agrees(h100s, record_property):
    """Compare both programs; ``--junitxml`` gets the distances."""

    def check(function, *args, within, **options):
        found = distance(*h100s.both(function, *args, **options))
        record_property("distance", found)
        assert found < within

    return check


# --- the replay itself ---


def test_a_replay_sees_a_dropped_cast(h100s):
    x = np.float32([1.001, 3.14159])
    cpu, gpu = h100s.both(jax.jit(lambda x: x.astype("bfloat16").astype("f4")), x)
    assert cpu.tolist() == [1.0, 3.140625] and gpu.tolist() == x.tolist()


def test_a_replay_passes_large_constants(agrees):
    workers, x = Workers.devices(4), np.arange(4000, dtype=np.float32).reshape(4, -1)
    agrees(workers.spmd(lambda row: row + x[0], workers.spec), x, within=1e-30)


@pytest.mark.release
def test_a_replay_adds_the_bias_and_the_relu_of_a_t4s_product(agrees):
    x, w = np.random.default_rng(0).standard_normal((2, 128, 128), np.float32)
    layer = jax.jit(lambda x, w, bias: jax.nn.relu(x @ w + bias[None]))
    agrees(layer, x, w, x[0], within=1e-6, chip="t4")


def test_a_replay_follows_layouts_views_and_groups(agrees):
    workers = Workers.devices((2, 2))

    def step(x):
        turned = jax.lax.all_gather(x.transpose(2, 0, 1), "node", axis=1)
        return turned.view("uint8")[..., ::-1].view("uint16"), jax.lax.psum(x, "local")

    x = np.arange(4 * 3 * 5 * 6, dtype=np.int32).reshape(4, 3, 5, 6)
    agrees(workers.spmd(step, workers.spec), x, within=1e-30, nodes=2)


@pytest.mark.parametrize(
    ("instruction", "cause"),
    [
        ('custom-call(%x), custom_call_target="__cudnn$convForward"', "cudnn"),
        ("constant({...})", "left out"),
        ("all-reduce(%x), channel_id=1, replica_groups={{0}}", "do not list devices"),
        ("all-to-all(%x), replica_groups=mesh['a'=4] {'a':(1)2}", "part of an axis"),
        ("all-gather-done(%x)", "starts elsewhere"),
        (
            'custom-call(%x), custom_call_target="__cublas$lt$matmul", backend_config='
            '{"gemm_backend_config": {"epilogue": "GELU"}}',
            "GELU",
        ),
    ],
)
def test_a_replay_refuses_what_it_cannot_translate(h100s, instruction, cause):
    from replay.translation import for_cpus

    with pytest.raises(NotImplementedError, match=cause):
        for_cpus(f"ENTRY %main {{\n  ROOT %y = f32[4]{{0}} {instruction}\n}}")


def test_a_replay_never_falls_back_to_the_cpus_program(h100s):
    with pytest.raises(NotImplementedError, match="callbacks"):
        h100s.run(jax.jit(lambda x: jax.debug.print("{}", x)), 1.0)
    with pytest.raises(AssertionError, match="no program was replayed"):
        h100s.run(jax.jit(jnp.sin), 1.0, only="cos")


# --- the three ways in ---


def draw(shape, *spec):
    x = np.random.default_rng(shape).standard_normal(shape, np.float32) / 8
    return jax.device_put(x, jax.NamedSharding(Workers.devices(4).mesh, P(*spec)))


def network(fsdp=None):
    return {"up": draw((64, 256), None, fsdp), "down": draw((256, 64), fsdp)}


def loss(params, x):
    return 64 * jnp.mean((jnp.tanh(x @ params["up"]) @ params["down"] - x) ** 2)


def moves(params):
    return jax.tree.map(np.subtract, *jax.device_get((params, network())))


CHIPS = pytest.mark.parametrize(
    "chip", ["h100", pytest.param("t4", marks=pytest.mark.release)]
)


@CHIPS
def test_a_chain(agrees, chip):
    workers = Workers.devices(4)
    tx = optax.chain(algorithms.bytegrad(axis_name=AXIS), SGD)

    @jax.jit
    @jax.shard_map(mesh=workers.mesh, in_specs=(P(), P(AXIS)), out_specs=P())
    def step(state, x):
        _, grads = bagua_jax.value_and_grad(loss, AXIS)(state[0], x)
        updates, moments = tx.update(grads, state[1])
        return optax.apply_updates(state[0], updates), moments

    replicated = jax.NamedSharding(workers.mesh, P())
    start = jax.device_put((network(), tx.init(network())), replicated)
    x = draw((128, 64), AXIS)
    agrees(lambda: moves(step(step(start, x), x)[0]), within=FLIPPED_CODES, chip=chip)


@pytest.mark.release_except("fsdp-h100")
@CHIPS
@pytest.mark.parametrize("form", ["plain", "fsdp", "nodes"])
def test_an_exchange(agrees, form, chip):
    nodes = 2 if form == "nodes" else 1
    workers = Workers.devices(4)
    if nodes > 1:
        workers = Workers.on(workers.mesh, AXIS, nodes=nodes)
    params, options = network(), {}
    if form != "plain":
        params = network(fsdp=AXIS)
        shardings = jax.tree.map(lambda x: x.sharding, params)
        options = {"shardings": shardings, "gather_weights": CODES}
    gradient = jax.jit(bagua_jax.grad(loss, workers, exchange=CODES, **options))
    x = draw((128, 64), AXIS)
    agrees(gradient, params, x, within=FLIPPED_CODES, nodes=nodes, chip=chip)


@CHIPS
def test_local_training(agrees, chip):
    def train_step(state, x):
        value, grads = jax.value_and_grad(loss)(state[0], x)
        updates, moments = SGD.update(grads, state[1])
        return (optax.apply_updates(state[0], updates), moments), value

    diloco = algorithms.diloco(axis_name=AXIS, local_steps=3)
    step = bagua_jax.local_training(
        train_step, diloco, Workers.devices(4), params=lambda state: state[0]
    )
    moments = jax.device_get(SGD.init(network()))

    def train():
        state = network(), moments
        for _ in range(7):
            state, _ = step(state, draw((128, 64), AXIS))
        return moves(step.average(state)[0])

    agrees(train, within=1e-5, chip=chip)


@pytest.mark.release
def test_check_devices_passes_the_programs_of_a_t4(h100s, capsys):
    h100s.run(bagua_jax.diagnostics.check_devices, chip="t4")
    assert "17 of 17 checks passed" in capsys.readouterr().out


# --- the runner, and every algorithm ---


@pytest.mark.parametrize(
    ("task", "algorithm"),
    [
        ("digits", "powersgd"),
        (
            "logistic",
            "compressed_mean(compressor=cast(float8_e4m3fn), plan=all_gather, "
            "unsafe=true)",
        ),
    ],
    ids=["powersgd", "cast"],
)
def test_a_simulated_run(
    agrees, monkeypatch, tmp_path_factory, without_figures, task, algorithm
):
    config = {"task": task, "workers": 16, "steps": 10, "algorithms": [algorithm]}

    def train():
        monkeypatch.chdir(tmp_path_factory.mktemp("run"))
        (run,) = experiments.run(config, where="simulate", batch_size=8)
        return run.model()

    agrees(train, within=1e-5, only="steps")


@pytest.mark.release_except("low_precision_decentralized-devices")
@pytest.mark.parametrize("place", [Workers.simulate, Workers.devices])
@pytest.mark.parametrize("row", table.ONE_EACH, ids=lambda row: row.algorithm)
def test_every_algorithm(agrees, row, place):
    rng = np.random.default_rng(0)  # regular values would lie on the ties of grids
    start = jax.tree.map(lambda x: rng.normal(size=x.shape).astype("f4"), checks.long())
    loop = table.training(place(4), row, jax.device_put(start))
    first, targets = loop.init(), table.targets(4)
    # 24 is past the longest warm-up. CocktailSGD has none, and it rounds and selects,
    # so one element that a last bit sends to another level soon changes others.
    steps = 8 if row.algorithm == "cocktail_sgd" else 24

    def train():
        state = first
        for _ in range(steps):
            state = loop.step(state, targets)
        return state[0]

    agrees(train, within=1e-4)
