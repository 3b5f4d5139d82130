"""Learners that leave, by choice or by a signal, lose no step."""

import contextlib
import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from asynchrony.plain import Plain

from bagua_jax import aggregators, compressors
from bagua_jax._internal.system import stopping
from bagua_jax.asynchrony import (
    Folder,
    Island,
    Unreachable,
    islands,
    read_model,
    read_records,
)

ZEROS = {"a": np.zeros(5000, np.float32), "b": np.zeros(3, np.float32)}
MEAN = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "lease_s": 300.0}
WAY = np.linspace(1, 2, 5000, dtype=np.float32)


def walk(island, steps, by=1.0, **options):
    for _ in range(steps):
        params = island.params
        island.step({"a": params["a"] + by * WAY, "b": params["b"] + by}, **options)


def assert_stored(store, distance):
    found = read_model(store, ZEROS)
    np.testing.assert_allclose(found["a"], distance * WAY, rtol=1e-5)
    np.testing.assert_allclose(found["b"], distance, rtol=1e-5)


@pytest.mark.release_except("short")
@pytest.mark.parametrize(
    ("steps", "options"),
    [
        (3, {}),
        (4, {"compressor": compressors.topk(0.1)}),
        (7, {"compressor": compressors.topk(0.1), "fragments": 2}),
        (7, {"fragments": 2, "quorum": 1}),
        (5, {"staleness": 2, "mixing": 1.0}),
    ],
    ids=["short", "residual", "compressed", "fragments", "staleness"],
)
def test_the_last_learner_to_leave_merges_all_steps(tmp_path, steps, options):
    with Island(tmp_path, ZEROS, local_steps=4, **MEAN | options) as island:
        walk(island, steps, size=jnp.float32(7))
    assert_stored(tmp_path, steps)
    np.testing.assert_allclose(island.outer_params()["b"], steps, rtol=1e-5)
    with Island(tmp_path, ZEROS, local_steps=4, **MEAN | options) as again:
        assert (again.run_step, again.steps) == (steps, 0)
        walk(again, 2)
        assert again.run_step == steps + 2


TOP = {"local_steps": 2, "compressor": compressors.topk(0.1)}


def assert_only_sent_once(store, distance):
    """Assert that the store has the largest tenth of a move, without its residual."""
    found = read_model(store, ZEROS)["a"]
    assert np.count_nonzero(found) in (500, 501)
    np.testing.assert_allclose(found[-500:], distance * WAY[-500:], rtol=1e-5)


@pytest.mark.release_except("2-aggregator")
@pytest.mark.parametrize(
    "options",
    [{"weighted": False}, {"aggregator": aggregators.median()}],
    ids=["unweighted", "aggregator"],
)
@pytest.mark.parametrize("steps", [1, 2])
def test_a_compressed_last_move_loses_the_residual_only(tmp_path, options, steps):
    with Island(tmp_path, ZEROS, **MEAN | TOP | options) as island:
        walk(island, steps)
    assert_only_sent_once(tmp_path, steps)


@pytest.mark.release_except("None")
@pytest.mark.parametrize("quorum", [None, 2])
def test_learners_that_leave_together_weigh_what_they_trained(tmp_path, quorum):
    together = threading.Barrier(3)

    def learner(k):
        options = MEAN | {"first_quorum": 3, "quorum": quorum}
        with Island(tmp_path, ZEROS, local_steps=50, **options) as island:
            walk(island, k)
            together.wait(600)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(learner, (1, 2, 7)))
    assert_stored(tmp_path, (1 + 4 + 49) / 10)
    assert len(read_records(tmp_path)) == 1


