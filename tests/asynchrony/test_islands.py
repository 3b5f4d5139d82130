"""Islands are separate programs that share a folder, and match compiled DiLoCo."""

import contextlib
import functools
import threading
import time
import tracemalloc
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from asynchrony import island_worker
from asynchrony.plain import Learner, Plain, assert_equal_outer_models
from asynchrony.processes import Workers as Processes
from asynchrony.processes import free_ports

from bagua_jax import Workers, compressors, processes, virtual
from bagua_jax._internal.system import heap
from bagua_jax.algorithms import diloco, sparse_loco, streaming_diloco
from bagua_jax.algorithms.sparse_loco import sparse_exchange
from bagua_jax.asynchrony import Folder, Island, read_records, read_status
from bagua_jax.asynchrony._islands import status
from bagua_jax.experiments import cli

N, H, ROUNDS = 3, 4, 4
INNER = optax.adam(3e-3)


def initial():
    keys = jax.random.split(jax.random.key(1), 2)
    return {
        "a": jax.random.normal(keys[0], (16, 300)) / 4,
        "b": jnp.zeros(300),
        "c": jax.random.normal(keys[1], (300, 4)) / 16,
    }


def gradient(params, worker, step):
    key = jax.random.fold_in(jax.random.fold_in(jax.random.key(2), worker), step)
    x = jax.random.normal(key, (16, 16))

    def loss(p):
        guess = jnp.tanh(x @ p["a"] + p["b"][None]) @ p["c"]
        return jnp.mean((guess - jnp.sin(x[:, :4] + worker)) ** 2)

    return jax.grad(loss)(params)


@functools.partial(jax.jit, donate_argnums=(0, 1))
def train(params, state, worker, step):
    updates, state = INNER.update(gradient(params, worker, step), state, params)
    return optax.apply_updates(params, updates), state


def compiled(tx):
    """Train with all workers in one program; return their parameters."""
    workers, tx = Workers.simulate(N), optax.chain(INNER, tx)

    def run(params, worker):
        def step(carry, t):
            params, state = carry
            updates, state = tx.update(gradient(params, worker, t), state, params)
            return (optax.apply_updates(params, updates), state), None

        start = params, tx.init(params)
        return jax.lax.scan(step, start, jnp.arange(H * ROUNDS))[0][0]

    run = workers.spmd(run, in_specs=workers.spec)
    params = jax.tree.map(lambda x: jnp.broadcast_to(x, (N, *x.shape)), initial())
    return run(params, jnp.arange(N))


def flat(tree):
    return np.concatenate([np.ravel(x) for x in jax.tree.leaves(tree)])


def in_threads(count, work):
    """Call ``work(k)`` for each k < count in parallel threads; return the results."""
    results, failures = [None] * count, []

    def run(k):
        try:
            results[k] = work(k)
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=run, args=(k,)) for k in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]
    return results


STREAMING = {"fragments": 3, "staleness": 2}
CASES = {
    "exact": (None, {}),
    "topk": (compressors.topk(0.1), {}),
    "4 bits": (compressors.blockwise(4), {}),
    "random codes": (compressors.qsgd(), {}),
    "fragments in 4 bits": (compressors.blockwise(4), STREAMING),
    "sparse_loco": (compressors.topk(0.1), {"outer_learning_rate": 0.8}),
}


@pytest.mark.release
@pytest.mark.parametrize("case", CASES)
def test_islands_match_compiled_diloco(case, tmp_path):
    """Every merge includes all learners, and their outer models are bitwise equal."""
    compressor, options = CASES[case]
    algorithm = streaming_diloco if options else diloco
    plan = None if compressor is None else "all_gather"
    arguments = {"axis_name": "workers", "local_steps": H, **options}
    if case == "sparse_loco":
        expected = compiled(sparse_loco(compressor, **arguments))
        options = options | {"weighted": False, "outer_momentum": 0.0}
        options["exchange"] = sparse_exchange(compressor, "workers")
    else:
        expected = compiled(algorithm(compressor, plan=plan, **arguments))

    def learner(k):
        params, steps = initial(), {"local_steps": H, "first_quorum": N}
        options_ = steps | options | {"compressor": compressor, "lease_s": 300.0}
        with Island(tmp_path, params, learner=k, **options_) as island:
            params = island.params
            state = INNER.init(params)
            for t in range(H * ROUNDS):
                params, state = train(params, state, k, t)  # donates params and state
                params = island.step(params)
            return params, island.outer_params()

    found = in_threads(N, learner)
    moved = np.abs(flat(jax.tree.map(np.subtract, expected, initial()))).max()
    for k, (params, outer) in enumerate(found):
        wanted = jax.tree.map(lambda x, k=k: x[k], expected)
        np.testing.assert_allclose(flat(params), flat(wanted), atol=1e-5 * moved)
        np.testing.assert_array_equal(flat(outer), flat(found[0][1]))


