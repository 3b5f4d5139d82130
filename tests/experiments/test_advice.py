"""``bagua-jax what-if`` advises an algorithm, and its lines do what it predicts."""

import collections
import functools
import json
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from pages import Page

from bagua_jax import Workers, network, wire
from bagua_jax.experiments._advice import (
    advice,
    advice_lines,
    advice_report,
    baseline,
    gpu_memory,
)
from bagua_jax.experiments.runs import finished

ROOT = Path(__file__).parents[2]
OPTIONS = {option.label: option for option in advice.OPTIONS}
State = collections.namedtuple("State", "params")


def question(model, name="10gbit", shape=(4, 8), compute=0.2, **options):
    there = network.preset(name, *shape, **options)
    return advice.Question(model, there, "h100", compute)


@pytest.mark.release
def test_the_manual_shows_what_the_command_prints(lab, monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    page = Page("docs/choose.md")
    command, shown = page.code("what-if"), page.output("what-if")
    path = lab.root / "advice.json"
    status, out, err = lab.main(*command.split()[1:], "--json", str(path))
    assert (status, err) == (0, "")
    for part in shown.split("..."):
        assert " ".join(part.split()) in " ".join(out.split())
    assert out.rstrip().endswith("state, metrics = step(state, batch)")
    found = json.loads(path.read_text())
    sent = {row["option"]: row["sent"] / 350e6 for row in found["rows"]}
    # A ring of 4 nodes sends 2 x 3/4 of its operand.
    expected = {baseline.NAME: 3, "float32 all-reduce": 6, "bytegrad": 1.594}
    expected |= {"diloco": 6 / 30, "8-bit gradients": 1.5 * (1 + 8 / 128)}
    expected["bfloat16 FSDP"] = 3 * 2 * 31 / 32  # two gathers and a scatter, in rings
    assert {k: sent[k] for k in expected} == pytest.approx(expected, rel=1e-3)


def test_losses_without_a_paper_are_those_of_the_study():
    page = (ROOT / "experiments" / "findings" / "side_by_side.md").read_text("utf-8")
    study = dict(re.findall(r"^\| `(\w+)` \| [\d., ]+ \| ([-+][\d.]+)%", page, re.M))
    for option in advice.OPTIONS:
        if option.loss and option.loss.basis == "our study":
            assert option.loss.high == float(study[option.algorithm or "bytegrad"])


def answer(asked, *labels, plain=advice.ALL_REDUCE):
    usual = advice.usual(asked, plain)
    return [usual, *(advice.predict(OPTIONS[k], asked, usual) for k in labels)]


STREAMING = "streaming_diloco, 4 bits"


@pytest.mark.release_except("350000000.0*")
@pytest.mark.parametrize(
    ("size", "nodes", "name", "compute", "published", "advised"),
    [
        (350e6, 4, "10gbit", 0.2, {"diloco": 0.86, STREAMING: 1.43}, STREAMING),
        (1.3e9, 2, "1gbit", 0.5, {"diloco": 0.16, STREAMING: -0.4}, STREAMING),
        (150e6, 16, "10gbit", 0.1, {"diloco": 5.32}, "8-bit gradients"),
    ],
)
def test_the_advice_agrees_with_the_nearest_published_runs(
    size, nodes, name, compute, published, advised
):
    asked = question(advice.stand_in(int(size)), name, (nodes, 8), compute)
    rows = answer(asked, "8-bit gradients", "diloco", STREAMING)
    assert advice.best(rows).option.label == advised
    for row in rows[2:]:
        cost, expected = row.option.loss, published.get(row.option.label)
        assert cost.basis == ("extrapolated" if expected is None else "papers")
        assert row.run_gain == row.gain  # the papers take no steps in lockstep
        if expected is not None:
            assert cost.low <= expected <= cost.high
            assert cost.likely == pytest.approx(expected, abs=0.2)
            assert f"{expected:+.1f}%" in cost.evidence and "arXiv" in cost.evidence


@pytest.mark.parametrize(
    ("name", "ports", "compute"), [("ib400", 8, 0.2), ("25gbit", 1, 2)]
)
def test_on_a_link_that_is_fast_enough_nothing_is_advised(name, ports, compute):
    asked = question(advice.stand_in(350_000_000), name, compute=compute, ports=ports)
    assert (
        advice.best(answer(asked, "8-bit gradients", "diloco", "FSDP, 8 bits")) is None
    )


def test_each_line_gets_only_the_overlap_that_it_has():
    """The link takes 1 s for a byte of each parameter, and compute takes 9 s."""
    link = network.Link(0, 1e8)
    there = network.Network.from_levels(2, 1, inside=link, between=link)
    asked = advice.Question(advice.stand_in(10**8), there, "h100", 9.0)

    def waiting(option):
        return advice.predict(option, asked, advice.usual(asked)).step - 9

    def delayed(name, **arguments):
        option = advice.Option(name, name, arguments)
        return waiting(option), waiting(advice.completed(option))

    near = functools.partial(pytest.approx, abs=2e-3)
    assert waiting(OPTIONS["8-bit gradients"]) == near(1.0625 / 24)  # the last layer
    assert waiting(OPTIONS["FSDP, 8 bits"]) == near(3 * 1.0625 / 2 / 24)
    assert waiting(OPTIONS["bytegrad"]) == near(1.0625)
    assert delayed("delayed_gradients", staleness=1) == near((4, 4))
    assert delayed("diloco", local_steps=2) == near((2, 2))
    copies = 8e8 / 25e9
    assert delayed("eager_diloco", local_steps=2) == near((2, copies / 2))
    assert delayed("decentralized", topology="complete") == near((4, 4))
    # A delay that is longer than the time between exchanges does not widen the link.
    slow = asked._replace(compute=0.1)
    arguments = {"local_steps": 10, "fragments": 10, "staleness": 9}
    option = advice.completed(advice.Option("", "streaming_diloco", arguments))
    assert advice.predict(option, slow, advice.usual(slow)).step == near(0.4 + 0.05)


@pytest.mark.release
@pytest.mark.parametrize(
    ("size", "shape", "name", "is_beside"),
    [
        (7e9, (2, 8), "1gbit", True),
        (7e9, (2, 8), "10gbit", False),  # the copies take almost as long as the link
        (7e9, (2, 1), "1gbit", False),  # 140 GB do not fit into the host
        (70e9, (2, 8), "1gbit", False),
    ],
)
def test_the_background_is_advised_only_if_it_wins(size, shape, name, is_beside):
    asked = question(advice.stand_in(int(size)), name, shape, compute=size / 3.5e9)
    rows = answer(asked, STREAMING)
    option = OPTIONS[STREAMING]._replace(background=False)
    inside = advice.predict(option, asked, rows[0])
    assert rows[1].option.background == is_beside
    assert ("background=True" in advice_lines.lines(rows[1].option, asked)) == is_beside
    assert ("140 GB of memory" in advice_report.verdict(rows, asked)) == is_beside
    if is_beside:
        assert 2 + 8 * size / 25e9 / 30 < rows[1].step < inside.step / 1.05
    else:
        assert rows[1].step == inside.step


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
    row = advice.predict(OPTIONS["float32 all-reduce"], asked, advice.usual(asked))
    assert (row.step, row.sent) == pytest.approx((6 * 30e-3, 1.5 * 4 * 600), rel=1e-3)


def loss_fn(params, batch):
    return jnp.mean((batch @ params["matrix"] - 1) ** 2)


def train_step(state, batch):
    loss, grads = jax.value_and_grad(loss_fn)(state.params, batch)
    return State(jax.tree.map(lambda x, g: x - 0.1 * g, state.params, grads)), loss


OPTIONS |= {
    option.label: advice.completed(option)
    for option in [
        advice.Option("with state", "bytegrad", {"error_feedback": "both"}),
        advice.Option(
            "nested",
            "compressed_mean",
            {"compressor": "hadamard(blockwise(8, rounding=stochastic))"},
        ),
    ]
}


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "shape"),
    [
        ("8-bit gradients", (2, 4)),
        ("4-bit gradients", (4, 1)),
        ("FSDP, 8 bits", (2, 4)),
        ("with state", (2, 4)),
        ("diloco", (2, 4)),
        (STREAMING, (2, 2)),
        ("FSDP, 4-bit gradients", (4, 1)),
        ("nested", (4, 1)),
        ("diloco", (4, 1)),
        ("sparse_loco", (2, 4)),
    ],
)
def test_the_pasted_lines_run_and_send_the_predicted_bytes(name, shape):
    params = {"matrix": jnp.full((256, 384), 1e-3)}
    asked = question(advice.Model(params, 256 * 384), shape=shape)
    if name == STREAMING:  # the background pays on a slow link
        asked = question(asked.model, "wan", shape, compute=0.01)
    predicted = answer(asked, name)[1]
    option = predicted.option
    setup, call = advice_lines.lines(option, asked).rsplit("\n", 1)
    assert ("the first 25% of the steps" in setup) == (name == "sparse_loco")
    axes = ("node", "local") if asked.has_levels else "data"
    mesh = Workers.devices(asked.shape, axes).mesh
    rows = np.random.default_rng(0).normal(1, 1, (16, 256)).astype(np.float32)
    batch = jax.device_put(rows, NamedSharding(mesh, P(axes)))
    params = jax.device_put(params, NamedSharding(mesh, P(*[axes] * option.sharded)))
    exact = jax.grad(loss_fn)(params, batch)["matrix"]
    scope = {"loss_fn": loss_fn, "train_step": train_step, "batch": batch}
    scope |= {"params": params, "state": State(params)}
    exec(f"{setup}\n{call}", scope)
    if option.is_local:
        assert np.all(scope["step"].average(scope["state"]).params["matrix"] > 1e-3)
        assert ("background=True" in setup) == (name == STREAMING)
        if name == STREAMING:  # run a whole round; then count it in one program
            exec(f"for _ in range(32):\n    {call}", scope)
            assert np.all(scope["metrics"] < 0.1)
            scope["state"] = State(params)
            exec(
                f"{setup.replace('background=True', 'background=False')}\n{call}", scope
            )
        lowered = scope["step"].lower(scope["state"], batch)
    else:
        error = np.abs(scope["grads"]["matrix"] - exact).max()
        assert error < (0.3 if option.bits == 4 else 0.05) * np.abs(exact).max()
        lowered = jax.jit(scope["grad_fn"]).lower(params, batch)
    counted = shape[1] * wire.count(lowered.compile()).bytes_between(asked.there.nodes)
    if option.sharded:  # a single layer needs its weights only in the forward pass
        counted += (shape[0] - 1) / shape[0] * 256 * 384 * 1.0625
    assert counted == pytest.approx(predicted.sent, rel=0.01)


