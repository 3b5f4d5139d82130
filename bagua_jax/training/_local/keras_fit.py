"""Let ``fit`` of a Keras model take local steps; Keras is never imported here."""

import itertools
import sys
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from bagua_jax._internal import warning
from bagua_jax._internal.old_versions import counter_shares
from bagua_jax.primitives._agreement import checksum
from bagua_jax.training import _keras_batches, _keras_files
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
        super().__init__(model.train_step, algorithm, workers, **options)
        self._model = model
        self._state: LocalState | None = None
        self._restored: Any = None  # a state, or its leaves, until the next step
        self._shown: np.ndarray | None = None  # checksums of the variables, as last set
        self._is_ahead = False  # whether the workers have taken steps since then
        self._steps, self._frequent = 0, 0  # since then; averages after a single step
        self._logs: dict[str, Any] = {}
        # The name of the second method depends on the version of Keras.
        self._sync_name = (
            "state_sync" if hasattr(model, "state_sync") else "jax_state_sync"
        )
        model.make_train_function = self._install
        setattr(model, self._sync_name, self._sync)
        self._origin = _keras_files.attach(
            model, "bagua_local_training", "local_training", self._save, self._load
        )
        model.train_function = None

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
        self._origin.accept()

    def _install(self, force: bool = False) -> None:
        model = self._model
        if model.steps_per_execution != 1:
            raise ValueError(
                "local_training: steps_per_execution must be 1, got "
                f"{model.steps_per_execution}. Compile the model without it."
            )
        self._origin.require_whole()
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
        if all(np.size(x) for x in jax.tree.leaves(batch)):
            logs, self._state = self(self._state, batch)
            self._logs = jax.tree.map(_own_mean, logs)
            self._steps += 1
        return dict(self._logs), _AT_THE_WORKERS

    def _take(self, variables: Any, batch: Any) -> LocalState:
        """Return the workers' state, with the changes that Keras has made."""
        state = self._state
        if self._restored is not None:
            state = self._resume(self._restored, self.init(variables, batch))
            self._restored = None
        elif state is None:
            return self.init(variables, batch)
        if self._shown is None:  # Keras has only reset its metrics for the epoch
            return self.replace(state, lambda old: (*old[:3], variables[3]))
        is_same = _checksums(variables) == self._shown
        is_same = jax.tree.structure(variables).unflatten(is_same.tolist())

        def keep(old, new, is_same):
            return old if is_same else new

        def change(old):
            return jax.tree.map(keep, old, variables, is_same)

        return self.replace(state, change)

    def _resume(self, restored: Any, like: LocalState) -> LocalState:
        """Convert a restored state, or its leaves."""
        try:
            state = counter_shares.from_leaves(jax.tree.leaves(restored), like)
            return self.resize(state, like)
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
            variables = self.average(self._state)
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
