"""Test run folders with full disks, no permissions, locks, odd names, clock changes."""

import contextlib
import errno
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pytest

from bagua_jax.experiments._store import folders, integrity
from bagua_jax.experiments._train.asynchronous.records import Recorder


@contextlib.contextmanager
def as_nobody(folder: Path):
    """Act as an ordinary user who owns `folder`, because root ignores permissions."""
    if os.geteuid():
        yield
        return
    for path in (folder, *folder.rglob("*")):
        os.chown(path, 65534, 65534)
    os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.fixture
def reachable():
    """A folder that every user can reach."""
    folder = Path(tempfile.mkdtemp())
    folder.chmod(0o755)
    yield folder
    for path in (folder, *folder.rglob("*")):
        path.chmod(0o755)
    shutil.rmtree(folder)


@pytest.mark.release_except("runs/small/RUN")
@pytest.mark.parametrize("locked", ["runs", "runs/small", "runs/small/RUN"])
def test_the_error_for_a_read_only_folder_names_it_and_gives_advice(
    lab, reachable, locked
):
    output = str(reachable / "runs")
    config = str(shutil.copy(lab.config(output=output), reachable / "config.yaml"))
    assert lab.main("run", config, "--steps", "4")[0] == 0
    (run,) = (reachable / "runs/small").glob("gradient_allreduce-*")
    folder = reachable / locked.replace("RUN", run.name)
    if locked == "runs":
        shutil.rmtree(reachable / "runs/small")
        (reachable / "runs").mkdir(exist_ok=True)
    elif locked == "runs/small":
        shutil.rmtree(run)
    else:
        (run / "summary.json").unlink()
    before = set(reachable.rglob("*"))
    with as_nobody(reachable):
        folder.chmod(0o555)
        status, _, err = lab.main("run", config, "--steps", "4")
        folder.chmod(0o755)
    assert status == 1
    assert "Permission denied" in err and str(folder) in err
    assert "--output" in err or "the folder writable" in err
    assert set(reachable.rglob("*")) == before


@pytest.mark.release_except("8")
@pytest.mark.parametrize("nth", [1, 2, 5, 8])
def test_a_full_disk_is_reported_and_the_run_resumes_without_data_loss(
    lab, monkeypatch, nth
):
    """Earlier records stay intact, no matter which append hits the full disk."""
    assert lab.run(output="whole")[0] == 0
    calls = iter(range(1, 10**6))
    sync = integrity.Journal.sync

    def full(journal):
        if next(calls) == nth:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        sync(journal)

    with monkeypatch.context() as patch:
        patch.setattr(integrity.Journal, "sync", full)
        status, _, err = lab.run(output="full")
    assert status == 1
    assert ".jsonl cannot be written: No space left on device" in err
    assert "Earlier data is safe: free some space" in err
    folder = lab.folder(output="full")
    for name in ("metrics.jsonl", "timing.jsonl"):
        own, copy = folder / name, folder / "copies" / name
        assert own.read_bytes() == copy.read_bytes()
        assert not integrity.read(own, "?").mended
    assert lab.run(output="full")[0] == 0
    assert lab.metrics(output="full") == lab.metrics(output="whole")
    assert lab.state(output="full") == lab.state(output="whole")


def test_a_summary_lost_to_a_full_disk_is_written_by_the_next_command(lab, monkeypatch):
    def full(path, *args, write=integrity.write_document):
        if path.name != "summary.json":
            return write(path, *args)
        raise integrity._write_error(path, OSError(errno.ENOSPC, "No space left"))

    with monkeypatch.context() as patch:
        patch.setattr(integrity, "write_document", full)
        status, _, err = lab.run()
    assert status == 1 and "summary.json cannot be written: No space left" in err
    status, out, _ = lab.run()
    assert status == 0 and "continues after step 12" in out
    assert lab.summary()["steps"] == 12


def test_a_failure_is_on_record_until_the_next_attempt_begins(lab, monkeypatch):
    with monkeypatch.context() as broken:
        broken.setattr(folders.RunFolder, "finish", lambda *args: 1 / 0)
        assert lab.run()[0] == 1
    folder = lab.folder()
    reason = folders.failure_of(folder)
    assert reason and reason.startswith("ZeroDivisionError: division by zero")
    with folders.locked(folder):  # the second command fails, and not the run
        assert "another process is working" in lab.run()[2]
    assert folders.failure_of(folder) == reason
    assert lab.run()[0] == 0 and folders.failure_of(folder) is None


