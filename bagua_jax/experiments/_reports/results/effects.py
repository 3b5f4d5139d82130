"""The effect of a field, or of the network: one result for each line and value."""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from bagua_jax.experiments._reports.quality import direction, percent
from bagua_jax.experiments._reports.quality.curves import words
from bagua_jax.experiments._reports.results.estimates import Estimate
from bagua_jax.experiments._reports.results.standings import (
    MOST_LINES,
    Parts,
    Standings,
)
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._reports.settings.grid import (
    ALGORITHM,
    LENGTHS,
    TRAFFIC,
    Value,
    is_within,
)
from bagua_jax.experiments._reports.time_and_bytes import (
    costs,
    origins,
    rounds,
    simulated,
)
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.network import ShiftedExponential, _rates

if TYPE_CHECKING:
    import pandas

OF_NETWORK = {"bandwidth": ("bit/s", (1e6, 1e11)), "latency": ("s", (1e-5, 1e-1))}
"""The unit and the usual range of each property of a network."""

USUAL_NETWORK = "10gbit"
"""It gives the property that a panel does not vary."""
SPEEDUP = "speedup"

_MOST_PANELS = 3
_POINTS_PER_DECADE = 3
_MOST_DECADES = 15


@dataclasses.dataclass(frozen=True)
class Effect:
    """Results against the values of one field.

    Attributes:
        table: the standings that chose the settings; of many networks, the first.
        points: rows of ``Standings.frame``, with their value ``x``, their ``line``,
            and the ``parts`` of its name.
            A line without the field has one row, whose ``x`` is missing. Predicted
            seconds may have their ``compute_seconds``, and speeds their ``ideal``.
        title: the name of the field.
        ticks: the text of each value, in the order of the axis.
        cost: as in ``Standings.result``; empty for the final metric.
        field: a column of the grid, or ``ALGORITHM``; empty for the network.
        unit: of the values, if they have one.
        relative_to: the reference, if the results are gains in place of costs.
        relative_details: the values of the reference that some points do not share.
        network: of predicted results, if they have one.
    """

    table: Standings
    points: "pandas.DataFrame"
    title: str
    ticks: Mapping[Value, str]
    cost: str = ""
    field: str = ""
    unit: str = ""
    relative_to: str = ""
    relative_details: str = ""
    network: str = ""

    @functools.cached_property
    def lines(self) -> dict[str, "pandas.DataFrame"]:
        """The points of each line."""
        return {str(k): rows for k, rows in self.points.groupby("line", sort=False)}

    def estimates(self, rows: "pandas.DataFrame | None" = None) -> list[Estimate]:
        """Return the result of each point, or of some rows of the points."""
        records = (self.points if rows is None else rows).to_dict("records")
        return [Estimate.of(x, is_gain=bool(self.relative_to)) for x in records]

    @property
    def labels(self) -> dict[str, str]:
        """The label of each line."""
        return {line: rows["label"].iloc[0] for line, rows in self.lines.items()}

    @functools.cached_property
    def details(self) -> dict[str, str]:
        """The text of ``Standings.details`` for each line, in the order of the axis."""
        details = {}
        for line, rows in self.lines.items():
            if self.field:
                rows = rows.sort_values("x", key=lambda x: x.map(self._places.get))
            fields = dict.fromkeys(k for x in rows.index for k in self.table.details[x])
            details[line] = ", ".join(self._along(rows, field) for field in fields)
        return details

    @functools.cached_property
    def _places(self) -> dict[Value, int]:
        return {x: place for place, x in enumerate(self.ticks)}

    def _along(self, rows: "pandas.DataFrame", field: str) -> str:
        """Describe a field at the points of a line, as in ``local steps 8 / 8 / 2``."""
        texts = [self.table.details[name].get(field, "-") for name in rows.index]
        if len({*texts}) == 1:
            return texts[0]
        title = self.table.grid.title(field)
        values = [text.removeprefix(title).lstrip(": ") for text in texts]
        if not self.field:  # a network has too many points to list
            pairs = zip(itertools.pairwise(values), rows["x"].iloc[1:], strict=True)
            values[1:] = [
                f"{value} from {with_prefix(x, self.unit)}"
                for (before, value), x in pairs
                if value != before
            ]
        return f"{title} {' / '.join(values)}"

    @property
    def numbers(self) -> list[float]:
        """The values; empty if one of them is a text."""
        numbers = [float(x) for x in self.ticks if not isinstance(x, str)]
        return numbers if len(numbers) == len(self.ticks) else []

    @property
    def scale(self) -> str:
        """The scale that spreads the values: "linear", "log", or "point" for steps."""
        positive = [x for x in self.numbers if x > 0]
        if not self.numbers:
            return "point"
        if len(positive) < 2 or positive[-1] < 8 * positive[0]:
            return "linear"
        if positive == self.numbers:
            return "log"
        return "point" if positive[-1] > 30 * positive[0] else "linear"

    @property
    def is_ordered(self) -> bool:
        """Whether lines may join the points."""
        return not all(isinstance(x, str) for x in self.ticks)

    @property
    def measure(self) -> str:
        """The name of the results, such as ``steps to test accuracy 90%``."""
        return f"{self._result} on {self.network}" if self.network else self._result

    @property
    def origin(self) -> str:
        """Further lines for the results' axis, if some costs were not counted."""
        return origins.on_axis(self.table.runs, self.cost)

    @property
    def _result(self) -> str:
        table = self.table
        if not self.cost:
            return f"final {words(table.metric, table.runs)}".replace(
                "final best ", "best "
            )
        if self.cost in costs.PACES:
            pace = simulated.worded(costs.PACES[self.cost], table.runs)
            return rounds.worded(pace, table.runs)
        cost = costs.headers(table.runs)[self.cost]
        if costs.UNITS.get(self.cost) == "s":
            cost = cost.removesuffix("s") + "seconds"
        if self.relative_to:
            reference = named(self.relative_to, self.relative_details)
            cost = f"speed-up over {reference}, in {cost}"
        if table.question.per:
            return f"{cost} per {table.question.per.removesuffix('s')}"
        if table.question.until is None:
            return f"{cost} of the whole run"
        target = percent.mean_text(table.factor, table.question.until)
        return f"{cost} to {words(table.metric, table.runs)} {target}"

    @property
    def quantity(self) -> str:
        """What gives the results their unit: ``cost``, or :data:`SPEEDUP`."""
        return SPEEDUP if self.relative_to else self.cost

    @property
    def sign(self) -> int:
        """1 if higher results are better, -1 if lower ones are, and 0 if unknown."""
        if not self.cost:
            return direction.sign(self.table.metric)
        return 1 if self.quantity in (SPEEDUP, "throughput", "efficiency") else -1

    def with_compute(self) -> "Effect":
        """Add the predicted results without communication and waiting."""
        cost = costs.of_compute(self.cost)
        alone = [
            math.nan if fault else self.table.result(name, cost)[0]
            for name, fault in self.points[["fault"]].itertuples()
        ]
        column = "ideal" if self.sign > 0 else "compute_seconds"
        return dataclasses.replace(self, points=self.points.assign(**{column: alone}))

    def only(self, lines: Mapping[str, str]) -> "Effect":
        """Keep the points of some settings, and rename their lines."""
        points = self.points.loc[self.points.index.isin([*lines])]
        points = points.assign(line=[lines[name] for name in points.index])
        return dataclasses.replace(self, points=points)

    @property
    def followers(self) -> list[str]:
        """The names of fields that change along a line without being tuned."""
        grid = self.table.grid
        if self.field in ("", ALGORITHM, *TRAFFIC):
            return []
        lines = [rows.index for rows in self.lines.values()]
        return [
            rounds.worded(grid.title(field), self.table.runs)
            for field in dict.fromkeys([*grid.swept, "steps"])
            if grid.varies(field, lines)
            and not grid.varies(field, self.table.rivals.values())
            and not is_within(field, self.field)
        ]


