"""A table as a task: predict one column of a CSV or TSV file from the others."""

import dataclasses
import inspect
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import jax
import numpy as np

from bagua_jax._internal.system.memory import memory_bytes
from bagua_jax._internal.text.cells import GAP
from bagua_jax._internal.workarounds.products import in_full_precision
from bagua_jax.experiments.config.messages import ConfigError, quote
from bagua_jax.experiments.tasks import (
    _libsvm_file,
    _networks,
    _supervised,
    _table_columns,
    _table_gaps,
    _table_numbers,
)
from bagua_jax.experiments.tasks._table_call import TableCall, written
from bagua_jax.experiments.tasks._table_columns import Column
from bagua_jax.experiments.tasks._table_features import Feature, Samples, standardized
from bagua_jax.experiments.tasks._table_gaps import MAX_CERTAIN_CLASSES, Rows
from bagua_jax.experiments.tasks.base import Task, normal_init

_BYTES_PER_VALUE = 10  # a float32, and the copies of checks and evaluations
_MIN_NUMBERED_ROWS = 10  # fewer integers may be consecutive by chance
_ID = re.compile(r"(?i:(^|[^a-z])(id|idx|index|nr|row))$|[a-z]I[Dd]$|^#$")


_Columns = str | int | tuple[str | int, ...]


