"""Read finished runs from their folders, to compare, plot and study them."""

import dataclasses
import operator
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, overload

import numpy as np

from bagua_jax._internal.old_versions.runs import format_1
from bagua_jax._internal.system import extras, local_folders, redaction
from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import Run, keywords, names
from bagua_jax.experiments._costs.finished_run import FROM_FILE
from bagua_jax.experiments._store import integrity, old_names, series, undefined
from bagua_jax.experiments._store.folders import (
    METRICS,
    SUMMARY,
    TIMING,
    holding,
    read_run,
)
from bagua_jax.experiments.config.messages import RunError, unknown
from bagua_jax.experiments.runs import _fields
from bagua_jax.experiments.runs._loaded import Loaded

if TYPE_CHECKING:
    import pandas

    from bagua_jax.experiments.runs._trained import Trained

__all__ = ["FROM_FILE", "Finished", "flat", "frame", "load", "read", "read_as"]


class Finished(NamedTuple):
    """A finished run.

    Attributes:
        folder: the folder from which it was read.
        settings: all settings that determine the run's results, flattened:
            ``{"workers": 8, "seed": 0, "optimizer.learning_rate": 0.1,
            "algorithm.name": "bytegrad", ...}``. Runs of ``bagua-jax async`` have
            ``where`` set to "async", and also have the flags of that command, such as
            ``async.exchange``.
        summary: the final numbers, from ``summary.json``. A metric that ends undefined,
            such as a precision of 0/0, is ``None``; records leave such values out.
        metrics: one record per step, from ``metrics.jsonl``: ``step``, ``train/loss``
            and, on evaluated steps, ``eval/...`` and ``consensus/...``. With
            asynchronous workers ``step`` is the mean over workers.
        timing: ``{"step", "steps", "seconds"}`` of each group of steps.
        run: its config.
    """

    folder: Path
    settings: dict[str, Any]
    summary: dict[str, Any]
    metrics: list[dict[str, Any]]
    timing: list[dict[str, Any]]
    run: Run

    @property
    def label(self) -> str:
        """Name of the run in tables and figures."""
        return self.summary["label"]

    @keywords.in_python
    def model(
        self,
        part: Literal["params", "state", "table"] = "params",
        *,
        client: str | int | float | None = None,
        into: object = None,
    ) -> Any:
        """Read the model that the run's final metrics are of.

        That is the outer model as of the last exchange, or the server's model. If the
        algorithm has neither, it is the mean of the workers' models. With a
        schedule-free optimizer it is the average that the evaluation has used. The task
        gives the types of its tree, so import a custom task's module first. Dicts and
        lists also come without it, and tuples then become lists.

        Args:
            part: ``"params"`` are the parameters, a tree like that of ``Task.init``.
                ``"state"`` is like ``Task.init_state``, such as batch statistics.
                ``"table"`` is a dict of arrays for the task ``table``: the names of the
                ``features`` (``column`` or ``column=category``), their ``mean`` and
                ``scale``, with ``missing=fill`` their ``median``, the ``label``, and
                its ``classes``; for a regression ``label_mean`` and ``label_scale``
                instead. For the task ``images`` it has each channel's ``mean`` and
                ``scale``, for pixels from 0 to 255.
            client: the id of a client, as in :meth:`clients`, or a worker's number if
                the workers are not the task's clients. With ``personal`` or
                ``local_only`` it is required, because each client has its own model.
            into: an NNX or Equinox module like the one that ``from_model`` got.

        Returns:
            The part, or ``None`` if the task lacks it. With ``into``, a copy of the
            module with parameters and state, in evaluation mode; for Equinox with a
            state, ``(module, state)``.

        Raises:
            RunError: if the run has diverged, or its last checkpoint is damaged.
            ConfigError: if a client is required and missing, or is unknown.

        Example::

            net.apply({"params": run.model(), **run.model("state")}, x, train=False)
        """
        from bagua_jax.experiments.runs import _as_trained
        from bagua_jax.experiments.runs._trained import as_dicts, read_for
        from bagua_jax.experiments.tasks._modules import with_arrays

        parts = ("params", "state", "table") if into is None else ("params",)
        if part not in parts:
            raise unknown("model", part, parts, "part")
        trained = self._trained
        if client is not None:
            read = read_for(self.run)
            trained = dataclasses.replace(trained, client=client, read=read)
        with (
            names._without_imports(takes_installed=True),
            _as_trained.with_its_objects(self.run),
        ):
            if into is not None:
                return with_arrays(into, *map(as_dicts, trained.arrays()))
            if part == "table":
                return trained.table()
            return trained.tree(parts.index(part))

    @overload
    def clients(self) -> list[Any]: ...
    @overload
    def clients(self, metric: str) -> dict[Any, float | None]: ...
    @keywords.in_python
    def clients(self, metric: str | None = None) -> Any:
        """Return each client's training samples, or its final result.

        Args:
            metric: ``"accuracy"``, or ``"loss"`` for a regression. The task must be a
                ``table`` or ``from_model`` whose test samples have clients.

        Returns:
            With a metric, the final model's value on each client's own test samples, by
            the client's id; ``None`` for a client without any. Otherwise a list of
            training samples, each like a batch of the task. For these the task makes
            its data again, with the run's seed and ``sharding``.

        Raises:
            ConfigError: if the run has not recorded the metric by client; or if the
                task cannot be loaded, or its data have changed.

        Example::

            print(run.clients("accuracy"))  # {'east': 0.97, 'north': 0.96, ...}
            losses = [task.loss(run.model(), samples) for samples in run.clients()]
        """
        if metric is not None:
            return self._trained.by_client(metric)

        import jax

        from bagua_jax.experiments._setup.data import inputs, partitions
        from bagua_jax.experiments.runs import _as_trained

        with _as_trained.command(), _as_trained.with_its_objects(self.run):
            data = inputs.data_of(self.run)
            _as_trained.require_own_data(self, "clients")
            members = partitions.split(self.run, data)
        return [jax.tree.map(operator.itemgetter(rows), data.train) for rows in members]

    @keywords.in_python
    def theory(self, *, proved: bool = False) -> list[dict[str, Any]]:
        """Predict the run's expected metrics, from the transform that has trained it.

        It needs a linear method, and the task ``quadratic`` or a quadratic problem of
        ``theory.from_loss``; see docs/predictions.md. The prediction has no rounding
        errors, so it can go on falling where a run levels off at its own.

        Args:
            proved: return a proved upper bound instead of a prediction. It needs the
                extra ``proofs``, full batches, and a task with ``L_max`` and ``mu``.
                The method may compress, as with top-k. With random draws the bound is
                on their mean. The proof assumes exact arithmetic, so the bound of a
                metric ends at the step where rounding stops it.

        Returns:
            Records like those of ``metrics``, on the evaluated steps: ``step`` and, if
            the run records them, ``eval/gap`` or ``eval/excess_loss``, ``eval/loss``,
            ``eval/gradient_norm_sq`` and ``consensus/distance_sq``. A run without any
            noise also gets ``eval/distance_to_optimum``. For a method with random
            draws they are estimates at the ends of its rounds, with standard errors
            under keys such as ``eval/gap_error``. With ``proved`` they have ``step``,
            ``eval/gap`` or ``eval/excess_loss``, and ``eval/distance_to_optimum`` if
            the run records it.

        Raises:
            ConfigError: with the reason, if the theory does not cover the run, or if
                its problem or its method has changed since.

        Example::

            last = run.theory()[-1]
            print(last["eval/gap"], run.summary["eval/gap"])
            at_most = run.theory(proved=True)[-1]["eval/gap"]
        """
        from bagua_jax.experiments.runs import _as_trained, _proved, _theory

        with _as_trained.command():
            return _proved.of([self]).records if proved else _theory.of([self])

    @property
    def _trained(self) -> "Trained":
        from bagua_jax.experiments.runs._trained import Trained

        run = self.run.stored_in(self.folder, self.run.key)
        return Trained(run, self.summary, "consensus/distance_sq" in self.metrics[-1])

    def _repr_pretty_(self, printer: Any, cycle: bool) -> None:
        """Keep a notebook from showing every record."""
        printer.text(f"<Finished {self.folder}>")


