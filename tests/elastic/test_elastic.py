"""Test elastic training with real processes and every kind of failure.

A world is the group of workers that train together until the membership changes.
"""

import contextlib
import json
import os
import re
import secrets
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import yaml
from pages import Page

from bagua_jax import elastic
from bagua_jax.experiments import cli

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

PROGRAM = [sys.executable, str(Path(__file__).with_name("program.py"))]
LAUNCH = [sys.executable, "-m", "bagua_jax.experiments", "launch"]
PATIENT = "--silent-after 600 --leave-within 60 --stuck-after 600"
TIMEOUT = 900


class Launch:
    """A launcher process in a folder, with access to its output and events."""

    def __init__(self, folder: Path, flags: str, words, inside=()):
        self.folder, self.copies = folder, folder / "copies"
        self.copies.mkdir(parents=True, exist_ok=True)
        self._out = folder / f"{secrets.token_hex(4)}.out"
        with open(self._out, "w") as out:
            self.process = subprocess.Popen(
                [*inside, *LAUNCH, *flags.split(), "--", *words],
                cwd=folder,
                env=os.environ | {"BAGUA_JAX_COPIES": str(self.copies)},
                stdout=out,
                stderr=out,
            )

    @property
    def text(self) -> str:
        return self._out.read_text()

    def events(self, kind: str) -> list[dict]:
        paths = self.folder.glob("runs/*/processes/events.jsonl")
        lines = [x for path in paths for x in path.read_text().split("\n")[:-1]]
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def wait(self, condition, *, alive: bool = True):
        until = time.monotonic() + TIMEOUT
        while not (found := condition()):
            assert time.monotonic() < until, self.text
            assert not alive or self.process.poll() is None, self.text
            time.sleep(0.05)
        return found

    def formed(self, after: int = 0) -> dict:
        return self.wait(lambda: self.events("world")[after:])[-1]

    def training(self, count: int, after: int = 0) -> dict:
        """Wait until a group of ``count`` workers has made progress.

        Only groups (worlds) whose number is greater than ``after`` are considered.
        """

        def found():
            world = self.formed(after)
            notes = [*self.folder.glob(f"world.{world['world']}.*")]
            if len(notes) == len(world["members"]) == count:
                return world | json.loads(max(notes).read_text())

        return self.wait(found)

    def ask(self, name: str) -> None:
        (self.folder / name).touch()

    def end(self, status: int = 0) -> None:
        """Wait for the launcher to exit; no process or state copy may be left."""
        assert self.process.wait(TIMEOUT) == status, self.text
        # The message below would mean that a JAX client has leaked.
        for log in self.folder.glob("runs/*/processes/*.log"):
            assert "cannot be freed" not in log.read_text(), self.text
        started = {event["pid"] for event in self.events("started")}
        started -= {event["pid"] for event in self.events("ended")}
        self.wait(lambda: not any(map(is_alive, started)), alive=False)
        self.wait(lambda: not os.listdir(self.copies), alive=False)

    def result(self) -> dict:
        self.ask("stop")
        self.end()
        with np.load(self.folder / "result.npz") as arrays:
            return dict(arrays)


@pytest.fixture
def launch(tmp_path):
    started = []

    def start(flags: str, *words: str, folder: str = "a", inside=()) -> Launch:
        started.append(Launch(tmp_path / folder, flags, words, inside))
        return started[-1]

    yield start
    for each in started:
        each.process.terminate()
        each.process.wait(TIMEOUT)


