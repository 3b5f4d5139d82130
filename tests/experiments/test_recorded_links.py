"""Links that a method records, and the notes on costs that were not counted."""

import shutil
import sys

import numpy as np
import pytest

from bagua_jax import experiments
from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.time_and_bytes import origins, traffic

EXPECTED = "expected from the stated shares"


@pytest.fixture
def train(lab, plain):
    def call(name, arguments=None, status=0, **fields):
        entry = {"name": f"recording_methods:{name}"} | (arguments or {})
        found, out, err = lab.run(algorithms=[entry], **{"where": "simulate"} | fields)
        assert found == status, err
        run = None if status else experiments.load(lab.folder(name))[0]
        return run, " ".join(out.split()), err

    yield call
    sys.modules.pop("recording_methods", None)


def assert_links(run, **by_link):
    """Compare the summary, the frame and the figures' axes with the bytes of steps."""
    table = experiments.frame([run])
    for link, sizes in by_link.items():
        assert run.summary[f"{link}_bytes_per_worker"] == pytest.approx(np.mean(sizes))
        np.testing.assert_allclose(table[f"{link}_bytes"], np.r_[0, np.cumsum(sizes)])
    for cost in traffic.LINKS:
        bits = 8 * sum(table[f"{link}_bytes"] for link in cost.split("+"))
        drawn = totals.of(run, cost)(table.step)
        np.testing.assert_allclose(drawn, bits)


@pytest.mark.release_except("devices")
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_calls_add_up_and_a_warm_up_counts_its_models(train, where):
    run, _, _ = train("local", {"warmup_steps": 2}, steps=9, where=where)
    assert_links(
        run,
        uplink=[128, 128, 1, 1, 151, 1, 1, 151, 1],
        downlink=[128, 128, 0, 0, 0, 0, 0, 1, 0],
    )
    assert run.summary["wire"]["bytes_per_worker"] == pytest.approx(1.5 * 128 / 3)


@pytest.mark.release
def test_absent_clients_send_nothing_and_a_restart_changes_nothing(train):
    fields = {"participation": "cyclic(2)", "steps": 6}
    run, _, _ = train("local", **fields)
    (run.folder / "summary.json").unlink()
    shutil.rmtree(run.folder / "checkpoints" / "6")
    again, out, _ = train("local", **fields)
    assert "step 4" in out
    for each in run, again:
        assert_links(
            each,
            uplink=np.array([2, 2, 102, 2, 2, 502]) / 4,
            downlink=np.array([0, 0, 0, 0, 0, 2]) / 4,
        )


@pytest.mark.release
@pytest.mark.parametrize("where", ["simulate", "devices"])
def test_a_round_adds_up_unequal_steps_and_the_models_state(train, plain, where):
    run, _, _ = train(
        "local",
        task="own_federated:task(true)",
        workers=5,
        sharding="plain_trainer:unequal",
        participation="cyclic(3)",
        local_epochs=1,
        batch_size=2,
        rounds=3,
        where=where,
    )
    steps = np.ceil(np.array(plain.SIZES) / 2)
    cohorts = np.array([plain.cohort("cyclic(3)", number) for number in range(3)])
    assert_links(
        run,
        uplink=(steps[cohorts] + 100 * cohorts + 16).sum(1) / 5,
        downlink=(np.arange(3) + 16) * 3 / 5,
    )


@pytest.mark.release
def test_runs_of_one_program_have_their_own_links(lab, train):
    path = lab.config(
        task="digits",
        where="simulate",
        steps=4,
        output=str(lab.root / "runs"),
        algorithms=["recording_methods:gossip"],
    )
    status, out, _ = lab.main("sweep", path, "--grid", "algorithms.gossip.unit=2,6")
    assert status == 0 and not lab.sweep_logs()
    for run in experiments.load(lab.root / "runs"):
        sent = 4 * 1.5 * run.settings["algorithm.unit"]  # four buckets
        assert_links(run, uplink=[0, sent, 0, sent], downlink=[19_240] * 4)
    note = "uplink of gossip: recorded by the method."
    assert note in " ".join(out.split())
    assert note in (lab.root / "runs/small-sweep/report.html").read_text("utf-8")
    lab.draws = True
    runs = experiments.load(lab.root / "runs")
    compared = experiments.compare(runs, panel="uplink", table=lab.root / "table.md")
    assert compared.figure.axes[0].get_xlabel().endswith("(recorded for gossip)")
    assert note in (lab.root / "table.md").read_text("utf-8")


