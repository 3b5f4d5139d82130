"""The trackers that ``runs.trackers`` describes."""

import contextlib
import functools
import importlib
import itertools
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from bagua_jax import processes
from bagua_jax._internal import warning
from bagua_jax._internal.system import redaction
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._store import folders, integrity, tracker_requests, undefined
from bagua_jax.experiments.config.messages import ConfigError, describe_exception

__all__ = ["TRACKERS", "Log", "mlflow", "tensorboard", "track", "wandb"]

Log = Callable[[Sequence[Mapping[str, Any]]], None]
"""Receives records, each with ``step`` and metrics by name."""

_ID_FILE = ".tracker_id"
_UNSENT_FILE = ".unsent"  # exists while a tracker may lack records
_ID_TAG = "bagua_jax_id"
_WITH_SERVERS = ("wandb", "mlflow")
# MLflow refuses other characters, empty or relative parts of a path, and long names.
_NOT_IN_MLFLOW = re.compile(r"[^\w.\- ]" if os.name == "nt" else r"[^\w.\- :]")
_LONGEST_IN_MLFLOW = 240


def _id_of(run: Run) -> str:
    """Return a name that a run keeps when it continues, but not with --overwrite."""
    path = run.folder / _ID_FILE
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        integrity.write_whole(path, secrets.token_hex(8))
    return path.read_text()


def _without_step(record: Mapping[str, Any]) -> dict[str, float]:
    return {key: value for key, value in record.items() if key != "step"}


@contextlib.contextmanager
def tensorboard(run: Run) -> Iterator[Log]:
    """Write events to ``tensorboard/`` in the run's folder.

    ``tensorboard --logdir runs`` shows them. A failed run has the scalar ``failed``.
    """
    from tensorboard.summary import Writer  # pyright: ignore[reportMissingImports]

    folder = run.folder / "tensorboard"
    shutil.rmtree(folder, ignore_errors=True)  # all records are sent again
    writer = Writer(str(folder))

    def log(records: Sequence[Mapping[str, Any]]) -> None:
        for record in records:
            for key, value in _without_step(record).items():
                writer.add_scalar(key, value, record["step"])

    try:
        yield log
    except Exception:
        writer.add_scalar("failed", 1, 0)
        raise
    finally:
        writer.close()


@contextlib.contextmanager
def wandb(run: Run) -> Iterator[Log]:
    """Log to Weights & Biases: offline, unless the environment sets ``WANDB_MODE``.

    ``wandb sync`` uploads ``wandb/`` in the run's folder.
    """
    import wandb  # pyright: ignore[reportMissingImports]

    name = _id_of(run)
    mode = os.environ.get("WANDB_MODE", "offline")
    for earlier in run.folder.glob(f"wandb/offline-run-*-{name}"):
        shutil.rmtree(earlier, ignore_errors=True)  # all records are sent again
    session = wandb.init(
        id=name,
        resume=None if mode == "offline" else "allow",
        project=run.experiment,
        name=run.folder.name,
        dir=run.folder,
        config=redaction.without_passwords(run.identity),
        mode=mode,  # type: ignore[arg-type]
        settings=wandb.Settings(silent=True, console="off"),
        reinit="create_new",  # or it returns a run that is open, such as the user's
    )
    first = session.step if session.resumed else 0  # the server has the steps before

    def log(records: Sequence[Mapping[str, Any]]) -> None:
        for record in records:
            if record["step"] >= first:
                session.log(_without_step(record), step=record["step"])

    try:
        yield log
    except BaseException as ending:
        if tracker_requests.is_interruption(ending):
            session.mark_preempting()
        session.finish(exit_code=1)
        raise
    session.finish()


def _for_mlflow(values: Mapping[str, Any], keys: dict[str, str]) -> dict[str, Any]:
    """Rename values so that MLflow accepts them; ``keys`` remembers the new names.

    >>> _for_mlflow({"recall@5": 1, "recall_5": 2, "eval//loss": 3}, {})
    {'recall_5_2': 1, 'recall_5': 2, 'eval/_/loss': 3}
    """

    def accepted(name: str) -> str:
        parts = name[:_LONGEST_IN_MLFLOW].split("/")
        return "/".join(
            _NOT_IN_MLFLOW.sub("_", part) if part.strip(".") else "_" for part in parts
        )

    for name in sorted(
        values.keys() - keys.keys(), key=lambda x: (accepted(x) != x, x)
    ):
        key = accepted(name)
        numbered = (f"{key}_{k}" for k in itertools.count(2))
        candidates = itertools.chain([key], numbered)
        keys[name] = next(x for x in candidates if x not in keys.values())
    return {keys[name]: value for name, value in values.items()}


