"""Test trackers, which receive the metrics in addition to metrics.jsonl."""

import collections
import contextlib
import functools
import itertools
import os
import posixpath
import re
import sys
import types
import unittest.mock

import pytest

from bagua_jax.experiments import _config as config
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._store import tracker_requests, trackers

pytestmark = pytest.mark.quick

TRACKER = """
import contextlib

seen, struck = [], []

@contextlib.contextmanager
def mine(run):
    own = []
    seen.append(own)

    def log(records):
        own.extend(records)
        if not struck and records and records[-1]["step"] >= 9:
            struck.append(True)
            raise KeyboardInterrupt

    yield log
"""


@pytest.mark.release
def test_a_tracker_gets_every_record_again_after_an_interruption(lab, monkeypatch):
    (lab.root / "my_trackers.py").write_text(TRACKER)
    monkeypatch.chdir(lab.root)
    monkeypatch.setattr(sys, "path", [*sys.path, str(lab.root)])
    changes = {"where": "simulate", "track": "my_trackers:mine"}
    status, _, err = lab.run(**changes)
    assert status == 130 and "interrupted" in err
    status, out, err = lab.run(**changes)
    assert status == 0 and "continues after step 8" in out, err
    seen = sys.modules["my_trackers"].seen
    assert len(seen) == 2 and seen[1] == lab.lines()
    assert [record["step"] for record in seen[1]] == [*range(13)]


@pytest.mark.release_except("tensorboard-words1")
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("tensorbord", ["track", "'tensorbord'", "'tensorboard'"]),
        ("tensorboard", ["track: tensorboard needs", "pip install tensorboard"]),
    ],
)
def test_an_unavailable_tracker_is_refused(lab, name, words, monkeypatch):
    for module in ("tensorboard", "tensorboard.summary"):
        monkeypatch.setitem(sys.modules, module, None)  # as if it were not installed
    status, _, err = lab.run(where="simulate", track=name)
    assert status == 2
    assert all(word in err for word in words)


@pytest.mark.release
def test_tensorboard_events_match_the_metrics(lab):
    folder = "tensorboard.backend.event_processing"
    event_accumulator = pytest.importorskip(f"{folder}.event_accumulator")
    tensor_util = pytest.importorskip("tensorboard.util.tensor_util")

    assert lab.run(where="simulate", track="tensorboard")[0] == 0
    events = event_accumulator.EventAccumulator(
        str(lab.folder() / "tensorboard"),
        size_guidance={"tensors": 0},  # 0 means: load all events
    )
    events.Reload()
    losses = {
        event.step: float(tensor_util.make_ndarray(event.tensor_proto))
        for event in events.Tensors("train/loss")
    }
    lines = {r["step"]: r["train/loss"] for r in lab.lines() if "train/loss" in r}
    assert losses == pytest.approx(lines)


class Server:
    """A tracker whose requests fail as ``failures`` says; opening is the first one."""

    def __init__(self):
        self.failures = iter(())
        self.records = []
        self.endings = []

    def log(self, records):
        if next(self.failures, False):
            raise ConnectionError("it is restarting")
        self.records += records

    @contextlib.contextmanager
    def open(self, run):
        self.log([])
        try:
            yield self.log
        finally:
            self.endings.append(sys.exception())


@pytest.fixture(params=["tensorboard", "mlflow"], ids=["directly", "in a thread"])
def tracked(request, lab, monkeypatch):
    """Return a server, and a function that runs a config with it as its tracker."""
    server = Server()
    monkeypatch.setitem(trackers.TRACKERS, request.param, server.open)
    monkeypatch.setitem(sys.modules, "mlflow", type(sys)("mlflow"))
    monkeypatch.setattr(tracker_requests, "_FIRST_PAUSE_S", 0)
    monkeypatch.setattr(tracker_requests, "_PAUSE_FACTOR", 0)
    return server, functools.partial(lab.run, where="simulate", track=request.param)


@pytest.mark.release_except("in a thread-[1]")
@pytest.mark.filterwarnings("always:track")
@pytest.mark.parametrize("failures", [[1], [0, 1], [0, 0, 1]], ids=str)
def test_records_follow_a_failed_request(lab, tracked, failures):
    server, run = tracked
    server.failures = iter(failures)
    status, _, err = run()
    assert status == 0 and "missing" not in err
    assert server.records == lab.lines() and server.endings == [None]


@pytest.mark.release_except("in a thread")
@pytest.mark.filterwarnings("always:track")
def test_the_same_command_sends_the_records_of_a_finished_run_once(lab, tracked):
    server, run = tracked
    server.failures = itertools.repeat(True)
    status, _, err = run()
    assert status == 0 and "it is restarting" in err and "same command sends" in err
    server.failures = iter(())
    assert run()[0] == run()[0] == 0 and server.records == lab.lines()


@pytest.mark.release
def test_a_tracker_learns_that_its_run_has_failed(tracked):
    server, run = tracked
    assert run(optimizer={"learning_rate": 1e30})[0] == 1
    assert [type(ending).__name__ for ending in server.endings] == ["Diverged"]


# --- the libraries' own rules ---

