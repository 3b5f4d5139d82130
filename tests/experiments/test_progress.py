"""The lines of progress that a run writes to a log."""

import io
import re
from types import SimpleNamespace

import pytest
from rich.console import Console

from bagua_jax.experiments._train import progress


@pytest.mark.parametrize("step_s, every", [(1, 10), (40, 3), (500, 1)])
def test_a_log_gets_a_line_every_tenth_or_every_two_minutes(step_s, every, monkeypatch):
    clock, log = SimpleNamespace(monotonic=lambda: 0.0), io.StringIO()
    monkeypatch.setattr(progress, "time", clock)
    with progress.progress(
        Console(file=log, force_terminal=False), "a", 0, 100
    ) as show:
        for step in range(1, 11):
            clock.monotonic = lambda step=step: step * step_s
            show(step, 1.0, 1 / step_s, "")
    shown = [int(x) for x in re.findall(r"step (\d+)/100", log.getvalue())]
    assert shown == sorted({*range(every, 11, every), 10})


def test_a_quick_run_gets_a_line_every_ten_seconds_and_one_at_its_end(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(progress, "time", clock)
    console = Console(file=io.StringIO(), force_terminal=False)
    with progress.progress(console, "a", 0, 100) as show:
        for step in [*range(1, 101), 100]:
            clock.monotonic = lambda step=step: step / 4
            show(step, 1.0, 4.0, "")
    assert re.findall(r"step (\d+)/100", console.file.getvalue()) == ["40", "80", "100"]
