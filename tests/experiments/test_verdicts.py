"""Which run wins: directions, conditions, rounds, and runs of several versions."""

import csv
import itertools
import json

import numpy as np
import pytest

import bagua_jax
from bagua_jax.experiments import load
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._reports import report
from bagua_jax.experiments._reports.drawing import aligned
from bagua_jax.experiments._reports.html import page
from bagua_jax.experiments._reports.other_logs.curves_from_files import read_curve
from bagua_jax.experiments._reports.quality import direction
from bagua_jax.experiments._reports.results.standings import Standings
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments.runs.finished import Finished

RATE = "optimizer.learning_rate"


@pytest.fixture
def made(tmp_path):
    def make(value, settings, metric="loss", label="a", **summary):
        key = f"eval/{metric}"
        usual = {"where": "simulate", "seed": 0, "algorithm.name": "local_sgd"}
        summary = {"label": label, key: value, "wire": None} | summary
        summary |= {"diverged": False, "steps": 42, "consensus/distance_sq": 0}
        lines = [{"step": 40, key: value}]
        return Finished(tmp_path / "e/r", usual | settings, summary, lines, [], None)

    return make


@pytest.fixture
def compare(lab, monkeypatch):
    """Return the rows of the CSV table, the legend of the panel, and the output."""

    def run(runs, *flags, axis="steps"):
        drawn, table = [], lab.root / "t.csv"
        monkeypatch.setattr(base, "read_runs", lambda _: runs)
        monkeypatch.setattr(aligned, "draw_panel", lambda x, *_: drawn.extend(x))
        monkeypatch.setattr(
            "bagua_jax.experiments._reports.settings.seeds.experiments_of",
            lambda _: "e",
        )
        flags += ("--panel", axis, "--table", str(table))
        status, out, err = lab.main("compare", str(lab.root), *flags)
        assert status == 0, err
        rows = [*csv.DictReader(table.read_text().splitlines())]
        return rows, [own.name for own in drawn], out

    return run


def test_usual_names_have_their_direction():
    higher = "acc Accuracy test_acc acc@5 top1 AUC macro_f1 mIoU mAP r2 acc_worker_mean"
    lower = "loss top1_error dice_loss neg_auc mape perplexity rmse gap"
    higher += " acc_norm F1Score f_score r_squared top1acc AUCROC sacrebleu pass@1"
    lower += " top1_errors accuracy_gap accuracy_drop gradient_norm_sq"
    assert {direction.sign(f"eval/{x}") for x in higher.split()} == {1}
    assert {direction.sign(f"eval/{x}") for x in lower.split()} == {-1}


@pytest.mark.release
@pytest.mark.parametrize("until", [(), ("--until", "0.5")])
@pytest.mark.parametrize(
    ("metric", "better", "best"),
    [
        ("acc", "auto", 0.9),
        ("q", "lower", 0.1),
        ("q", "higher", 0.9),
        ("acc", "lower", 0.1),
    ],
)
def test_the_direction_is_printed_and_can_be_set(
    made, compare, metric, better, best, until
):
    runs = [made(x, {RATE: x}, metric) for x in (0.1, 0.9)]
    (row,), _, out = compare(runs, "--best", "--better", better, *until)
    assert float(row[f"final {metric}"]) == best
    assert f"{'higher' if best == 0.9 else 'lower'} is better" in out


@pytest.mark.release
@pytest.mark.parametrize("until", [(), ("--until", "2.5")])
@pytest.mark.parametrize(
    "field", ["sharding", "participation", "workers", "local_epochs"]
)
def test_each_condition_has_its_own_best_rate(made, compare, field, until):
    runs = [
        made(
            x + 5 * (rate != x) + (label == "b") / 4,
            {field: x, RATE: rate, "seed": seed},
            label=label,
        )
        for label, x, rate, seed in itertools.product("ab", (1, 2), (1, 2), (0, 1))
    ]
    for run in runs:  # the step of the target is known, and a gets there first
        first = 38 if run.summary["label"] == "a" else 39
        reached = [run.metrics[0] | {"step": step} for step in range(first + 1, 41)]
        run.metrics[:] = [{"step": first, "eval/loss": 9}, *reached]
    rows, legend, _ = compare(runs, "--best", *until)
    assert [row["final loss"] for row in rows] == ["1", "2", "1.25", "2.25"]
    assert [row["best"] for row in rows] == ["True", "True", "False", "False"]
    assert legend == [f"{a}, {field.replace('_', ' ')} {x}" for a in "ab" for x in "12"]
    table = Standings.of_groups(seeds.grouped(runs), "eval/loss")
    assert [table.grid.value(x, RATE) for x in table.chosen.values()] == [1, 2, 1, 2]


@pytest.mark.release
@pytest.mark.parametrize(
    ("arguments", "rounds"),
    [
        ({"name": "marina", "probability": 0.1}, 40),
        ({"local_steps": 5}, 8),
        ({"name": "hierarchical_averaging", "periods.2": 2, "periods.8": None}, 20),
        ({"local_steps": 5, "warmup_steps": 10}, 16),
        ({"name": "scaffnew", "local_steps": 5, "probability": 0.5}, 4),
        ({"name": "scaffnew", "local_steps": 5, "probability": 1.0}, 8),
        ({"name": "streaming_diloco", "local_steps": 10, "fragments": 2}, 8),
    ],
)
def test_rounds_of_runs_that_recorded_none(made, compare, arguments, rounds):
    run = made(1.0, {f"algorithm.{k}": v for k, v in arguments.items()})
    (row,), _, _ = compare([run], axis="rounds")
    assert float(row["rounds to target"]) == rounds


