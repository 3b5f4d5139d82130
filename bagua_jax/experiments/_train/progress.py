"""Progress of a run: a live bar on a terminal, plain lines elsewhere."""

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.table import Column

Show = Callable[[int, float, float, str], None]
"""Called with the step, the loss, steps per second, and a note."""

_LINE_EVERY_S = 120.0
_PAUSE_IN_LOG_S = 10.0
_PAUSE_IN_NOTEBOOK_S = 5.0


def is_in_notebook() -> bool:
    """Return whether this process is a Jupyter kernel, or was started by one."""
    return "JPY_PARENT_PID" in os.environ or Console().is_jupyter


def silent() -> Console:
    """Return a console that shows nothing, and makes no widgets in a notebook."""
    return Console(quiet=True, force_terminal=False, force_jupyter=False)


class Series:
    """Tracks runs that are trained one after the other, to estimate the time left.

    Args:
        pending: for each run, whether it has yet to be trained.
    """

    def __init__(self, pending: Sequence[bool]):
        self.pending, self.index = pending, 0
        self._start_time = time.monotonic()

    @contextlib.contextmanager
    def at(self, index: int) -> Iterator[None]:
        """Make :func:`progress` show the position of this run in the series."""
        self.index = index
        token = _CURRENT_SERIES.set(self if len(self.pending) > 1 else None)
        try:
            yield
        finally:
            _CURRENT_SERIES.reset(token)

    @property
    def place(self) -> str:
        """The position of the current run in the series, such as ``2 of 6``."""
        return f"{self.index + 1} of {len(self.pending)}"

    @property
    def later(self) -> int:
        """The number of runs that have to be trained after the current one."""
        return sum(self.pending[self.index + 1 :])

    def left(self, seconds: float) -> str:
        """Estimate the time left for all runs from the seconds left for this one.

        Each later run is assumed to take the mean time so far, compilation included.
        """
        begun = sum(self.pending[: self.index]) + 1
        each = (time.monotonic() - self._start_time + seconds) / begun
        return f"{duration(seconds + self.later * each)} left for all"


_CURRENT_SERIES: ContextVar[Series | None] = ContextVar("series", default=None)


class Tally:
    """Counts the runs of a sweep; those that end in quick turn share a line.

    Args:
        console: prints the lines.
        done: runs that had finished before.
        total: all runs.
    """

    def __init__(self, console: Console, done: int, total: int):
        self._console = console
        self._before = done
        self._done = done
        self._total = total
        self._unsaid: list[tuple[str, str]] = []
        self._start_time = time.monotonic()
        self._shown = self._start_time

    def add(self, name: str, result: str) -> None:
        """Count a run. ``result`` is its metric, "diverged" or "failed"."""
        self._done += 1
        self._unsaid.append((name, result))

    @property
    def is_due(self) -> bool:
        """Whether the last line was printed long ago."""
        return time.monotonic() >= self._shown + _PAUSE_IN_LOG_S

    def show(self, label: str) -> None:
        """Print a line for the runs since the last one; they have this label."""
        if not self._unsaid:
            return
        results = [result for _, result in self._unsaid]
        if results[1:]:
            faults = (x for x in ("diverged", "failed") if x in results)
            counts = (f", {results.count(fault)} {fault}" for fault in faults)
            news = f"{label}: {len(results)} runs{''.join(counts)}"
        else:
            news = ": ".join(self._unsaid[0])
        self._unsaid.clear()
        self._shown = time.monotonic()
        line = f"{self._done} of {self._total}  {news}"
        if left := self._total - self._done:
            each = (self._shown - self._start_time) / (self._done - self._before)
            line += f"  ({duration(each * left)} left for all)"
        self._console.print(line, soft_wrap=True)


