"""Test ``background=True`` and ``not_finite="report"`` in one process."""

import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType
from jax.sharding import PartitionSpec as P
from local_steps import (
    BATCHES,
    PLAIN,
    descend,
    diloco,
    distance,
    draw,
    make_mesh,
    put,
    reference,
    start,
    train,
    wrap,
)
from table import ONE_EACH, ids

from bagua_jax import algorithms, compressors, wire
from bagua_jax.training._local.background import waiting
from bagua_jax.training._local.background.graph import DEVICE, HOST

# On a busy machine any step may wait for a second.
pytestmark = pytest.mark.filterwarnings("ignore:.*the steps have waited")

WEIGHT_SIDE = [row for row in ONE_EACH if row.placement == "weight"]
FIRST = {"params": {"b": draw(8), "layers": draw(4, 64, 24), "w": draw(64, 80)}}
ROWS = draw(12, 4)
WHERE = {"axis_name": "data", "local_steps": 4}


def streaming(*compressor, **options):
    options = WHERE | {"fragments": 2, "staleness": 3, "bucket_bytes": 2**12} | options
    return algorithms.streaming_diloco(*compressor, **options)


def pull(state, x):
    """Move each parameter by its own amount; nothing is sensitive to rounding."""

    def moved(w):
        return w + (0.1 * x.mean() * jnp.arange(w.size) / w.size).reshape(
            w.shape
        ).astype(w.dtype)

    return {"params": jax.tree.map(moved, state["params"])}


def make(algorithm, where=(4, 1), train_step=pull, **options):
    where = make_mesh(where) if isinstance(where, tuple) else where
    return wrap(train_step, where, algorithm, batch_axes=0, **options)


def run(step, state=FIRST, rows=ROWS):
    for x in rows:
        state = step(state, x)
    return state


def both(algorithm, where=(4, 1), first=FIRST, rows=ROWS, **options):
    """Return the step in the background, and the distance to the usual one's state."""
    step = make(algorithm, where, background=True, **options)
    usual = run(make(algorithm, where, **options), first, rows)
    found = run(step, first, rows)
    assert jax.tree.structure(found) == jax.tree.structure(usual)
    return step, distance(found, usual)


def waits(plan):
    return plan.exchange and any(x.reads == DEVICE for x in plan.exchange.targets)


@pytest.mark.release_except("local_sgd-local_steps=4-warmup_steps=3")
@pytest.mark.parametrize("row", WEIGHT_SIDE, ids=ids(WEIGHT_SIDE))
def test_a_weight_side_algorithm_has_the_same_numbers_in_the_background(row):
    first = {"params": {"w": draw(16, 8), "b": draw(8)}}
    # The two programs round differently, and a quantizer amplifies a last bit.
    limit = 1e-4 if row.algorithm == "delayed_choco" else 1e-5
    assert both(row.make("data"), first=first)[1] < limit


@pytest.mark.release_except("3")
@pytest.mark.parametrize("n", [1, 2, 3])
def test_a_whole_trainer_equals_the_loop_over_workers(n):
    step = wrap(PLAIN, make_mesh((n, 1)), diloco(), background=True)
    state, *_ = train(step, start())
    assert distance(state["each"], reference(PLAIN, start(), BATCHES, n)) < 1e-5


DELAYED = {
    "streaming": streaming(warmup_steps=0),
    "layers": streaming(layers="layers", staleness=1),
    "eager": algorithms.eager_diloco(**WHERE, bucket_bytes=4),
    "async": algorithms.async_model_average(**WHERE, staleness=4, bucket_bytes=4),
    "push": algorithms.overlapped_push(axis_name="data", staleness=2, bucket_bytes=4),
}


@pytest.mark.release
@pytest.mark.parametrize("name", DELAYED)
def test_a_delayed_algorithm_never_needs_a_message_in_the_step_that_sends_it(name):
    step, difference = both(DELAYED[name], (2, 1))
    plans = step._runner._plans
    assert difference < 1e-5 and len(plans) < 7
    assert any(plan.sends for plan in plans) and not any(map(waits, plans))


@pytest.mark.release
@pytest.mark.parametrize(
    "options", [{}, {"layers": "layers"}], ids=["leaves", "layers"]
)
def test_the_devices_hold_the_users_state_and_one_fragment(options):
    step = make(streaming(local_steps=8, staleness=1, **options), background=True)
    state = run(step)
    devices = set(step.workers.mesh.devices.flat)
    assert all(not x.devices() & devices for x in jax.tree.leaves(state["exchange"]))
    compiled = step.lower(state, ROWS[0]).compile()
    model = sum(x.nbytes for x in jax.tree.leaves(FIRST))
    assert compiled.memory_analysis().argument_size_in_bytes == model + 4
    assert not wire.count(compiled).collectives
    assert not step._runner._plans[0].programs  # between exchanges nothing else runs
    for plan in step._runner._plans:
        for program in plan.programs:
            other = DEVICE + HOST - program.place
            copied = sum(
                4 * np.prod(x.shape) for x in program.inputs if x.reads == other
            )
            assert copied <= (
                4 * (64 * 80 + 2 * 64 * 24) if options else 4 * 4 * 64 * 24
            )


