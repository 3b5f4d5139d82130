"""Run ``background=True`` in two processes.

Files order the events; no test compares times.
"""

import signal
import types
import warnings

import pytest
from two_processes import run_two

from bagua_jax.training._local.background import waiting

START = """
import os, pathlib, pickle, signal, sys, threading, time, warnings
import jax, jax.numpy as jnp
jax.distributed.initialize(
    sys.argv[1], 2, int(sys.argv[2]), coordinator_bind_address=sys.argv[1]
)
from local_steps import *
import bagua_jax
from bagua_jax import processes

me, folder = jax.process_index(), pathlib.Path(sys.argv[3])
mesh = jax.sharding.Mesh(np.array(jax.devices()[::jax.local_device_count()]), ("data",))
FIRST = {"params": {"a": draw(8), "b": draw(300, 300)}}
ROWS = draw(16, 2)
WHERE = {"axis_name": "data", "local_steps": 4}
STREAMING = algorithms.streaming_diloco(**WHERE, fragments=2, staleness=3)

def make(algorithm=STREAMING, **options):
    return wrap(descend, mesh, algorithm, batch_axes=0, **options)

def run(step, state, rows):
    for x in rows:
        state, _ = step(state, x)
    return state

def until(name):
    deadline = time.monotonic() + 120
    while not (folder / name).exists():
        assert time.monotonic() < deadline, f"{name} did not happen"
        time.sleep(0.01)

def same(a, b):
    return distance(*processes.fetch((a, b)))
"""

OVERLAP = """
warnings.simplefilter("ignore")
cases = {  # the steps that a worker can take while the other one has not begun
    "streaming": (STREAMING, 4),
    "eager": (algorithms.eager_diloco(**WHERE), 7),
    "async": (algorithms.async_model_average(**WHERE, staleness=3), 6),
    "push": (algorithms.overlapped_push(axis_name="data", topology="ring"), 1),
}
for name, (algorithm, ahead) in cases.items():
    step = make(algorithm, background=True)
    if me:
        until(name)
    state = run(step, FIRST, ROWS[:ahead])
    if not me:
        assert not all(x.is_ready() for x in jax.tree.leaves(state["exchange"]))
        (folder / name).touch()
    state = run(step, state, ROWS[ahead:])
    assert same(state, run(make(algorithm), FIRST, ROWS)) < 1e-5

# A merge does not wait for a later exchange, and gathering the state does.
step = make(background=True)
state = jax.block_until_ready(run(step, FIRST, ROWS[:8]))
state = run(step, state, ROWS[8:11])
if me:
    until("merged")
state = run(step, state, ROWS[11:13])
if not me:
    assert not any(x.is_ready() for x in jax.tree.leaves(state["exchange"].anchor))
    (folder / "merged").touch()
assert same(state, run(make(), FIRST, ROWS[:13])) < 1e-5

# Other collectives may run during an exchange, and the program may end during one.
step = make(background=True, metrics="mean")
state = FIRST
for x in ROWS[:14]:
    state, _ = step(state, x)
    step.average(state)
    processes.fetch(state["exchange"].anchor)
state, _ = step(step(state, x)[0], x)
"""