def is_alive(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    return False


def pids(world: dict) -> list[int]:
    return [member["pid"] for member in world["members"]]


def kill(pid: int, number: int = signal.SIGKILL) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def require_as_alone(result: dict, folder: Path) -> None:
    """Check that an all-reduce run matches a single-process run up to rounding."""
    subprocess.run([*PROGRAM, "exact", str(result["step"])], cwd=folder, check=True)
    with np.load(folder / "result.npz") as alone:
        for name in alone:
            np.testing.assert_allclose(result[name], alone[name], atol=2e-5)


@pytest.mark.release
def test_a_spare_takes_over_and_the_result_is_the_same_bit_for_bit(launch):
    run = launch(f"--elastic 2:2 --spares 1 {PATIENT}", *PROGRAM, "mixed")
    world = run.training(2)
    kill(pids(world)[0], signal.SIGTERM)  # jax.distributed would normally trap SIGTERM
    later = run.training(2, world["world"])
    assert later["first"] > 0
    result = run.result()
    # The spare is whichever of the three processes was ready last.
    (spare,) = {0, 1, 2} - {member["worker"] for member in world["members"]}
    assert "was killed by SIGTERM" in run.text and f"; new: worker {spare}" in run.text
    words = *PROGRAM, "mixed", str(result["step"])
    calm = launch(f"--elastic 2:2 {PATIENT}", *words, folder="calm")
    np.testing.assert_equal(result, calm.result())


# --- the table of failures ---


def one_dies_while_the_others_compile(run, world):
    run.ask("hold")
    run.ask(f"cut.{pids(world)[0]}")
    held = run.wait(lambda: [*run.folder.glob("held.*")])
    kill(int(held[0].suffix[1:]))
    (run.folder / "hold").unlink()


def gloo_aborts_a_survivor_and_too_few_are_left(run, world):
    kill(pids(world)[0])
    kill(pids(world)[1], signal.SIGABRT)


def a_second_one_dies_while_a_world_is_made(run, world):
    kill(pids(world)[1])
    kill(pids(run.formed(world["world"]))[0])


def a_process_hangs(run, world):
    kill(pids(world)[1], signal.SIGSTOP)
    run.wait(lambda: not is_alive(pids(world)[1]))


def a_program_hangs_and_its_threads_live(run, world):
    run.ask(f"hang.{pids(world)[2]}")
    run.wait(lambda: not is_alive(pids(world)[2]))


def a_newcomer_dies(run, world):
    known = len(run.events("started"))
    kill(pids(world)[2])
    kill(run.wait(lambda: run.events("started")[known:])[0]["pid"])


@pytest.mark.release
def test_training_continues_after_every_kind_of_failure(launch, tmp_path):
    limits = "--silent-after 6 --stuck-after 8 --leave-within 5"
    run = launch(f"--elastic 2:3 --restarts 99 {limits}", *PROGRAM, "exact")
    world = run.training(3)
    for failure in (
        one_dies_while_the_others_compile,
        gloo_aborts_a_survivor_and_too_few_are_left,
        a_second_one_dies_while_a_world_is_made,
        a_process_hangs,
        a_program_hangs_and_its_threads_live,
        a_newcomer_dies,
    ):
        failure(run, world)
        before, world = world, run.training(3, world["world"])
        assert world["first"] > before["first"], failure.__name__
    require_as_alone(run.result(), tmp_path)
    assert min(len(world["members"]) for world in run.events("world")) >= 2


def resources(pid: int) -> np.ndarray:
    """Return a process's threads, descriptors and MB: the minimum of 3 samples."""
    samples, top = [], Path(f"/proc/{pid}")
    for _ in range(3):
        pages = int((top / "statm").read_text().split()[1])
        counts = [len(os.listdir(top / name)) for name in ("task", "fd")]
        samples.append([*counts, pages * os.sysconf("SC_PAGE_SIZE") / 1e6])
        time.sleep(0.02)
    return np.min(samples, 0)


@pytest.mark.release
def test_ten_broken_connections_kill_no_process_and_leak_nothing(launch):
    run = launch(f"--elastic 2:2 {PATIENT}", *PROGRAM, "exact")
    first = world = run.training(2)
    used = []
    for k in range(11):
        run.ask(f"cut.{pids(world)[k % 2]}")
        world = run.training(2, world["world"])
        assert pids(world) == pids(first) and "a connection broke" in world["why"]
        used.append([resources(pid) for pid in (run.process.pid, *pids(world))])
    growth = np.min(used[-2:], 0) - np.max(used[:2], 0)
    # The bounds allow for gRPC's thread pool, whose size varies. A leaked backend would
    # add 30 threads each time the workers regroup.
    assert (growth < (16, 4, 80)).all(), used
    assert len(os.listdir(run.copies)) == 1
    (errors,) = run.folder.glob("runs/*/processes/errors.log")
    assert errors.read_text().count("Traceback") >= 11 and "Traceback" not in run.text
    assert len([*run.copies.glob("*/*-of-*")]) <= 10
    run.result()


@pytest.mark.release
def test_a_checkpoint_outlives_the_launcher_and_a_bug_stops_all_workers(launch):
    run = launch(f"--elastic 1:1 {PATIENT}", *PROGRAM, "exact")
    run.training(1)
    run.ask("save")
    found = lambda: [*run.folder.glob("saved/*/workers.json")]  # noqa: E731
    (saved,) = run.wait(lambda: [x for x in found() if x.stat().st_size])
    run.process.kill()
    run.end(-signal.SIGKILL)

    (run.folder / "world.1.0").unlink()
    run = launch(f"--elastic 2:2 --restarts 5 {PATIENT}", *PROGRAM, "exact")
    world = run.training(2, after=1)
    assert world["first"] == int(saved.parent.name)
    run.ask(f"fail.{pids(world)[1]}")
    run.end(1)
    assert "Traceback" in run.text and "KeyError: 'connection_id'" in run.text
    assert (
        len(run.events("world")) == 2 and "continues from that checkpoint" in run.text
    )


@pytest.mark.release
def test_a_suspension_and_announced_work_end_no_world_and_ctrl_c_says_what_is_lost(
    launch,
):
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # is inherited
    run = launch("--elastic 2:2 --silent-after 8 --stuck-after 10", *PROGRAM, "exact")
    signal.signal(signal.SIGINT, before)
    run.ask("no_restore")
    members = pids(run.training(2))
    for pid in (run.process.pid, *members):
        kill(pid, signal.SIGSTOP)
    time.sleep(11)
    for pid in (run.process.pid, *members):  # the launcher wakes first
        kill(pid, signal.SIGCONT)
        time.sleep(0.5)
    run.ask(f"busy.{members[0]}")
    run.wait((run.folder / "work").exists)
    time.sleep(12)
    (run.folder / "work").unlink()
    (run.folder / "world.1.0").unlink()
    run.wait((run.folder / "world.1.0").exists)
    assert len(run.events("world")) == 1, run.text
    run.process.send_signal(signal.SIGINT)
    run.end(130)
    assert re.search(r"all steps \(\d+ or more\) are lost.*begins at step 0", run.text)
    assert "command continues" not in run.text


# --- several hosts ---


@pytest.fixture
def two_hosts(monkeypatch):
    """Create two linked network namespaces; yield the command prefix to enter each."""
    pytest.importorskip("zmq")
    monkeypatch.setenv("BAGUA_JAX_SECRET", secrets.token_hex(32))
    with contextlib.ExitStack() as stack:

        def host(*words):
            words = [*words, "sh", "-c", "ip link set lo up && echo && exec cat"]
            holder = stack.enter_context(subprocess.Popen(words, stdin=-1, stdout=-1))
            if not holder.stdout.readline():
                raise OSError
            return [
                "nsenter",
                "--preserve-credentials",
                "-U",
                "-n",
                "-t",
                str(holder.pid),
            ]

        try:
            a = host("unshare", "-rn")
            b = host(*a, "unshare", "-n")
            cable = f"ip link add a0 type veth peer name b0 netns {b[-1]}"
            subprocess.run([*a, *cable.split()], check=True)
            for k, (inside, end) in enumerate(((a, "a0"), (b, "b0")), 1):
                up = f"ip addr add 10.9.0.{k}/24 dev {end} && ip link set {end} up"
                subprocess.run([*inside, "sh", "-c", up], check=True)
        except (OSError, subprocess.CalledProcessError):
            pytest.skip("needs network namespaces")
        yield a, b


@pytest.mark.release
def test_a_host_joins_and_losing_it_discards_only_its_workers_state(
    launch, two_hosts, tmp_path
):
    a, b = two_hosts
    flags, words = "--elastic 2:3 --silent-after 30", (*PROGRAM, "marked")
    run = launch(f"{flags} -n 2 --listen 10.9.0.1:29400", *words, inside=a)
    run.training(2)
    other = launch(f"{flags} -n 1 --join 10.9.0.1:29400", *words, inside=b)
    world = run.training(3)
    assert world["first"] > 0 and (world["marks"], world["lost"]) == ([100], [])
    subprocess.run([*b, "ip", "link", "set", "b0", "down"], check=True)
    after = run.training(2, world["world"])
    assert after["first"] > world["first"]
    assert (after["marks"], after["lost"]) == ([(1 + 10) / 2], [2])
    assert other.process.wait(TIMEOUT) == 3
    assert "the first launcher has not answered" in other.text

    subprocess.run([*b, "ip", "link", "set", "b0", "up"], check=True)
    other = launch(f"{flags} -n 1 --join 10.9.0.1:29400", *words, inside=b)
    assert run.training(3, after["world"])["marks"] == after["marks"]
    require_as_alone(run.result(), tmp_path)
    other.end()


# --- configs ---

TRACKER = """
import contextlib, os, pathlib
from bagua_jax.experiments._reports import report

report._draw_figures = lambda *args: []

@contextlib.contextmanager
def deadly(run):
    def log(records):
        late = any(record["step"] >= 35 for record in records)
        if late and run.label == "bytegrad" and not os.path.exists("died"):
            pathlib.Path("died").touch()
            os.kill(os.getpid(), 9)
    yield log
"""
CONFIG = {
    "experiment": "small",
    "task": "quadratic",
    "workers": 3,
    "steps": 60,
    "eval_every": 10,
    "checkpoint_every": 1000,
    "track": "tracker:deadly",
    "algorithms": ["decentralized", {"name": "bytegrad", "error_feedback": "both"}],
    "claims": ["bytegrad.steps > 59"],
}


@pytest.mark.release
def test_a_config_gives_the_same_metrics_whichever_process_dies(
    launch, tmp_path, monkeypatch
):
    """The first process dies in the second run, before that run has a checkpoint."""
    (tmp_path / "tracker.py").write_text(TRACKER)
    (tmp_path / "my.yaml").write_text(yaml.safe_dump(CONFIG))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    (tmp_path / "calm").mkdir()
    (tmp_path / "calm" / "died").touch()
    words, metrics = ("run", str(tmp_path / "my.yaml"), "--overwrite"), []
    for name, flags in (
        ("calm", "-n 1"),
        ("restarts", "-n 1 --restarts 1"),
        ("elastic", f"--elastic 2:3 {PATIENT}"),
    ):
        run = launch(flags, *words, folder=name)
        run.end()
        paths = sorted(run.folder.glob("runs/small/*/metrics.jsonl"))
        metrics.append([path.read_bytes() for path in paths])
        assert ("was still in memory" in run.text) == (name != "calm"), run.text
        assert not (run.folder / "runs" / "small" / "replaced").exists()
        timing = paths[0].with_name("timing.jsonl").read_text().splitlines()
        assert sum(json.loads(line)["steps"] for line in timing) == 60
    assert metrics[0] == metrics[1] == metrics[2] and len(metrics[0]) == 2
    summary = json.loads(paths[0].with_name("summary.json").read_text())
    first, second, *_ = summary["worlds"]
    assert (first["step"], first["came"]) == (0, [0, 1, 2]) and 0 < second["step"] < 35
    assert second["went"][0] == first["members"][0] | {"why": "was killed by SIGKILL"}
    assert len(second["members"]) == 2


# --- without a launcher ---


@pytest.mark.release
def test_the_documented_example_trains_without_a_launcher(tmp_path):
    program = Page("docs/elastic.md").code("own-loop")
    program = re.sub(r"steps\([\d_]+\)", "steps(1_001)", program)
    ran = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True
    )
    first, last = re.findall(r"step \d+, 1 workers, loss (\S+)\n", ran.stdout)
    assert float(last) < 0.1 * float(first)


def test_a_loop_that_never_calls_world_keep_raises():
    with pytest.raises(RuntimeError, match=r"Call world\.keep"):
        elastic.run(lambda world: [*world.steps(3)])


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--elastic 4:2 -- python x.py", "minimum and maximum .* '4:2'"),
        ("--elastic 2:4", "write the command after --"),
        ("--elastic 2:4 -- run demo --workers 2", "need at least 4 workers"),
        ("-n 2 --spares 1 -- run demo", "need --elastic"),
        ("--elastic 2:4 --join nonsense -- python x.py", "-n is missing"),
        ("--elastic 2:4 -n 2 --join nonsense -- python x.py", "BAGUA_JAX_SECRET"),
        ("-- run demo", "-n is missing"),
    ],
)
def test_invalid_launch_flags_are_refused(words, message, capsys, monkeypatch):
    monkeypatch.delenv("BAGUA_JAX_SECRET", raising=False)
    assert cli.main(["launch", *words.split()]) == 2
    assert re.search(message, capsys.readouterr().err)