@pytest.mark.release
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
def test_workers_of_several_devices_send_their_shards(kind):
    mesh = make_mesh((2, 2), kind=kind)
    specs = {"b": P(), "layers": P(None, "fsdp"), "w": P("fsdp")}
    first = {
        "params": jax.tree.map(lambda x, s: put(x, mesh, s), FIRST["params"], specs)
    }
    outer = optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(1.0))
    algorithm = streaming(layers="layers", outer_optimizer=outer)
    step, difference = both(
        algorithm, mesh, first, train_step=lambda s, x: descend(s, x)[0]
    )
    assert difference < 1e-5
    assert step.abstract()["exchange"].anchor["w"].sharding.spec == P("data", "fsdp")


@pytest.mark.release
@pytest.mark.parametrize("has_master", [False, True])
def test_bfloat16_parameters_keep_their_small_moves(has_master):
    def with_master(state, x):
        master = pull({"params": state["master"]}, x)["params"]
        return {"params": optax.tree.cast(master, "bfloat16"), "master": master}

    first = {"params": optax.tree.cast(jax.device_put(FIRST["params"]), "bfloat16")}
    first |= {"master": FIRST["params"]} if has_master else {}
    algorithm, train_step = (
        streaming(layers="layers"),
        with_master if has_master else pull,
    )
    steps = [make(algorithm, (2, 1), train_step, background=b) for b in (False, True)]
    states = [run(step, first, ROWS[:7]) for step in steps]
    assert distance(*(state["exchange"] for state in states)) < 1e-5
    exact = [
        step._layout.exact(*step._layout.unwrap(state)[::2])
        for step, state in zip(steps, states, strict=True)
    ]
    assert distance(*exact) < 1e-5


@pytest.mark.release
def test_a_state_of_any_step_resumes_in_both_modes_and_on_fewer_workers():
    algorithm = streaming(compressors.blockwise(8))
    step, usual = make(algorithm, background=True), make(algorithm)
    fewer = [make(algorithm, (2, 1), background=b) for b in (True, False)]
    state, saved = FIRST, []
    for x in ROWS[:8]:
        state = step(state, x)
        saved.append(pickle.dumps(state))
    usual.init(FIRST, ROWS[0])
    for t in range(1, 6):
        resumed = run(step, pickle.loads(saved[t - 1]), ROWS[t:8])
        assert distance(resumed, state) == 0
        assert distance(run(usual, pickle.loads(saved[t - 1]), ROWS[t:8]), state) < 1e-3
        resized = [
            run(
                s,
                s.resize(pickle.loads(saved[t - 1]), s.init(FIRST, ROWS[0])),
                ROWS[t:8],
            )
            for s in fewer
        ]
        assert distance(*resized) < 1e-3


def test_orbax_saves_a_state_in_mid_flight(tmp_path):
    orbax = pytest.importorskip("orbax.checkpoint", exc_type=ImportError)
    step = make(streaming(), background=True)
    state = run(step, rows=ROWS[:2])
    with orbax.StandardCheckpointer() as saver:
        saver.save(tmp_path / "state", state)
        saver.wait_until_finished()
        restored = saver.restore(tmp_path / "state", step.abstract())
    assert distance(run(step, restored, ROWS[2:]), run(step, state, ROWS[2:])) == 0


@pytest.mark.release
@pytest.mark.parametrize("donate", [True, False])
@pytest.mark.filterwarnings("ignore:replace. weights were edited")  # on purpose
def test_average_and_replace_are_safe_at_any_step(donate):
    def history(step):
        state, means = FIRST, []
        for t, x in enumerate(ROWS):
            before, state = state, step(state, x)
            assert donate or np.isfinite(distance(before, before))
            means.append(step.average(state))
            halved = lambda s: jax.tree.map(lambda w: w / 2, s)  # noqa: E731
            state = step.replace(state, (lambda _: FIRST) if t == 5 else halved)
        return means, state

    steps = [make(streaming(), background=b, donate=donate) for b in (False, True)]
    assert distance(*map(history, steps)) < 1e-5


@pytest.mark.release
def test_parts_with_their_own_algorithms_run_under_the_callers_mesh():
    parts = {"late": streaming(), "now": algorithms.local_sgd(**WHERE)}
    labels = {"empty": "late", "scalar": "late", "w": "late", "stats": "now"}
    first = {"empty": draw(0), "scalar": 1.0, "w": draw(8, 8), "stats": draw(8)}
    mesh = make_mesh((2, 1), kind=AxisType.Explicit)
    with jax.set_mesh(mesh):
        _, difference = both(
            optax.partition(parts, labels),
            mesh,
            {"params": first},
            train_step=lambda state, x: descend(state, x)[0],
        )
    assert difference < 1e-5


