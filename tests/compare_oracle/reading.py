"""Hold tables and figures against the oracle, as a reader would.

Each number is looked up by the words next to it: row, header, legend, title and tick.
"""

import collections
import re

import numpy as np
import pandas as pd
from matplotlib.ticker import FixedLocator

from compare_oracle import numbers

_HEADERS = {
    "gain in": "row_gain",
    "gain": "gain",
    "speed-up": "gain",
    "final": "final",
    "best accuracy": "final",
    "predicted samples": "throughput",
    "predicted scaling": "efficiency",
    "predicted seconds per step": "time",
    "predicted seconds per round": "time",
    "traffic": "bytes",
    "seeds that reach": "reached",
}
_FURTHER = {"standard": "_error", "lower": "_low", "upper": "_high"}
_WITH_ERRORS = "final", "gain", "row_gain", *numbers.COSTS
_WORDS = {field: field.replace("_", " ") for field in numbers.FIELDS}
_WORDS |= {"learning_rate": "rate", "batch_size": "batch(?: size)?"}
_NUMBER = re.compile(r"(\d[\d,]*\.?\d*)(e[-+]?\d+)?(?: ([kMG]?)(B|bit))?")


def _numbers(text):
    """Yield each number of a text, and half of its last digit."""
    text = re.sub(r"([\d.,]+)( to [\d.,]+)( [kMG]?(B|bit))", r"\1\3\2\3", text)
    for digits, power, prefix, unit in _NUMBER.findall(text):
        scale = float("1" + power) * 1000 ** " kMG".index(prefix or " ")
        scale /= 100 if "%" in text else 1
        value = float(digits.replace(",", "")) * scale
        digit = scale / 10 ** len(digits.partition(".")[2])
        yield value, max(0.51 * digit, value * (5e-3 if unit or "x" in text else 1e-6))


def has_two_digits(text):
    """Return whether the error in a text has two digits, and its number no more.

    >>> [has_two_digits(x) for x in ("12,350 ± 120", "12,346 ± 120", "86.4 ± 2.01")]
    [True, False, False]
    """
    *values, (error, _) = _numbers(text)
    last = 10 ** (np.floor(np.log10(error) + 1e-9) - 1)
    written = _NUMBER.findall(text)[-1][0].replace(",", "")
    is_short = len(written.replace(".", "").lstrip("0")) < 2
    steps = np.array([error, *(x for x, _ in values)]) / last
    return not is_short and np.allclose(steps, steps.round(), 0, 1e-4)


def _at_point(legend, k):
    """Keep the k-th of the values that a legend lists, as in ``ratio 0.1 / 0.01``."""
    return re.sub(r"[\d.]+( / [\d.]+)+", lambda x: x[0].split(" / ")[k], legend)


