"""Test ``background=True`` for nodes whose devices have equal parameters."""

import os
import pickle
import re
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import serialization
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P
from local_steps import distance, draw, make_mesh, put, wrap
from table import ONE_EACH, ids
from two_processes import run_two

from bagua_jax import Workers, algorithms, compressors, saving
from bagua_jax.processes import _own_devices
from bagua_jax.training._local.arrays import arrivals, placing, transfers

pytestmark = pytest.mark.filterwarnings("ignore:.*the steps have waited")

AXES = ("node", "local")
WEIGHT_SIDE = [row for row in ONE_EACH if row.placement == "weight"]
FIRST = {"params": {"b": draw(8), "layers": draw(4, 64, 24), "w": draw(64, 80)}}
SIZE = sum(x.size for x in jax.tree.leaves(FIRST))
ROWS = draw(12, 24)
CODES = compressors.blockwise(8)
REPEATS = "the host keeps the algorithm's state for each of a node's 2 devices"


def streaming(*compressor, **options):
    where = {"axis_name": AXES, "local_steps": 4, "fragments": 2, "staleness": 1}
    return algorithms.streaming_diloco(
        *compressor, bucket_bytes=2**12, **where | options
    )


def pull(state, x):
    """Move each element by its own amount; nothing is sensitive to rounding."""

    def moved(w):
        ramp = jnp.arange(w.size).reshape(w.shape) / w.size
        return w + (0.1 * x.mean() * ramp).astype(w.dtype)

    return {"params": jax.tree.map(moved, state["params"])}


def make(algorithm, shape=(2, 2), background=True, mesh=None):
    workers = Workers.on(mesh or make_mesh(shape, AXES), AXES, joined=None)
    return wrap(pull, workers, algorithm, batch_axes=0, background=background)


def run(step, state=FIRST, rows=ROWS):
    for x in rows:
        state = step(state, x)
    return state


def bytes_of_a_host(state, nodes):
    shards = [
        s for x in jax.tree.leaves(state["exchange"]) for s in x.addressable_shards
    ]
    return sum(s.data.nbytes for s in shards) / nodes / SIZE


@pytest.fixture
def crossed(monkeypatch):
    """Let the workers stand for accelerators; list the bytes that leave each side."""
    found, on_cpus = {"down": [], "up": []}, placing.is_on_cpus
    announce, readable = arrivals.announce, transfers._readable

    def is_host(mesh):
        return on_cpus(mesh) and mesh.devices.flat[0] not in jax.devices()

    def announced(pinned):
        assert isinstance(pinned, Late) or pinned.sharding.memory_kind == "pinned_host"
        if not any(pinned is x for x in found["down"]):
            found["down"].append(pinned)
        return announce(pinned)

    def read(shard, device):
        assert shard.device not in jax.devices()
        found["up"] += [shard] * (device in jax.devices())
        return readable(shard, device)

    monkeypatch.setattr(placing, "is_on_cpus", is_host)
    monkeypatch.setattr(arrivals, "announce", announced)
    monkeypatch.setattr(transfers, "_readable", read)
    return found


@pytest.mark.release
@pytest.mark.parametrize("shape", [(2, 4), (2, 3), (3, 2), (1, 8), (2, 1)])
def test_a_parameter_crosses_once_in_a_round_and_is_held_once(shape, crossed):
    step = make(streaming(CODES, layers="layers"), shape)
    state = FIRST
    for t, x in enumerate(ROWS):
        if t == 8:
            crossed["down"].clear(), crossed["up"].clear()
        state = jax.block_until_ready(step(state, x))
    for shards in crossed.values():
        params = [x for x in shards if x.dtype != bool]  # not the flags for NaN
        assert sum(x.size * x.itemsize for x in params) / shape[0] == 4 * SIZE
    assert bytes_of_a_host(state, shape[0]) < 16.5 and not arrivals._under_way
    exact = run(make(streaming(layers="layers"), shape, background=False))
    assert 0 < distance(state["each"], exact["each"]) < 2e-3


class Late:
    """Stands for the array of a busy accelerator."""

    def __init__(self, values):
        self.values, self.nbytes, self.has_ended = values, 40, threading.Event()

    def __array__(self, dtype=None, copy=None):
        assert self.has_ended.wait(30), "the thread that starts steps has waited"
        return self.values()


@pytest.mark.parametrize("n", [1, 2])
@pytest.mark.parametrize("fails", [False, True])
def test_a_download_waits_in_another_thread(crossed, monkeypatch, capfd, n, fails):
    host = Mesh(np.reshape(_own_devices.of_this_process(n), (1, n)), AXES)
    x, announce = draw(2, 5), arrivals.announce
    late = Late(lambda: 1 / 0 if fails else x)
    monkeypatch.setattr(arrivals, "announce", lambda _: announce(late))
    copied = placing.copy(put(x, make_mesh((1, n), AXES), P()), host)
    assert not copied.is_ready()
    late.has_ended.set()
    np.testing.assert_array_equal(
        copied.block_until_ready(), x * (np.nan if fails else 1)
    )
    assert ("ZeroDivisionError" in capfd.readouterr().err) == fails