def table(
    path: str = "",
    label: str | int = "",
    ignore: _Columns = (),
    predict: Literal["auto", "classes", "numbers"] = "auto",
    hidden: int = 64,
    layers: int = 1,
    missing: Literal["refuse", "fill", "drop"] = "refuse",
    keep: _Columns = (),
    clients: str | int = "",
    test: str = "",
    categories: _Columns = (),
) -> Task:
    """Predict one column of your CSV or TSV file from the others, with a perceptron.

    ``task: flowers.csv`` is short for ``task: table(path=flowers.csv)``. Each row is a
    sample. Columns of numbers are standardized, and columns of text become one feature
    per category. A column that numbers the rows is left out, because it can give the
    label away. Without a test file, the run's seed sets 20 % of the rows aside for the
    evaluation. The loss of a regression is the squared error divided by the variance of
    the labels. For up to 100 classes a run also records ``balanced_accuracy`` and the
    macro ``f1``, and ``auc`` for two.

    Args:
        path: the file.
        label: name of the column to predict, or its number from 1; by default the last.
        ignore: columns to leave out, such as [id, date].
        predict: whether the labels are classes or numbers. With auto, text and up to 30
            distinct integers that repeat are classes, and fractions are numbers.
        hidden: units of each hidden layer.
        layers: number of hidden layers; 0 gives a linear model.
        missing: what happens to rows that lack a number. With fill they get the median
            of the training rows. In a column of text, a gap is always a category of its
            own. Both fill and drop leave out rows without a label or a client, and
            refuse to lose a whole client or class.
        keep: columns that are features although they number the rows, such as [year].
        clients: the column that names each row's client, for ``sharding: natural``. It
            is no feature. A run then records ``accuracy_client_min`` and ``_p10``; for
            a regression, ``loss_client_max`` and ``_p90``.
        test: a file with the same columns, in any order, that is only evaluated. It
            gets the categories and the scaling of ``path``.
        categories: columns whose cells are names although they look like numbers, such
            as [zip]. Otherwise numbers with a unit, or among other texts, are refused.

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
            path,
            label,
            ignore,
            predict,
            missing,
            keep,
            clients,
            test,
            categories,
            hidden=hidden,
            layers=layers,
        )
    except OSError as error:
        file = error.filename or path
        raise ConfigError(f"task: {file} cannot be read: {error.strerror}.") from None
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

    evaluate = _supervised.Evaluation(
        lambda params, rows: outputs(params, rows["x"]),
        by_class=True,
        by_client=len(samples.owners) == len(samples.y),
    )

    def data(seed, workers):
        del workers
        return standardized(samples, 0.2, seed)

    kind = f"{len(samples.classes)} classes" if samples.classes else "regression"
    title = (
        f"{Path(path).name}: {samples.label} ({kind}) from {sizes[0]:,} features of "
        f"{len(samples.y) - samples.tested:,} rows"
    )
    return Task("; ".join([title, *samples.remarks]), init, loss, data, evaluate)


def read_samples(
    path: str,
    label: str | int = "",
    ignore: _Columns = (),
    predict: str = "auto",
    missing: str = "refuse",
    keep: _Columns = (),
    clients: str | int = "",
    test: str = "",
    categories: _Columns = (),
    **sizes: int,
) -> Samples:
    """Read a table with one sample per row; the arguments are those of :func:`table`.

    Raises:
        ValueError: if a cell or a column cannot be used; the message names it.
        OSError: if the file cannot be read.
    """
    given = {"path": path, "label": label, "ignore": ignore, "predict": predict}
    later = {"missing": missing, "keep": keep, "clients": clients, "test": test}
    later["categories"] = categories
    defaults = {k: x.default for k, x in inspect.signature(table).parameters.items()}
    call = TableCall({**given, **sizes, **later}, defaults)
    columns, lines, of_lines = _table_columns.read(path)
    names = [column.name for column in columns]

    def find(name: str | int, argument: str) -> int:
        return _table_columns.find(name, names, argument)

    of_clients = [find(clients, "clients")] if clients != "" else []
    others = [i for i in range(len(names)) if i not in of_clients]
    target = find(label, "label") if label != "" else max(others, default=0)
    if target in of_clients:
        raise ValueError(
            f"{path}: {quote(names[target])} cannot be both the label and the clients. "
            f"Name the column to predict: {call.written(label='NAME')}."
        )
    left_out = {target, *(find(x, "ignore") for x in call.columns("ignore"))}
    kept = {names[find(x, "keep")] for x in call.columns("keep")}
    named = {find(x, "categories") for x in call.columns("categories")}
    for i in named:
        columns[i] = columns[i]._replace(is_text=True)
    inputs = [i for i in others if i not in left_out]
    if not inputs:
        raise ValueError(f"{path}: needs a column of features next to the labels.")
    owners = [columns[i]._replace(is_text=True) for i in of_clients]
    rows = Rows(path, [columns[i] for i in inputs], columns[target], owners, lines)
    for i in *inputs, target:
        if columns[i].is_text and i not in named:
            _table_numbers.require_categories(rows, columns[i], call)
    rows, of_gaps = _table_gaps.completed(rows, call)
    used, owners = [*rows.features, rows.label], rows.clients
    arrays = _table_numbers.of(rows, call)
    features: list[tuple[Column, list[Feature]]] = []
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
    remarks = [*of_lines, *of_gaps]
    remarks += [f"{name} numbers the rows, and is left out" for name in numbering]
    remarks += filter(
        None, (_table_columns.merged(column) for column in used if column.is_text)
    )
    flat = [feature for _, own in features for feature in own]
    samples = Samples(flat, y, used[-1].name, classes, remarks, fills=missing == "fill")
    if owners:
        ids = _table_columns.ids(owners)
        remarks = [f"{owners[0].name} names {len({*ids}):,} clients", *remarks]
        remarks += filter(None, map(_table_columns.merged, owners))
        marks = sorted(filter(GAP.fullmatch, {*owners[0].cells}))
        remarks += [f"{quote(mark)} is the name of a client" for mark in marks]
        samples = dataclasses.replace(samples, owners=ids, remarks=remarks)
    if not test:
        return samples
    used = [*(column for column, _ in features), used[-1]]
    return _with_test_rows(samples, used, owners, names, call)


# --- the test file ---


def _with_test_rows(
    samples: Samples,
    used: list[Column],
    owners: list[Column],
    names: list[str],
    call: TableCall,
) -> Samples:
    """Append the rows of the test file, encoded like those of the training file.

    Args:
        samples: of the training file.
        used: its columns of features, and last that of the labels.
        owners: its column of clients, if it has one.
        names: of all its columns.
        call: names the test file.
    """
    path = call.arguments["test"]
    columns, lines, of_lines = _table_columns.read(path, keeps_empty=samples.fills)
    found = [_counterpart(x, names, columns, call) for x in (*used, *owners)]
    for column, other in zip(used, found, strict=False):
        if other is None:
            raise ValueError(
                f"{path}: has no values in a column {quote(column.name)}, which "
                f"{call.path} has. Its columns are "
                f"{quote(', '.join(x.name for x in columns))}. Give both files the "
                "same header."
            )
    tested = [*filter(None, found)]
    *features_there, label = tested[: len(used)]
    of_clients = [x for x in tested[len(used) :] if any(x.cells)]
    rows = Rows(path, features_there, label, of_clients, lines)
    rows, of_gaps = _table_gaps.completed(rows, call)
    tested, of_clients, lines = [*rows.features, rows.label], rows.clients, rows.lines
    arrays = _table_numbers.of(rows, call)
    remarks = [f"tested on {len(lines):,} rows of {Path(path).name}"]
    remarks += [f"there, {remark}" for remark in (*of_lines, *of_gaps)]
    features: list[Feature] = []
    for column, other in zip(used[:-1], tested[:-1], strict=True):
        first = len(features)
        if column.is_text:
            indices, new = _known_categories(column, other)
            remarks += [_of_new_categories(other, new, lines, call)] if new else []
            count = 1 + samples.features[first].values.max()
        else:
            indices, count = next(arrays), 1
        values = np.concatenate([samples.features[first].values, indices])
        own = samples.features[first : first + count]
        features += [dataclasses.replace(x, values=values) for x in own]
    y = _test_labels(samples, used[-1], tested[-1], next(arrays, None), lines, call)
    ids = _table_columns.ids([*owners, *of_clients])
    if owners and not of_clients:
        remarks.append(f"it lacks {owners[0].name}, so there are no results by client")
    elif new := _new_clients(ids[: len(samples.y)], ids[len(samples.y) :], call):
        remarks.append(f"only it has the clients {quote(new)}")
    return dataclasses.replace(
        samples,
        features=features,
        y=np.concatenate([samples.y, y]),
        remarks=[*samples.remarks, *remarks],
        owners=ids,
        tested=len(y),
    )


def _new_clients(
    trained: Sequence[str | int], tested: Sequence[str | int], call: TableCall
) -> list[str | int]:
    """List the clients that only the test file has; refuse other spellings of one."""
    new = _table_columns.in_order({*tested} - {*trained})
    untested = {_table_columns.whole_number(str(x)): x for x in {*trained} - {*tested}}
    for client in new:
        number = _table_columns.whole_number(str(client))
        if number is not None and number in untested:
            raise ValueError(
                f"{call.arguments['test']}: has the client {quote(client)}, and "
                f"{call.path} has {quote(untested[number])}. Names are text, so spell "
                "them alike in both files."
            )
    return new


def _counterpart(
    column: Column, names: list[str], others: list[Column], call: TableCall
) -> Column | None:
    """Find a column of the training file among those of the test file."""
    other_names = [x.name for x in others]
    if all(map(str.isdecimal, names)) and {*other_names} != {*names}:
        raise ValueError(
            f"{call.arguments['test']}: its {len(others)} columns cannot be matched "
            f"with the {len(names)} of {call.path}, which have no names. Give both "
            "files a header."
        )
    for own in names, other_names:
        if own.count(column.name) > 1:
            file = call.path if own is names else call.arguments["test"]
            raise ValueError(
                f"{file}: several columns have the name {quote(column.name)}, so the "
                "two files cannot be matched. Rename one."
            )
    name = _table_columns.category(column.name)
    alike = [x for x in others if _table_columns.category(x.name) == name]
    found = [x for x in alike if x.name == column.name] or alike
    return found[0]._replace(is_text=column.is_text) if found else None


def _known_categories(column: Column, other: Column) -> tuple[np.ndarray, list[int]]:
    """Number ``other`` by the categories of ``column``; list the rows that fit none."""
    known = sorted({*map(_table_columns.category, {*column.cells})})
    index = {category: i for i, category in enumerate(known)}
    of_cell = {x: index.get(_table_columns.category(x), -1) for x in {*other.cells}}
    indices = np.array([of_cell[cell] for cell in other.cells], np.int32)
    return indices, np.flatnonzero(indices < 0).tolist()


def _of_new_categories(
    column: Column, rows: list[int], lines: list[int], call: TableCall
) -> str:
    """Say that some test rows have none of the categories; refuse it for most rows."""
    cell = quote(column.cells[rows[0]])
    gaps = sum(bool(GAP.fullmatch(column.cells[row])) for row in rows)
    accepted = gaps if call.arguments["missing"] == "fill" else 0
    if 2 * (len(rows) - accepted) > len(lines):
        raise ValueError(
            f"{call.arguments['test']}, line {lines[rows[0]]}, column "
            f"{quote(column.name)}: {len(rows):,} of {len(lines):,} rows have a "
            f"category that {call.path} lacks, such as {cell}. Spell them alike in "
            "both files, or leave the column out: "
            f"{call.written(ignore=[*call.columns('ignore'), column.name])}."
        )
    return f"{len(rows):,} of them have a new {column.name}, such as {cell}"


def _test_labels(
    samples: Samples,
    column: Column,
    other: Column,
    values: np.ndarray | None,
    lines: list[int],
    call: TableCall,
) -> np.ndarray:
    """Return the test file's labels, with the classes of the training file."""
    if values is None:
        y, new = _known_categories(column, other)
    elif not samples.classes:
        return values
    else:
        index = {name: i for i, name in enumerate(samples.classes)}
        y = np.array([index.get(_class_name(x), -1) for x in values], np.int32)
        new = np.flatnonzero(y < 0).tolist()
    if new:
        raise ValueError(
            f"{call.arguments['test']}, line {lines[new[0]]}, column "
            f"{quote(other.name)}: {quote(other.cells[new[0]])} is no class of "
            f"{call.path}, which has {quote(', '.join(samples.classes))}. Spell the "
            "labels alike in both files, or remove such rows."
        )
    return y