@pytest.mark.release
def test_the_simulator_reproduces_a_run_from_its_records(tmp_path):
    """The `virtual` simulator reproduces a run with late updates and quorums."""
    targets, until = (0.0, 1.0, 4.0), 45  # old records are dropped from version 40 on
    options = {"quorum": 2, "first_quorum": 3, "until": until, "most_late": 99}
    options |= {"discount": 0.5, "save_every": 10, "lease_s": 60.0}
    learners = [
        Learner(tmp_path, targets[k], learner=k, pace_s=pace_s, **options)
        for k, pace_s in enumerate((0.002, 0.003, 0.02))
    ]
    found = [learner.end() for learner in learners]
    assert_equal_outer_models(*found)
    last = max(found, key=lambda one: one.last)
    records = read_records(Folder(tmp_path))[: last.last]
    schedule = virtual.recorded_islands(records, discount=0.5)
    assert schedule.staleness.max() > 0 and len(schedule.time) == last.last

    def local(model, own, worker, count):
        del count
        target = jnp.asarray(targets)[worker]
        x = model
        for _ in range(2):
            x = jax.tree.map(lambda x: x - 0.1 * (x - target), x)
        return optax.tree.sub(model, x), own

    start = [jnp.zeros(6000), jnp.ones((3, 4))]
    server = optax.sgd(0.7, 0.9, nesterov=True)
    table = virtual.turns(schedule)
    again = virtual.simulate(table, local, params=start, server=server)
    for one, other in zip(again.params, last.params, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-4)


def test_status_is_read_from_the_store(tmp_path, monkeypatch):
    start = [np.zeros(2, np.float32)]
    options = {"local_steps": 4, "quorum": 1, "arithmetic": Plain, "lease_s": 3000.0}
    with contextlib.ExitStack() as stack:
        trains, waits, _ = (
            stack.enter_context(Island(tmp_path, start, **options)) for _ in range(3)
        )
        with Island(tmp_path, start, **options) as gone:
            [gone.step(start) for _ in range(8)]

        def meanwhile(seconds):
            [trains.step(start) for _ in range(3)]
            trains._members._write_heartbeat(), waits._members._write_heartbeat()

        with monkeypatch.context() as patch:
            clock = {"sleep": meanwhile, "time": time.time, "monotonic": time.monotonic}
            patch.setattr(status, "time", types.SimpleNamespace(**clock))
            found = read_status(Folder(tmp_path))
    assert [x.state for x in found.learners] == ["trains", "waits", "silent", "left"]
    assert found.version == 2 and found.learners[0].steps_per_s > 0
    assert [x.unsent_steps for x in found.learners] == [3, 0, 0, 0]


def test_stateful_compressors_are_refused():
    with pytest.raises(ValueError, match="keeps state between steps"):
        Island("nowhere", initial(), local_steps=1, compressor=compressors.powersgd())


@pytest.mark.release
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_an_island_may_have_several_devices(tmp_path, kind):
    """A sharded island and a single-device island hold the same outer model."""
    kinds = (getattr(jax.sharding.AxisType, kind),)
    mesh = jax.make_mesh((4,), ("shards",), axis_types=kinds)
    spec = jax.sharding.PartitionSpec("shards")
    placed = jax.sharding.NamedSharding(mesh, spec)

    def learner(k):
        params = {"w": jnp.arange(64 * 100.0).reshape(64, 100) / 1000}
        if k:
            params = jax.device_put(params, placed)
        params["unplaced"] = jnp.ones(3)
        options = {"learner": k, "first_quorum": 2, "lease_s": 300.0}
        codec = compressors.blockwise(4)
        with Island(
            tmp_path, params, local_steps=1, compressor=codec, **options
        ) as own:
            params = own.params
            for _ in range(3):
                params = own.step(jax.tree.map(lambda x: x * 0.9 + k, params))
            return params["w"], own._fragments[0].chain.outer

    (one, first), (other, second) = in_threads(2, learner)
    assert other.sharding.is_equivalent_to(placed, 2)
    np.testing.assert_array_equal(one, other)
    np.testing.assert_array_equal(flat(first), flat(second))


