"""The columns that follow the task's metric in the tables of runs, sweeps and pages."""

import dataclasses
import functools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal

from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.quality import digits
from bagua_jax.experiments._reports.quality.percent import mean_text
from bagua_jax.experiments._reports.results import ranking
from bagua_jax.experiments._reports.results.pipeline import DIVERGED, UNKNOWN
from bagua_jax.experiments._reports.settings.seeds import over_seeds
from bagua_jax.experiments._reports.terminal import human_bytes
from bagua_jax.experiments._reports.time_and_bytes import rounds, simulated, traffic
from bagua_jax.experiments._store.folders import UNEQUAL_CLASSES
from bagua_jax.experiments.runs.finished import Finished

Place = Literal["run", "sweep", "page"]
"""A final table. That of ``run`` differs for peers, a server, and a clock."""

LOSS = "training loss"
"""The header of the first column, without the owner of the loss."""


@dataclasses.dataclass(frozen=True)
class Column:
    """A number that each run has at its end.

    Attributes:
        header: its name in a terminal.
        value: gives ``None`` for a run that has not stored it, or a word.
        text: formats a mean in a terminal; by default it gets its error.
        places: the tables that have it.
        on_page: its name there, where no caption explains it; by default ``header``.
        is_cost: whether it also holds for a run that has diverged.
        missing: the cell of a run without it.
        is_optional: whether tables leave it out if no run has more than 0.
        spare: if above 0, a narrow terminal may leave it out; the lowest goes first.
        factor: 100 if a page shows it in percent.
        remark: gives words for a run whose number has another meaning.
    """

    header: str
    value: Callable[[Finished], float | str | None]
    text: Callable[[float], str] | None = None
    places: Collection[Place] = ("run", "sweep", "page")
    on_page: str = ""
    is_cost: bool = True
    missing: str = "-"
    is_optional: bool = False
    spare: int = 0
    factor: int | None = None
    remark: Callable[[Finished], str] = lambda _: ""

    def of(self, run: Finished) -> float | str:
        """Return the number of a run, or the word that stands for it."""
        if run.summary.get("diverged") and not self.is_cost:
            return DIVERGED
        value = self.value(run)
        return self.missing if value is None or value != value else value

    def tells_of(self, runs: Sequence[Finished]) -> bool:
        """Return whether a table of these runs needs it."""
        blank = 0, self.missing, "same", DIVERGED
        return not self.is_optional or any(self.of(run) not in blank for run in runs)

    def mean(self, runs: Sequence[Finished]) -> float:
        """Average the seeds of a setting; NaN if one has no number."""
        values = [*map(self.of, runs)]
        return over_seeds([math.nan if isinstance(x, str) else x for x in values])[0]

    def cell(self, runs: Sequence[Finished]) -> str:
        """Format the mean over the seeds of a setting."""
        values = [*map(self.of, runs)]
        numbers = [x for x in values if not isinstance(x, str)]
        if len(numbers) < len(values):
            return next(x for x in values if isinstance(x, str))
        mean, error = over_seeds(numbers)
        text = self.text(mean) if self.text else mean_text(self.factor, mean, error)
        remark = next(filter(None, map(self.remark, runs)), "")
        return f"{text} ({remark})" if remark else text


def of(runs: Sequence[Finished], place: Place) -> list[Column]:
    """Return the columns of a table of these runs, in their order."""
    has_clock = simulated.has_clock(runs)
    has_peers = not all(traffic.has_server([run]) for run in runs)
    # The steps of a clock differ too much for means per step.
    of_peers: list[Place] = ["run"] * (not has_clock and not traffic.has_server(runs))
    on_page: list[Place] = ["page"]
    lengths = {run.run and run.run.seconds for run in runs}
    is_timed = len(lengths) == 1 and all(lengths)
    shown = traffic.first_costs(runs)
    are_unequal = any(run.summary.get(UNEQUAL_CLASSES) for run in runs)
    listed = [
        Column(
            "balanced accuracy",
            _stored("eval/balanced_accuracy"),
            "{:.1%}".format if place == "run" else None,
            places=["run", "sweep"] if are_unequal else [],  # a page has all metrics
            is_cost=False,
            factor=100,
        ),
        Column(
            LOSS,
            _stored("train/loss_last_10"),
            _three_digits if place == "run" else None,
            on_page="training loss, last 10 steps",
            places=["sweep", "page"] if has_clock else Column.places,
            is_cost=False,
            spare=1 if place == "sweep" else 0,
        ),
        *(_of_clock(is_timed) if has_clock else ()),
        *(_per_step(x, runs) for x in shown if x == "bytes" and not has_clock),
        Column(
            "messages /step",
            totals.messages_per_step,
            _three_digits,
            places=of_peers,
            missing=UNKNOWN,
            spare=3 if "uplink" in shown else 0,
        ),
        Column(
            "consensus distance²",
            _consensus if place == "run" else _stored("consensus/distance_sq"),
            "{:.2g}".format,
            places=of_peers + on_page * has_peers,
            is_optional=True,
            is_cost=False,
        ),
        *(_per_step(x, runs) for x in shown if x != "bytes" and not has_clock),
        Column("steps", functools.partial(_steps, runs), places=on_page),
        Column(
            "steps /s",
            _stored("time/steps_per_s"),
            lambda x: digits.written(digits.three(x)),
            places=on_page if has_clock else ["run", "page"],
            on_page="steps/s, measured",
        ),
        Column(
            "tokens /s",
            totals.tokens_per_second,
            lambda x: digits.written(digits.three(x)),
            places=on_page if has_clock else ["run", "page"],
            on_page="tokens/s, measured",
            is_optional=True,
        ),
    ]
    shown_here = (x for x in listed if place in x.places)
    return [_named(x, runs, place) for x in shown_here if x.tells_of(runs)]