BETWEEN = """
import orbax.checkpoint as ocp
from jax.experimental import multihost_utils as utils
warnings.simplefilter("ignore")

os.environ["GLOO_SOCKET_IFNAME"] = "missing0" * me
try:
    make(background=True)
    raise AssertionError("the address was not checked")
except ValueError as error:
    assert "in process 1, GLOO_SOCKET_IFNAME must name one interface" in str(error)
del os.environ["GLOO_SOCKET_IFNAME"]

sent, saver = np.full(300 * 300, 1000, "f"), ocp.StandardCheckpointer()
def broadcast(t, state):  # as long as a fragment
    assert np.array_equal(utils.broadcast_one_to_all(sent + me), sent)
def gather(t, state):
    assert utils.process_allgather(sent + me)[:, -1].tolist() == [1000, 1001]
def save(t, state):
    saver.save(folder / f"{name}{t}", state)
    saver.wait_until_finished()
doings = [broadcast, gather, save] + [
    lambda t, state: utils.sync_global_devices(str(t)),
    lambda t, state: step.average(state),
    lambda t, state: processes.fetch(state),
    lambda t, state: jnp.sum(state["exchange"].anchor["b"]),  # nobody waits for it
]
codes = bagua_jax.compressors.blockwise(4)
codes = algorithms.streaming_diloco(codes, **WHERE, fragments=2, staleness=3)
rows, rng = np.tile(ROWS, (3, 1)), np.random.default_rng(0)
for name, algorithm in {"exact": STREAMING, "codes": codes}.items():
    step, state = make(algorithm, background=True), FIRST
    for t, k in enumerate(rng.permutation(len(rows))):
        state, _ = step(state, rows[t])
        doings[k % len(doings)](t, state)
    assert same(state, run(step, FIRST, rows)) == 0

own = jax.sharding.Mesh(np.array(jax.local_devices()), ("data",))  # no other process
steps = [wrap(descend, own, STREAMING, batch_axes=0, background=b > 0) for b in (0, 1)]
assert distance(*(run(step, FIRST, ROWS) for step in steps)) < 1e-5
"""

LATE = """
warnings.simplefilter("ignore")
step = make(background=True)
time.sleep(33 * me)  # gloo waits 30 s for a group that it has not connected
state = run(step, FIRST, ROWS[:2])
step.average(state)
assert same(run(step, state, ROWS[2:]), run(make(), FIRST, ROWS)) < 1e-5
"""

FAILED = """
step = make(background=True)
log = open(folder / f"log{me}", "w")
log.write("not flushed")
jax.block_until_ready(run(step, FIRST, ROWS[:9]))
try:
    sys.exit(7)
except SystemExit as caught:  # ends nothing
    assert caught.code == 7

def hang():  # no exchange tells this process
    threading.Event().wait()
def error():
    raise ValueError("the user's error")
def exit():
    sys.exit(3)
def save():  # all exit, in different rounds, while a thread still writes
    run(step, FIRST, ROWS[: 2 * me])
    processes.fetch(np.zeros(1))
    threading.Timer(1, log.write, ["!"]).start()
    sys.exit("preempted")
def end():
    pass

if (doing := sys.argv[4].split()[me]) not in ("save", "end"):
    threading.Thread(target=hang).start()  # such as a loader
globals()[doing]()
"""

RESUME = """
step, usual = make(background=True), make()
usual.init(FIRST, ROWS[0])
right = run(step, FIRST, ROWS)
for t in (2, 3, 4):
    saved = pickle.dumps(processes.fetch(run(step, FIRST, ROWS[:t])))
    assert same(run(step, pickle.loads(saved), ROWS[t:]), right) == 0
    assert same(run(usual, pickle.loads(saved), ROWS[t:]), right) < 1e-5
    assert same(run(usual, run(step, FIRST, ROWS[:t]), ROWS[t:]), right) < 1e-5
    assert same(run(step, run(usual, FIRST, ROWS[:t]), ROWS[t:]), right) < 1e-5

four = wrap(descend, make_mesh((4, 1)), STREAMING, batch_axes=0)
state = run(step, FIRST, ROWS[:2])
more = four.resize(state, four.init(FIRST, np.zeros(4)))
back = step.resize(more, step.abstract())
assert same(back["exchange"], state["exchange"]) < 1e-6
assert same(step.average(back), step.average(state)) < 1e-6
"""

STALL = """
step = make(background=True)
right = run(step, FIRST, ROWS)
step = make(background=True)
state = run(step, FIRST, ROWS[:9])
if me:  # stopped as a whole, so not even its sockets are served
    (folder / "pid").write_text(str(os.getpid()))
    (folder / "stops").touch()
    os.kill(os.getpid(), signal.SIGSTOP)
else:
    until("stops")
    pid = int((folder / "pid").read_text())
    threading.Timer(4, os.kill, (pid, signal.SIGCONT)).start()
state = run(step, state, ROWS[9:])
assert same(state, right) == 0
assert step.waited > 0
"""

