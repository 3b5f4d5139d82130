"""Let ``fit`` of a Keras model take local steps; Keras is never imported here."""

import sys
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import warning
from bagua_jax.training._local.layout import LocalState
from bagua_jax.training._local.step import LocalStep

_PARTS = "trainable", "non_trainable", "optimizer", "metrics"  # of Keras' state
_AT_THE_WORKERS: Any = ([], [], [], [])  # stands for Keras' state during an epoch
_FREQUENT = 8  # number of averages after consecutive steps that causes a warning


def is_model(x: Any) -> bool:
    """Return whether an object is a Keras model."""
    return isinstance(x, getattr(sys.modules.get("keras"), "Model", ()))


class LocalFit(LocalStep):
    """Takes the place of a Keras model's training function.

    The workers' state stays here. Whenever Keras or a callback reads the model, its
    variables get the workers' mean. Variables that have changed before the next step
    are set on all workers.
    """

    def __init__(self, model: Any, algorithm: Any, workers: Any, **options: Any):
        if (backend := sys.modules["keras"].backend.backend()) != "jax":
            raise ValueError(
                f"local_training: Keras must use its JAX backend, got {backend!r}. Set "
                "KERAS_BACKEND=jax in the environment before keras is imported."
            )
        if options["params"] is None:
            options["params"] = lambda state: state[0]
        if options["batch_axes"] is None:
            options["batch_axes"] = 0
        super().__init__(model.train_step, algorithm, workers, **options)
        self._model = model
        self._state: LocalState | None = None
        self._restored: LocalState | None = None
        self._shown: Any = None  # a copy of the variables as they were last set
        self._is_ahead = False  # whether the workers have taken steps since then
        self._steps, self._frequent = 0, 0  # since then; averages after a single step
        self._logs: dict[str, Any] = {}
        # The name of the second method depends on the version of Keras.
        self._sync_name = (
            "state_sync" if hasattr(model, "state_sync") else "jax_state_sync"
        )
        model.make_train_function = self._install
        setattr(model, self._sync_name, self._sync)
        model.train_function = None

    @property
    def state(self) -> LocalState | None:
        """The workers' state after the first step; set it to resume a run."""
        return self._state if self._restored is None else self._restored

    @state.setter
    def state(self, state: LocalState) -> None:
        self._restored = state

    def _install(self, force: bool = False) -> None:
        model = self._model
        if model.steps_per_execution != 1:
            raise ValueError(
                "local_training: steps_per_execution must be 1, got "
                f"{model.steps_per_execution}. Compile the model without it."
            )
        if model.train_function is None:  # compiled again, maybe with other variables
            self._state = self._given = None
        model.train_function = self._train

    def _train(self, variables: Any, batches: Iterator[Any]) -> tuple[dict, Any]:
        """Take a step, as ``model.train_function`` does."""
        batch = self._even(next(batches))
        if variables[0] is not _AT_THE_WORKERS[0]:
            self._state = self._take(variables, batch)
            self._shown, self._is_ahead = None, True
        if all(np.size(x) for x in jax.tree.leaves(batch)):
            logs, self._state = self(self._state, batch)
            self._logs = jax.tree.map(_own_mean, logs)
            self._steps += 1
        return dict(self._logs), _AT_THE_WORKERS

    def _even(self, batch: Any) -> Any:
        """Drop the rows of an epoch's last batch that the workers cannot share."""
        n, rows = self.workers.shape[0], len(jax.tree.leaves(batch)[0])
        if rows % n == 0 or (rows < n and self._state is None):
            return batch
        warning.warn(
            f"local_training: {n} workers cannot share a batch of {rows} rows, so its "
            f"last {rows % n} are left out. To use all rows, make the batch size and "
            f"the number of samples multiples of {n}."
        )
        return jax.tree.map(lambda x: x[: rows - rows % n], batch)

    def _take(self, variables: Any, batch: Any) -> LocalState:
        """Return the workers' state, with the changes that Keras has made."""
        variables = self._scale_sums(variables, 1 / self.workers.shape[0])
        if self._restored is not None:  # Keras has reset its metrics for the epoch
            state, self._restored = self._restored, None
            self.init(variables, batch)
            return self.replace(state, lambda own: (*own[:3], variables[3]))
        if self._state is None or self._shown is None:
            return self.init(variables, batch)
        is_same = jax.tree.map(
            lambda a, b: bool(jnp.array_equal(a, b, equal_nan=True)),
            variables,
            self._shown,
        )

        def change(own):
            return jax.tree.map(
                lambda a, b, same: a if same else b, own, variables, is_same
            )

        return self.replace(self._state, change)

    def _sync(self) -> None:
        """Set the model's variables, as its ``state_sync`` does."""
        model = self._model
        if self._is_ahead and self._state is not None:
            variables = self._scale_sums(
                self.average(self._state), self.workers.shape[0]
            )
            # Copy them, because `evaluate` donates the variables.
            shown = jax.tree.map(jnp.copy, variables)
            self._shown = self._scale_sums(shown, 1 / self.workers.shape[0])
            names = [f"{part}_variables" for part in _PARTS]
            model._jax_state = dict(zip(names, variables, strict=True))
            model._jax_state_synced, self._is_ahead = False, False
            self._warn_if_frequent()
        getattr(type(model), self._sync_name)(model)

    def _scale_sums(self, variables: Any, factor: float) -> Any:
        """Convert between the metrics' totals on one worker and on all workers."""
        pairs = zip(variables[3], self._model.metrics_variables, strict=True)
        scaled = [
            (x * factor).astype(x.dtype) if v.aggregation == "sum" else x
            for x, v in pairs
        ]
        return (*variables[:3], scaled)

    def _warn_if_frequent(self) -> None:
        self._frequent = self._frequent + 1 if self._steps == 1 else 0
        self._steps = 0
        if self._frequent == _FREQUENT:
            warning.warn(
                "local_training: the model is read after every step, and each time the "
                "workers' states are averaged, so no communication is saved. Use fit "
                "with callbacks that read self.model less often."
            )


def _own_mean(x: jax.Array) -> np.ndarray:
    """Average a log over the workers of this process, without communication."""
    return np.mean([np.mean(np.asarray(shard.data)) for shard in x.addressable_shards])