@pytest.mark.release
@pytest.mark.parametrize(
    ("lengths", "kept"),
    [
        ([(10, 1), (10, 2)], [1]),  # steps and batch size of each run
        ([(20, 1), (10, 2)], [1]),
        ([(20, 1), (10, 1)], [1, 2]),
        ([(48, 1), (8, 2)], [1, 2]),
        ([(10, 1), (10, 2), (20, 2), (20, 1)], [1, 3]),  # steps x batch size
        ([(45, 1), (22, 1), (22, 2), (11, 2)], [1, 2]),  # epochs x batch size
    ],
)
def test_batch_sizes_are_tuned_at_equal_steps_or_epochs(made, compare, lengths, kept):
    runs = [  # all summaries have 42 steps
        made(loss, {"steps": steps, "batch_size": size}, epochs=42 * size / 22.4)
        for loss, (steps, size) in enumerate(lengths, 1)
    ]
    rows, _, _ = compare(runs, "--best")
    assert sorted(float(row["final loss"]) for row in rows) == kept


@pytest.mark.parametrize("better", ["auto", "higher"])
def test_the_page_ranks_by_the_first_metric_as_the_tables_do(made, better):
    run = made(0.9, {}, "acc", **{"eval/loss": 0.1, "eval/accuracy": 0.9})
    assert page._with_main_metric([run], better)[1] == "eval/acc"


def test_runs_with_local_epochs_say_rounds(made, compare):
    run = made(1.0, {"local_epochs": 2, "algorithm.local_steps": 5})
    for axis in ("steps", "rounds"):
        (row,), _, out = compare([run], axis=axis)
        assert row["rounds to target"] == "40" and "steps" not in out.lower()


def test_the_mean_of_own_models_is_shown_and_compared(made, compare):
    own = {f"eval/loss_worker_{k}": v for k, v in dict(min=1, mean=2, max=4).items()}
    assert report._format_worker_range("loss", own) == "2 (1–4)"
    gossip = made(2.0, {}, "loss_worker_mean", "gossip", **own)
    rows, _, _ = compare([made(3.0, {}), gossip], "--metric", "loss_worker_mean")
    assert [row["final loss_worker_mean"] for row in rows] == ["3", "2"]


@pytest.mark.release
def test_seeds_of_versions_with_other_summary_keys_mix(lab, compare):
    lab.run(where="simulate")
    (new,) = load(lab.root / "runs")
    old = new._replace(
        settings=new.settings | {"seed": 1},
        summary={k: v for k, v in new.summary.items() if "link" not in k},
    )
    new.summary.update({"eval/future": 1.0, "time/future": 2.0})
    for runs in ([old, new], [new, old]):
        page.write(runs, lab.root / "page.html")
        (row,), _, _ = compare(runs, axis="uplink+downlink")
        sizes = [new.summary[f"{x}link_bytes_per_worker"] for x in ("up", "down")]
        bits = 8 * np.sum(sizes) * float(row["steps to target"])
        assert float(row["uplink+downlink bits to target"]) == bits > 0


@pytest.mark.parametrize("also", ["", "restart", "last loss twice", "sanity check"])
def test_a_closing_evaluation_does_not_replace_the_validation(tmp_path, also):
    pytest.importorskip("tensorboard")
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

    trained = [("train/loss", 90, 4.0), ("train/loss", 100, 3.5)]
    points = [*trained, ("eval/loss", 100, 3.0)]
    points += [*trained, ("eval/loss", 100, 2.5)] * (also == "restart")
    right = points[-1][2]
    points += trained[1:] * (also == "last loss twice")
    early = [("eval/loss", 0, 5.0), ("eval/loss", 0, 5.5), ("eval/loss", 50, 4.5)]
    points = early * (also == "sanity check") + points
    writer = EventFileWriter(str(tmp_path))
    for time, (tag, step, x) in enumerate([*points, ("eval/loss", 100, 3.25)]):
        summary = {"value": [{"tag": tag, "simple_value": x}]}
        writer.add_event(Event(wall_time=time, step=step, summary=summary))
    writer.close()
    with pytest.warns(UserWarning, match="repeats step 100"):
        assert read_curve(tmp_path).summary["eval/loss"] == right


@pytest.mark.release
def test_the_page_of_a_run_with_a_server_shows_its_links_and_one_model(lab):
    own = [{"name": "local_sgd", "local_steps": 2}]
    lab.run(where="simulate", participation=1, algorithms=own)
    (run,) = load(lab.root / "runs")
    row = page._final_row(
        page._chart_data(run, "a", 0, ""), run, page.columns.of([run], "page"), [run]
    )
    assert row["uplink bytes per step"] == run.summary["uplink_bytes_per_worker"] > 0
    assert not [name for name in row if "own models" in name or "consensus" in name]


@pytest.mark.release
def test_a_run_records_the_version_of_the_code(lab):
    lab.run(where="simulate", steps=1)
    facts = json.loads((lab.folder() / "environment.json").read_text())
    assert facts["versions"]["bagua-jax"] == bagua_jax.__version__