def optional(columns: Sequence[Column], others: Mapping[str, int]) -> list[str]:
    """Return the headers that may be left out, given the ``spare`` of further ones."""
    spares = {x.header: x.spare for x in columns if x.spare} | dict(others)
    return sorted(spares, key=spares.__getitem__)


def _named(column: Column, runs: Sequence[Finished], place: Place) -> Column:
    header = column.on_page if place == "page" and column.on_page else column.header
    return dataclasses.replace(column, header=rounds.worded(header, runs))


def _stored(key: str) -> Callable[[Finished], float | None]:
    return lambda run: run.summary.get(key)


def _steps(runs: Sequence[Finished], run: Finished) -> float | None:
    return run.summary.get("steps") if rounds.has_steps(run, runs) else None


def _consensus(run: Finished) -> float | str | None:
    distance = run.summary.get("consensus/distance_sq")
    is_rounding = distance and distance < 1e-9
    return (
        "same" if is_rounding and workers_agree(run.summary, run.summary) else distance
    )


def _three_digits(number: float) -> str:
    return f"{number:.3g}"


def _in_bytes(size: float | None, cost: str) -> float | None:
    return size / 8 if size is not None and cost in traffic.LINKS else size


def _per_step(cost: str, runs: Sequence[Finished]) -> Column:
    is_link = cost in traffic.LINKS
    return Column(
        f"{cost if is_link else traffic.header(runs)} /step",
        lambda run: _in_bytes(totals.per_step(run, cost), cost),
        human_bytes,
        on_page=f"{f'{cost} bytes' if is_link else traffic.axis(runs)} per step",
        missing=UNKNOWN,
        spare=4 if not is_link and "uplink" in traffic.first_costs(runs) else 0,
        remark=totals.too_short,
    )


def _of_all_workers(link: str, run: Finished) -> float | None:
    size = _in_bytes(totals.at_end(run, link), link)
    return size and run.run.workers * size


OF_WAITING = (
    Column(
        "mean staleness",
        functools.partial(totals.of_clock, name="staleness_mean"),
        "{:.1f}".format,
        is_optional=True,
        spare=8,
    ),
    Column(
        "unused jobs",
        totals.unused_share,
        "{:.1%}".format,
        is_optional=True,
        spare=7,
        factor=100,
    ),
)
"""The columns of a clock that ``compare`` has too."""


def _of_clock(is_timed: bool) -> list[Column]:
    """Return the columns of a clock; ``is_timed`` if all runs have equal seconds."""
    return [
        Column(
            "simulated s",
            functools.partial(totals.of_clock, name="seconds"),
            lambda x: f"{x:,.0f}" if x >= 100 else _three_digits(x),
            spare=6 if is_timed else 0,
        ),
        *(
            Column(
                f"total {link}",
                functools.partial(_of_all_workers, link),
                human_bytes,
                on_page=f"total {link} bytes",
                missing=UNKNOWN,
                spare=5 if link == "downlink" else 0,
            )
            for link in ("uplink", "downlink")
        ),
        *OF_WAITING,
    ]


def workers_agree(summary: Mapping[str, Any], metrics: Collection[str]) -> bool:
    """Return whether the workers' own models differ only by rounding in metrics."""
    return all(
        ranking.are_same(summary[f"{name}_worker_min"], summary[f"{name}_worker_max"])
        for name in metrics
        if f"{name}_worker_min" in summary
    )