@pytest.mark.release
def test_an_island_may_have_several_processes(tmp_path):
    """An island of two processes gives the same results as an island of one.

    Only its first process uses the store.
    """
    [port], start = free_ports(1), island_worker.START
    with Processes("island_worker") as programs:
        team = [programs.start("team", tmp_path, k, port) for k in range(2)]
        found, arguments = [], (tmp_path / "a", start, 0)
        # The thread is a daemon, because it would wait forever if the two processes
        # fail.
        other = threading.Thread(
            target=lambda: found.append(island_worker.together(*arguments)), daemon=True
        )
        other.start()
        alone = island_worker.alone(tmp_path / "c", start)
        for process in team:
            said, _ = process.communicate(timeout=900)
            assert process.returncode == 0, said
            assert "local_steps is 3 in this learner and 2 in the run" in said
    other.join()
    assert [len(x.moves) for x in read_records(Folder(tmp_path / "a"), 1)] == [2] * 3
    assert not (tmp_path / "never").exists()
    for k in range(2):
        with np.load(tmp_path / f"{k}.npz") as saved:
            np.testing.assert_allclose(saved["together"], found[0], atol=1e-5)
            np.testing.assert_allclose(saved["alone"], alone, atol=1e-4)


PLAIN_MEAN = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "local_steps": 2}


def test_a_learner_that_diverges_does_not_spoil_the_outer_model(tmp_path):
    start = jnp.ones(3)
    with pytest.raises(FloatingPointError, match="not finite after step 2"):
        with Island(tmp_path, start, **PLAIN_MEAN) as island:
            island.step(island.step(start).at[1].set(jnp.inf))
    with pytest.raises(FloatingPointError, match="Its move was not sent"):
        with Island(tmp_path, start, **PLAIN_MEAN) as island:
            # The learner would send this update when it leaves.
            island.step(start * jnp.nan)
    with Island(tmp_path, start, **PLAIN_MEAN) as island:
        assert island.step(island.step(start + 1, size=0), size=0).tolist() == [2] * 3


def test_no_step_waits_for_the_compiler(tmp_path, caplog):
    options = {"local_steps": 2, "staleness": 1, "compressor": compressors.sign()}
    with Island(tmp_path, jnp.ones(64), last_move=False, **options) as island:
        with jax.log_compiles():
            for _ in range(7):
                island.step(island.params)
    assert island.version == 3 and "Compiling" not in caplog.text


def test_the_outer_model_changes_only_with_the_version(tmp_path):
    """The outer model stays the same when an exchange finishes in the background."""
    with Island(tmp_path, jnp.zeros(1), staleness=1, **PLAIN_MEAN) as island:
        params = island.step(island.step(jnp.ones(1)))
        island._fragments[0].exchange.result()
        assert (island.version, island.outer_params().tolist()) == (0, [0.0])
        island.step(params)
        assert (island.version, island.outer_params().tolist()) == (1, [1.0])
    assert len(read_records(tmp_path)) == read_status(str(tmp_path), 0.0).version == 2


def test_watch_shows_no_numbers_that_a_learner_did_not_report(tmp_path, capsys):
    with Island(tmp_path, jnp.zeros(1), **PLAIN_MEAN) as island:
        island.step(island.step(jnp.ones(1)))
    assert cli.main(["watch", str(tmp_path), "--seconds", "0"]) == 0
    assert "0 left 1 of 1 0 versions - - - - - 1 - 0" in " ".join(
        capsys.readouterr().out.split()
    )