@pytest.mark.release
def test_all_devices_can_be_workers():
    step, difference = both(streaming(), (8, 1), rows=draw(6, 8))
    assert difference < 1e-5
    assert not set(step._host.devices.flat) & set(jax.devices())


def test_a_jax_that_makes_backends_in_another_way_is_named(monkeypatch):
    monkeypatch.delattr("jaxlib.xla_client.make_cpu_client")
    with pytest.raises(RuntimeError, match=r"private parts of JAX.*background=False"):
        make(diloco(), (7, 1), background=True)


@pytest.mark.release
def test_simulated_workers_ignore_the_background():
    step, difference = both(streaming(), 4)
    assert difference == 0 and step.waited == 0


def with_callback(callback):
    """Return an outer optimizer that calls the host."""

    def call(x):
        return jax.pure_callback(callback, jax.ShapeDtypeStruct(x.shape, x.dtype), x)

    return optax.stateless(
        lambda moves, _: jax.tree.map(lambda x: 0 * x - call(x), moves)
    )


def test_a_failure_in_the_background_is_raised_by_a_step_with_its_cause():
    def fail(x):
        raise OSError("the cable is cut")

    algorithm = streaming(outer_optimizer=with_callback(fail))
    step = make(algorithm, (1, 1), background=True)
    with pytest.raises(RuntimeError, match=r"(?s)began in call 2.*the cable is cut"):
        run(step)


@pytest.mark.release
def test_a_slow_exchange_is_reported_once_and_changes_no_number(monkeypatch):
    # On a busy machine, compiling alone takes ten times as long as the waits.
    monkeypatch.setattr(waiting, "_LARGEST_SHARE", 0.0)
    monkeypatch.setattr(waiting, "_LEAST_SECONDS", 0.1)

    def slow(move):  # no callback: jax 0.12 would wait for it when the program starts
        y = jax.lax.fori_loop(0, 30_000_000, lambda _, y: jnp.sin(y), move.sum())
        return jnp.where(y > 1, 0, -move)

    first = {"params": draw(8)}
    options = {"fragments": 1, "staleness": 1}
    outer = optax.stateless(lambda moves, _: jax.tree.map(slow, moves))
    step = make(streaming(outer_optimizer=outer, **options), (2, 1), background=True)
    with pytest.warns(UserWarning, match="the steps have waited") as said:
        state = run(step, first, np.tile(ROWS, (2, 1)))
    right = make(streaming(outer_optimizer=optax.sgd(1.0), **options), (2, 1))
    assert (
        distance(state["each"], run(right, first, np.tile(ROWS, (2, 1)))["each"]) < 1e-6
    )
    assert len(said) == 1 and step.waited > 0


# --- steps that guard themselves ---


@pytest.mark.release
@pytest.mark.parametrize(
    ("where", "background"), [(4, False), ((4, 1), False), ((4, 1), True)]
)
def test_a_worker_that_is_only_reported_is_never_averaged_in(where, background):
    options = {"not_finite": "report", "background": background}
    step = make(streaming(local_steps=6, staleness=2), where, **options)
    usual = make(streaming(local_steps=6, staleness=2), where, not_finite="undo")
    assert distance(run(step), run(usual)) < 1e-5
    bad = np.float32([[0, np.nan, 0, 0]])
    with pytest.warns(RuntimeWarning, match="worker 1 computed.*step.replace"):
        state = run(step, rows=bad)
        with pytest.raises(FloatingPointError, match="in call 13, worker 1 computed"):
            step.average(state)
        state = run(
            step, step.replace(state, lambda s: jax.tree.map(jnp.nan_to_num, s))
        )
        assert np.isfinite(distance(step.average(state), FIRST))
        with pytest.raises(FloatingPointError, match="worker 1 .* were not sent"):
            run(step, rows=[ROWS[0], ROWS[1], *bad, *ROWS[:2]])


def test_a_step_that_only_reports_needs_no_more_memory_than_the_users():
    tx = optax.apply_if_finite(optax.adam(0.1), 3)

    def train_step(state, x):
        grads = jax.grad(lambda w: jnp.tanh(x.mean() * w @ w).sum())(state["params"])
        updates, opt = tx.update(grads, state["opt"])
        return {"params": state["params"] + updates, "opt": opt}

    first = {"params": draw(256, 256), "opt": tx.init(draw(256, 256))}
    step = make(diloco(), (2, 1), train_step, not_finite="report", background=True)
    own = jax.jit(train_step, donate_argnums=0).lower(first, ROWS[0, :2])
    ours, theirs = (
        x.compile().memory_analysis().temp_size_in_bytes
        for x in (step.lower(first, ROWS[0]), own)
    )
    assert ours <= 1.1 * theirs
    state = run(step, first, np.float32([[1, 1, np.nan, 1]] * 2))
    assert np.isfinite(distance(state["each"]["params"], 0))