def asked(table: Standings, ends: tuple[float, float] | None = None) -> Effect:
    """Return the effect on a question's axis, whose limits are ``ends``."""
    question = table.question
    x = question.x
    if question.finds_lines and not question.has_curves:
        table = with_lines(table, ALGORITHM if x in OF_NETWORK else x)
    if x in OF_NETWORK:
        network = ",".join(question.machine.networks) or USUAL_NETWORK
        return of_network(
            table, x, network, question.machine.compute, ends, question.shown
        )
    if x == ALGORITHM:
        effect = of_algorithms(table, question.shown)
    else:
        effect = of_field(table, x, question.shown)
    if simulated.has_clock(effect.table.runs):  # its time has no separate compute
        return effect
    if question.has_curves or effect.cost not in ("predicted", *costs.PACES):
        return effect
    effect = dataclasses.replace(effect, network=question.machine.network)
    return effect if question.is_speedup else effect.with_compute()


def named(line: str, details: str, rename: Callable[[str], str] = str) -> str:
    """Join a line and its details, which ``--legend`` renames separately."""
    return ", ".join(filter(None, [rename(line), details and rename(details)]))


def of_field(table: Standings, field: str, cost: str = "") -> Effect:
    """Tune each value of a field separately; ``table.question.by`` splits the lines."""
    table = table.showing(field)
    points = _best_rows(table, cost)
    lines = lines_of(table, field)
    points = _on_lines(points.assign(x=points[field]), lines.__getitem__)
    ticks = {}
    for name, x in points["x"].dropna().to_dict().items():
        text = x if isinstance(x, str) else f"{x:.6g}"
        if field in TRAFFIC:
            text = with_prefix(float(x), TRAFFIC[field])
        ticks[x] = table.grid.formula(str(name), field) or text
    given = table.question.machine.networks if field == "network" else ()
    order = dict.fromkeys([*given, *sorted(ticks, key=seeds.natural_order)])
    ticks = {x: ticks[x] for x in order if x in ticks}
    title = rounds.worded(table.grid.title(field), table.runs)
    return Effect(table, points, title, ticks, cost, field, TRAFFIC.get(field, ""))


