"""A table as a task: predict one column of a CSV or TSV file from the others."""

import dataclasses
import inspect
import json
import re
import unicodedata
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

from bagua_jax._internal.text import tabular
from bagua_jax._internal.warning import warn
from bagua_jax._internal.workarounds.products import in_full_precision
from bagua_jax.experiments._config.strict_yaml import read_yaml
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown
from bagua_jax.experiments.tasks import _libsvm_file, _networks, _supervised
from bagua_jax.experiments.tasks._memory import memory_bytes
from bagua_jax.experiments.tasks._table_features import Feature, Samples, standardized
from bagua_jax.experiments.tasks.base import Task, normal_init

_MIN_ROWS = 5
_FEW_ROWS = 0.25  # if a column lacks a larger share, leave the column out instead
_MAX_CATEGORIES = 1_000
_BYTES_PER_VALUE = 10  # a float32, and the copies of checks and evaluations
_MAX_CERTAIN_CLASSES = 30  # more distinct integers may be classes or a quantity
_MIN_NUMBERED_ROWS = 10  # fewer integers may be consecutive by chance
_ID = re.compile(r"(?i:(^|[^a-z])(id|idx|index|nr|row))$|[a-z]I[Dd]$|^#$")
_MISSING = re.compile(
    r"|[-?\u2013\u2014]|na|n/a|nan|null|#[a-z/0]+[!?]?", re.IGNORECASE
)
_NUMBER = re.compile(r"[-+]?[.,]?\d[\d.,'\u2019\s]*([eE][-+]?\d+)?")


@dataclasses.dataclass(frozen=True)
class _Call:
    """The arguments of :func:`table`. Advice that dropped one would go in a circle."""

    arguments: Mapping[str, Any]

    @property
    def path(self) -> str:
        return self.arguments["path"]

    def columns(self, argument: Literal["ignore", "keep"]) -> list[str | int]:
        names = self.arguments[argument]
        return [*names] if isinstance(names, tuple | list) else [names]

    def written(self, **changes: object) -> str:
        """Write the call for a config, with some other arguments."""
        known = inspect.signature(table).parameters
        parts = [
            f"{name}={_written(value)}"
            for name, value in {**self.arguments, **changes}.items()
            if value != known[name].default
        ]
        return f"table({', '.join(parts)})"


def _written(value: object) -> str:
    if isinstance(value, tuple | list):
        return f"[{', '.join(map(_written, value))}]"
    text = str(value)
    is_plain = re.fullmatch(r"[\w./][\w./ -]*", text) and read_yaml(text) == value
    return text if is_plain else json.dumps(text, ensure_ascii=False)


