"""Test the comparison with PyTorch on GPT-2: our steps, the goals, and resuming."""

import importlib
import io
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from rich.console import Console


@pytest.fixture
def gpt2(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    return importlib.import_module("benchmarks.network.gpt2.__main__")


@pytest.fixture
def data(gpt2, monkeypatch, tmp_path):
    pytest.importorskip("safetensors")
    gpt2.problem.prepare(gpt2.problem.TINY, tmp_path)
    monkeypatch.setenv(gpt2.problem.VARIABLE, str(tmp_path))
    monkeypatch.setenv("WORKER", "0")
    return gpt2.problem.Problem()


@pytest.fixture
def facts(gpt2):
    """Made-up results: our steps take 1 s, theirs 2 s, and exact ones 10 s."""

    def row(case):
        own = 10.0 if case in ("exact", "ddp") else 1 + (case not in gpt2.ours.CASES)
        return {"seconds": [own, 0.0, 99.0], "bytes": 1e6, "peak_bytes": 1e9}

    report = gpt2.report

    def runs(*pairs):
        return {
            report.key(pair): {
                "cases": {
                    c: row(c) for c in (*pair, *["alone"] * gpt2.is_background(pair[0]))
                }
            }
            for pair in pairs
        }

    times = {name: runs(*report.ALONE, *report.PAIRS) for name in report.NETWORKS}
    curves = {c: [(0, 4.0), (3, 3.5), (6, 3.1)] for pair in report.PAIRS for c in pair}
    curves |= {case: [(0, 4.0), (3, 3.5)] for case in report.EXACT}
    curves["ddp"] = [(0, 4.0), (3, 3.5), (6, 3.0)]
    curves["diloco"] = [(0, 4.0), (3, 2.9), (6, None)]
    curves["ddp_powersgd"] = [(0, 4.0), (3, 3.1), (6, 2.8)]
    return {
        "settings": gpt2.problem.TINY._asdict(),
        "times": times | {report.HOME: runs(report.HOME_PAIR)},
        "curves": curves,
        "predicted": {},
    }


@pytest.mark.release_except("fsdp")
@pytest.mark.parametrize("case", ["exact", "fsdp"])
def test_exact_cases_have_the_loss_of_pytorch(gpt2, data, case, monkeypatch):
    """The expected value is that of Hugging Face's model under PyTorch's DDP."""
    assert "h.0.attn.bias" not in data.weights()
    trainer = gpt2.ours.Trainer(gpt2.ours.CASES[case], data)
    trainer.steps(6)
    first = trainer.held_out_loss()
    monkeypatch.setenv("WORKER", "1")
    assert (first + trainer.held_out_loss()) / 2 == pytest.approx(3.782667, rel=1e-4)


def test_goals_use_medians_and_the_steps_to_the_loss_of_ddp(gpt2, facts):
    goals = {(g.network, g.what): g[2:] for g in gpt2.report.goals(facts)}
    assert goals["1gbit", "step: fsdp_8bit / fsdp2_bf16"] == (0.5, 1.0)
    assert goals["100mbit", "step: fsdp_8bit / fsdp2_bf16"] == (0.5, 0.6)
    # FSDP has DDP's curve. DiLoCo diverges. Two of the hook's four steps are exact.
    assert goals["1gbit", "time to DDP's last loss: fsdp / fsdp2"] == (0.5, 1 / 1.5)
    assert gpt2.report.seconds_to_target(
        facts, "1gbit", "ddp_powersgd"
    ) == pytest.approx(24)
    assert gpt2.report.seconds_to_target(facts, "1gbit", "diloco") is None
    assert goals["20mbit-30ms", "step: background_4bit_long / alone"] == (1, 1.1)


def test_an_exact_case_with_other_losses_does_not_get_the_curve_of_ddp(gpt2, facts):
    assert gpt2.report.differing(facts) == []
    facts["curves"]["fsdp"] = [(0, 4.0), (3, 3.51)]
    assert gpt2.report.differing(facts) == ["fsdp: 3.51 after 3 steps, ddp 3.5"]
    assert gpt2.report.last_loss(facts, "fsdp") is None


def test_a_piece_runs_only_missing_pairs_and_names_no_winner_early(gpt2, facts):
    assert gpt2.remaining(facts, gpt2.CASES) == []
    for network in gpt2.report.NETWORKS:
        del facts["times"][network]["exact / ddp"]
    assert gpt2.remaining(facts, gpt2.CASES) == [("exact", "ddp")]
    assert len(gpt2.remaining(facts, ["post_local_sgd"], again=True)) == 2
    assert not [g for g in gpt2.report.goals(facts) if g.what.startswith("time")]


def test_tables_and_figure_are_made(gpt2, facts, tmp_path):
    console = Console(record=True, width=130, file=io.StringIO())
    gpt2.report.show(facts, console)
    assert "streaming_diloco_4bit / post_local_sgd" in console.export_text()
    for draw in gpt2.report.draw, gpt2.report.draw_bars:
        draw(facts, file := tmp_path / f"{draw.__name__}.png")
        assert file.read_bytes().startswith(b"\x89PNG")


@pytest.mark.release
def test_what_if_predicts_the_time_of_the_bytes_on_the_link(gpt2, facts):
    shapes = {"w": jax.ShapeDtypeStruct((5000, 5000), np.float32)}
    model = gpt2.advice.Model(shapes, 5000**2)
    found = gpt2.predict(facts, model, gpt2.problem.TINY)["100mbit"]
    wire = 8 * 1538 / 1448  # seconds of 100 MB, with Ethernet's headers
    for case, share in {"exact": 1, "bytegrad": 1 / 4, "diloco": 1 / 3}.items():
        assert found[case] == pytest.approx(1 + share * wire, rel=0.02)


def test_torchft_gets_the_fragments_of_our_streaming(gpt2, data):
    case, weights = gpt2.ours.CASES["streaming_diloco_4bit"], data.weights()
    state = jax.eval_shape(gpt2.ours._algorithm(case, data.settings).init, weights)
    traces = [optax.tree.get(part.outer_state, "trace") for part in state.fragments]
    names = [[k for k, x in trace.items() if x is not None] for trace in traces]
    assert gpt2.problem.fragments(reversed(weights)) == names


class Falling:
    """Stands for the lab and two workers, whose loss is 9 / steps."""

    def __init__(self):
        self.steps, self.network, self.orders = 0, "", []

    def reshape(self, network):
        self.network = network.name

    def order(self, case, steps=0, loss=False):
        self.steps += steps
        self.orders.append((steps or "loss", self.network))
        answer = {"seconds": [self.steps] * steps, "bytes": 8, "peak_bytes": 9}
        return [answer | {"loss": 9 / (self.steps or 1) + off} for off in (-0.5, 0.5)]


def training(gpt2, case):
    workers, console = Falling(), Console(file=io.StringIO())
    one = gpt2.Training(case, workers, workers, gpt2.problem.TINY, console, True)
    return one, workers


def test_only_steps_on_a_slow_link_are_timed_and_no_loss_is_taken_there(gpt2):
    one, workers = training(gpt2, "bytegrad")
    one.advance(2)
    one.advance(2, "100mbit")
    fast, slow = "unshaped", "100mbit"
    expected = [("loss", fast), (2, fast), (1, slow), ("loss", fast), (1, slow)]
    assert workers.orders == expected
    times = {"seconds": [3.5], "medians": [3.5], "bytes": 8, "peak_bytes": 9}
    assert one.times == {slow: times}
    assert one.losses == [(0, 9), (3, 3)]


@pytest.mark.parametrize(
    ("case", "target", "last"),
    [
        ("ddp", None, 6),
        ("fsdp", 0.0, 3),  # only to check it against DDP
        ("diloco", 9.0, 6),
        ("diloco", 1.0, 9),
        ("diloco", 0.0, 12),
    ],
)
def test_a_curve_continues_until_the_target_or_the_limit(gpt2, case, target, last):
    one, _ = training(gpt2, case)
    one.advance(1)
    one.finish(target)
    assert one.losses[-1] == (last, 9 / last)


def test_a_background_case_is_timed_in_whole_rounds_from_a_merge(gpt2):
    workers, settings = Falling(), gpt2.problem.Settings()
    console = Console(file=io.StringIO())
    one = gpt2.Training("background_4bit", workers, workers, settings, console, True)
    one.finish(9.0)
    one.settle("unshaped")
    one.advance(one.turn, "100mbit")
    assert workers.orders[-3:] == [
        ("loss", "unshaped"),
        (4, "unshaped"),
        (15, "100mbit"),
    ]


@pytest.mark.release
def test_lora_learns_through_loading_and_a_restore_with_every_way_in(data, monkeypatch):
    pytest.importorskip("orbax.checkpoint")
    lora = importlib.import_module("benchmarks.lora")
    monkeypatch.setattr(lora, "interrupt", lora.Trainer.advance)  # pytest owns SIGINT
    plain, *others = (lora.run(way, data, steps=20) for way in lora.WAYS)
    gain = plain.first_loss - plain.last_loss
    assert gain > 0
    for found in others:
        assert found.is_base_unchanged and found.resumed_at == 11
        assert found.first_loss == plain.first_loss
        assert found.first_loss - found.last_loss > gain / 2
        assert found.bytes_sent < 0.3 * plain.bytes_sent


def test_the_headline_compares_the_turns_of_each_repeat(gpt2):
    headline = importlib.import_module("benchmarks.network.gpt2.headline")
    assert headline.stored_steps()["ddp"] == gpt2.problem.Settings().steps
    seconds = {"background_4bit": [1, 2, 3], "torchft": [4, 4, 20], "ddp": [9, 9, 9]}
    seconds |= {"diloco": [3, 3, 3], "post_local_sgd": [2, 2, 2]}
    times = {
        case: {x: {"seconds": seconds[case], "medians": [1, 2, 9]} for x in networks}
        for cases, networks in headline.RUNS.items()
        for case in cases
    }
    steps = dict.fromkeys(seconds, 100) | {"background_4bit": 200}
    table = headline.table({"times": times, "steps": steps})
    assert "| 2.00 | 4.00 (4.00 to 20.00) | 400 | 0.500 (0.300 to 1.000) |" in table
    assert table.endswith("| 200 | 1.500 (1.500 to 1.500) |")