NAMES = ["recall@5", "recall_5", "f1 (macro)", "a//b", "../c", "x" * 300, "x" * 301]


class MlflowClient(unittest.mock.Mock):
    """It has the rules for names of MLflow 3.19, which refuses a batch as a whole."""

    stored: dict

    def search_runs(self, *_):
        latest = {key: values[-1] for key, values in self.stored.items()}
        data = types.SimpleNamespace(metrics=latest, params={})
        return [types.SimpleNamespace(info=unittest.mock.Mock(), data=data)]

    def get_metric_history(self, run_id, key):
        return self.stored[key]

    def log_batch(self, run_id, metrics=(), params=()):
        for key in (x.key for x in (*metrics, *params)):
            assert re.fullmatch(r"[/\w.\- :]{1,250}", key), key
            assert posixpath.normpath(key) == key, key
        for metric in metrics:
            self.stored.setdefault(metric.key, []).append(metric)


def test_mlflow_gets_each_metric_once_under_its_own_name(lab, monkeypatch):
    stored = {}
    library = types.SimpleNamespace(
        MlflowClient=functools.partial(MlflowClient, stored=stored),
        Metric=collections.namedtuple("Metric", "key value timestamp step"),
        Param=collections.namedtuple("Param", "key value"),
    )
    for module in "mlflow", "mlflow.entities":
        monkeypatch.setitem(sys.modules, module, library)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    (run,) = catalog.resolve(config.load(lab.config(output=str(lab.root))))
    values = {f"eval/{name}": k for k, name in enumerate(NAMES)}
    for steps in 2, 3:  # the run is continued
        with trackers.mlflow(run) as log:
            log([{"step": step} | values for step in range(steps)])
    curves = {key: [(x.step, x.value) for x in xs] for key, xs in stored.items()}
    expected = [[(step, k) for step in range(3)] for k in range(len(NAMES))]
    assert sorted(curves.values()) == expected
    assert curves["eval/recall_5"] == expected[1]


def test_wandb_leaves_the_users_active_run_alone(lab, monkeypatch):
    users, new = (unittest.mock.Mock(resumed=False) for _ in range(2))

    def init(reinit="default", **_):  # as in W&B 0.32
        return new if reinit == "create_new" else users

    library = types.SimpleNamespace(init=init, Settings=dict)
    monkeypatch.setitem(sys.modules, "wandb", library)
    (run,) = catalog.resolve(config.load(lab.config(output=str(lab.root))))
    with trackers.wandb(run) as log:
        log([{"step": 1, "train/loss": 2.0}])
    assert not users.method_calls
    new.log.assert_called_once_with({"train/loss": 2.0}, step=1)
    new.finish.assert_called_once_with()


# --- errors of a custom tracker ---

GUARD = """
import contextlib, json, pathlib

class Hopeless(Exception):
    pass

@contextlib.contextmanager
def guard(run):
    def log(records):
        if any(record["step"] == 5 for record in records):
            {}

    try:
        yield log
    except Hopeless:
        pathlib.Path("closed").touch()
        raise
"""


@pytest.fixture
def guarded(lab, monkeypatch):
    """Return a function that writes a tracker with one line, and gives its config."""
    monkeypatch.chdir(lab.root)
    monkeypatch.syspath_prepend(lab.root)

    def write(line: str) -> dict:
        (lab.root / "my_guard.py").write_text(GUARD.format(line))
        return {"where": "simulate", "track": "my_guard:guard", "checkpoint_every": 99}

    yield write
    sys.modules.pop("my_guard", None)


@pytest.mark.release
def test_a_users_error_ends_the_run_after_saving(lab, guarded):
    fields = guarded("raise Hopeless('too slow')")
    for _ in range(2):  # the second time, the earlier records cause it
        status, _, err = lab.run(**fields)
        assert status == 1 and "Hopeless: too slow" in err
        assert lab.lines()[-1]["step"] == 5
        (lab.root / "closed").unlink()
    fields["track"] = ""
    assert "continues after step 5" in lab.run(**fields)[1]
    assert lab.run(output="whole", **fields)[0] == 0
    assert lab.metrics() == lab.metrics(output="whole")


@pytest.mark.release
def test_a_users_error_stops_all_processes_after_saving(lab, guarded):
    path = lab.config(**guarded("raise Hopeless") | {"workers": 2})
    words = "launch", "-n", "2", "--stuck-after", "600", "--", "run", path
    assert lab.main(*words)[0] == 1
    assert [x.name for x in lab.folder().glob("checkpoints/*")] == ["5"]


@pytest.mark.parametrize(
    ("line", "stops"),
    [
        ("raise ValueError", True),
        ("assert not records", True),
        ("json.loads('<html>')", True),
        ("raise TimeoutError", False),
        ("open('no/such/file')", False),
    ],
)
def test_only_an_oserror_is_a_failed_request(lab, guarded, line, stops):
    (run,) = catalog.resolve(config.load(lab.config(**guarded(line))))
    errors = ValueError, AssertionError, RuntimeError
    with pytest.raises(errors) if stops else pytest.warns(UserWarning, match="track"):
        with trackers.track(run, []) as log:
            log([{"step": 5}])
