"""What a comparison asks. Only ``compare_question`` in ``_cli`` reads flags."""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Literal

from bagua_jax.experiments._reports.settings.grid import Value
from bagua_jax.network import ShiftedExponential


@dataclasses.dataclass(frozen=True)
class Axes:
    """The costs by which the runs of one task are compared."""

    drawn: Sequence[str] = ()  # the horizontal axes of the figure
    known: Sequence[str] = ()  # those that the runs have
    usual: Sequence[str] = ()  # bytes; or uplink and downlink, if there is a server
    links: Sequence[str] = ()  # further columns of the table
    notes: Sequence[str] = ()  # why some runs lack one of these columns
    stated: Sequence[str] = ()  # those of --against, if it is given
    seconds_are_simulated: bool = False  # the flags' `seconds` became `predicted`


@dataclasses.dataclass(frozen=True)
class Machine:
    """What predicted seconds assume.

    Attributes:
        networks: their names. Several are a field of the settings.
        compute: seconds of a step of the setting with the fewest samples.
        cluster: nodes, and workers per node; by default as in the runs.
        parameters: the size to which messages are scaled; 0 for that of the runs.
    """

    networks: tuple[str, ...] = ()
    compute: ShiftedExponential = ShiftedExponential(0.0, 0.0)
    cluster: tuple[int, int] | None = None
    parameters: int = 0

    @property
    def network(self) -> str:
        """The name of the network, if there is exactly one."""
        return self.networks[0] if len(self.networks) == 1 else ""


@dataclasses.dataclass(frozen=True)
class Question:
    """The number that each run gives, and the role of each field.

    A field without a role is tuned, unless it defines the problem. The defaults are the
    question of a sweep and of a page.

    Attributes:
        metric: a name such as ``eval/accuracy``.
        further: metrics whose final values stand next to it, in a table of settings.
        tuned_by: the metric whose final value chooses settings, if it is another one.
        is_goal: whether ``metric`` ranks the chosen settings.
        until: the target that the user has set.
        cost: the axis that gives gains. With ``until`` it chooses the best settings.
        has_totals: whether tables have the costs of whole runs, and no target.
        per: an axis such as ``epochs``, by which those totals are divided.
        has_deviations: whether errors are standard deviations over seeds, in place of
            standard errors.
        by: fields that are shown, and so not tuned.
        firsts: the label, or the values of fields, that the user wants gains over.
        kind: of the figure. An overview has curves against several costs.
        x: the field of a table's columns, and of the axis unless there are curves. It
            may be ``ALGORITHM``, a property of the network, or empty.
        second: the field of a heat map's rows.
        facet: the field whose values get a panel each.
        shown: the cost or pace at each value of ``x``; empty for the final metric.
        is_speedup: whether the gain in that cost is shown instead.
        curve: the recorded number of learning curves.
        finds_lines: whether swept fields get lines unasked.
        keeps_best: whether tables have only the best setting of each contender.
        draws_all: whether the figure has a curve for every setting.
        has_gains: whether a table with a row for each setting has gains.
        axes: the costs of tables and curves.
        machine: for predicted seconds.
    """

    metric: str
    further: tuple[str, ...] = ()
    tuned_by: str = ""
    is_goal: bool = True
    until: float | None = None
    cost: str = ""
    has_totals: bool = False
    per: str = ""
    has_deviations: bool = False
    by: tuple[str, ...] = ()
    firsts: Mapping[str, Value | None] = dataclasses.field(default_factory=dict)
    kind: Literal["overview", "curves", "lines", "bars", "map"] = "overview"
    x: str = ""
    second: str = ""
    facet: str = ""
    shown: str = ""
    is_speedup: bool = False
    curve: str = ""
    finds_lines: bool = True
    keeps_best: bool = False
    draws_all: bool = False
    has_gains: bool = False
    axes: Axes = Axes()
    machine: Machine = Machine()

    @property
    def has_curves(self) -> bool:
        """Whether the figure shows learning curves."""
        return self.kind in ("overview", "curves")

    @property
    def has_span(self) -> bool:
        """Whether the user has said up to where costs count."""
        return self.until is not None or self.has_totals

    @property
    def is_tuned_by_cost(self) -> bool:
        """Whether the best setting is the cheapest to reach the target."""
        return self.until is not None and not self.tuned_by

    @property
    def error_name(self) -> str:
        """What the errors are."""
        return "standard deviation" if self.has_deviations else "standard error"