@pytest.mark.release_except("sizes4")
@pytest.mark.parametrize(
    "sizes", [(0, 3), (0.25, 0.5), (1e-9, 3e-9), (1e20, 0), (0, 0)]
)
def test_sizes_weigh_what_they_say(tmp_path, sizes):
    """The first learner's move is a last one. Sizes that are all 0 weigh the same."""
    with Island(tmp_path, ZEROS, local_steps=2, **MEAN) as stays:
        with Island(tmp_path, ZEROS, local_steps=2, **MEAN) as leaves:
            walk(leaves, 1, by=10.0, size=sizes[0])
        walk(stays, 2, by=0.5, size=sizes[1] / 2)
    assert_stored(tmp_path, np.average([10, 1], weights=sizes if any(sizes) else None))


@pytest.mark.release_except("this")
@pytest.mark.parametrize("host", ["this", "another"])
def test_moves_are_merged_although_the_last_learner_was_killed(tmp_path, host):
    options = MEAN | {"local_steps": 4, "lease_s": 0.4}
    with contextlib.suppress(KeyError), Island(tmp_path, ZEROS, **options):
        with Island(tmp_path, ZEROS, **options | {"lease_s": 300.0}) as leaves:
            walk(leaves, 3)
        raise KeyError
    assert not read_records(tmp_path)
    if host == "this":
        assert_stored(tmp_path, 3)  # A reader merges them, too.
    else:
        beat = json.dumps({"token": "dead", "process": "elsewhere 1 2 3"}).encode()
        Folder(tmp_path).put("learners/7.0", beat)
    with Island(tmp_path, ZEROS, **options) as joiner:
        assert joiner.version == 1 and joiner.params["b"].tolist() == [3] * 3


class Down(Folder):
    failures = 0

    def put(self, name, data, once=False):
        if self.failures and not name.startswith("learners/"):
            self.failures -= 1
            raise Unreachable("the store is down")
        return super().put(name, data, once)


@pytest.mark.release_except("1")
@pytest.mark.parametrize("steps", [0, 1])
def test_a_learner_that_leaves_waits_for_a_store_that_is_down(tmp_path, steps):
    store, options = Down(tmp_path), MEAN | {"local_steps": 2, "first_quorum": 2}
    with Island(store, ZEROS, **options) as island:
        walk(island, steps, by=5.0)
        store.failures = 2
    with Island(store, ZEROS, wait_s=60, **options) as island:  # It has the mark.
        walk(island, 2)
    assert_stored(tmp_path, (5 + 2 * 2) / 3 if steps else 2)