@pytest.mark.release
def test_a_buffer_counts_the_clients_that_have_arrived(train):
    """Equally fast clients arrive in their order, two for each update."""
    arguments = {"local_steps": 1, "wait": {"first": 2}}
    run, out, _ = train("local", arguments, step_seconds="1", rounds=4)
    assert_links(run, uplink=np.array([102, 502, 102, 502]) / 4)
    assert "an unused job counts as a mean used one" in out


@pytest.mark.release_except("-1")
@pytest.mark.parametrize("size", ["-1", "inf", "nan"])
def test_an_invalid_size_is_an_error_and_not_a_divergence(train, size):
    _, _, err = train("faulty", {"size": size, "may_diverge": True}, status=1)
    assert "uplink_bytes must be finite" in err and "step 3 on worker 1." in err


def test_a_record_inside_a_branch_is_refused_with_its_line(train):
    _, _, err = train("trigger", {"form": "inside"}, status=2)
    assert "cannot leave a branch" in err and "recording_methods.py, line" in err


@pytest.mark.release
def test_a_skipped_step_has_sent_its_messages(train):
    run, _, _ = train("faulty", {"size": "4", "nan_step": 2}, steps=3, on_nan="skip")
    assert "train/skipped_by" in run.metrics[-1]
    assert_links(run, uplink=[8, 8, 9])


@pytest.mark.release
def test_only_costs_that_rest_on_shares_are_expected(lab):
    marina = {"name": "marina", "compressor": "randk(0.5)", "probability": 0.5}
    periodic = {"name": "local_sgd", "local_steps": 2, "warmup_steps": 2}
    # A clock's times are set before any coin is tossed.
    clock = {"where": "simulate", "step_seconds": 0.1, "link": "1mbit"}
    status, _, err = lab.run(
        algorithms=[marina, periodic], optimizer="sgd(0.01)", **clock
    )
    assert status == 0, err
    runs = experiments.load(lab.root / "runs")
    (note,) = origins.notes(runs, ["uplink", "rounds", "predicted"])
    assert note.startswith(f"time of marina: {EXPECTED}")


def test_records_replace_the_shares_of_a_branch(train):
    run, out, _ = train("trigger", {"form": "switch", "records": True})
    assert_links(run, uplink=[7] * 12, downlink=[0] * 12)
    recorded, expected = origins.notes([run], ["uplink+downlink", "bytes"])
    assert recorded == "uplink, downlink of trigger: recorded by the method."
    assert expected.startswith(f"bytes of trigger: {EXPECTED}")
    assert recorded in out and expected in out and " 7 B 0 B " in out


@pytest.mark.release
@pytest.mark.filterwarnings("default::UserWarning")
@pytest.mark.parametrize("records", [False, True])
def test_an_uncounted_branch_asks_for_records(train, records):
    run, _, err = train("trigger", {"form": "lax", "records": records})
    assert ("client.record(uplink_bytes" in err) != records
    assert run.summary["uplink_bytes_per_worker"] == (7 if records else None)


@pytest.mark.release
@pytest.mark.parametrize("form", ["switch", "update_if", "lax"])
def test_a_workers_own_condition_leads_to_records(lab, train, form):
    entry = {"name": "recording_methods:trigger", "form": form, "is_own": True}
    status, _, err = lab.run(algorithms=[entry], where="simulate")
    assert status and "condition differs between workers" in err, err
    assert "client.record(uplink_bytes" in err
