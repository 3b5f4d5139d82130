"""The fields in which the settings of a comparison differ, and their names."""

import functools
import math
import re
import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._setup import overrides
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.experiments.runs import _fields
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished

if TYPE_CHECKING:
    import pandas

ALGORITHM = "algorithm"
"""Stands for the label, where a flag takes a field."""
RATE = "optimizer.learning_rate"
LENGTHS = "epochs", "rounds", "steps", "eval_every"
"""Fields that may follow from others, as steps do from rounds and local steps."""
TRAFFIC = {"bytes_per_step": "B", "uplink_per_step": "bit"}
"""Counted columns that serve as fields, with their units."""

Value = float | str


def used(run: Finished) -> dict[str, Any]:
    """Return the settings of a run without its seed; every rate has the same key."""
    settings = {k: v for k, v in seeds.used_settings(run).items() if k != "seed"}
    return _fields.with_one_rate(settings)


def is_within(field: str, section: str) -> bool:
    """Return whether a field is a section, or one of its arguments."""
    return f"{field}.".startswith(f"{section}.")


class Grid:
    """A row for each setting, and a column for each field that varies.

    A call has a column for its text, ``algorithm.compressor``, and for its parts,
    ``algorithm.compressor.name`` and ``algorithm.compressor.ratio``.

    Args:
        groups: the runs of each setting, by its name.

    Attributes:
        labels: the label of each setting.
    """

    def __init__(self, groups: Mapping[str, Sequence[Finished]]):
        self._groups = groups
        self._runs = {name: runs[0] for name, runs in groups.items()}
        self.labels = {name: run.label for name, run in self._runs.items()}
        self._by_label = seeds.by_value(self.labels)

    @functools.cached_property
    def _written(self) -> dict[str, dict[str, Value]]:
        """The fields that each setting has."""
        opened = _fields.opened([*map(_independent, self._runs.values())])
        rows = {
            name: {k: _plain(v) for k, v in row.items() if v is not None}
            for name, row in zip(self._runs, opened, strict=True)
        }
        _write_mappings_as_calls([*rows.values()])
        _name_counts_of_clients([*rows.values()])
        for names in self._by_label.values():
            _name_unset([rows[name] for name in names])
        return rows

    @functools.cached_property
    def _rows(self) -> dict[str, dict[str, Value]]:
        """The same with the traffic, and with numbers for formulas.

        A formula keeps its first number, although ``1/L`` depends on the data.
        """
        numbers = {}
        rows = {}
        for name, run in self._runs.items():
            numbers = (run.summary.get("formulas") or {}) | numbers
            rows[name] = {k: numbers.get(x, x) for k, x in self._written[name].items()}
            for cost in "bytes", "uplink":  # coins and records differ by seed
                sizes = [totals.per_step(x, cost) for x in self._groups[name]]
                if known := [size for size in sizes if size is not None]:
                    rows[name][f"{cost}_per_step"] = statistics.mean(known)
        return rows

    @functools.cached_property
    def frame(self) -> "pandas.DataFrame":
        """The table; a field that a setting lacks is NaN."""
        import pandas  # slow to import, and a plain run does not need it

        rows = self._rows
        return pandas.DataFrame([*rows.values()], [*rows], self._columns, dtype=object)

    @functools.cached_property
    def _columns(self) -> list[str]:
        keys = dict.fromkeys(key for row in self._rows.values() for key in row)
        return [key for key in keys if self.varies(key, [self._rows])]

    @functools.cached_property
    def fields(self) -> list[str]:
        """The columns that are fields of a config."""
        return [field for field in self._columns if field not in TRAFFIC]

    def value(self, name: str, field: str) -> Value | None:
        """Return a field of a setting; ``None`` if it has no such field."""
        return self._rows[name].get(field)

    def as_given(self, name: str, field: str) -> Any:
        """Return a field as its config has it, in which 1 and 1.0 may differ."""
        return self._runs[name].settings.get(field)

    def formula(self, name: str, field: str) -> str:
        """Return the formula that gave a value, such as ``1/L``; empty if none did."""
        written = self._written[name].get(field)
        is_computed = isinstance(written, str) and written != self.value(name, field)
        return str(written) if is_computed else ""

    def varies(self, field: str, groups: Iterable[Iterable[str]]) -> bool:
        """Return whether a field has several values in one of some sets of settings."""
        return any(
            len({self.value(name, field) for name in names} - {None}) > 1
            for names in groups
        )

    def split(self, fields: Collection[str]) -> list[list[str]]:
        """Group the settings that agree in their label and in these fields."""
        groups: dict[tuple[Value | None, ...], list[str]] = {}
        for name, label in self.labels.items():
            key = label, *(self.value(name, field) for field in fields)
            groups.setdefault(key, []).append(name)
        return [*groups.values()]

    @functools.cached_property
    def swept(self) -> list[str]:
        """The fields that vary for one algorithm; of a call, only its parts."""
        if len(self._by_label) == len(self.labels):
            return []
        varying = [x for x in self.fields if self.varies(x, self._by_label.values())]
        swept = [x for x in varying if x not in LENGTHS and not _parts(x, varying)]
        for length in LENGTHS:
            if self.varies(length, self.split(swept)):
                swept.append(length)
        return swept

    def rates(self, name: str) -> dict[str, str]:
        """Map each learning rate of a setting to the field that has its number.

        That of a schedule is its peak, or else its first number.
        """
        numbers = [k for k, x in self._rows[name].items() if not isinstance(x, str)]
        numbers.sort(key=lambda field: not field.endswith((".peak", ".peak_value")))
        rates = {}
        for field in numbers:
            if rate := re.fullmatch(r"(.*learning_rate)(\.\w+)?", field):
                rates.setdefault(rate[1], field)
        return rates

    @functools.cached_property
    def subjects(self) -> list[str]:
        """The swept fields that are not learning rates."""
        rates = {x for name in self.labels for x in self.rates(name).values()}
        return [field for field in self.swept if field not in rates]

    def axis_of(self, field: str) -> str:
        """Return the column that shows a swept field best.

        ``topk(0.1)``, ``topk(0.2)`` and ``sign`` have no common argument, so each text
        is a value.
        """
        section = field.rpartition(".")[0]
        has_kinds = section in self.fields and f"{section}.name" in self.swept
        if not has_kinds or field.endswith("learning_rate"):
            return field
        parts = _parts(section, self.subjects)
        is_crossed = len(parts) > 1 and all(self.covers(x, section) for x in parts)
        return field if is_crossed else section

    def covers(self, part: str, section: str) -> bool:
        """Return whether every call in a section has an argument."""
        return all(part in row for row in self._rows.values() if section in row)

    def matches(self, word: str) -> list[str]:
        """Return the columns that a name, or its last parts, may stand for."""
        if label := overrides.algorithm_of(word, self._by_label):  # as in --grid
            word = word.removeprefix(f"algorithms.{label}.")
        word = re.sub(r"\blr$", "learning_rate", re.sub("[- ]", "_", word))
        columns = self._columns
        if word in columns:
            return [word]
        fitting = [x for x in columns if x.endswith(f".{word}")]
        fitting = fitting or [x for x in columns if f".{x}".endswith(f".{word}.name")]
        fitting = fitting or [x for x in self.swept if f".{word}." in f".{x}"]
        swept = [x for x in fitting if self.varies(x, self._by_label.values())]
        return swept or fitting

    def find(self, word: str, flag: str, others: str = "") -> str:
        """Return the column that a user means.

        A call in which only one argument varies stands for that argument.

        Args:
            word: the field's path, or its last parts.
            flag: for the message.
            others: a sentence on further values of the flag.

        Raises:
            ConfigError: if no column fits, or several do.
        """
        fitting = self.matches(word)
        if len(fitting) == 1:
            match _parts(fitting[0], self.fields):
                case [part] if self.covers(part, fitting[0]):
                    return part.removesuffix(".name")
            return fitting[0]
        listed = ", ".join(self.fields) or "none (a sweep varies them)"
        fault = "is not a field that varies between these runs"
        if fitting:
            fault = f"may be {' or '.join(fitting)}; write more of its name"
        raise ConfigError(
            f"{flag}: {quote(word)} {fault}. The fields that vary: {listed}.{others}"
        )

    def title(self, field: str) -> str:
        """Name a field by as few of its last parts as tell it from the swept ones."""
        path = field.removesuffix(".name").split(".")
        others = [f".{x}" for x in self.swept if x != field]
        start = len(path) - 1
        if path[-2:-1] in (["learning_rate"], ["outer_optimizer"], ["sharding"]):
            start -= 1
        while start and any(x.endswith("." + ".".join(path[start:])) for x in others):
            start -= 1
        words = " ".join(path[start:]).replace("_", " ")
        return "learning rate" if field == RATE else words

    def said(self, name: str, field: str) -> str:
        """Describe a setting's field, such as ``ratio 0.1``; empty if it has none."""
        value = self.formula(name, field) or self.value(name, field)
        if value is None:
            return ""
        if seeds.said(field, value) == value:  # such as "ring"
            return str(value)
        if isinstance(value, str):
            return f"{self.title(field)}: {value}"
        return f"{self.title(field)} {value:.10g}"