def of_algorithms(table: Standings, cost: str = "") -> Effect:
    """Give each contender a line with one point."""
    rows = _best_rows(table, cost)
    points = _on_lines(rows.assign(x=ALGORITHM), table.parts)
    return Effect(table, points, ALGORITHM, {ALGORITHM: ""}, cost, ALGORITHM)


def titles_of(table: Standings, field: str) -> dict[str, str]:
    """Describe the field of each setting that has it, in the order of its values."""
    grid = table.grid
    values = {name: grid.value(name, field) for name in table.settings}
    order = {k: seeds.natural_order(x) for k, x in values.items() if x is not None}
    return {x: grid.said(x, field) for x in sorted(order, key=order.__getitem__)}


def with_lines(table: Standings, field: str) -> Standings:
    """Give lines to the other swept fields while they fit; rates remain tuned."""
    if field == ALGORITHM:
        return table.with_subjects()
    table = table.showing(field)
    grid = table.grid
    on_axis = [x for x in grid.split([]) if grid.varies(field, [x])] or grid.split([])
    for other in grid.subjects:
        if not grid.varies(other, on_axis):
            continue  # a baseline has its best setting
        finer = table.showing(other)
        is_finer = len(finer.rivals) > len(table.rivals)
        # Top-k and rand-k are two lines, even if they were tried at other ratios.
        is_kind = other.endswith(".name") and not is_within(other, field)
        count = len({*lines_of(finer, field).values()})
        if (is_finer or is_kind) and count <= MOST_LINES:
            table = finer
    return table


def of_sweep(table: Standings) -> list[Effect]:
    """Return the effects of the first swept fields; learning rates come last."""
    grid = table.grid
    fields = dict.fromkeys(map(grid.axis_of, [*grid.subjects, *grid.swept]))
    shown = [field for field in fields if field not in seeds.MINOR_KEYS]
    effects = (of_field(with_lines(table, x), x) for x in shown[:_MOST_PANELS])
    can_choose = direction.sign(table.metric)
    return [x for x in effects if can_choose or not x.table.has_a_choice]


def _best_rows(table: Standings, cost: str) -> "pandas.DataFrame":
    """Return each contender's best row; its first one if all have diverged."""
    rows = table.frame(table.column(cost))
    return rows.loc[rows.groupby("contender", sort=False)["best"].idxmax()]


def _on_lines(
    points: "pandas.DataFrame", name: Callable[[str], Parts]
) -> "pandas.DataFrame":
    parts = [*map(name, points.index)]
    return points.assign(parts=parts, line=[*map(", ".join, parts)])


