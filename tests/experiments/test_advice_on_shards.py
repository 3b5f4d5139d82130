"""``what-if`` puts algorithms into ``sharded``, and its lines do what it predicts."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import bagua_jax
from bagua_jax import Workers, network, wire
from bagua_jax.experiments._advice import advice, advice_lines, gpu_memory

NODES, GPUS = 2, 4
DRAW = np.random.default_rng(0)
PARAMS = {
    "up": np.float32(DRAW.normal(0, 0.05, (256, 512))),
    "down": np.float32(DRAW.normal(0, 0.05, (512, 255))),  # only its rows divide
    "bias": np.zeros(255, np.float32),  # it stays whole
}
SPECS = {"up": jax.P(None, "local"), "down": jax.P("local"), "bias": jax.P()}
ROWS = np.float32(DRAW.normal(1, 1, (16, 256)))
FEEDBACK = {"error_feedback": "both"}
OPTIMIZER = {"learning_rate": 1e-3, "warmup_steps": 2}
OPTIONS = {
    label: advice.Option(label, *rest)
    for label, *rest in [
        ("powersgd", "powersgd", {"rank": 4}),
        ("topk", "ef_sgd", {"compressor": "topk(0.01)"}),
        ("8 bits", "bytegrad", FEEDBACK),
        ("owners", "bytegrad", FEEDBACK | {"memory": {"owners": [NODES, GPUS]}}),
        ("exact", "gradient_allreduce", {}),
        ("qadam", "qadam", OPTIMIZER),
        ("one_bit_adam", "one_bit_adam", OPTIMIZER),
        ("demo", "demo", {"learning_rate": 1e-3}),
    ]
}


def loss_fn(params, batch):
    hidden = jnp.tanh(batch @ params["up"])
    return jnp.mean((hidden @ params["down"] + params["bias"][None] - 1) ** 2)


def predicted(option, model, shape, budget):
    there = network.preset("10gbit", *shape)
    asked = advice.Question(model, there, "h100", 1.0, budget=budget)
    return advice.predict(option, asked, advice.usual(asked)), asked


def for_params(name):
    size = sum(x.size for x in PARAMS.values())
    budget = gpu_memory.Budget(14 * size, 0)
    return predicted(OPTIONS[name], advice.Model(PARAMS, size), (NODES, GPUS), budget)


def require_prediction(row, step, params, state, batch):
    """Hold a row's state and bytes to those of a step that runs."""
    kept = jax.tree.map(lambda x: x.sharding, (params, state))
    jitted = jax.jit(step, out_shardings=kept)
    compiled = jitted.lower(params, state, batch).compile()
    new, state = compiled(params, state, batch)
    assert loss_fn(jax.device_get(new), ROWS) < loss_fn(PARAMS, ROWS)
    assert row.fits and row.option.is_by_shard
    on_a_gpu = sum(x.addressable_data(0).nbytes for x in jax.tree.leaves(state))
    assert on_a_gpu == pytest.approx(row.memory.algorithm, abs=64)  # counters
    counted = GPUS * wire.count(compiled).bytes_between(np.arange(NODES).repeat(GPUS))
    assert counted == pytest.approx(row.sent, rel=0.01)


def placed_rows():
    mesh = Workers.devices((NODES, GPUS)).mesh
    return jax.device_put(ROWS, jax.NamedSharding(mesh, jax.P(mesh.axis_names)))


@pytest.mark.release
@pytest.mark.parametrize("name", ["powersgd", "topk", "8 bits", "owners", "exact"])
def test_the_advised_lines_keep_and_send_the_predicted_bytes(name):
    row, asked = for_params(name)
    setup, in_step = advice_lines.lines(row.option, asked).split("# In the step")
    scope = {"loss_fn": loss_fn, "params": PARAMS}
    exec(setup, scope)

    def step(params, kept, batch):
        own = scope | {"params": params, "kept": kept, "batch": batch}
        exec(f"#{in_step}", own)
        return optax.tree.add_scale(params, -0.01, own["grads"]), own["kept"]

    require_prediction(row, step, scope["params"], scope["kept"], placed_rows())