@pytest.mark.release
@pytest.mark.parametrize("name", [STREAMING, "8-bit gradients"])
def test_the_lines_shard_a_model_that_needs_it(name):
    params = {"matrix": np.full((256, 384), 1e-3, np.float32)}
    asked = question(advice.Model(params, 256 * 384), shape=(2, 4))
    whole = answer(asked, name)[1]
    room = 20 if whole.option.is_local else 15
    asked = asked._replace(budget=gpu_memory.Budget(room * asked.parameters, 0))
    row = answer(asked, name)[1]
    assert row.fits and row.option.in_nodes and row.step != whole.step
    mesh = Workers.devices((2, 4)).mesh
    rows = np.random.default_rng(0).normal(1, 1, (16, 256)).astype(np.float32)
    batch = jax.device_put(rows, NamedSharding(mesh, P(mesh.axis_names)))
    scope = {"loss_fn": loss_fn, "train_step": train_step, "batch": batch}
    scope |= {"params": params, "state": State(params)}
    exec(advice_lines.lines(row.option, asked), scope)
    if row.option.is_local:
        held = scope["state"]
        lowered = scope["step"].lower(held, batch)
    else:
        held = scope["grads"]
        exact = jax.grad(loss_fn)(params, rows)["matrix"]
        assert np.abs(held["matrix"] - exact).max() < 0.05 * np.abs(exact).max()
        lowered = jax.jit(scope["grad_fn"]).lower(scope["params"], batch)
    on_a_gpu = sum(x.addressable_data(0).nbytes for x in jax.tree.leaves(held))
    assert on_a_gpu == pytest.approx(row.memory.parameters + row.memory.algorithm, 1e-3)
    counted = 4 * wire.count(lowered.compile()).bytes_between(asked.there.nodes)
    assert counted == pytest.approx(row.sent, rel=0.01)