def lines_of(table: Standings, field: str) -> dict[str, Parts]:
    """Name the line of each setting: its contender, without the field on the axis.

    A part of the condition that follows from the axis splits no line. For example,
    more workers take fewer steps for the same epochs.
    """
    grid = table.grid
    keys = table.problem_keys
    at_one_value = grid.split([field])
    shown = [
        x
        for x in table.question.by
        if not is_within(x, field) or grid.varies(x, at_one_value)
    ]
    for call in [x for x in (*keys, *shown) if is_within(field, x)]:
        shown += [x for x in grid.swept if is_within(x, call) and call != field]
    shown = [x for x in shown if not is_within(field, x)]
    problem = []
    for key in sorted(keys, key=LENGTHS.__contains__):
        is_swept = _differs(table, key, [])
        is_free = _differs(table, key, [field, *shown, *problem])
        if not is_within(field, key) and (is_free or not is_swept):
            problem.append(key)
    return {
        name: table.parts(name)
        if grid.value(name, field) is None
        else table.describe(name, [x for x in problem if x in condition], shown)
        for name, condition in table.conditions.items()
    }


def _differs(table: Standings, key: str, fields: Sequence[str]) -> bool:
    """Return whether a part of the condition differs at equal label and fields."""
    return any(
        len({repr(table.conditions[name].get(key)) for name in names}) > 1
        for names in table.grid.split(fields)
    )


def of_network(
    table: Standings,
    varied: str,
    network: str,
    compute: ShiftedExponential,
    ends: tuple[float, float] | None = None,
    cost: str = "predicted",
) -> Effect:
    """Predict the time on Ethernet of many bandwidths or latencies.

    Args:
        table: the settings. With a target, they are tuned for each network.
        varied: a key of :data:`OF_NETWORK`.
        network: a name such as ``1gbit@5ms``, which gives the other property.
        compute: seconds of a step without communication.
        ends: the range, in bit/s or seconds.
        cost: "predicted", or one of ``costs.PACES``.

    Raises:
        ConfigError: if the network has no single bandwidth, or the range is not valid.
    """
    import pandas

    link = _rates.link_of(network)
    if link is None:
        raise ConfigError(
            f"--network: for a panel of the {varied} it must be {_rates.FORMS}; got "
            f"{quote(network)}."
        )
    unit, usual = OF_NETWORK[varied]
    values = _spread(*(ends or usual), unit)
    stated = {"bandwidth": 8 * link.bandwidth, "latency": link.latency}
    parts = []
    tables = []
    for x in values:
        name = "{bandwidth}bit@{latency}s".format_map(stated | {varied: x})
        settings = costs.timed([*table.settings.values()], name, compute)
        there = table.with_settings({setting.name: setting for setting in settings})
        tables.append(there)
        rows = _best_rows(there, cost)
        parts.append(_on_lines(rows.assign(x=x), there.parts))
    (other,) = stated.keys() - {varied}
    title = f"{varied} ({other} {with_prefix(stated[other], OF_NETWORK[other][0])})"
    ticks: dict[Value, str] = {
        x: with_prefix(x, unit) for x in values[::_POINTS_PER_DECADE]
    }
    return Effect(tables[0], pandas.concat(parts), title, ticks, cost, unit=unit)


def _spread(low: float, high: float, unit: str) -> list[float]:
    """Return 1, 2 and 5 times the powers of ten, in whole decades around a range."""
    if not 0 < high / 10**_MOST_DECADES <= low:
        raise ConfigError(
            f"--xlim: must be above 0 {unit}, and span at most {_MOST_DECADES} "
            f"decades; got {low:g} {high:g}."
        )
    powers = range(math.floor(math.log10(low)), math.ceil(math.log10(high)))
    values = [float(f"{digit}e{power}") for power in powers for digit in (1, 2, 5)]
    return [*values, float(f"1e{powers.stop}")]


def with_prefix(number: float, unit: str) -> str:
    """Format a number with an SI prefix, such as ``100 Mbit/s``."""
    from matplotlib.ticker import EngFormatter

    return EngFormatter(unit)(float(f"{number:.4g}"))