@pytest.mark.release_except("edit-local_steps=3-bucket_bytes=4")
@pytest.mark.parametrize("row", WEIGHT_SIDE, ids=ids(WEIGHT_SIDE))
def test_a_node_has_the_numbers_that_it_has_without_the_background(row):
    """A compressor sees other vectors, so it is compared with nodes of one device."""
    is_exact = not re.search("compressor|ratio|low_precision|moniqua", ids([row])[0])
    first = {"params": {"w": draw(64, 8) if is_exact else draw(512), "b": draw(8)}}
    step = make(row.make(AXES))
    found = run(step, first)
    right = run(make(row.make(AXES), (2, 1 + is_exact), background=False), first)
    is_whole = not is_exact or "edit-" in ids([row])[0]  # shards would change its state
    assert step._layout.parts == (1 if is_whole else 2)
    assert jax.tree.structure(found) == jax.tree.structure(right)
    # Another rounding can change a code.
    assert distance(found["each"], right["each"]) < (1e-5 if is_exact else 3e-4)


@pytest.mark.release
def test_eager_diloco_takes_a_node_for_one_worker():
    found, right = (
        run(make(algorithms.eager_diloco(axis_name=AXES, local_steps=3), shape, False))
        for shape in ((2, 3), (2, 1))
    )
    assert distance(found["each"], right["each"]) < 1e-5


@pytest.mark.release
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
def test_shards_of_a_third_axis_are_divided_further(kind):
    mesh = make_mesh((2, 2, 2), (*AXES, "model"), kind)
    specs = {"b": P(), "layers": P(None, None, "model"), "w": P("model")}
    params = jax.tree.map(lambda x, s: put(x, mesh, s), FIRST["params"], specs)
    outer = optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(1.0, 0.5))
    algorithm = streaming(layers="layers", outer_optimizer=outer)
    workers = Workers.on(mesh, AXES, joined=None)
    found, right = (
        run(
            wrap(
                lambda s, x: jax.tree.map(lambda w: (w + x.mean()) / 2, s),
                workers,
                algorithm,
                batch_axes=0,
                background=background,
            ),
            {"params": params},
        )
        for background in (True, False)
    )
    assert distance(found["each"], right["each"]) < 1e-5
    assert bytes_of_a_host(found, 2) < 8.5


@pytest.mark.release
@pytest.mark.parametrize("options", [{}, {"staleness": 0}], ids=["late", "at once"])
def test_bfloat16_parameters_keep_their_small_moves(options):
    first = optax.tree.cast(jax.device_put(FIRST), "bfloat16")
    steps = [make(streaming(**options), background=b) for b in (True, False)]
    states = {step: run(step, first) for step in steps}
    exact = [s._layout.exact(*s._layout.unwrap(x)[::2]) for s, x in states.items()]
    assert distance(*exact) < 1e-5


@pytest.mark.release
def test_a_state_of_either_form_goes_on_in_either_mode_with_its_numbers(tmp_path):
    """The form of ``background=False`` is also that of the background in 0.5."""
    orbax = pytest.importorskip("orbax.checkpoint", exc_type=ImportError)
    lean, usual = (make(streaming(CODES), background=b) for b in (True, False))
    for step in (lean, usual):
        step.init(FIRST, ROWS[0])
    for name, (writer, reader) in {"old": (usual, lean), "new": (lean, usual)}.items():
        right, state = run(writer), run(writer, rows=ROWS[:6])
        with orbax.StandardCheckpointer() as saver:
            saver.save(tmp_path / name, state)
            saver.wait_until_finished()
            stored = saver.restore(tmp_path / name)
            restored = saver.restore(tmp_path / name, lean.abstract())
        opened = [
            restored,
            pickle.loads(pickle.dumps(state)),
            serialization.from_bytes(reader.abstract(), serialization.to_bytes(state)),
            saving.upgrade(stored, reader.abstract()),
        ]
        if name == "old":
            with pytest.warns(UserWarning, match=f"{REPEATS}.*step.average"):
                reader.average(state)
        for state in opened:
            state = reader.replace(state, lambda s: s)
            state = reader.resize(state, reader.abstract())
            assert distance(run(reader, state, ROWS[6:]), right) < 1e-6


def test_the_abstract_state_has_shardings_and_can_be_lowered():
    step = make(streaming())
    state, abstract = step.init(FIRST, ROWS[0]), step.abstract()
    for x, t in zip(*map(jax.tree.leaves, (state, abstract)), strict=True):
        assert (x.shape, x.dtype, x.sharding) == (t.shape, t.dtype, t.sharding)
    assert len({step.lower(x, ROWS[0]).as_text() for x in (state, abstract)}) == 1


