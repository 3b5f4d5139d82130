"""Test that many steps in one call are the same steps."""

import os
import signal

import numpy as np
import pytest

from bagua_jax.experiments._step import stepping
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments._train import loop
from bagua_jax.experiments.tasks import Shards

LONG = {"where": "simulate", "steps": 60, "eval_every": 25, "checkpoint_every": 50}
DIANA = {"name": "diana", "compressor": "randk(0.2, mask=private)"}


@pytest.mark.release
@pytest.mark.parametrize("batch_size", [16, "full"])
def test_data_on_the_device_give_the_steps_of_batches_from_the_host(
    lab, monkeypatch, batch_size
):
    calls, take = [], stepping.Many.take
    monkeypatch.setattr(stepping.Many, "take", lambda *x: calls.append(1) or take(*x))
    common = LONG | {"batch_size": batch_size, "algorithms": [DIANA]}
    assert lab.run(**common)[0] == 0
    monkeypatch.setattr(stepping, "choose", stepping.Single)
    many = len(calls)
    assert lab.run(output="host", **common)[0] == 0
    assert many and len(calls) == many
    for ours, due in zip(lab.lines("diana"), lab.lines("diana", "host"), strict=True):
        assert ours == pytest.approx(due, rel=1e-3)


def test_ctrl_c_ends_a_call_and_the_run_continues_bit_for_bit(lab, monkeypatch):
    monkeypatch.setattr(stepping, "_CALL_S", 1e9)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    assert lab.run(output="whole", **LONG)[0] == 0

    def strike(what, *details):
        if what == "step" and details[-1] == 7:
            os.kill(os.getpid(), signal.SIGINT)

    with monkeypatch.context() as patch:
        patch.setattr(stepping, "_CALL_S", 0)  # as if each step took long
        patch.setattr(loop, "beat", strike)
        assert lab.run(**LONG)[0] == 130
    signal.signal(signal.SIGINT, before)
    assert checkpoint.newest(lab.folder() / "checkpoints")[0] == 7
    assert lab.run(**LONG)[0] == 0
    assert lab.metrics() == lab.metrics(output="whole")
    assert lab.state() == lab.state(output="whole")


@pytest.mark.release_except("None-0-0-saved1")
@pytest.mark.parametrize(
    ("every", "seconds", "factor", "saved"),
    [
        (None, 1e9, 0, [160]),
        (None, 0, 0, [160, 150, 100, 50]),
        (None, 0, 1e12, [160, 50]),  # as if saving were slow
        (50, 1e9, 1e12, [160, 150, 100, 50]),
    ],
)
def test_only_the_default_interval_of_checkpoints_yields_to_the_clock(
    lab, monkeypatch, every, seconds, factor, saved
):
    monkeypatch.setattr(loop, "_SAVE_EVERY_S", seconds)
    monkeypatch.setattr(loop, "_SAVE_FACTOR", factor)
    path = lab.text(
        "{experiment: small, task: quadratic, algorithms: [gradient_allreduce]}"
    )
    flags = f"--steps 160 --keep-checkpoints 9 --output {lab.root / 'runs'}".split()
    flags += ["--checkpoint-every", str(every)] if every else []
    assert lab.main("run", path, *flags)[0] == 0
    assert checkpoint.complete_steps(lab.folder() / "checkpoints") == saved


@pytest.mark.parametrize(("seed", "size"), [(3, 10), (2**31 - 1, 256), (2**40, 5000)])
def test_batches_are_those_that_stored_runs_drew(seed, size):
    members = np.random.default_rng(0).permutation(2 * size).reshape(2, size)
    for worker, own in enumerate(members):
        rng = np.random.default_rng([seed, *b"order", 7, worker])
        drawn = Shards.seeded(None, members, size // 2, seed).indices(15)
        np.testing.assert_array_equal(drawn[worker], rng.permutation(own)[size // 2 :])