def table(
    path: str = "",
    label: str | int = "",
    ignore: str | tuple[str, ...] = (),
    predict: Literal["auto", "classes", "numbers"] = "auto",
    hidden: int = 64,
    layers: int = 1,
    missing: Literal["refuse", "drop"] = "refuse",
    keep: str | tuple[str, ...] = (),
) -> Task:
    """Predict one column of your CSV or TSV file from the others, with a perceptron.

    ``task: flowers.csv`` is short for ``task: table(path=flowers.csv)``. Each row is a
    sample. Columns of numbers are standardized, and columns of text become one feature
    per category. A column that numbers the rows is left out, because it can give the
    label away. The run's seed sets 20 % of the rows aside for the evaluation. The loss
    of a regression is the squared error divided by the variance of the labels.

    Args:
        path: the file.
        label: name of the column to predict, or its number from 1; by default the last.
        ignore: columns to leave out, such as [id, date].
        predict: whether the labels are classes or numbers. With auto, text and up to 30
            distinct integers that repeat are classes, and fractions are numbers.
        hidden: units of each hidden layer.
        layers: number of hidden layers; 0 gives a linear model.
        missing: what happens to rows that lack a number or the label. In a column of
            text, an empty cell is a category.
        keep: columns that are features although they number the rows, such as [year].

    Raises:
        ConfigError: if the file cannot be read; the message names line and column.
    """
    if not path:
        raise ConfigError("task: table needs a file, as in table(path=flowers.csv).")
    if advice := _libsvm_file.advice(path):
        raise ConfigError(f"task: {advice}")
    if hidden < 1 or not 0 <= layers <= 100:
        raise ConfigError(
            "task: table needs hidden >= 1 and 0 to 100 layers; got "
            f"hidden={hidden}, layers={layers}."
        )
    try:
        samples = read_samples(
            path, label, ignore, predict, missing, keep, hidden=hidden, layers=layers
        )
    except OSError as error:
        raise ConfigError(f"task: {path} cannot be read: {error.strerror}.") from None
    except ValueError as error:
        raise ConfigError(f"task: {error}") from None
    sizes = [len(samples.features), *[hidden] * layers, len(samples.classes) or 1]
    shapes = _networks.shapes_of(
        **{
            f"Dense_{i}": {"kernel": (sizes[i], size), "bias": (size,)}
            for i, size in enumerate(sizes[1:])
        }
    )

    # Without hidden layers the problem is convex, and can be solved exactly.
    last = _networks.dense if layers else in_full_precision(_networks.dense)

    def init(key):
        params = normal_init(key, shapes, gain=2)
        if layers and not samples.classes:
            # The curvature of the squared error is the hidden units' squared norm. If
            # that grew with their number, SGD would diverge at the default rate.
            params["Dense_0"]["kernel"] /= hidden**0.5
            params[f"Dense_{layers}"]["kernel"] /= 2**0.5
        return params

    def outputs(params, x):
        for i in range(layers):
            x = jax.nn.relu(_networks.dense(params[f"Dense_{i}"], x))
        return last(params[f"Dense_{layers}"], x)

    def loss(params, batch):
        return _supervised.default_loss(outputs(params, batch["x"]), batch["y"])

    evaluate = _supervised.evaluation(lambda params, test: outputs(params, test["x"]))

    def data(seed, workers):
        del workers
        return standardized(samples, 0.2, seed)

    kind = f"{len(samples.classes)} classes" if samples.classes else "regression"
    title = (
        f"{Path(path).name}: {samples.label} ({kind}) from {sizes[0]:,} features of "
        f"{len(samples.y):,} rows"
    )
    return Task("; ".join([title, *samples.remarks]), init, loss, data, evaluate)


class _Column(NamedTuple):
    name: str
    cells: list[str]
    is_text: bool
    spellings: Mapping[str, str]  # how the file writes the normalized cells


def read_samples(
    path: str,
    label: str | int = "",
    ignore: str | tuple[str, ...] = (),
    predict: str = "auto",
    missing: str = "refuse",
    keep: str | tuple[str, ...] = (),
    **sizes: int,
) -> Samples:
    """Read a table with one sample per row; the arguments are those of :func:`table`.

    Raises:
        ValueError: if a cell or a column cannot be used; the message names it.
        OSError: if the file cannot be read.
    """
    given = {"path": path, "label": label, "ignore": ignore, "predict": predict}
    call = _Call({**given, **sizes, "missing": missing, "keep": keep})
    columns, lines = _read_columns(path)
    names = [column.name for column in columns]
    target = _find_column(label, names, "label") if label != "" else len(names) - 1
    left_out = {
        target,
        *(_find_column(x, names, "ignore") for x in call.columns("ignore")),
    }
    kept = {names[_find_column(x, names, "keep")] for x in call.columns("keep")}
    used = [column for i, column in enumerate(columns) if i not in left_out]
    if not used:
        raise ValueError(f"{path}: needs a column of features next to the labels.")
    used.append(columns[target])
    used, lines = _complete_rows(used, lines, missing, call)

    def place(row: int, column: _Column) -> str:
        return f"{path}, line {lines[row]}, column {quote(column.name)}"

    numeric = [column for column in used if not column.is_text]
    values = np.empty((len(lines), 0))
    if numeric:  # read all at once: one column may settle the decimal sign of another
        rows = [*zip(*(column.cells for column in numeric), strict=True)]
        values, _ = tabular.numbers(rows, lambda i, j: place(i, numeric[j]))
    for i, j in np.argwhere(~np.isfinite(values))[:1].tolist():
        raise ValueError(f"{place(i, numeric[j])}: {values[i, j]} is not finite.")
    arrays = iter(values.T)
    features: list[tuple[_Column, list[Feature]]] = []
    numbering: list[str] = []
    for column in used[:-1]:
        if column.is_text:
            features.append((column, _one_hot(column, call)))
            continue
        numbers = next(arrays)
        if column.name not in kept and _numbers_rows(column, numbers, call):
            numbering.append(column.name)
        else:
            features.append((column, [Feature(column.name, numbers)]))
    if not features:
        raise ValueError(
            f"{path}: its only features number the rows. To use them anyway, write "
            f"{call.written(keep=numbering)}."
        )
    _require_memory(features, call)
    y, classes = _read_labels(used[-1], next(arrays, None), predict, call)
    remarks = [f"{name} numbers the rows, and is left out" for name in numbering]
    remarks += filter(None, (_merged(column) for column in used if column.is_text))
    flat = [feature for _, own in features for feature in own]
    return Samples(flat, y, used[-1].name, classes, remarks)