def on_h100s(size, shape):
    asked = question(advice.stand_in(int(size)), "25gbit", shape, compute=1.0)
    asked = asked._replace(budget=gpu_memory.Budget.of("h100"))
    return answer(asked, "8-bit gradients", "diloco", "FSDP, 8 bits"), asked


@pytest.mark.release_except("24000000000.0-shape2-8-bit gradients-8")
@pytest.mark.parametrize(
    ("size", "shape", "advised", "shards"),
    [
        (2e9, (4, 8), "diloco", 1),
        (8e9, (4, 8), "diloco", 8),
        (24e9, (4, 8), "8-bit gradients", 8),
        (70e9, (4, 8), "FSDP, 8 bits", 32),
        (8e9, (4, 1), "FSDP, 8 bits", 4),
    ],
)
def test_only_a_row_that_fits_is_advised(size, shape, advised, shards):
    rows, asked = on_h100s(size, shape)
    chosen = advice.best(rows)
    assert (chosen.option.label, asked.shards(chosen.option)) == (advised, shards)
    assert 15.99 * size / shards < chosen.memory.total < 0.75 * 85e9


@pytest.mark.parametrize(("size", "is_left_out"), [(2e9, True), (8e9, False)])
def test_a_verdict_says_whether_it_leaves_out_fsdp(size, is_left_out):
    asked = question(advice.stand_in(int(size)), "25gbit", (4, 8), compute=1.0)
    asked = asked._replace(budget=gpu_memory.Budget.of("h100"))
    rows = answer(asked, "FSDP, 8 bits")
    text = advice_report.verdict(rows, asked)
    assert text.startswith("Keep the all-reduce") or not is_left_out
    assert ("leaves out the rows with FSDP" in text) == is_left_out