KILLED = """
step = make(background=True)
state = run(step, FIRST, ROWS[:9])
jax.block_until_ready(state)
if me:
    until("ahead")
    os.kill(os.getpid(), signal.SIGKILL)
state = run(step, state, ROWS[9:10])
(folder / "ahead").touch()
try:
    run(step, state, ROWS[10:])
except RuntimeError as error:
    print(error, repr(error.__cause__))
    raise
"""

INTERRUPTED = """
signal.signal(signal.SIGINT, signal.default_int_handler)
step = make(background=True)
state = run(step, FIRST, ROWS[:9])
jax.block_until_ready(state)
if me:  # Ctrl-C arrives while a step waits for a process that does not go on
    threading.Timer(2, os.kill, (os.getpid(), signal.SIGINT)).start()
    try:
        run(step, state, ROWS[9:])
    finally:
        (folder / "interrupted").touch()
until("interrupted")
run(step, state, np.tile(ROWS, (9, 1)))
"""


@pytest.mark.release
def test_steps_run_while_a_message_is_under_way(tmp_path):
    run_two(["-c", START + OVERLAP], tmp_path, devices=1)


@pytest.mark.release
def test_nothing_between_steps_changes_a_number(tmp_path):
    pytest.importorskip("orbax.checkpoint", exc_type=ImportError)
    run_two(["-c", START + BETWEEN], tmp_path, devices=1)


@pytest.mark.release
def test_a_worker_that_is_late_for_the_first_exchange_only_delays(tmp_path):
    run_two(["-c", START + LATE], tmp_path, devices=1)


@pytest.mark.release
@pytest.mark.parametrize(
    "doings",
    ["error hang", "hang error", "exit hang", "end exit", "error end", "save save"],
)
def test_an_error_ends_both_processes_and_flushes_their_files(tmp_path, doings):
    statuses = [3 if "exit" in doings else 1] * 2
    run_two(["-c", START + FAILED], tmp_path, doings, devices=1, statuses=statuses)
    right = "not flushed" + "!" * ("save" in doings)
    assert [log.read_text() for log in tmp_path.glob("log?")] == [right] * 2


@pytest.mark.release
def test_a_state_from_mid_flight_resumes(tmp_path):
    run_two(["-c", START + RESUME], tmp_path, devices=2)


@pytest.mark.release
def test_a_stalled_link_makes_the_step_wait_and_changes_no_number(tmp_path):
    run_two(["-c", START + STALL], tmp_path, devices=1)


@pytest.mark.release
def test_a_killed_peer_is_raised_by_a_step(tmp_path):
    statuses = [1, -signal.SIGKILL]
    said = run_two(["-c", START + KILLED], tmp_path, devices=1, statuses=statuses)
    assert "began in call 10 has failed in the background" in said[0]
    assert "gloo" in said[0].lower()


@pytest.mark.release
def test_ctrl_c_in_one_process_ends_both(tmp_path):
    run_two(["-c", START + INTERRUPTED], tmp_path, devices=1, statuses=[1, 130])


@pytest.mark.parametrize(
    ("waits", "advice"),
    [([0, 900, 0, 0, 800] + [0] * 20, None), ([3, 900, 3, 3, 3], "staleness=4 ")],
)
def test_a_stall_is_no_reason_to_advise_a_staleness(monkeypatch, waits, advice):
    now = types.SimpleNamespace(seconds=0.0)

    class Result:
        def block_until_ready(self):
            now.seconds += seconds

    clock = types.SimpleNamespace(perf_counter=lambda: now.seconds)
    monkeypatch.setattr(waiting, "time", clock)
    exchanges = waiting.Exchanges(overlap=True)
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        for seconds in waits:  # noqa: B007
            exchanges.begin_step()
            now.seconds += 0.75
            exchanges.wait([Result()])
    assert [advice in str(x.message) for x in said] == [True] * bool(advice)