@contextlib.contextmanager
def mlflow(run: Run) -> Iterator[Log]:
    """Log to the MLflow server in ``MLFLOW_TRACKING_URI``.

    Characters that MLflow refuses in a name become ``_``: ``recall@5`` is ``recall_5``.
    """
    from mlflow import MlflowClient  # pyright: ignore[reportMissingImports]
    from mlflow.entities import Metric, Param  # pyright: ignore[reportMissingImports]

    # By default a request is repeated for minutes. `track` repeats it instead.
    os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "1")
    os.environ.setdefault("MLFLOW_ALLOW_FILE_STORE", "true")  # or folders are refused
    client = MlflowClient()
    found = client.get_experiment_by_name(run.experiment)
    experiment_id = (
        found.experiment_id if found else client.create_experiment(run.experiment)
    )
    tags = {_ID_TAG: _id_of(run)}
    stored, *_ = client.search_runs(
        [experiment_id], f"tags.{_ID_TAG} = '{tags[_ID_TAG]}'"
    ) or [client.create_run(experiment_id, tags=tags, run_name=run.folder.name)]
    run_id = stored.info.run_id
    client.update_run(run_id, status="RUNNING")
    last_sent = {
        key: max(x.step for x in client.get_metric_history(run_id, key))
        for key in stored.data.metrics
    }
    settings = {
        f"{key}.{name}" if name else key: str(setting)
        for key, value in redaction.without_passwords(run.identity).items()
        for name, setting in (value if isinstance(value, dict) else {"": value}).items()
    }
    params = [Param(*pair) for pair in _for_mlflow(settings, {}).items()]
    if not stored.data.params:
        client.log_batch(run_id, params=params)
    keys: dict[str, str] = {}  # a continued run gets all records, and so the same keys

    def log(records: Sequence[Mapping[str, Any]]) -> None:
        now = int(1000 * time.time())
        numbers = [
            Metric(key, value, now, record["step"])
            for record in records
            for key, value in _for_mlflow(_without_step(record), keys).items()
            if record["step"] > last_sent.get(key, -1)
        ]
        for start in range(0, len(numbers), 1000):  # at most 1,000 per request
            batch = numbers[start : start + 1000]
            client.log_batch(run_id, metrics=batch)
            last_sent.update((x.key, x.step) for x in batch)

    try:
        yield log
    except BaseException as ending:
        status = "KILLED" if tracker_requests.is_interruption(ending) else "FAILED"
        client.set_terminated(run_id, status)
        raise
    client.set_terminated(run_id, "FINISHED")


TRACKERS = {"tensorboard": tensorboard, "wandb": wandb, "mlflow": mlflow}
"""Trackers by name."""
_BUILT_IN = frozenset(TRACKERS)


@contextlib.contextmanager
def track(run: Run, earlier: Sequence[Mapping[str, Any]]) -> Iterator[Log]:
    """Open the trackers that a run names, in the first process.

    Args:
        run: the run.
        earlier: the records that the run has written so far.

    Yields:
        A function that sends further records to all trackers. A failed request causes
        a warning, and is repeated later. An error that a custom tracker raises to stop
        the run passes through.

    Raises:
        ConfigError: if there is no such tracker, or its package is not installed.
    """
    wanted = run.track.split(",") if run.track and processes.is_first() else []
    deliveries: list[tracker_requests.Delivery | tracker_requests.InThread] = []

    def log(records: Sequence[Mapping[str, Any]]) -> None:
        for delivery in deliveries:
            delivery.send(undefined.left_out(records))

    with contextlib.ExitStack() as stack:
        for name in wanted:
            delivery = _begin(name.strip(), run, earlier)
            deliveries.append(delivery)
            stack.push(lambda _, ending, __, own=delivery: own.close(ending))
            with contextlib.suppress(OSError):
                (run.folder / _UNSENT_FILE).touch()
        yield log
    if not all(delivery.is_complete for delivery in deliveries):
        _warn(run, run.track, "records are missing there. The same command sends them.")
    elif deliveries:
        (run.folder / _UNSENT_FILE).unlink(missing_ok=True)


def _begin(
    name: str, run: Run, earlier: Sequence[Mapping[str, Any]]
) -> tracker_requests.Delivery | tracker_requests.InThread:
    tracker = names.find(name, TRACKERS, "tracker", "track")
    is_custom = name not in _BUILT_IN
    warn = functools.partial(_warn, run, name)
    delivery = tracker_requests.Delivery(
        functools.partial(tracker, run), warn, is_custom
    )
    try:
        if name in _WITH_SERVERS:
            importlib.import_module(name)
            _id_of(run)  # before two threads can make one each
            delivery = tracker_requests.InThread(delivery)
        delivery.send(undefined.left_out(earlier))
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"track: {name} needs a package that is not installed: "
            f"pip install {error.name}."
        ) from error
    return delivery


def _may_stop(run: Run) -> bool:
    """Return whether a run has a custom tracker."""
    return not _BUILT_IN.issuperset(run.track.replace(",", " ").split())


def _warn(run: Run, name: str, problem: str) -> None:
    with contextlib.suppress(OSError):
        folders.log(run.folder, f"track: {name}: {problem}")
    warning.warn(f"track: {name}: {problem}")


def _catch_up(run: Run) -> None:
    """Send the records of a finished run, if a tracker was away when it ended."""
    if not (processes.is_first() and (run.folder / _UNSENT_FILE).exists()):
        return
    records = integrity.read(run.folder / folders.METRICS, run.key).records
    try:
        with track(run, records):
            pass
    except ConfigError:
        raise
    except Exception as error:  # it is too late to stop the run
        _warn(run, run.track, describe_exception(error))
