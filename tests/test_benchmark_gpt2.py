"""Our steps in the comparison with PyTorch on GPT-2 have the right numbers."""

import importlib
import json
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from pages import Page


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


@pytest.mark.release
@pytest.mark.parametrize("case", ["exact", "fsdp"])
def test_exact_cases_have_the_loss_of_pytorch(gpt2, data, case, monkeypatch):
    """The expected value is that of Hugging Face's model under PyTorch's DDP."""
    assert "h.0.attn.bias" not in data.weights()
    trainer = gpt2.ours.Trainer(gpt2.ours.CASES[case], data)
    trainer.steps(6)
    first = trainer.held_out_loss()
    monkeypatch.setenv("WORKER", "1")
    assert (first + trainer.held_out_loss()) / 2 == pytest.approx(3.782667, rel=1e-4)


@pytest.mark.release
def test_what_if_predicts_the_time_of_the_bytes_on_the_link(gpt2, facts):
    shapes = {"w": jax.ShapeDtypeStruct((5000, 5000), np.float32)}
    model = gpt2.advice.Model(shapes, 5000**2)
    found = gpt2.predict(facts, model, gpt2.problem.TINY)["100mbit"]
    wire = 8 * 1538 / 1448  # seconds of 100 MB, with Ethernet's headers
    for case, share in {"exact": 1, "bytegrad": 1 / 4, "diloco": 1 / 3}.items():
        assert found[case] == pytest.approx(1 + share * wire, rel=0.02)


def test_the_pages_state_the_stored_gains_over_the_all_reduce(gpt2):
    stored = json.loads(gpt2.RESULTS.read_text())
    readme = Page("README.md").text
    page = Page("docs/gpt2.md").text

    def seconds(network: str, case: str) -> float:
        return gpt2.report.seconds_to_target(stored, network, case)

    def gains(network: str) -> list[float]:
        exact, *others = (seconds(network, case) for case in gpt2.report.HEADLINE)
        return [exact / other for other in others]

    assert f"in {seconds('100mbit', 'exact'):,.0f} s with a plain all-reduce" in readme
    assert f"loss in {seconds('100mbit', 'background_4bit'):.0f} s" in readme
    assert f"DiLoCo takes {seconds('100mbit', 'torchft'):.0f} s" in readme
    tie = pytest.approx(seconds("1gbit", "torchft"), rel=0.05)
    assert seconds("1gbit", "background_4bit") == tie
    for network in gpt2.report.NETWORKS:
        assert f"is {gains(network)[-1]:.1f} times as fast" in readme
    assert all(f" {gain:.1f} times" in page for gain in gains("100mbit"))
    assert "only {:.1f}, {:.1f} and {:.1f} times".format(*gains("1gbit")) in page


def test_torchft_gets_the_fragments_of_our_streaming(gpt2, data):
    case, weights = gpt2.ours.CASES["streaming_diloco_4bit"], data.weights()
    state = jax.eval_shape(gpt2.ours._algorithm(case, data.settings).init, weights)
    traces = [optax.tree.get(part.outer_state, "trace") for part in state.fragments]
    names = [[k for k, x in trace.items() if x is not None] for trace in traces]
    assert gpt2.problem.fragments(reversed(weights)) == names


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