@keywords.in_python
def load(folder: str | Path) -> list[Finished]:
    """Read all finished runs at or below a folder; no code that they name is imported.

    Args:
        folder: folder of one run, one experiment, or many experiments, such as
            ``"runs"``.

    Returns:
        The runs, sorted by folder. Unfinished runs are left out.

    Raises:
        RunError: if there is no finished run, or a file of a finished run is damaged.
            The message names the file.

    Warns:
        UserWarning: if runs are of code or data that have changed, or that differ.

    Example::

        for run in bagua_jax.experiments.load("runs/demo"):
            print(run.label, run.summary["eval/accuracy"], len(run.metrics))
    """
    from bagua_jax.experiments._reuse import decisions

    local_folders.require_local(folder, "experiments.load", RunError)
    top = old_names.resolve(Path(folder).expanduser())
    with names._without_imports():
        found = Loaded(read(place) for place in holding(top, SUMMARY))
    if not found:
        raise RunError(
            f"{top} holds no finished run. Name the folder of a run, or one above it; "
            "`bagua-jax run CONFIG` makes runs under runs/."
        )
    for line in decisions.cautions(found):
        warn(keywords.spoken(line))
    return found


def read(folder: Path) -> Finished:
    """Read one finished run; errors are the same as in :func:`load`."""
    stored = read_run(folder)
    if stored is None:
        raise RunError(f"{folder / 'config.yaml'} is missing")
    found = read_as(stored.run, folder)
    if found is None:
        raise RunError(f"{folder} has not finished")
    return found