# --- both files ---


def _require_memory(
    features: list[tuple[Column, list[Feature]]], call: TableCall
) -> None:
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
            f"category. {call.leave_out(widest.name)}"
        )


def _categories(column: Column, path: str, cure: str) -> tuple[np.ndarray, list[str]]:
    """Number the categories of a column, and name each by its first spelling."""
    of_cell = {
        cell: _table_columns.category(cell) for cell in dict.fromkeys(column.cells)
    }
    first = {category: cell for cell, category in reversed(of_cell.items())}
    rows = len(column.cells)
    if len(first) > _table_numbers.most_categories(rows):
        raise ValueError(
            f"{path}, column {quote(column.name)}: has {len(first):,} different texts "
            f"in {rows:,} rows, such as {quote(column.cells[0])}. They are "
            f"neither plain numbers nor categories. {cure}"
        )
    index = {category: i for i, category in enumerate(sorted(first))}
    indices = np.array([index[of_cell[cell]] for cell in column.cells], np.int32)
    return indices, [column.spellings.get(first[x], first[x]) for x in index]


def _one_hot(column: Column, call: TableCall) -> list[Feature]:
    indices, names = _categories(column, call.path, call.leave_out(column.name))
    return [Feature(f"{column.name}={x}", indices, i) for i, x in enumerate(names)]


