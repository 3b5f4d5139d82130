"""Let ``fit`` of a Keras model take local steps; Keras is never imported here."""

import itertools
import sys
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import warning
from bagua_jax.primitives._agreement import checksum
from bagua_jax.training import _keras_batches, _keras_files
from bagua_jax.training._local.arrays import placing
from bagua_jax.training._local.state.layout import LocalState
from bagua_jax.training._local.step import LocalStep
from bagua_jax.training._local.variant import warn_that_calls_count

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
    are set on all workers. The model's files hold the workers' state, too.
    """

    def __init__(self, model: Any, algorithm: Any, workers: Any, **options: Any):
        if (backend := sys.modules["keras"].backend.backend()) != "jax":
            raise ValueError(
                f"local_training: Keras must use its JAX backend, got {backend!r}. Set "
                "KERAS_BACKEND=jax in the environment before keras is imported."
            )
        if getattr(sys.modules["keras"].config, "is_nnx_enabled", bool)():
            raise ValueError(
                "local_training: Keras' variables must be plain arrays. Run it without "
                "KERAS_NNX_ENABLED."
            )
        if options["params"] is None:
            options["params"] = lambda state: state[0]
        if options["batch_axes"] is None:
            options["batch_axes"] = 0
        super().__init__(
            model.train_step, algorithm, workers, **options, has_counters=False
        )
        self._model = model
        self._state: LocalState | None = None
        self._restored: Any = None  # a state, or its leaves, until the next step
        self._shown: np.ndarray | None = None  # checksums of the variables, as last set
        self._is_ahead = False  # whether the workers have taken steps since then
        self._steps, self._frequent = 0, 0  # since then; averages after a single step
        self._logs: dict[str, Any] = {}
        # Of each integer metric, the part of its total that the workers do not hold.
        self._rests: dict[int, np.ndarray] = {}
        # The name of the second method depends on the version of Keras.
        self._sync_name = (
            "state_sync" if hasattr(model, "state_sync") else "jax_state_sync"
        )
        model.make_train_function = self._install
        setattr(model, self._sync_name, self._sync)
        model.train_function = None
        _keras_files.attach(
            model, "bagua_local_training", "local_training", self._save, self._load
        )

    @property
    def state(self) -> LocalState | None:
        """The workers' state after the first step; set it to resume a run.

        After ``None``, all workers start again from the model's variables.
        """
        return self._state if self._restored is None else self._restored

    @state.setter
    def state(self, state: LocalState | None) -> None:
        if state is None:
            self._sync()
            self._state = None
        self._restored, self._shown = state, None

    def _install(self, force: bool = False) -> None:
        model = self._model
        if model.steps_per_execution != 1:
            raise ValueError(
                "local_training: steps_per_execution must be 1, got "
                f"{model.steps_per_execution}. Compile the model without it."
            )
        if model.train_function is None:  # compiled again, maybe with other variables
            self._state = None
            self._variants.clear()
            if getattr(model.optimizer, "gradient_accumulation_steps", None):
                warn_that_calls_count("the optimizer has gradient_accumulation_steps")
        model.train_function = self._train

    def _train(self, variables: Any, batches: Iterator[Any]) -> tuple[dict, Any]:
        """Take a step, as ``model.train_function`` does."""
        is_new = variables[0] is not _AT_THE_WORKERS[0]
        if is_new:  # Keras has emptied its variables; they must survive an error
            self._hand_back(variables)
        batch = next(batches)
        n = self.workers.shape[0]
        if self._state is not None or _keras_batches.rows_of(batch) >= n:
            batch = _keras_batches.even(batch, n, "local_training")
        if is_new:
            self._state, self._is_ahead = self._take(variables, batch), True
            counts = self._counts(self._state).items()
            self._rests = {k: placing.fetch(variables[3][k]) - x for k, x in counts}
        if all(np.size(x) for x in jax.tree.leaves(batch)):
            logs, self._state = self(self._state, batch)
            self._logs = jax.tree.map(_own_mean, logs)
            self._steps += 1
        return dict(self._logs), _AT_THE_WORKERS

    def _take(self, variables: Any, batch: Any) -> LocalState:
        """Return the workers' state, with the changes that Keras has made."""
        own = self._scale_sums(variables, 1 / self.workers.shape[0])
        state = self._state
        if self._restored is not None:
            state = self._resume(self._restored, self.init(own, batch))
            self._restored = None
        elif state is None:
            return self.init(own, batch)
        if self._shown is None:  # Keras has only reset its metrics for the epoch
            return self.replace(state, lambda old: (*old[:3], own[3]))
        is_same = _checksums(variables) == self._shown
        is_same = jax.tree.structure(own).unflatten(is_same.tolist())

        def change(old):
            return jax.tree.map(lambda a, b, same: a if same else b, old, own, is_same)

        return self.replace(state, change)

    def _resume(self, restored: Any, like: LocalState) -> LocalState:
        """Convert a restored state, or its leaves."""
        try:
            leaves = jax.tree.leaves(restored)
            return self.resize(jax.tree.structure(like).unflatten(leaves), like)
        except ValueError as error:
            raise ValueError(
                "local_training: the restored state of the workers belongs to another "
                "optimizer or algorithm, or is in shards, which need Keras 3.11.3. To "
                "resume, use those that saved it. To start all workers from the "
                "model's variables instead, set step.state = None; step is the result "
                "of local_training."
            ) from error

    def _sync(self) -> None:
        """Set the model's variables, as its ``state_sync`` does."""
        model = self._model
        if self._is_ahead and self._state is not None:
            variables = self._scale_sums(
                self.average(self._state), self.workers.shape[0]
            )
            metrics = variables[3]
            for k, x in self._counts(self._state).items():
                total = np.asarray(x + self._rests[k], metrics[k].dtype)
                metrics[k] = metrics[k] * 0 + total  # in the same sharding
            self._shown, self._is_ahead = _checksums(variables), False
            self._hand_back(variables)
            self._warn_if_frequent()
        getattr(type(model), self._sync_name)(model)

    def _hand_back(self, variables: Any) -> None:
        """Let the model's next ``state_sync`` assign these values."""
        names = [f"{part}_variables" for part in _PARTS]
        self._model._jax_state = dict(zip(names, variables, strict=True))
        self._model._jax_state_synced = False

    def _save(self) -> dict[str, Any]:
        """Return the workers' state for a file of Keras."""
        self._sync()
        if self.state is None or self._shown is None:
            return {}
        leaves = jax.tree.leaves(self.state)
        return {"checksums": self._shown} | {str(k): x for k, x in enumerate(leaves)}

    def _load(self, read: _keras_files.Read) -> None:
        if (checksums := read("checksums")) is not None:
            leaves = map(read, map(str, itertools.count()))
            self._restored = list(itertools.takewhile(lambda x: x is not None, leaves))
            self._shown = checksums

    def _counts(self, state: LocalState) -> dict[int, np.ndarray]:
        """Add up the workers' integer metrics, whose mean would be rounded."""
        n, found = self.workers.shape[0], {}
        for k, v in enumerate(self._model.metrics_variables):
            x = state["each"][3][k]
            if v.aggregation == "sum" and jnp.issubdtype(x.dtype, jnp.integer):
                found[k] = np.broadcast_to(placing.fetch(x), (n, *v.shape)).sum(0)
        return found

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


def _own_mean(x: jax.Array) -> np.floating:
    """Average a log over the workers of this process, without communication."""
    return np.mean([np.mean(np.asarray(shard.data)) for shard in x.addressable_shards])


def _checksums(variables: Any) -> np.ndarray:
    """Return a number for each variable that changes if its value does."""
    return np.array(jax.device_get([checksum(x) for x in jax.tree.leaves(variables)]))