def test_a_store_from_a_different_library_version_opens_with_a_warning(
    tmp_path, monkeypatch, caplog
):
    with Island(tmp_path, jnp.zeros(1), **PLAIN_MEAN) as island:
        island.step(island.step(jnp.ones(1)))
    monkeypatch.setattr(processes, "environment", lambda: {"version of bagua-jax": "9"})
    with Island(tmp_path, jnp.zeros(1), **PLAIN_MEAN) as island:
        assert island.params.tolist() == [1.0]
    assert "and this is '9'" in caplog.text


@pytest.mark.release_except("params4-options4-outer_learning_rate must")
@pytest.mark.parametrize(
    ("params", "options", "why"),
    [
        (
            np.zeros(3, "f4"),
            {},
            r"model is 'float32.3.' in this .* 'float32.2.' in the",
        ),
        (np.zeros(2, "f4"), {"outer_optimizer": optax.adam(1)}, "state is '3 arrays'"),
        (np.zeros(2, "f4"), {"fragments": 2}, "at most the 1 arrays"),
        (np.zeros(2, "f4"), {"learner": -1}, "from 0 to 65,535"),
        (np.zeros(2, "f4"), {"outer_learning_rate": -1}, "outer_learning_rate must"),
        (np.zeros(2, "f4"), {"outer_momentum": 5}, "outer_momentum must"),
        (np.zeros(2, "f4"), {"refuse_above": None}, "or math.inf"),
        (np.zeros(2, "f4"), {"statistics": lambda x: 2 * x}, "statistics must be"),
        (np.zeros(2, "f4"), {"statistics": lambda x: x}, "that are not statistics"),
        ({"n": np.zeros(2, "i4")}, {}, r"params\['n'\] is of type int32"),
    ],
)
def test_a_learner_with_a_mismatched_model_or_options_is_refused(
    tmp_path, params, options, why
):
    with Island(tmp_path, np.zeros(2, "f4"), local_steps=2):
        with pytest.raises(ValueError, match=why):
            Island(tmp_path, params, local_steps=2, **options)


@pytest.mark.parametrize("option", [{"outer_learning_rate": 0}, {"outer_momentum": 1}])
def test_an_outer_optimizer_at_the_end_of_its_range_is_refused(tmp_path, option):
    with pytest.raises(ValueError, match=f"{next(iter(option))} must be in"):
        Island(tmp_path, np.zeros(2, "f4"), local_steps=2, **option)


def test_freed_memory_of_a_small_model_is_returned_now_and_then(tmp_path, monkeypatch):
    """Otherwise glibc keeps it, and a learner grows by many copies of its model."""
    trims = []
    monkeypatch.setattr(heap, "trim", lambda: trims.append(1))
    with Island(tmp_path, jnp.zeros(1 << 18), local_steps=1) as island:
        for _ in range(20):
            island.step(island.params)
    assert 1 <= len(trims) <= 4


@pytest.mark.release
def test_peak_host_memory_is_below_three_times_the_model_size(tmp_path):
    """Measure the peak while the island sends uncompressed updates, saves and joins.

    Sharded arrays are copied to the host, like arrays on an accelerator.
    """
    rows = jax.NamedSharding(jax.make_mesh((2,), ("shards",)), jax.P("shards"))
    start = [jax.device_put(np.full(1 << 18, k, "f4"), rows) for k in range(12)]
    options = {"local_steps": 1, "save_every": 1, "statistics": lambda params: ()}
    with Island(tmp_path, start, **options) as island:
        island.step(start)  # compiles
        tracemalloc.start()
        try:
            for _ in range(4):
                params = island.step([x + 1 for x in island.params])
                island._fragments[0].chain.finish_saving()
            with Island(tmp_path, start, **options) as late:
                _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert 1 < peak / sum(x.nbytes for x in start) < 3
    np.testing.assert_array_equal(flat(late.params), flat(params))
    # The store keeps two saved states, of 24 arrays each.
    assert len(Folder(tmp_path).names("0/arrays")) == 2 * 24


def test_the_outer_learning_rate_may_be_a_schedule(tmp_path):
    options = {"outer_learning_rate": lambda k: 0.5**k, "outer_momentum": 0.0}
    with Island(tmp_path, np.zeros(3, np.float32), local_steps=1, **options) as island:
        for _ in range(3):
            island.step(island.params + 1)
        np.testing.assert_allclose(island.outer_params(), 1 + 0.5 + 0.25)