def _numbers_rows(column: Column, values: np.ndarray, call: TableCall) -> bool:
    """Return whether a column holds the numbers of the rows, in any order, with gaps.

    Raises:
        ValueError: if it may as well be a quantity by which the rows are sorted.
    """
    values = values[~np.isnan(values)]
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
            f"{call.leave_out(column.name)} If it is a feature, add "
            f"keep={written([*call.columns('keep'), column.name])} instead."
        )
    return False


def _read_labels(
    column: Column, values: np.ndarray | None, predict: str, call: TableCall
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
        most = min(MAX_CERTAIN_CLASSES, max(2, len(values) // 2))  # classes repeat
        if predict == "auto" and is_whole and len(distinct) > most:
            raise ValueError(
                f"{where}: its {len(distinct):,} different integers may be classes or "
                f"a quantity. Write {call.written(predict='classes')}, or "
                "predict=numbers."
            )
        is_quantity = predict == "numbers" or (predict == "auto" and not is_whole)
        if is_quantity and len(distinct) > 1:
            return values, []
        classes = [*map(_class_name, distinct)]
    if len(classes) < 2:
        raise ValueError(f"{where}: all rows have the label {classes[0]}. {choose}")
    return y.astype(np.int32), classes


def _class_name(value: float) -> str:
    return f"{value + 0:.15g}"  # -0.0 is 0