def _require_memory(features: list[tuple[_Column, list[Feature]]], call: _Call) -> None:
    columns = [column for column, _ in features]
    counts = [len(own) for _, own in features]
    rows = len(columns[0].cells)
    needed = _BYTES_PER_VALUE * rows * sum(counts)
    if max(counts) > 1 and needed > (memory := memory_bytes()):
        widest = columns[np.argmax(counts)]
        raise ValueError(
            f"{call.path}: {rows:,} rows of {sum(counts):,} features need "
            f"{needed / 1e9:.3g} GB, and the memory has {memory / 1e9:.3g} GB. "
            f"{quote(widest.name)} gives {max(counts):,} of them, one for each "
            f"category. {_leave_out(widest, call)}"
        )


def _complete_rows(
    columns: list[_Column], lines: list[int], missing: str, call: _Call
) -> tuple[list[_Column], list[int]]:
    """Drop or refuse the rows that lack a value; the last column holds the labels."""
    path = call.path
    if missing not in ("refuse", "drop"):
        raise ValueError(f"missing must be refuse or drop; got {quote(missing)}.")
    gaps = [
        (column, [k for k, cell in enumerate(column.cells) if _MISSING.fullmatch(cell)])
        for column in columns
        # In other columns, "?" or "-" is a category.
        if not column.is_text or (column is columns[-1] and "+" not in column.cells)
    ]
    if not (lacking := {row for _, rows in gaps for row in rows}):
        return columns, lines
    kept = [row for row in range(len(lines)) if row not in lacking]
    count = f"{len(lacking):,} of {len(lines):,} rows lack a value"
    worst, most = max(gaps, key=lambda gap: len(gap[1]))
    hint = ""
    if worst is not columns[-1] and len(most) > _FEW_ROWS * len(lines):
        hint = f" {quote(worst.name)} lacks {len(most):,}. {_leave_out(worst, call)}"
    if len(kept) < _MIN_ROWS and missing == "drop":
        raise ValueError(f"{path}: {count}, and too few remain.{hint}")
    if missing == "refuse":
        column, (row, *_) = next(gap for gap in gaps if gap[1])
        raise ValueError(
            f"{path}, line {lines[row]}, column {quote(column.name)}: has no value "
            f"({quote(column.cells[row])}). {count}: fill them, or drop them with "
            f"{call.written(missing='drop')}.{hint}"
        )
    if hint:
        warn(f"{path}: {count}, and are dropped.{hint}")
    columns = [x._replace(cells=[x.cells[row] for row in kept]) for x in columns]
    return columns, [lines[row] for row in kept]