def read_as(run: Run, folder: Path) -> Finished | None:
    """Read the results of a run from its folder, or ``None`` if it has not finished.

    Raises:
        RunError: if the folder belongs to another run, or a file is damaged.
    """
    if format_1.is_in(folder):
        summary, journals = format_1.read(folder, run.identity)
    else:
        summary, journals = _read_verified_results(run, folder)
    if summary is None:
        return None
    if TIMING not in journals:
        raise RunError(
            f"{folder} was finished by an earlier version, without {TIMING}. Run the "
            "same `bagua-jax async` command again to add it; nothing is trained again."
        )
    if run.seconds and not run._timeline:  # its config does not state the steps
        run = run.stored_in(run.folder, run.key)
        vars(run).update(steps=summary["steps"])
    settings = run.identity
    if flags := summary.get("async"):
        settings = settings | {"where": "async", "async": flags}
        if flags["exchange"] == "pairs":  # pairs use no algorithm
            settings["algorithm"] = {"name": "pairs"}
    records = journals[METRICS]
    if any(None in record.values() for record in series.evaluations(records)):
        records = undefined.left_out(records)
    return Finished(folder, flat(settings), summary, records, journals[TIMING], run)


def _read_verified_results(
    run: Run, folder: Path
) -> tuple[dict[str, Any] | None, dict[str, list[dict[str, Any]]]]:
    """Read the summary and the records that it was made from."""
    summary = integrity.read_document(folder / SUMMARY, run.key)
    if summary is None:
        return None, {}
    journals = {}
    for file, mark in summary.marks.items():
        journal = integrity.read(folder / file, run.key)
        if fault := journal.differ_from(mark):
            raise RunError(fault)
        journals[file] = journal.records[: mark[0]]
    return summary.value, journals


def flat(facts: dict[str, Any], above: str = "") -> dict[str, Any]:
    """Flatten nested settings for display; passwords in them are hidden.

    >>> flat({"seed": 0, "optimizer": {"name": "sgd"}})
    {'seed': 0, 'optimizer.name': 'sgd'}
    """
    found: dict[str, Any] = {}
    for name, value in redaction.without_passwords(facts).items():
        is_nested = isinstance(value, dict)
        found |= (
            flat(value, f"{above}{name}.") if is_nested else {f"{above}{name}": value}
        )
    return found


