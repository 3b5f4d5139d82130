"""Tables and figures show what the field counts, in the unit that it has."""

import csv
import re

import pytest
from matplotlib.figure import Figure

from bagua_jax.experiments import load, tasks
from bagua_jax.experiments._reports import report

pytestmark = pytest.mark.quick


@pytest.fixture
def drawn(monkeypatch):
    """Return the panels of each figure by its file's name, and render none."""
    panels = {}
    monkeypatch.setattr(
        Figure, "savefig", lambda self, path, **_: panels.update({path.name: self.axes})
    )
    monkeypatch.setattr(report, "draw_all", lambda _, others: others[0].draw())
    return panels


@pytest.mark.release
def test_with_a_server_every_default_counts_its_links(lab, drawn):
    small = {"name": "diloco", "label": "small", "outer_optimizer": "sgd(1.0)"}
    small |= {"plan": "all_gather", "compressor": "cast(bfloat16)"}
    fields = {"where": "simulate", "workers": 8, "local_epochs": 1, "rounds": 2}
    lab.draws = True
    assert lab.run(algorithms=["local_sgd", small], **fields)[0] == 0
    model = tasks.quadratic().init(None).nbytes
    panel = drawn["loss_vs_bytes.png"][1]
    assert "uplink + downlink" in panel.get_xlabel()
    assert [x.get_xdata()[-1] for x in panel.lines] == [4 * model, 3 * model]

    runs, table, text = (lab.root / name for name in ("runs", "t.csv", "t.md"))
    _, out, _ = lab.main("compare", str(runs), "--table", str(table), str(text))
    for shown in out, text.read_text(), str(drawn["compare.png"]):
        assert "uplink" in shown and "downlink" in shown and "bytes" not in shown
    exact, halved = csv.DictReader(table.read_text().splitlines())
    assert float(halved["uplink bits to target"]) == 8 * model
    assert float(exact["bytes to target"]) == 2 * (2 * 7 / 8 * model)  # as on a ring
    lab.main(
        "compare", str(runs), "--against", "steps", "bytes", "seconds", "predicted"
    )
    assert "bytes" in drawn["compare.png"][-2].get_xlabel()

    path = lab.config(output=str(runs), algorithms=[small], **fields)
    _, out, _ = lab.main("sweep", path, "--grid", "seed=0")
    assert re.search(rf"uplink.*downlink.* {model // 2} B\W+{model} B", out, re.S)


def in_percent():
    task = tasks.quadratic()

    def evaluate(x, test):  # below 1 at first
        return {"accuracy": 90 / (1 + 1e3 * ((x - test["optimum"]) ** 2).mean())}

    return task._replace(evaluate=evaluate)


@pytest.mark.release
def test_an_accuracy_in_percent_is_shown_as_it_is(lab, drawn):
    fields = {"task": f"{__name__}:in_percent", "where": "simulate", "steps": 150}
    fields |= {"checkpoint_every": 150, "eval_every": 150}
    runs = lab.root / "runs"
    shown = [lab.run(**fields)[1], lab.main("compare", str(runs))[1]]
    right = load(runs)[0].summary["eval/accuracy"]
    shown += re.findall(r"<p>On 4.*?</p>", (runs / "small/report.html").read_text())
    path = lab.config(output=str(runs), **fields)
    shown.append(lab.main("sweep", path, "--grid", "seed=0")[1])
    numbers = [float(re.search(r"([\d,]+\.\d+) ?%", text)[1]) for text in shown]
    assert right > 2 and numbers == pytest.approx([right] * 4, abs=0.05)


@pytest.mark.release
def test_the_final_gaps_of_a_sweep_are_logarithmic(lab, drawn):
    path = lab.config(output=str(lab.root), task="libsvm", where="simulate")
    assert lab.main("sweep", path, "--grid", "optimizer.learning_rate=0.1,0.01")[0] == 0
    panel = drawn["sweep.png"][2]
    assert (panel.get_title() or panel.get_title("left"), panel.get_yscale()) == (
        "final gap",
        "log",
    )