@pytest.mark.release
@pytest.mark.parametrize("name", ["topk", "8 bits", "qadam", "one_bit_adam", "demo"])
def test_the_lines_below_the_table_keep_and_send_the_predicted_bytes(name):
    row, _ = for_params(name)
    batch = placed_rows()
    mesh = batch.sharding.mesh
    shardings = {k: jax.NamedSharding(mesh, spec) for k, spec in SPECS.items()}
    params = jax.device_put(PARAMS, shardings)
    scope = {"jax": jax, "bagua_jax": bagua_jax, "mesh": mesh}
    scope |= {"loss_fn": loss_fn, "params": params}
    exec(advice_lines.wrappers([row.option]), scope)

    def with_optimizer(params, state, batch):
        _, grads = scope["grad_fn"](params, batch)
        updates, state = scope["tx"].update(grads, state, params)
        return optax.apply_updates(params, updates), state

    def with_exchange(params, state, batch):
        options = {"exchange": scope["exchange"], "state": state}
        take = bagua_jax.grad(loss_fn, scope["workers"], **options)
        grads, state = take(params, batch)
        return optax.tree.add_scale(params, -0.01, grads), state

    if "tx" in scope:
        require_prediction(row, with_optimizer, params, scope["opt_state"], batch)
    else:
        require_prediction(row, with_exchange, params, scope["kept"], batch)


def on_h100s(option, size, shape=(4, 8)):
    model, budget = advice.stand_in(int(size)), gpu_memory.Budget.of("h100")
    return predicted(option, model, shape, budget)[0]


@pytest.mark.release_except("topk*")
@pytest.mark.parametrize(
    ("name", "sent", "error"), [("powersgd", 0.023e9, 0.15), ("topk", 0.238e9, 0.01)]
)
def test_a_stand_in_agrees_with_the_decoder_of_the_benchmark(name, sent, error):
    """The figures are those of ``python -m benchmarks.shards``, for one GPU."""
    row = on_h100s(OPTIONS[name], 7.92e9)
    assert row.sent / 8 == pytest.approx(sent, rel=error)
    assert row.memory.algorithm == pytest.approx(3.96e9, rel=0.01)
    link = row.sent / (0.94 * 10e9 / 8)  # all GPUs of a node share its card
    assert 1 + link < row.step < 1.05 + 1.1 * link


@pytest.mark.release_except("marina*")
@pytest.mark.parametrize(
    ("name", "arguments", "size", "shape"),
    [
        ("powersgd", {}, 350e6, (4, 8)),  # it fits
        ("powersgd", {}, 8e9, (1, 8)),  # its workers are the GPUs
        ("dion", {"learning_rate": 0.01}, 8e9, (4, 8)),
        ("one_bit_lamb", {"learning_rate": 0.01}, 8e9, (4, 8)),
        ("gradient_tracking", {"learning_rate": 0.01}, 8e9, (4, 8)),
        ("marina", {"compressor": "randk(0.1)", "probability": 0.1}, 8e9, (4, 8)),
    ],
)
def test_a_row_stays_whole_if_it_fits_or_would_be_another_method(
    name, arguments, size, shape
):
    row = on_h100s(advice.Option(name, name, arguments), size, shape)
    assert not row.option.in_nodes and row.fits == (size < 1e9)


@pytest.mark.release_except("8e9*")
@pytest.mark.parametrize(
    ("size", "shards", "is_shown"),
    [("350e6", 1, False), ("8e9", 8, True), ("70e9", 8, False)],
)
def test_the_command_prints_the_line_of_a_sharded_row_that_fits(
    lab, monkeypatch, size, shards, is_shown
):
    monkeypatch.setattr(advice, "OPTIONS", (OPTIONS["powersgd"],))
    path = lab.root / "advice.json"
    flags = f"what-if --parameters {size} --cluster 4x8 --network 10gbit --json"
    status, out, err = lab.main(*flags.split(), str(path))
    assert (status, err) == (0, "")
    assert json.loads(path.read_text())["rows"][1]["shards"] == shards
    assert ("exchange = bagua_jax.sharded(algorithm, shardings)" in out) == is_shown
    assert ("bagua_jax.sharded" in out) == is_shown