@pytest.mark.release
def test_the_cure_of_the_warning_gives_the_new_form():
    lean, usual = (make(streaming(), background=b) for b in (True, False))
    lean.init(FIRST, ROWS[0])
    with pytest.warns(UserWarning, match=r"state = step.average\(state\)"):
        state = lean.average(run(usual, rows=ROWS[:2]))
    assert bytes_of_a_host(lean(state, ROWS[0]), 2) < 8.5


@pytest.mark.release
@pytest.mark.parametrize("nodes, background", [(3, True), (3, False), (4, True)])
def test_resize_changes_the_number_of_nodes_from_either_form(nodes, background):
    """Four rows of nodes must not be taken for those of two nodes' devices."""
    two, more = make(streaming()), make(streaming(), (nodes, 2), background)
    two.init(FIRST, ROWS[0])
    old = run(more, rows=ROWS[:6])
    new = two.resize(old, two.abstract())
    assert bytes_of_a_host(new, 2) < 8.5
    assert distance(two.average(new), more.average(old)) < 1e-6
    anchors = [jax.tree.map(lambda x: x[0], s["exchange"].anchor) for s in (new, old)]
    assert distance(*anchors) < 1e-6
    shapes = [jax.tree.map(np.shape, s) for s in (two.abstract(nodes), old)]
    assert (shapes[0] == shapes[1]) == background
    assert np.isfinite(distance(two.average(run(two, new)), FIRST))


def test_an_unknown_algorithm_keeps_its_devices_and_says_what_that_costs():
    def update(updates, state, params):
        mean = jax.tree.map(lambda u: jax.lax.psum(u, AXES) / 4, updates)  # counts them
        return jax.tree.map(lambda m, u: (m + u) / 2, mean, updates), state

    own = optax.GradientTransformation(lambda params: (), update)
    with pytest.warns(UserWarning, match=f"{REPEATS}.*Shard the parameters"):
        found = run(make(own))
    assert distance(found, run(make(own, background=False))) < 1e-5


IN_PROCESSES = """
import pickle, sys, warnings, jax
jax.distributed.initialize(
    sys.argv[1], 2, int(sys.argv[2]), coordinator_bind_address=sys.argv[1]
)
sys.path.insert(0, sys.argv[3])
from test_background_nodes import *
from bagua_jax.processes import fetch

on_cpus = placing.is_on_cpus
placing.is_on_cpus = lambda m: on_cpus(m) and m.devices.flat[0] not in jax.devices()
grid, odd = np.reshape(jax.devices(), (2, 2)), {"params": {"a": draw(9), "b": draw(5)}}
# A process for each node, and two for each node; with shapes that divide, and others.
for devices, first, parts in (
    (grid, FIRST, 2), (grid, odd, 1), (grid.T, FIRST, 2), (grid.T, odd, 0)
):
    mesh = Mesh(devices, AXES)
    steps = [make(streaming(), background=b, mesh=mesh) for b in (True, False)]
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        halves = [run(step, first, ROWS[:2]) for step in steps]
    assert steps[0]._layout.parts == parts
    assert any(REPEATS in str(x.message) for x in said) == (not parts)
    stored = [pickle.loads(pickle.dumps(fetch(x))) for x in halves]
    right = fetch(run(steps[1], halves[1], ROWS[2:8])["each"])
    for step, state in zip(steps * 2, [halves[0], *stored], strict=False):
        assert distance(fetch(run(step, state, ROWS[2:8])["each"]), right) < 1e-5
"""


@pytest.mark.release
def test_nodes_in_two_processes_between_two_backends():
    run_two(["-c", IN_PROCESSES], os.path.dirname(__file__), devices=2)


WITH_ORBAX = """
import orbax.checkpoint as orbax
mesh = Mesh(grid, AXES)
lean, usual = (make(streaming(), background=b, mesh=mesh) for b in (True, False))
right = fetch(run(usual, rows=ROWS[:6])["each"])
with orbax.StandardCheckpointer() as saver:
    for k, writer in enumerate((lean, usual)):
        saver.save(f"{sys.argv[4]}/{k}", run(writer, rows=ROWS[:2]))
        saver.wait_until_finished()
        state = saver.restore(f"{sys.argv[4]}/{k}", lean.abstract())
        assert distance(fetch(run(lean, state, ROWS[2:6])["each"]), right) < 1e-5
"""


@pytest.mark.release
def test_orbax_restores_either_form_in_two_processes(tmp_path):
    pytest.importorskip("orbax.checkpoint", exc_type=ImportError)
    program = IN_PROCESSES.partition("# A process for each")[0] + WITH_ORBAX
    run_two(["-c", program], os.path.dirname(__file__), str(tmp_path), devices=2)
