"""Send metrics to TensorBoard, Weights & Biases or MLflow.

To add a tracker, write a context manager that takes a run and yields a function of
records, and name it in the config: ``track: my_package.my_module:my_tracker``::

    @contextlib.contextmanager
    def my_tracker(run):
        def log(records):
            for record in records:
                print(run.label, record["step"], record.get("train/loss"))

        yield log

The tracker receives all records of the run in order, from step 0. A resumed run sends
its earlier records again.
"""

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from bagua_jax import processes
from bagua_jax.experiments.config import Run, names
from bagua_jax.experiments.config.messages import ConfigError

__all__ = ["TRACKERS", "Log", "mlflow", "tensorboard", "track", "wandb"]

Log = Callable[[Sequence[Mapping[str, Any]]], None]
"""Receives records, each with ``step`` and metrics by name."""


def _without_step(record: Mapping[str, Any]) -> dict[str, float]:
    return {key: value for key, value in record.items() if key != "step"}


@contextlib.contextmanager
def tensorboard(run: Run) -> Iterator[Log]:
    """Write events to ``tensorboard/`` in the run's folder.

    ``tensorboard --logdir runs`` shows them.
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
    finally:
        writer.close()


@contextlib.contextmanager
def wandb(run: Run) -> Iterator[Log]:
    """Log to Weights & Biases: offline, unless the environment sets ``WANDB_MODE``.

    ``wandb sync`` uploads ``wandb/`` in the run's folder.
    """
    import wandb  # pyright: ignore[reportMissingImports]

    session = wandb.init(
        project=run.experiment,
        name=run.folder.name,
        dir=run.folder,
        config=run.identity,
        mode=os.environ.get("WANDB_MODE", "offline"),  # type: ignore[arg-type]
        settings=wandb.Settings(silent=True, console="off"),
    )

    def log(records: Sequence[Mapping[str, Any]]) -> None:
        for record in records:
            session.log(_without_step(record), step=record["step"])

    try:
        yield log
    finally:
        session.finish()


@contextlib.contextmanager
def mlflow(run: Run) -> Iterator[Log]:
    """Log to the MLflow server in ``MLFLOW_TRACKING_URI``."""
    from mlflow import MlflowClient  # pyright: ignore[reportMissingImports]
    from mlflow.entities import Metric, Param  # pyright: ignore[reportMissingImports]

    client = MlflowClient()
    found = client.get_experiment_by_name(run.experiment)
    experiment_id = (
        found.experiment_id if found else client.create_experiment(run.experiment)
    )
    run_id = client.create_run(experiment_id, run_name=run.folder.name).info.run_id
    params = [
        Param(f"{key}.{name}" if name else key, str(setting)[:500])
        for key, value in run.identity.items()
        for name, setting in (value if isinstance(value, dict) else {"": value}).items()
    ]
    client.log_batch(run_id, params=params)

    def log(records: Sequence[Mapping[str, Any]]) -> None:
        now = int(1000 * time.time())
        numbers = [
            Metric(key, value, now, record["step"])
            for record in records
            for key, value in _without_step(record).items()
        ]
        for start in range(0, len(numbers), 1000):  # at most 1,000 per request
            client.log_batch(run_id, metrics=numbers[start : start + 1000])

    status = "FAILED"
    try:
        yield log
        status = "FINISHED"
    finally:
        client.set_terminated(run_id, status)


TRACKERS = {"tensorboard": tensorboard, "wandb": wandb, "mlflow": mlflow}
"""Trackers by name."""


@contextlib.contextmanager
def track(run: Run, earlier: Sequence[Mapping[str, Any]]) -> Iterator[Log]:
    """Open the trackers that a run names, in the first process.

    Args:
        run: the run.
        earlier: the records that the run has written so far.

    Yields:
        A function that sends further records to all trackers.

    Raises:
        ConfigError: if there is no such tracker, or its package is not installed.
    """
    logs: list[Log] = []
    with contextlib.ExitStack() as stack:
        wanted = run.track.split(",") if run.track and processes.is_first() else []
        for name in (word.strip() for word in wanted):
            open_tracker = names.find(name, TRACKERS, "tracker", "track")
            try:
                logs.append(stack.enter_context(open_tracker(run)))
            except ModuleNotFoundError as error:
                raise ConfigError(
                    f"track: {name} needs a package that is not installed: "
                    f"pip install {error.name}."
                ) from error

        def log(records: Sequence[Mapping[str, Any]]) -> None:
            for tracker_log in logs:
                tracker_log(records)

        log(earlier)
        yield log