class Reader:
    """Checks the outputs of one call; ``checked`` counts their numbers by kind."""

    def __init__(self, evaluations, flags):
        self.checked = collections.Counter()
        self._flags = flags
        self._metric = flags.get("metric", "accuracy").removesuffix(":sd")
        self._evaluations = numbers.kept(evaluations, **flags)
        self._rows = numbers.points(self._evaluations, **flags).to_dict("records")
        by_label = self._evaluations.groupby("algorithm")
        self._is_swept = (by_label[numbers.SUBJECTS].nunique() > 1).to_dict("index")

    def _pick(self, words, rows):
        """Return the rows that a reader would take these words for."""
        words = re.sub(r"topk\((.*?)\)", r"ratio \1", words.replace("\n", " "))
        words = words.replace(", iid", ", sharding iid")
        words = words.replace(", shards", ", sharding shards(2)")
        named = [x for x in rows if re.search(rf"\b{x['algorithm']}\b", words)]
        for field, name in _WORDS.items():
            texts = re.findall(rf"(?<!over )\b{name}:? (\w[\w.()]*)", words)
            for text in {*texts} - {"size"}:
                value = float(text) if text[0].isdigit() else text
                named = [x for x in named if x[field] in (value, numbers.ABSENT)]
            if named and not texts and rows is self._rows:
                is_swept = self._is_swept[named[0]["algorithm"]].get(field)
                assert not is_swept, f"{words!r} hides its {field}"
        return named

    def _check(self, kind, words, column, got, slack=0.0, among=None):
        rows = self._pick(words, among or self._rows)
        self.checked[kind] += 1
        if rows or not np.isnan(got):
            expected = [row[column] for row in rows]
            is_close = np.allclose(got, expected, 1e-5, slack + 1e-9, equal_nan=True)
            assert len(rows) == 1 and is_close, (kind, words, column, got, expected)

    def _column(self, header):
        """Return the oracle's column for a header; ``None`` if it has none."""
        header = header.replace("\n", " ")
        if header == "total predicted s" and not self._flags.get("until"):
            return "whole_time"
        header = re.sub(r"^(total|optimizer|communication|seconds,) ", "", header)
        for start, column in _HEADERS.items():
            if header.startswith(start):
                return column
        word = header.partition(" ")[0]
        is_traffic = re.fullmatch("(bytes|uplink) per (step|round)", header)
        if is_traffic and "per_step" in self._flags.get("panel", ""):
            return f"{word}_per_step"
        return (
            word if word in numbers.COSTS and self._metric != "training_loss" else None
        )

    def csv(self, path):
        table = pd.read_csv(path)
        listed = {id(row) for x in table.run for row in self._pick(x, self._rows)}
        assert listed >= {id(row) for row in self._rows if np.isfinite(row["order"])}
        for header in table.select_dtypes("number"):
            word, plain = re.fullmatch(r"(?s)(?:(\w+) \w+ of )?(.*)", header).groups()
            if word not in _FURTHER:
                word, plain = None, header
            if column := self._column(plain):
                if word != "upper" or "gain" in column:  # a cost is its upper bound
                    column += _FURTHER.get(word, "")
                for words, got in zip(table.run, table[header], strict=True):
                    self._check("csv", words, column, got)

    def frame(self, table):
        """Check the DataFrame that Python gets."""
        axis = self._flags.get("panel", "").partition("/")[0]
        for words, rows in table.groupby("setting"):
            first = rows.iloc[0]
            self._check("frame", words, "final", first["final"])
            for end in ("cost_low", "cost_high") * ("cost_low" in first):
                self._check("frame", words, end, first[end])
            if axis not in numbers.COSTS:
                self._check("frame", words, "value", first["mean"])
                self._check("frame", words, "value_error", first["error"])
            elif not first["fault"]:
                self._curve(words, axis, rows[["x", "mean"]].to_numpy())

    def markdown(self, text, terminal):
        lines = re.sub(r"[\\*]", "", text).splitlines()
        table = [x[2:-2].split(" | ") for x in lines if x[:1] == "|" and "---" not in x]
        self._cells("md", table)
        self._marks(text.replace("\\", ""))
        for name, *cells in table[1:]:  # the terminal often omits the errors
            lines = [x for x in terminal.splitlines() if x.startswith(name.strip())]
            printed = [
                n for x in lines for part in x.split("  ") for n in _numbers(part)
            ]
            for header, cell in zip(table[0][1:], cells, strict=True):
                if table[0][0] != "run" or self._column(header):
                    for a, slack in [*_numbers(cell)][:1]:
                        if " to " in cell:  # rounded outward, to the digits of its ±
                            amount = cell.partition(" (")[0].partition("±")[2]
                            errors = (x / 10 for x, _ in _numbers(amount))
                            slack = max([2 * slack, *errors])
                        assert any(abs(a - b) <= slack + x for b, x in printed), cell

    def _marks(self, text):
        """Check that no star and no bold cost has a rival whose range overlaps."""
        (corner, *headers), _, *rows = (
            x[2:-2].split(" | ") for x in text.splitlines() if x[:1] == "|"
        )
        if corner == "run" and "*: the fewest" not in text and "Bold" not in text:
            return
        for column, header in enumerate(headers):
            shown = []
            for name, *cells in rows:
                remarks = cells[column].partition(" [")[2]
                words = f"{name}, {header if corner != 'run' else ''}, {remarks}"
                if _NUMBER.match(cells[column].strip("*")):
                    is_marked = name.endswith(" *") or cells[column].startswith("**")
                    shown += [(x, is_marked) for x in self._pick(words, self._rows)]
            for best in (x for x, is_marked in shown if is_marked):
                if best["shown"] == "final" and "*: the fewest" not in text:
                    return
                self.checked["marks"] += 1
                name = "cost" if "*: the fewest" in text else "value"
                for row, _ in shown:
                    is_rival = all(row[x] == best[x] for x in numbers.PROBLEM)
                    if is_rival and row is not best:
                        assert not numbers.overlap(row, best, name), header

    def latex(self, text):
        text = re.sub(r"\\parbox\[.\]\{.*?\}|\\ragged\w+ |\\strut", "", text)
        text = re.sub(r"\$\{\}\\times 10\^\{(.*?)\}\$", r"e\1", text)
        text = re.sub(r"\\textbf|\\boldmath |[\\{}$^*]", "", text.replace(r"\pm", "±"))
        lines = [line for line in text.splitlines() if " & " in line]
        rows = [[cell.strip() for cell in line.split(" & ")] for line in lines]
        # The columns of a wide table continue below, under another row of headers.
        starts = [k for k, row in enumerate(rows) if row[0] == rows[0][0]]
        for start, end in zip(starts, [*starts[1:], None], strict=True):
            self._cells("tex", rows[start:end])

    def _cells(self, kind, table):
        (corner, *headers), *rows = table
        is_wide = corner != "run"
        for name, *cells in rows:
            for header, cell in zip(headers, cells, strict=True):
                column = self._column(corner if is_wide else header)
                if column and not (is_wide and cell in ("-", "--")):
                    cell, _, remarks = cell.partition(" [")
                    words = f"{name}, {header if is_wide else ''}, {remarks}"
                    self._cell(kind, words, column, header, cell)

    def _cell(self, kind, words, column, header, cell):
        if reached := re.match(r"reached by (\d+)", cell):
            self._check(kind, words, "reached", int(reached[1]))
            cell = ""
        if unit := re.search(r"\((%|[kMG]?(B|bit))\)$", header):
            cell = re.sub(r"([\d.,]+)", rf"\1 {unit[1]}", cell)
        for name, text in zip((column, "gain"), cell.split(" ("), strict=False):
            self._amount(kind, words, name, text)

    def _amount(self, kind, words, column, text, has_error=True):
        """Check a number or a range, with its error."""
        value, _, error = text.partition("±")
        value += "%" * ("%" in text)
        (low, slack), *upper = [*_numbers(value)] or [(np.nan, 0)]
        rows = self._pick(words, self._rows)
        if np.isnan(low) or len(rows) != 1:
            return self._check(kind, words, column, low, slack)
        (row,) = rows
        assert bool(upper) == numbers.is_range(row, column), (words, column, text)
        expected = numbers.shown_error(row, column) if has_error else np.nan
        if error:
            assert has_two_digits(text), text
            ((got, _),) = _numbers(error + "%" * ("%" in value))
            assert abs(got - expected) <= 0.051 * got, (words, column, text, expected)
            slack = max(slack, 0.051 * got)
        else:
            assert np.isnan(expected) or column not in _WITH_ERRORS, (words, text)
        least, most = numbers.ends(row, column)
        if not upper:
            slack = max(slack, 0.005 * low * (least < most))
            return self._check(kind, words, column, low, slack)
        self.checked["range"] += 1
        ((high, _),) = upper
        room = max(2 * slack * bool(error), 0.01 * high)
        assert least - room <= low <= least * (1 + 1e-5), (words, text, least)
        assert most * (1 - 1e-5) <= high <= most + room, (words, text, most)

    def panel(self, panel):
        title = panel.get_title()
        ticks = {}
        if isinstance(panel.xaxis.get_major_locator(), FixedLocator):
            ticks = {x.get_position()[0]: x.get_text() for x in panel.get_xticklabels()}
        if panel.images:
            names = [x.get_text() for x in panel.get_yticklabels()]
            for text in panel.texts:
                j, i = text.get_position()
                words = f"{title.rpartition(': ')[0]}, {panel.get_xlabel()} {ticks[j]}"
                words += f", {panel.get_ylabel()} {names[i]}, {text.get_text()}"
                cells = panel.images[0].get_array().filled(np.nan)
                self._check("drawn", words, "value", cells[i, j])
                self._label(words, text.get_text())
        elif panel.containers:
            bars = panel.get_yticklabels(), panel.containers[-1], panel.texts
            for name, bar, text in zip(*bars, strict=True):
                is_fault = text.get_text().strip()[0].isalpha()
                end = np.nan if is_fault else bar.get_x() + bar.get_width()
                self._check("drawn", f"{name.get_text()}, {title}", "value", end)
                self._label(f"{name.get_text()}, {title}", text.get_text())
        elif panel.get_xlabel() not in ("", "seconds, measured"):
            legend = panel.get_legend()
            inside = (
                {x.get_color(): x.get_label() for x in legend.get_lines()}
                if legend
                else {}
            )
            for line in panel.lines:
                if len(line.get_xdata()) and not re.match(
                    "_|linear|ideal", line.get_label()
                ):
                    words = (
                        f"{line.get_label()}, {title}, {inside.get(line.get_color())}"
                    )
                    self._line(panel, line, words, ticks)

    def _label(self, words, text):
        """Check that the text of a bar or a cell is a range if its number is one."""
        text = text.replace(" to\n", " to ").partition("\n")[0]
        for row in self._pick(words, self._rows):
            if " to " in text or numbers.is_range(row, "value"):
                self._amount("drawn", words, "value", text, has_error=False)

    def _line(self, panel, line, words, ticks):
        axis = panel.get_xlabel()
        is_traffic = re.search("per (step|round)", axis)
        if line.get_transform() is not panel.transData:  # a level line
            self._check("drawn", words, "value", line.get_ydata()[0])
        elif not is_traffic and (cost := self._column(axis)):
            if "diverged" not in words and "training" not in panel.get_ylabel():
                self._curve(words, cost, line.get_xydata())
        else:
            with_bars = (x for x in panel.collections if hasattr(x, "get_segments"))
            bars = [bar for x in with_bars for bar in x.get_segments() if len(bar) == 2]
            for k, (x, y) in enumerate(line.get_xydata()):
                rows = self._rows
                if is_traffic:
                    column = f"{axis.split()[0]}_per_step"
                    rows = [row for row in rows if np.isclose(row[column], x)]
                tick = ticks.get(x) or ticks.get(round(x), x)
                at = f"{_at_point(words, k)}, {axis} {tick}"
                self._check("drawn", at, "value", y, among=rows)
                for row in self._pick(at, rows):
                    has_marker = np.resize(line.get_markevery() or True, k + 1)[k]
                    if numbers.is_range(row, "value"):
                        ends = [[x, end] for end in numbers.ends(row, "value")]
                        assert any(np.allclose(bar, ends) for bar in bars), at
                        assert not has_marker, at
                    if (error := numbers.shown_error(row, "value")) > 0:
                        ends = [[x, y - error], [x, y + error]]
                        assert any(np.allclose(bar, ends) for bar in bars), at

    def _curve(self, words, cost, drawn):
        if self._metric == "consensus":  # the oracle has only its final value
            return
        (row,) = self._pick(words, self._rows)
        keys = ["algorithm", *numbers.FIELDS]
        is_own = (self._evaluations[keys] == [row[key] for key in keys]).all(axis=1)
        curve = self._evaluations[is_own].groupby("step")[[cost, self._metric]].mean()
        assert len(drawn) >= len(curve) - 1  # the untrained model may be left out
        np.testing.assert_allclose(drawn, curve.tail(len(drawn)), 1e-5, err_msg=words)
        self.checked["drawn"] += 1
