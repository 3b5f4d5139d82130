"""Test the HTML report of finished runs: its text, and how a browser renders it."""

import functools
import re
import shutil
from pathlib import Path

import numpy as np
import pytest

from bagua_jax import experiments
from bagua_jax.experiments._reports.html import opening, page
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.time_and_bytes import costs
from bagua_jax.experiments.runs.finished import Finished

pytestmark = pytest.mark.quick

LEAD = "eval/accuracy"
LONG = "late_by_two_steps_from_the_first_to_the_last"
LATE = {"name": "delayed_gradients", "staleness": 2, "label": LONG}
TWO = {
    "steps": 12,
    "where": "simulate",
    "algorithms": ["gradient_allreduce", {"name": "bytegrad", "label": "byte"}],
}


def curve(name, accuracies, sent, *finals, diverged=False) -> costs.Aligned:
    """Make a setting with a final accuracy for each seed, and a cost for each step."""
    points = enumerate(accuracies)
    records = [{"step": step, LEAD: x} for step, x in points]
    runs = []
    for seed, final in enumerate(finals):
        settings = {"seed": seed, "where": "simulate", "workers": 4}
        summary = {"label": name.partition(", ")[0], LEAD: final, "diverged": diverged}
        runs.append(Finished(Path(), settings, summary, records, [], None))
    per_step = {"steps": 1, "bytes": sent, "10gbit": sent, "wan": 1.0}
    axes = {k: functools.partial(np.multiply, x) for k, x in per_step.items()}
    return costs.Aligned(name, runs, [axes] * len(runs))


def summary(shown: list[costs.Aligned]) -> list[str]:
    rose = {setting.name: "" for setting in shown}
    networks = {name: name for name in ("10gbit", "wan")}
    return opening.sentences(Standings.of(shown, LEAD), rose, networks)


def test_the_opening_names_all_runs_that_tie_for_the_fewest_bytes():
    shown = [curve(k, [0.1, 0.9], x, 0.9) for k, x in {"a": 4, "b": 8, "c": 4}.items()]
    assert summary(shown)[1].endswith("a and c sent the fewest bytes.")


def test_the_summary_names_the_best_run_by_accuracy_bytes_and_network():
    fast, small = (
        curve("fast", [0.1, 0.9, 0.91], 9.0, 0.91),
        curve("small", [0.1, 0.7, 0.88], 2.0, 0.88),
    )
    best, bytes_, networks = summary([fast, small])
    assert best == "Of 2 settings, fast ended with the best test accuracy, 91.0 %."
    # Both runs reach 88 %: `fast` after 2 steps of 9 bytes, `small` after 3
    # steps of 2 bytes. On the network wan, every step of both runs costs 1.
    assert "(88.0 %), small sent the fewest bytes" in bytes_
    assert "small on 10gbit; fast on wan" in networks
    cheap = curve("cheap", [0.1, 0.9, 0.41], 0.01, 0.41)
    _, behind, bytes_, _ = summary([fast, small, cheap])
    assert behind.endswith(": cheap.") and "(88.0 %), small sent" in bytes_
    assert "fewest" not in " ".join(summary([fast, cheap]))
    diverged = curve("fast", [0.1], 9.0, None, diverged=True)
    assert summary([diverged]) == ["No run ended with finite numbers."]


def test_a_single_seed_is_not_ranked_against_means_over_seeds():
    finals = {"a, rate 1": (0.7, 0.9), "b": (0.72, 0.84), "c": (0.99,)}
    shown = [curve(name, [], 1.0, *own) for name, own in finals.items()]
    best, ties, single = summary(shown)
    assert "a (rate 1) ended with the best test accuracy, 80.0 % (mean of 2" in best
    assert ties.startswith("The next, b, differs by -2 [-53, +49] points (95 %")
    assert single.endswith("one seed: c.")