@contextlib.contextmanager
def progress(
    console: Console, label: str, done: int, steps: int, unit: str = "step"
) -> Iterator[Show]:
    """Show the progress of a run.

    Args:
        console: shows a live bar if it is a terminal. A log gets a line after 10 s and
            10 % of the run, or after two minutes, and one at the end. A notebook gets
            at most one line in 5 s.
        label: label of the run.
        done: steps already taken, if the run is resumed.
        steps: number of steps of the whole run.
        unit: what a step is called.

    Yields:
        A function that updates the progress.
    """
    if not console.is_terminal or console.is_dumb_terminal:
        yield _make_line_printer(console, label, done, steps, unit)
        return
    counts = len(f"{steps}/{steps}")
    columns = (  # a narrow terminal truncates the last column
        TextColumn("[bold]{task.description}", table_column=Column(min_width=27)),
        BarColumn(bar_width=16, table_column=Column(min_width=8)),
        MofNCompleteColumn(table_column=Column(min_width=counts, no_wrap=True)),
        TextColumn(
            "{task.fields[numbers]}",
            table_column=Column(no_wrap=True, overflow="ellipsis"),
        ),
    )
    with Progress(*columns, console=console) as bars:
        task = bars.add_task(label, total=steps, completed=done, numbers="")
        series, whole = _CURRENT_SERIES.get(), None
        if series:
            whole = bars.add_task(
                f"run {series.place}",
                total=len(series.pending),
                completed=series.index,
                numbers="",
            )

        def show(step: int, loss: float, rate: float, note: str) -> None:
            left = duration((steps - step) / rate)
            numbers = f"loss {loss:.4f}  {_speed(rate, unit)}  {left} left  {note}"
            bars.update(task, completed=step, numbers=numbers)
            if series and whole is not None:
                bars.update(whole, numbers=series.left((steps - step) / rate))

        yield show
        if whole is not None:
            bars.remove_task(whole)


@contextlib.contextmanager
def of_parts(console: Console) -> Iterator[Callable[[str, float], None]]:
    """Show the progress of other long work: a live bar, or a line for each change.

    Yields:
        A function of the current activity, and of the finished share from 0 to 1.
    """
    if not console.is_terminal or console.is_dumb_terminal:
        yield lambda what, share: console.print(f"{share:4.0%}  {what}", soft_wrap=True)
        return
    columns = BarColumn(bar_width=24), TextColumn("{task.description}")
    with Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task("", total=1.0)
        yield lambda what, share: bar.update(task, completed=share, description=what)


def _make_line_printer(
    console: Console, label: str, done: int, steps: int, unit: str
) -> Show:
    tenth, series = done * 10 // steps, _CURRENT_SERIES.get()
    is_log = not is_in_notebook()
    pause = _PAUSE_IN_LOG_S if is_log else _PAUSE_IN_NOTEBOOK_S
    shown = time.monotonic()

    def show(step: int, loss: float, rate: float, note: str) -> None:
        nonlocal tenth, shown
        wait = pause if step * 10 // steps > tenth else _LINE_EVERY_S
        has_just_ended = step >= steps and tenth < 10
        now = time.monotonic()
        if now >= shown + wait or (is_log and has_just_ended):
            tenth = step * 10 // steps
            shown = now
            seconds = (steps - step) / rate
            parts = [
                f"{label}: {unit} {step}/{steps}",
                f"loss {loss:.4f}",
                _speed(rate, unit),
                f"{duration(seconds)} left" if seconds else "",
                note,
            ]
            if series and (seconds or series.later):
                parts.append(f"({series.place}, {series.left(seconds)})")
            console.print("  ".join(filter(None, parts)), soft_wrap=True)

    return show


def _speed(rate: float, unit: str) -> str:
    return f"{rate:.1f} {unit}s/s" if rate >= 0.1 else f"{1 / rate:.0f} s/{unit}"


def duration(seconds: float) -> str:
    """Format a duration.

    >>> duration(8.2), duration(95), duration(7500)
    ('8 s', '1:35', '2:05:00')
    """
    if seconds < 60:
        return f"{seconds:.0f} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"
