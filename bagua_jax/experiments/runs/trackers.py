"""Send metrics to TensorBoard, Weights & Biases or MLflow.

To add a tracker, write a context manager that takes a run and yields a function of
records, and name it in the config: ``track: my_package.my_module:my_tracker``::

    @contextlib.contextmanager
    def my_tracker(run):
        def log(records):
            for record in records:
                print(run.label, record["step"], record.get("train/loss"))

        try:
            yield log
        finally:
            print(run.label, "has ended")

The tracker receives all records of the run in order, from step 0. A resumed run sends
its earlier records again. If the run fails, ``yield`` raises its error; after a signal
it raises ``SystemExit`` or ``KeyboardInterrupt``.

An ``OSError`` is a failed request: the run continues, and the same records come again
with later ones. Any other error stops the run: the step is saved, and the run fails.
"""

from bagua_jax.experiments._store.trackers import (
    TRACKERS,
    Log,
    mlflow,
    tensorboard,
    track,
    wandb,
)

__all__ = ["TRACKERS", "Log", "mlflow", "tensorboard", "track", "wandb"]