def _read_columns(path: str) -> tuple[list[_Column], list[int]]:
    """Return the columns of a file without an index column, and each row's line."""
    text = tabular.read_text(path)
    rows = tabular.read_rows(_normalized(text), path)
    spellings = _spellings(text, path)
    cells, lines = rows.cells, rows.lines
    if len(cells) < _MIN_ROWS:
        raise ValueError(f"{path}: needs at least {_MIN_ROWS} rows; got {len(cells)}.")
    columns = [*map(list, zip(*cells, strict=True))]
    is_text = [_is_text(column[1:]) for column in columns]
    if _has_header(columns, is_text):
        names, lines = cells[0], lines[1:]
        columns = [column[1:] for column in columns]
        if not names[-1] and names[0] and all(columns[-1]):
            names = ["", *names[:-1]]  # R leaves out the name of its row names
        elif not names[-1]:
            line = next(at for at, x in zip(lines, columns[-1], strict=True) if x)
            raise ValueError(f"{path}, line {line}: has more cells than the header.")
    else:  # np.savetxt writes the header as a comment
        found = re.split(r"\s*[,;\t]\s*|\s+", rows.title.rpartition("\n")[2].strip())
        names = found if len(found) == len(columns) else []
        names = names or [str(i + 1) for i in range(len(columns))]
    kept = [
        _Column(spellings.get(name, name) or str(i + 1), column, is_text[i], spellings)
        for i, (name, column) in enumerate(zip(names, columns, strict=True))
        if any(column) and not _is_index(name, column)
    ]
    return kept, lines


def _normalized(text: str) -> str:
    """Replace wide digits, typographic signs and the like by their plain forms."""
    return unicodedata.normalize("NFKC", text).replace("\u2212", "-")


def _spellings(text: str, path: str) -> dict[str, str]:
    """Return the cells as the file first writes them, by their normalized text."""
    if _normalized(text) == text:
        return {}
    try:
        rows = tabular.read_rows(text, path).cells
    except ValueError:  # its separators are plain only after the normalization
        return {}
    return {_normalized(cell): cell for row in reversed(rows) for cell in row}


def _is_text(cells: list[str]) -> bool:
    """Return whether most cells with a value are not numbers."""
    given = [cell for cell in cells[:1000] if not _MISSING.fullmatch(cell)]
    return 2 * sum(not _NUMBER.fullmatch(cell) for cell in given) > len(given)


def _has_header(columns: list[list[str]], is_text: list[bool]) -> bool:
    """Return whether the first row names the columns."""
    top = [column[0] for column in columns]
    count = [str(i) for i in range(len(top))]
    if top in (count, ["", *count[:-1]]):  # pandas numbers columns without names
        return True
    numeric = [cell for cell, text in zip(top, is_text, strict=True) if not text]
    if not numeric:
        return not any(column[0] in column[1:] for column in columns)
    return any(
        not _NUMBER.fullmatch(cell) and not _MISSING.fullmatch(cell) for cell in numeric
    )


def _is_index(name: str, cells: list[str]) -> bool:
    """Return whether a column holds the row names that pandas and R write."""
    return name in ("", "Unnamed: 0") and len({*cells}) == len(cells)


def _find_column(name: str | int, names: list[str], argument: str) -> int:
    plain = [*map(_normalized, names)]
    folded = [each.casefold() for each in plain]
    text = _normalized(str(name))
    for known, wanted in ((plain, text), (folded, text.casefold())):
        if known.count(wanted) > 1:
            raise ValueError(
                f"{argument}: several columns have the name {quote(name)}. Give the "
                "number of the column instead."
            )
        if wanted in known:
            return known.index(wanted)
    if isinstance(name, int) and 1 <= name <= len(names):
        return name - 1
    raise unknown(argument, name, names, "column")


def _category(cell: str) -> tuple[str, str]:
    """Return what the spellings of a category have in common.

    Words are equal whatever their case or final period. A single letter keeps its case,
    also if it is repeated, as in the genotypes AA and Aa.

    >>> _category("Yes.") == _category("yes"), _category("a") == _category("A")
    (True, False)
    """
    text = " ".join(cell.split()).rstrip(".")
    folded = text.casefold()
    return folded, text if len({*filter(str.isalpha, folded)}) == 1 else ""


