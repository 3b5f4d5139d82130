"""``bagua-jax what-if`` advises an algorithm, and its lines do what it predicts."""

import collections
import json
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from bagua_jax import network, wire
from bagua_jax.experiments._costs import advice, baseline

ROOT = Path(__file__).parents[2]
OPTIONS = {option.algorithm: option for option in advice.OPTIONS}
State = collections.namedtuple("State", "params")


def question(model, name="10gbit", shape=(4, 8), compute=0.2, **options):
    there = network.preset(name, *shape, **options)
    return advice.Question(model, there, "h100", compute, 0.25)


def test_the_manual_shows_what_the_command_prints(lab, monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    page = (ROOT / "docs" / "choose.md").read_text("utf-8")
    command, shown = re.findall(r"```\w+\n(.*?)```", page, re.S)[:2]
    path = lab.root / "advice.json"
    status, out, err = lab.main(*command.split()[1:], "--json", str(path))
    assert (status, err) == (0, "")
    for part in shown.split("..."):
        assert " ".join(part.split()) in " ".join(out.split())
    assert out.rstrip().endswith("state, metrics = step(state, batch)")
    found = json.loads(path.read_text())
    sent = {row["option"]: row["sent"] / 350e6 for row in found["rows"]}
    # A ring of 4 nodes sends 2 x 3/4 of its operand.
    expected = {baseline.NAME: 3, "float32 all-reduce": 6, "bytegrad": 1.5}
    expected["diloco"] = 6 / 30
    assert {k: sent[k] for k in expected} == pytest.approx(expected, rel=1e-3)


def test_losses_are_those_of_the_study():
    page = (ROOT / "experiments" / "findings" / "side_by_side.md").read_text("utf-8")
    study = dict(re.findall(r"^\| `(\w+)` \| [\d., ]+ \| ([-+][\d.]+)%", page, re.M))
    study |= {"gradient_allreduce": "0", "streaming_diloco": study["streaming"]}
    for option in advice.OPTIONS:
        assert option.loss in (None, float(study[option.algorithm]))
    assert advice.TOKENS_PER_PERCENT ** float(study["alone"]) == pytest.approx(8)


@pytest.mark.parametrize(
    ("name", "ports", "compute", "advised"),
    [("ib400", 8, 0.2, None), ("25gbit", 1, 2.0, None), ("1gbit", 1, 0.2, "diloco")],
)
def test_the_advice_depends_on_network_and_compute(name, ports, compute, advised):
    asked = question(advice.stand_in(350_000_000), name, compute=compute, ports=ports)
    usual = advice.usual(asked)
    rows = [advice.predict(OPTIONS[k], asked, usual) for k in ("bytegrad", "diloco")]
    chosen = advice.best([usual, *rows])
    assert (chosen and chosen.option.algorithm) == advised
    assert rows[1].run_gain < 4


@pytest.mark.parametrize("parameters", [1_000, 123_456_789, 405_000_000_000])
def test_a_stand_in_has_the_parameters_in_arrays_that_xla_can_index(parameters):
    model = advice.stand_in(parameters)
    size = model.shapes["matrix"].size
    assert size < 2**31 and model.copies * size == pytest.approx(parameters, rel=0.04)


def test_the_usual_all_reduce_is_hierarchical_where_that_is_faster():
    link, free = network.Link(1e-3, 1e9), network.Link(0, 1e15)
    there = network.Network.from_levels(4, 8, inside=free, between=link)
    sent = baseline.count(10**9, there)
    seconds = network.communication_time(sent, there).seconds
    assert seconds == pytest.approx(6e-3 + 2 * 3 / 4 * 2, rel=1e-4)


def test_the_all_reduces_of_all_arrays_pay_the_latency_once():
    shapes = dict.fromkeys("abc", jax.ShapeDtypeStruct((100,), np.float32))
    asked = question(advice.Model(shapes, 600, copies=2), "wan", (4, 1), compute=0.0)
    row = advice.predict(OPTIONS["gradient_allreduce"], asked, advice.usual(asked))
    assert (row.step, row.sent) == pytest.approx((6 * 30e-3, 1.5 * 4 * 600), rel=1e-3)


def loss_fn(params, batch):
    return jnp.mean((batch @ params["matrix"] - 1) ** 2)


def train_step(state, batch):
    loss, grads = jax.value_and_grad(loss_fn)(state.params, batch)
    return State(jax.tree.map(lambda x, g: x - 0.1 * g, state.params, grads)), loss


@pytest.mark.parametrize(
    ("name", "shape"),
    [
        ("bytegrad", (2, 4)),
        ("bytegrad", (4, 1)),
        ("diloco", (2, 4)),
        ("diloco", (4, 1)),
        pytest.param("streaming_diloco", (2, 4), marks=pytest.mark.slow),
        pytest.param("sparse_loco", (2, 4), marks=pytest.mark.slow),
    ],
)
def test_the_pasted_lines_run_and_send_the_predicted_bytes(name, shape):
    params = {"matrix": jnp.zeros((256, 384))}
    asked = question(advice.Model(params, 256 * 384), shape=shape)
    setup, call = advice.lines(OPTIONS[name], asked).rsplit("\n", 1)
    assert ("the first 25% of the steps" in setup) == OPTIONS[name].is_local
    scope = {"loss_fn": loss_fn, "train_step": train_step}
    exec(setup, scope)
    mesh = scope["workers"].mesh
    rows = np.random.default_rng(0).normal(1, 1, (16, 256)).astype(np.float32)
    batch = jax.device_put(rows, NamedSharding(mesh, scope["workers"].spec))
    params = jax.device_put(params, NamedSharding(mesh, P()))
    scope |= {"params": params, "state": State(params), "batch": batch}
    exec(call, scope)
    if OPTIONS[name].is_local:
        assert np.all(scope["metrics"] == 1)
        assert np.any(scope["step"].average(scope["state"]).params["matrix"] != 0)
        lowered = scope["step"].lower(scope["state"], batch)
    else:
        exact = jax.grad(loss_fn)(params, batch)["matrix"]
        error = np.abs(scope["grads"]["matrix"] - exact).max()
        assert error < 0.02 * np.abs(exact).max()
        lowered = jax.jit(scope["grad_fn"]).lower(params, batch)
    counted = shape[1] * wire.count(lowered.compile()).bytes_between(asked.there.nodes)
    predicted = advice.predict(OPTIONS[name], asked, advice.usual(asked))
    assert counted == pytest.approx(predicted.sent, rel=0.01)


def test_a_config_gives_the_model_and_more_algorithms(lab, monkeypatch):
    monkeypatch.setattr(advice, "OPTIONS", advice.OPTIONS[:2])
    path = lab.config(algorithms=["bytegrad", "decentralized"])
    status, out, _ = lab.main("what-if", path, "--network", "wan")
    assert status == 0 and "4 x 1 h100" in out
    assert "decentralized (config)" in out and "bytegrad (config)" not in out
    assert "No advice without a compute time" in out and "gain /step" not in out
    status, out, _ = lab.main("what-if", path, "--cluster", "1x4", "--compute", "1")
    assert status == 0 and "Keep the all-reduce" in out and "import" not in out


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--cluster 4x8", "--parameters: is missing"),
        ("--parameters 1B", "--cluster: is missing"),
        ("--parameters 1B --cluster 4x8", "--network: is missing"),
        ("--parameters 350 --cluster 1x8", "--parameters: must be a number from"),
        ("--parameters 1B --cluster 32", "--cluster: must be NODESxGPUS"),
        ("--parameters 1B --cluster 1x1", "--cluster: must have from 2 to"),
        ("--parameters 1B --cluster 1x8:h900", "--cluster: network: gpu must be one"),
        ("--parameters 1B --cluster 2x8 --network 10gb", "did you mean '10gbit'"),
        ("--parameters 1B --cluster 1x8 --compute nan", "--compute: must be"),
    ],
)
def test_invalid_flags_are_refused(lab, flags, message):
    status, _, err = lab.main("what-if", *flags.split())
    assert status == 2 and message in err