def frame(runs: Iterable[Finished]) -> "pandas.DataFrame":
    """Return the metrics of runs as a table with one row per run and step.

    Args:
        runs: the result of :func:`load` or ``experiments.run``.

    Returns:
        Columns ``run`` (name of the folder) and ``label``, then the settings, then the
        metrics. Metrics that a step does not have are missing values. An argument
        that varies inside a text has a column too: ``algorithm.compressor.ratio`` for
        ``topk(0.1)``, or ``optimizer.learning_rate.peak`` for a schedule. Then come
        ``bytes``, ``uplink_bytes`` and ``downlink_bytes``: a worker's traffic up to
        that step. If the workers' mean model is scored, it is spread evenly over each
        whole round. With a server only the two links apply. Next are ``rounds_so_far``,
        ``epochs_so_far``, the measured ``seconds_so_far``, ``diverged``, which is true
        in all rows of a run that has diverged, and ``samples``: those of all workers so
        far, or their tokens for a built-in text task. The last are the model's
        ``parameters``, and the measured ``tokens_per_s`` of the whole run's steps.
        A cost that is not counted is missing.
        A label with one worker has no links if another label has several workers.

        If an algorithm is its own optimizer, ``optimizer.learning_rate`` has its rate,
        and the other columns of ``optimizer`` are empty. So is an argument that another
        one has replaced, such as ``outer_momentum`` next to an ``outer_optimizer``.

    Raises:
        ModuleNotFoundError: if pandas is not installed.
    """
    try:
        import pandas
    except ModuleNotFoundError as error:
        reason = extras.missing(error, "experiments.frame")
        raise ModuleNotFoundError(reason, name=error.name) from None

    from bagua_jax.experiments._costs import pooled, totals  # they import jax

    runs = pooled.without_links(runs)
    with names._without_imports():
        runs = [run._replace(settings=_used(run)) for run in runs]
        fields = _fields.opened([run.settings for run in runs])
        costs = [*map(_costs, runs)]
    table = _with_settings(runs)
    for key in dict.fromkeys(key for row in fields for key in row):
        if len({repr(row[key]) for row in fields if key in row}) > 1:
            values = pandas.Series([row.get(key) for row in fields])
            table[key] = values.repeat([len(run.metrics) for run in runs]).array
    for name in _COSTS:
        table[name] = np.concatenate([[], *(of_run[name] for of_run in costs)])
    has_diverged = np.array([run.summary.get("diverged") for run in runs], bool)
    table["diverged"] = has_diverged.repeat([len(run.metrics) for run in runs])
    table["samples"] = table.pop("samples")  # released columns keep their places
    of_runs = {
        "parameters": [run.summary.get("parameters") for run in runs],
        "tokens_per_s": [*map(totals.tokens_per_second, runs)],
    }
    for name, values in of_runs.items():
        rows = np.array(values, float).repeat([len(run.metrics) for run in runs])
        table[name] = rows
    return table


def _used(run: Finished) -> dict[str, Any]:
    """Empty the settings that played no part."""
    settings = run.settings
    replaced = _fields.replaced(settings)
    used = _fields.without_idle_optimizer(settings, run.summary)
    used = {key: x for key, x in used.items() if key not in replaced}
    return dict.fromkeys(settings) | used | _fields.with_one_rate(used)


_COSTS = (
    *("bytes", "uplink_bytes", "downlink_bytes"),
    *("rounds_so_far", "epochs_so_far", "seconds_so_far", "samples"),
)


def _costs(run: Finished) -> dict[str, np.ndarray]:
    """Return each of :data:`_COSTS` up to each record; NaN if it is not counted."""
    from bagua_jax.experiments._costs import totals  # it imports jax

    steps = np.array([record["step"] for record in run.metrics])
    axes = totals.axes(run) | {"bytes": totals.of_worker(run) or totals.undefined}
    costs = {}
    for name in _COSTS:
        axis = axes.get(name.partition("_")[0], totals.undefined)
        costs[name] = axis(steps) / (8 if name.endswith("link_bytes") else 1)
    return costs


def _with_settings(runs: list[Finished]) -> "pandas.DataFrame":
    """Return a row for each record, without making a dict of settings for each."""
    import pandas

    runs = [run for run in runs if run.metrics]
    heads = [{"run": x.folder.name, "label": x.label, **x.settings} for x in runs]
    lengths = [len(run.metrics) for run in runs]
    settings = pandas.DataFrame(heads)
    settings = settings.take(settings.index.repeat(lengths)).reset_index(drop=True)
    records = pandas.DataFrame([record for run in runs for record in run.metrics])
    order = (
        name
        for head, run in zip(heads, runs, strict=True)
        for name in (*head, *series.names(run.metrics))
    )
    columns = dict(settings.items()) | dict(records.items())
    return pandas.DataFrame({name: columns[name] for name in order})