def _merged(column: _Column) -> str:
    """Name the first spelling of a column that is read as another one, if any."""
    first: dict[tuple[str, str], str] = {}
    for cell in dict.fromkeys(column.cells):
        if (other := first.setdefault(_category(cell), cell)) != cell:
            return f"{quote(cell)} counts as {quote(other)}"
    return ""


def _categories(column: _Column, path: str, cure: str) -> tuple[np.ndarray, list[str]]:
    """Number the categories of a column, and name each by its first spelling."""
    of_cell = {cell: _category(cell) for cell in dict.fromkeys(column.cells)}
    first = {category: cell for cell, category in reversed(of_cell.items())}
    rows = len(column.cells)
    if len(first) > min(_MAX_CATEGORIES, max(2, rows // 2)):
        raise ValueError(
            f"{path}, column {quote(column.name)}: has {len(first):,} different texts "
            f"in {rows:,} rows, such as {quote(column.cells[0])}. They are "
            f"neither plain numbers nor categories. {cure}"
        )
    index = {category: i for i, category in enumerate(sorted(first))}
    indices = np.array([index[of_cell[cell]] for cell in column.cells], np.int32)
    return indices, [column.spellings.get(first[x], first[x]) for x in index]


def _one_hot(column: _Column, call: _Call) -> list[Feature]:
    indices, names = _categories(column, call.path, _leave_out(column, call))
    return [Feature(f"{column.name}={x}", indices, i) for i, x in enumerate(names)]


def _numbers_rows(column: _Column, values: np.ndarray, call: _Call) -> bool:
    """Return whether a column holds the numbers of the rows, in any order, with gaps.

    Raises:
        ValueError: if it may as well be a quantity by which the rows are sorted.
    """
    distinct = np.unique(values)
    if len(distinct) < _MIN_NUMBERED_ROWS or (distinct % 1).any():
        return False
    repeats = len(values) - len(distinct)
    gaps = np.diff(distinct)
    # A quantity whose values are this close would repeat in a third of so many rows.
    crowded = len(values) / np.median(gaps)
    if crowded >= 20 and repeats <= crowded / 100:
        return True
    if repeats:
        return False
    if (gaps == 1).all() or _ID.search(column.name):
        return True
    if (values == distinct).all() or (values == distinct[::-1]).all():
        raise ValueError(
            f"{call.path}, column {quote(column.name)}: its whole numbers are sorted "
            "and all differ, so they may number the rows, and give the label away. "
            f"{_leave_out(column, call)} If it is a feature, add "
            f"keep={_written([*call.columns('keep'), column.name])} instead."
        )
    return False


def _leave_out(column: _Column, call: _Call) -> str:
    ignore = [*call.columns("ignore"), column.name]
    return f"Leave the column out: {call.written(ignore=ignore)}."


def _read_labels(
    column: _Column, values: np.ndarray | None, predict: str, call: _Call
) -> tuple[np.ndarray, list[str]]:
    """Return classes from 0 and their names; or numbers, and no names."""
    where = f"{call.path}, column {quote(column.name)}"
    choose = f"Name the column to predict: {call.written(label='NAME')}."
    if values is None:
        if predict == "numbers":
            raise ValueError(f"{where}: {quote(column.cells[0])} is not a number.")
        y, classes = _categories(column, call.path, choose)
    else:
        distinct, y = np.unique(values, return_inverse=True)
        is_whole = bool((distinct == distinct.round()).all())
        most = min(_MAX_CERTAIN_CLASSES, max(2, len(values) // 2))  # classes repeat
        if predict == "auto" and is_whole and len(distinct) > most:
            raise ValueError(
                f"{where}: its {len(distinct):,} different integers may be classes or "
                f"a quantity. Write {call.written(predict='classes')}, or "
                "predict=numbers."
            )
        is_quantity = predict == "numbers" or (predict == "auto" and not is_whole)
        if is_quantity and len(distinct) > 1:
            return values, []
        classes = [f"{value:.15g}" for value in distinct]
    if len(classes) < 2:
        raise ValueError(f"{where}: all rows have the label {classes[0]}. {choose}")
    return y.astype(np.int32), classes