@pytest.mark.release
def test_runs_that_differ_in_their_seed_are_one_setting(lab):
    lab.run(**TWO)
    lab.run("--seed", "1", "--algorithms", "byte", **TWO)
    own = lab.root / "own.yaml"
    own.write_text("between: {latency_seconds: 0.5, gbit_per_second: 1}")
    page.write(experiments.load(lab.root / "runs"), lab.root / "page.html", str(own))
    text = (lab.root / "page.html").read_text()
    # A ring all-reduce of four workers has six hops, each with a latency of 0.5 s.
    assert f'"networks": {{"{own}": {{"steady": 3.0' in text
    assert '<th scope="row">byte</th><td data-value="2.0">2</td>' in text
    assert "seeds <b>0, 1</b>" in text and "seeds <b>0</b>" in text
    assert "eval_every <b>" not in text  # it is the same in all runs
    assert text.count('"name": "byte"') == 2  # the page averages the two seeds


@pytest.fixture
def shown():
    """Open a page in a real browser."""
    sync_api = pytest.importorskip("playwright.sync_api", reason="needs playwright")
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if not browser:
        pytest.skip("needs Chromium on PATH")
    with sync_api.sync_playwright() as driver:
        page = driver.chromium.launch(executable_path=browser).new_page()
        page.set_default_timeout(600_000)  # a machine may be busy
        yield page


@pytest.mark.release
def test_the_page_renders_when_all_runs_diverged(lab, shown):
    gone = {"name": "gradient_allreduce", "may_diverge": True}
    gone["optimizer"] = {"name": "sgd", "learning_rate": 1e30}
    lab.run(**TWO | {"algorithms": [gone]})
    lab.main("report", str(lab.root / "runs"))
    faults = []
    shown.on("console", lambda message: faults.append(message.text))
    shown.goto((lab.root / "runs/report.html").as_uri())
    shown.wait_for_selector("body[data-drawn]")
    shown.check("#log")
    shown.get_by_text("no run has a point here").first.wait_for()
    assert faults == []


@pytest.mark.release
def test_the_page_renders_and_sorts_in_a_browser_without_requests(lab, shown):
    lab.run(**TWO | {"algorithms": [*TWO["algorithms"], LATE]})
    status, out, _ = lab.main("report", str(lab.root / "runs/small"))
    path = lab.root / "runs/small/report.html"
    assert status == 0 and "3 runs" in out and path.stat().st_size < 5e6
    faults, asked = [], []
    shown.on("console", lambda message: faults.append(message.text))
    shown.on("pageerror", lambda error: faults.append(str(error)))
    shown.on("request", lambda request: asked.append(request.url))
    shown.goto(path.as_uri())
    shown.wait_for_selector("body[data-drawn^=step]")
    before = shown.locator(".chart svg").first.inner_html()
    shown.select_option("#against", "bytes")
    shown.wait_for_selector("body[data-drawn^=bytes]")
    assert shown.locator(".chart svg").first.inner_html() != before
    for axis in ("rounds", "uplink+downlink"):
        shown.select_option("#against", axis)
        shown.wait_for_selector(f'body[data-drawn^="{axis}"]')
    button = shown.get_by_role("button", name=re.compile("^bytes.* per step"))
    orders = []
    for _ in range(2):
        button.press("Enter")
        orders.append(shown.locator("#runs tbody th").all_inner_texts())
    assert orders[0][0] == orders[1][-1] == "byte"
    staleness = shown.locator("#charts figure").last
    assert "staleness, steps" in staleness.text_content()
    assert "late_by" in staleness.text_content()
    # On phone screens, only tables may be wider than the screen.
    for width in (390, 320):
        shown.set_viewport_size({"width": width, "height": 800})
        shown.reload()
        shown.wait_for_selector("body[data-drawn]")
        shown.locator("main > details > summary").first.click()
        page_width = shown.evaluate("document.documentElement.scrollWidth")
        assert page_width == width
    assert faults == [] and {*asked} == {path.as_uri()}


@pytest.mark.release
def test_the_page_shows_or_names_a_run_that_sends_nothing(lab, shown):
    entries = [{"name": name, "local_steps": 2} for name in ("fedavg", "local_only")]
    clients = {"rounds": 3, "participation": 1.0, "where": "simulate"}
    assert lab.run(**clients, algorithms=entries)[0] == 0
    shown.set_default_timeout(60_000)
    shown.goto((lab.root / "runs/small/report.html").as_uri())
    shown.wait_for_selector("body[data-drawn^=step]")  # its rounds are all 0
    assert "of the clients' own models if they keep any" in shown.inner_text("main")
    shown.select_option("#against", "uplink")
    shown.check("#log")
    shown.get_by_text("is 0 or unknown: local_only").first.wait_for()