def test_if_nothing_fits_the_smallest_cluster_that_does_is_named():
    rows, asked = on_h100s(405e9, (4, 8))
    assert advice.best(rows) is None is advice_report.facts(rows, asked)["advice"]
    nodes = int(re.search(r"--cluster (\d+)x8", advice_report.verdict(rows, asked))[1])
    for count in nodes - 1, nodes:
        larger = asked._replace(there=network.preset("25gbit", count, 8))
        assert advice.usual(larger).fits == (count == nodes)


@pytest.mark.release
def test_own_runs_replace_the_published_costs(lab, monkeypatch):
    monkeypatch.setattr(
        advice, "OPTIONS", (OPTIONS["diloco"], OPTIONS["8-bit gradients"])
    )
    diloco = {"name": "diloco", "local_steps": 2}
    assert lab.run(task="digits", algorithms=["gradient_allreduce", diloco])[0] == 0
    exact, own = (
        finished.read(lab.folder(label)).summary["eval/loss"]
        for label in ("gradient_allreduce", "diloco")
    )
    path = lab.root / "advice.json"
    flags = "what-if --parameters 1B --cluster 2x8 --network 1gbit --compute 0.1 --json"

    def costs(*runs):
        status, _, err = lab.main(
            *flags.split(), str(path), "--loss-from", *map(str, runs)
        )
        rows = json.loads(path.read_text())["rows"][1:] if status == 0 else []
        return {row["option"]: row["loss_percent"] for row in rows}, err

    expected = {"8-bit gradients": 0.25, "diloco (yours)": 100 * (own / exact - 1)}
    assert costs(lab.root / "runs")[0] == pytest.approx(expected)
    assert "one of gradient_allreduce" in costs(lab.folder("diloco"))[1]
    ends = {"Plain": "10,2", "DiLoCo": "10,2.1", "8-bit gradients": "5,2", "x": "10,2"}
    files = [lab.root / f"{name}.csv" for name in ends]
    for file, end in zip(files, ends.values(), strict=True):
        file.write_text(f"step,val_loss\n0,9\n{end}\n")
    found, err = costs(*files)
    assert found == pytest.approx({"8-bit gradients": 0.25, "diloco": 5})
    assert "no all-reduce has the same steps" in err and "x: name the curve" in err


def test_a_sharded_model_is_compared_with_plain_fsdp(lab):
    flags = "--parameters 7B --cluster 4x8 --network 25gbit --compute 1 --fsdp"
    status, out, _ = lab.main("what-if", *flags.split())
    assert status == 0 and "Use FSDP, 8 bits." in out and "diloco" not in out
    assert "gather_weights=exchange" in out and baseline.NAME not in out


def test_a_config_gives_the_model_and_more_algorithms(lab, monkeypatch):
    monkeypatch.setattr(advice, "OPTIONS", (OPTIONS["bytegrad"],))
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
        ("--parameters 1B --cluster 1x8 --activations 90", "less than the 85 GB"),
        ("--parameters 1B --cluster 1x8 --compute nan", "--compute: must be"),
    ],
)
def test_invalid_flags_are_refused(lab, flags, message):
    status, _, err = lab.main("what-if", *flags.split())
    assert status == 2 and message in err


def test_a_row_that_only_lacks_room_is_named_with_the_gpus_that_it_needs():
    def verdict(nodes):
        there = network.preset("ib400", nodes, 8)
        model = advice.stand_in(405 * 10**9)
        budget = gpu_memory.Budget.of("h100")
        asked = advice.Question(model, there, "h100", 10.0, budget=budget)
        rows = answer(asked, "FSDP, 8 bits", plain=advice.FSDP)
        return advice_report.verdict(rows, asked)

    (nodes,) = re.findall(r"8 bits would gain .* --cluster (\d+)x8", verdict(15))
    assert verdict(int(nodes)).startswith("Use FSDP, 8 bits")
    assert verdict(int(nodes) - 1).startswith("Keep")
