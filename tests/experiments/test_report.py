"""Test the progress display, the results table and the smoothing of curves."""

import io

import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P
from rich.console import Console

from bagua_jax import Workers, branches, primitives, worker_local
from bagua_jax.experiments._reports import report
from bagua_jax.experiments._reports.quality.curves import trailing_median
from bagua_jax.experiments._reports.settings.comparison import Result
from bagua_jax.experiments._step.counting import wire_facts
from bagua_jax.experiments._train.progress import progress
from bagua_jax.experiments.runs.finished import Finished

pytestmark = pytest.mark.quick


def shown(width: int, *, terminal: bool) -> str:
    console = Console(file=io.StringIO(), force_terminal=terminal, width=width)
    with progress(console, "low_precision_decentralized", 0, 300) as show:
        for step in range(10, 301, 10):
            show(step, 1.5, 20.0, "accuracy 0.912")
    return console.file.getvalue()


@pytest.mark.parametrize("width", [80, 120])
def test_a_terminal_shows_a_live_bar(width):
    text = shown(width, terminal=True)
    assert "300/300" in text and "low_precision_decentralized" in text
    assert "loss 1.5000  20.0 steps/s" in text


def test_without_a_terminal_a_short_run_prints_one_line():
    lines = shown(80, terminal=False).splitlines()
    assert lines[0] == (
        "low_precision_decentralized: step 300/300  loss 1.5000  20.0 steps/s  "
        "accuracy 0.912"
    )
    assert len(lines) == 1


def test_a_smoothed_curve_never_runs_ahead_nor_lags_behind():
    steps = np.arange(1, 2001)
    falling = 2.3 * (1 + steps / 10.0) ** -1.5 + 0.003  # no noise at all
    ratio = trailing_median(falling) / falling
    assert 1 <= ratio.min() and ratio.max() < 1.05
    late = np.where(steps == 1000, 9.0, falling)
    np.testing.assert_allclose(trailing_median(late), trailing_median(falling), 1e-3)


def summary(label: str, accuracy: float, **more) -> dict:
    return {
        "label": label,
        "eval/accuracy": accuracy,
        "train/loss_last_10": 0.25,
        "consensus/distance_sq": 0.5,
        "wire": {"bytes_per_worker": 1234.0, "messages_per_worker": 0.25},
        "time/steps_per_s": 12.34,
    } | more


@pytest.mark.parametrize("width", [80, 120])
def test_the_table_is_complete_on_narrow_and_wide_terminals(width):
    console = Console(file=io.StringIO(), width=width)
    spread = {"eval/accuracy_worker_min": 0.9, "eval/accuracy_worker_max": 0.95}
    rows = [
        summary("low_precision_decentralized", 0.912),
        summary("decentralized", 0.934, **spread, wire=None),
    ]
    results = [
        Result(row["label"], None, Finished(None, {}, row, [], [], None))
        for row in rows
    ]
    console.print(report._table(results, console.width))
    text = console.file.getvalue()
    words = ["low_precision_decentralized", "91.2%", "1.23 kB", "0.25", "12.3", "not"]
    if width == 120:
        words += ["90.0–95.0%", "same", "consensus", "not counted"]
    for word in words:
        assert word in text
    assert "…" not in text


def test_branches_with_share_zero_count_as_warm_up():
    workers = Workers.devices(4)

    def step(count, x):
        def mean(x):
            exact = primitives.c_fp_s(x, axis_name="workers")
            return worker_local(exact, "workers")

        return branches.switch(count, [mean, lambda x: x], x, shares=(0, 1))

    program = workers.spmd(step, in_specs=(P(), workers.spec))
    compiled = program.lower(jnp.int32(0), jnp.ones((4, 100))).compile()
    facts = wire_facts(compiled.as_text(), {"warmup_steps": 7}, [1.0, 2.0])
    assert facts is not None
    assert facts["bytes_per_worker"] == facts["messages_per_worker"] == 0
    assert facts["warmup_bytes_per_worker"] == 600
    assert facts["warmup_steps"] == 7 and facts["parts"] == 2
    assert wire_facts(None, {}, ()) is None