def test_two_commands_cannot_use_one_folder_at_once(lab):
    """The second command is rejected at once, changes nothing, and can run later."""
    assert lab.run()[0] == 0
    folder = lab.folder()
    before = {p: p.read_bytes() for p in folder.rglob("*") if p.is_file()}
    program = "import sys, pathlib; from bagua_jax.experiments._store import folders\n"
    program += "with folders.locked(pathlib.Path(sys.argv[1])): print(), input()"
    with subprocess.Popen(
        [sys.executable, "-uc", program, str(folder)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as other:
        assert other.stdout is not None
        other.stdout.readline()  # wait until the other process holds the lock
        status, _, err = lab.run("--overwrite")
        other.communicate(b"\n")
    assert status == 1
    assert f"another process is working in {folder}. Wait until it has ended" in err
    assert "--output" in err
    after = {p: p.read_bytes() for p in folder.rglob("*") if p.is_file()}
    changed = {p.name for p in before if after[p] != before[p]}
    assert changed <= {"log.txt"}  # the log records the rejected command
    assert "finished before" in lab.run()[1]


@pytest.mark.release_except("-n'\"$(x)")
@pytest.mark.parametrize("name", ["two words", "Größe 例 #1 50% ?a=b&c", "-n'\"$(x)"])
def test_runs_work_in_folders_with_unusual_names(lab, name):
    output = f"{name}/runs"
    assert lab.run(output=output)[0] == 0
    (lab.folder(output=output) / "summary.json").unlink()
    shutil.rmtree(lab.folder(output=output) / "checkpoints/12")
    status, out, _ = lab.run(output=output)
    assert status == 0 and "continues after step 8" in out
    assert "finished before" in lab.run(output=output)[1]


@pytest.mark.release
def test_asynchronous_runs_work_in_folders_with_unusual_names(lab, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))
    small = {"workers": 2, "steps": 6, "checkpoint_every": 2, "eval_every": 2}
    config = lab.config(output=str(lab.root / "zwei Wörter 例"), **small)
    status, out, err = lab.main("async", config, "--exchange", "pairs")
    assert status == 0, out + err
    (folder,) = (lab.root / "zwei Wörter 例/small").glob("async-*")
    assert (folder / "saved-1.npz").exists()
    summary = (folder / "summary.json").read_bytes()
    (folder / "summary.json").unlink()
    status, out, err = lab.main("async", config, "--exchange", "pairs")
    assert status == 0 and "every worker had finished" in out
    assert (folder / "summary.json").read_bytes() == summary


def test_a_clock_that_is_set_back_keeps_records_in_order(tmp_path, monkeypatch):
    """Recorded times never decrease, within a worker's run or across its restarts."""
    like, wall = {"x": np.zeros(3)}, time.time()
    monkeypatch.setattr(time, "time", lambda: wall)
    for part in range(3):
        with Recorder(tmp_path, 0, every=1, like=like) as recorder:
            recorder.start(2 * part)
            for step in (1, 2):
                wall -= 3600
                recorder.step(2 * part + step, 0.5, {"x": np.full(3, step)})
    lines = (tmp_path / "steps-0.jsonl").read_text().splitlines()
    seconds = [json.loads(line)["seconds"] for line in lines]
    assert len(seconds) == 9 and seconds == sorted(seconds)
    assert seconds[-1] - seconds[0] < 60


def test_setting_the_system_clock_back_does_not_change_the_metrics(lab, monkeypatch):
    assert lab.run(output="whole")[0] == 0
    hours = iter(range(10**6))
    monkeypatch.setattr(time, "time", lambda: 1e9 - 3600.0 * next(hours))
    assert lab.run(output="back")[0] == 0
    assert lab.metrics(output="back") == lab.metrics(output="whole")
    (lab.folder(output="back") / "summary.json").unlink()
    status, out, _ = lab.run(output="back")
    assert status == 0 and "continues after step 12" in out
    assert lab.summary(output="back")["time/steps_per_s"] > 0