def test_a_learner_gives_up_on_a_store_that_stays_down(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(islands, "_LEAVING_S", 0.1)
    with pytest.raises(Unreachable, match="the store is down"):
        with Island(store := Down(tmp_path), ZEROS, local_steps=2, **MEAN) as island:
            walk(island, 3)
            store.failures = 10**9
    assert "it had 1 unsent steps" in caplog.text
    assert_stored(tmp_path, 2)


@pytest.mark.parametrize("death", ["error", "silence"])
def test_a_learner_that_dies_before_the_first_exchange_is_waited_for_one_lease(
    tmp_path, caplog, death
):
    start, options = [np.zeros(2, "f4")], {"local_steps": 1, "first_quorum": 2}
    options["arithmetic"] = Plain
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(KeyError), contextlib.ExitStack() as dies:
            silent = Island(tmp_path, start, lease_s=3000.0, **options)
            (stack if death == "silence" else dies).enter_context(silent)
            raise KeyError
        with Island(tmp_path, start, learner=1, lease_s=2.0, **options) as island:
            island.step(start)
            assert island.version == 1
    assert "for 1 more of first_quorum=2 learners" in caplog.text


def test_a_learner_says_whose_move_it_waits_for(tmp_path, caplog):
    start = [np.zeros(2, "f4")]
    options = {"local_steps": 1, "arithmetic": Plain, "lease_s": 3000.0}
    with Island(tmp_path, start, **options) as slow:
        slow.step(start)
        with Island(tmp_path, start, wait_s=0.0, **options) as island:
            island._members.lease_s, island._members.training = 0.01, lambda: {0}
            island.step(start)
            until = time.monotonic() + 600
            while "for a move of learner 0" not in caplog.text:
                assert time.monotonic() < until
                time.sleep(0.01)
            slow.step(start)


@pytest.fixture
def default_handlers():
    before = {x: signal.signal(x, act) for x, act in stopping._DEFAULTS.items()}
    yield
    after = {x: signal.signal(x, act) for x, act in before.items()}
    assert after == stopping._DEFAULTS


ENDINGS = [(signal.SIGTERM, SystemExit), (signal.SIGINT, KeyboardInterrupt)]


@pytest.mark.release_except("after the last step-15-SystemExit")
@pytest.mark.parametrize(("number", "ending"), ENDINGS)
@pytest.mark.parametrize("more", [0, 9], ids=["after the last step", "in a step"])
def test_a_signal_makes_a_learner_leave_in_peace(
    tmp_path, default_handlers, number, ending, more
):
    with pytest.raises(ending) as found:
        with Island(tmp_path, ZEROS, local_steps=4, **MEAN) as island:
            walk(island, 5)
            signal.raise_signal(number)
            walk(island, more)
    assert getattr(found.value, "code", 143) == 143
    assert_stored(tmp_path, 6 if more else 5)
    assert Folder(tmp_path).names("learners") == []


@pytest.mark.release_except("exact")
@pytest.mark.parametrize("options", [{"local_steps": 2}, TOP], ids=["exact", "top-k"])
def test_a_signal_ends_a_wait_for_other_learners(
    tmp_path, default_handlers, monkeypatch, options
):
    monkeypatch.setattr(islands, "_NOTICE_S", 0.1)
    with pytest.raises(SystemExit):
        with Island(tmp_path, ZEROS, first_quorum=2, **MEAN | options) as island:
            walk(island, 1)
            signal.raise_signal(signal.SIGTERM)
            walk(island, 1)
    (assert_only_sent_once if options is TOP else assert_stored)(tmp_path, 2)


def test_a_second_signal_stops_at_once(tmp_path, default_handlers, monkeypatch):
    monkeypatch.setattr(stopping, "_ECHO_S", -1.0)
    with pytest.raises(KeyboardInterrupt):
        with Island(tmp_path, ZEROS, local_steps=4, **MEAN) as island:
            walk(island, 5)
            signal.raise_signal(signal.SIGINT)
            signal.raise_signal(signal.SIGINT)
            pytest.fail("the signal was delayed")
    assert_stored(tmp_path, 4)


def test_the_handlers_of_a_program_are_left_alone(tmp_path, default_handlers):
    heard = []
    signal.signal(signal.SIGTERM, lambda *_: heard.append(1))
    with Island(tmp_path, ZEROS, local_steps=4, **MEAN) as island:
        signal.raise_signal(signal.SIGTERM)
        walk(island, 1)
    assert heard and signal.signal(signal.SIGTERM, signal.SIG_DFL) != signal.SIG_DFL
    with Island(tmp_path, ZEROS, local_steps=4, signals=False, **MEAN):
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.parametrize("steps", [3, 4])
def test_steps_that_a_donation_has_destroyed_are_not_lost_in_silence(tmp_path, steps):
    train_step = jax.jit(lambda params: params + 1, donate_argnums=0)

    def train(store, is_handed_over):
        with Island(store, jax.numpy.zeros(2), local_steps=2, **MEAN) as island:
            params = island.params
            for _ in range(steps):
                params = island.step(train_step(params))
            params = train_step(params)
            if is_handed_over:
                island.step(params)
        return read_model(store, params)[0]

    assert train(tmp_path / "cure", True) == steps + 1
    if steps == 4:  # all steps that the island has seen are sent
        assert train(tmp_path / "early", False) == steps
    else:
        with pytest.raises(RuntimeError, match="with 1 steps .* before you leave"):
            train(tmp_path / "early", False)