def _parts(section: str, fields: Iterable[str]) -> list[str]:
    return [field for field in fields if field.startswith(f"{section}.")]


def _independent(run: Finished) -> dict[str, Any]:
    """Return a run's settings, without a rate that only repeats its optimizer's."""
    settings = used(run)
    if settings.get("where") == FROM_FILE:
        del settings["where"]
    return {
        key: value
        for key, value in settings.items()
        if not is_within(key, "algorithm.learning_rate")
        or value != settings.get(key.replace("algorithm", "optimizer", 1))
    }


def _plain(value: Any) -> Value:
    """Return a finite number, or else a text."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float) and math.isfinite(value):
        return value
    return str(value)


def _write_mappings_as_calls(rows: Sequence[dict[str, Value]]) -> None:
    """Give a text to each section that a config wrote as a mapping.

    It has the arguments that differ under one name, as in ``sgd(momentum=0.9)``. The
    learning rate is left out, so that it remains tuned.
    """
    fields = dict.fromkeys(field for row in rows for field in row)
    for key in [x for x in fields if x.endswith(".name") and x != "algorithm.name"]:
        section = key.removesuffix(".name")
        rate = f"{section}.learning_rate"
        parts = [x for x in _parts(section, fields) if not is_within(x, rate)]
        for name in {row[key] for row in rows if key in row}:
            alike = [row for row in rows if row.get(key) == name]
            varying = [x for x in parts if len({row.get(x) for row in alike}) > 1]
            for row in alike:
                given = (
                    f"{x.removeprefix(f'{section}.')}={row[x]}"
                    for x in varying
                    if x in row
                )
                row.setdefault(
                    section, f"{name}({', '.join(given)})".removesuffix("()")
                )


def _name_counts_of_clients(rows: Sequence[dict[str, Value]]) -> None:
    """Keep a participation of 1 client from passing for the share 1.0."""
    if any(isinstance(row.get("participation"), float) for row in rows):
        for row in rows:
            if isinstance(count := row.get("participation"), int):
                row["participation"] = "1 client" if count == 1 else f"{count} clients"


def _name_unset(rows: Sequence[dict[str, Value]]) -> None:
    """Give a value to the fields that only some settings of one algorithm set."""
    fields = dict.fromkeys(field for row in rows for field in row)
    for field in fields:
        section, _, last = field.rpartition(".")
        if field in LENGTHS or f"{field}.name" in fields:
            continue
        kinds = {row.get(f"{section}.name") for row in rows if field in row}
        for row in rows:  # sign has no ratio to set, and adam no momentum
            if last == "name" or row.get(f"{section}.name") in kinds:
                row.setdefault(field, "all" if field == "participation" else "none")
    for row in rows:
        for field in fields:
            if row.get(f"{field}.name") == "none":
                row.setdefault(field, "none")
