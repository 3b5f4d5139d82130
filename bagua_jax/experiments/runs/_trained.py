"""Read the model that a finished run has evaluated last.

A checkpoint names its arrays, so they are read without the code of the algorithm or the
task, which may have been in a notebook's cell. Only the types of a tree need the task.
"""

import ast
import contextlib
import dataclasses
import operator
import re
import shlex
import shutil
import tempfile
import warnings
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import keystr

from bagua_jax._internal.old_versions.runs import format_1
from bagua_jax.experiments import tasks
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup.data import split_seed
from bagua_jax.experiments._step import statistics
from bagua_jax.experiments._store import checkpoint, client_results, encodings, sealing
from bagua_jax.experiments._store.checkpoint import Arrays
from bagua_jax.experiments._store.folders import MEDIAN_STATE, OUTER_MODEL, OWN_MODELS
from bagua_jax.experiments._train.asynchronous import results
from bagua_jax.experiments.config.messages import ConfigError, RunError, quote, unknown
from bagua_jax.experiments.runs import _as_trained
from bagua_jax.experiments.tasks._owners import Name
from bagua_jax.experiments.tasks._table_features import Encoding, encoding_of

_KEY = r"""\[(\d+|'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")\]"""

_read_last: dict[int, dict[str, Any]] = {}  # of one run, by its id


def read_for(owner: Run) -> dict[str, Any]:
    """Return the place for what all clients of a run need, such as its checkpoint.

    It lasts as long as the run, or until the models of another one are read.
    """
    if id(owner) not in _read_last:
        _read_last.clear()
        weakref.finalize(owner, _read_last.pop, id(owner), None)
    return _read_last.setdefault(id(owner), {})


@dataclasses.dataclass(frozen=True)
class Trained:
    """The files of a finished run.

    Attributes:
        run: the run, with its folder and key on disk.
        summary: its final numbers.
        is_stacked: whether each worker had its own parameters.
        client: whose model is read, if one is named.
        read: what is read only once; see :func:`read_for`.
    """

    run: Run
    summary: Mapping[str, Any]
    is_stacked: bool
    client: Name | None = None
    read: dict[str, Any] = dataclasses.field(default_factory=dict)

    def _once[T](self, name: str, make: Callable[[], T]) -> T:
        if name not in self.read:
            self.read[name] = make()
        return self.read[name]

    def arrays(self) -> tuple[Arrays, Arrays]:
        """Return the parameters and the model state, by their paths in each tree."""
        folder = self._folder()
        if self.summary.get("diverged"):
            raise RunError(f"{folder} has diverged, so it has no trained model.")
        worker = self._worker()
        if self.summary.get("async"):
            return self._of_asynchronous_workers(folder)
        step, arrays = self._once(
            "checkpoint", lambda: checkpoint.newest(folder / "checkpoints")
        )
        if step != self.summary["steps"]:
            raise RunError(
                f"{folder}: the checkpoint of the last step, {self.summary['steps']}, "
                "is missing. Restore it, or train again with --overwrite."
            )
        if worker is None:
            return self._evaluated(arrays)
        return self._of_worker(arrays, worker)

    def clients(self) -> Mapping[Name, int]:
        """Return the worker of each client; a negative one has no training rows."""
        run = self.run.stored_in(self._folder(), self.run.key)
        if OWN_MODELS in self.summary:
            return client_results.read_holders(run)
        names = next(iter(client_results.read(run).values()), range(run.workers))
        return dict.fromkeys(names, 0)

    def tree(self, index: int) -> Any:
        """Return one result of :meth:`arrays` with the types of the task's tree."""
        arrays = self.arrays()[index]
        if tasks._read_name(self.run.task).name == "table":  # it would read its file
            return as_dicts(arrays)
        try:
            return _filled(self._once("shapes", self._shapes)[index], arrays)
        except Exception as error:  # the user's code may be gone, or half edited
            if all(re.fullmatch(f"({_KEY})*", path) for path in arrays):
                return _with_lists(as_dicts(arrays))
            raise RunError(
                f"model: needs the task {self.run.task} as it was trained, for the "
                f"types of its tree: {str(error).rstrip('.')}. `bagua-jax export "
                f"{self._folder()} model.npz` writes the arrays without it."
            ) from error

    def table(self) -> Arrays | None:
        """Return how a table or images became inputs; ``None`` for other tasks."""
        encoding = encodings.read(self.run.stored_in(self._folder(), self.run.key))
        kind, _ = tasks._read_name(self.run.task)
        if encoding is None and kind in ("table", "images"):
            encoding = self._encoding_from_file(kind)
        if encoding is None:
            return None
        return {name: np.asarray(value) for name, value in encoding.items()}

    def by_client(self, metric: str) -> client_results.Results:
        """Return a metric of the final model on each client's own test samples."""
        folder = self._folder()
        if self.summary.get("diverged"):
            raise RunError(f"{folder} has diverged, so it has no results by client.")
        results = client_results.read(self.run.stored_in(folder, self.run.key))
        if not results:
            raise ConfigError(
                f"clients: {folder} has no results by client. They need `clients=` in "
                "table or from_model, also for a test set of its own. A regression's "
                "own loss must return a value for each sample. If all that holds, "
                "train again with --overwrite."
            )
        if (name := metric.removeprefix("eval/")) not in results:
            raise unknown("clients", metric, results, "metric by client")
        return results[name]

    def _encoding_from_file(self, kind: str) -> Encoding | None:
        """Read the data again, for a run that has not stored its encoding."""
        task = self._task()
        data = task.data(split_seed.seed_of(self.run), self.run.workers)
        with contextlib.suppress(TypeError, ValueError):  # it has other columns
            loss = task.metrics(self.tree(0), data.test, self.tree(1))["loss"]
            if np.isclose(loss, self.summary["eval/loss"], rtol=1e-3):
                return encoding_of(data)
        raise RunError(
            f"{self.run.folder} has not stored the scaling of its {kind}, and the "
            f"{'table' if kind == 'table' else 'data set'} has changed. Restore it, or "
            "train again."
        )

    def _shapes(self) -> tuple[Any, Any]:
        return jax.eval_shape(self._task().params_and_state, jax.random.key(0))

    def _task(self) -> tasks.Task:
        with warnings.catch_warnings(action="ignore"):  # the run has shown them
            return tasks.load(self.run.task)

    def _folder(self) -> Path:
        """Find the files of this very result; a later run may have replaced them."""
        folder = self.run.folder
        if place := _as_trained.folder_of(folder, self.summary):
            return place
        raise RunError(
            f"{folder} no longer holds this result. If it was moved, read it again "
            "with experiments.load."
        )

    def _of_asynchronous_workers(self, folder: Path) -> tuple[Arrays, Arrays]:
        """Average the last records; they are flat vectors, so this needs the task."""
        with tempfile.TemporaryDirectory() as scratch:
            if format_1.is_in(folder):  # reading must not change the run
                folder = shutil.copytree(folder, Path(scratch, folder.name))
                sealing.seal(self.run, folder)
            params, state = results.last_models(self.run, self._task(), folder)
        return _mean(_by_path(params)), self._scored(_by_path(state))

    def _worker(self) -> int | None:
        """Return the worker with the client's model; ``None`` if all have one."""
        label = self.summary["label"]
        has_own_models = OWN_MODELS in self.summary
        if self.client is None and not has_own_models:
            return None
        is_mean = self.summary.get("consensus/distance_sq") and not has_own_models
        if is_mean and OUTER_MODEL not in self.summary:
            raise ConfigError(
                f"client: the results of {label} are of the mean of its workers' "
                "models, which differ. Name no client to get that mean."
            )
        clients = self._once("clients", self.clients)
        if self.client is None and {*clients.values()} == {0}:
            return 0
        if self.client is None:
            first = next(iter(clients))
            raise ConfigError(
                f"model: each client of {label} has its own, and their average was "
                f"never scored. Name a client, as in `run.model(client={first!r})` or "
                f"`bagua-jax export --client {shlex.quote(str(first))}`."
            )
        if self.client not in clients:
            raise ConfigError(
                f"client: {label} has no client {quote(self.client)}. Its "
                f"{len(clients):,} clients are {quote([*clients])}."
            )
        return clients[self.client] if has_own_models else None

    def _of_worker(self, arrays: Arrays, worker: int) -> tuple[Arrays, Arrays]:
        """Select a worker's own model from a checkpoint."""
        stored = _below(".clients['initial']", arrays)
        if not stored:
            return self._without_a_server(arrays, worker)
        ids = arrays.get(".clients['ids']", np.zeros(0, int))
        places = np.flatnonzero(ids == worker)
        own = {
            path: arrays[f".clients['rows'][{path!r}]"][places[0]]
            if places.size
            else arrays[f".clients['initial'][{path!r}]"]
            for path in (ast.literal_eval(key[1:-1]) for key in stored)
        }
        params, state = self._evaluated(arrays)
        return params | _below(".params", own), state | _below(".task.model", own)

    def _without_a_server(self, arrays: Arrays, worker: int) -> tuple[Arrays, Arrays]:
        if worker < 0:
            raise ConfigError(
                f"client: {quote(self.client)} has no training rows, so its model is "
                f"the first one, task.init(jax.random.key({self.run.seed}))."
            )
        params = _schedule_free_average(_below(".params", arrays), arrays)
        state = _below(".task.model", arrays)
        return jax.tree.map(operator.itemgetter(worker), (params, state))

    def _evaluated(self, arrays: Arrays) -> tuple[Arrays, Arrays]:
        """Select from a checkpoint what ``Member._model`` selects from a state."""
        run = self.run
        params = _below(".params", arrays)
        state = _below(".task.model", arrays)
        if run._is_by_rounds:  # the state is the server's, without an axis of workers
            return params, state
        if path := self.summary.get(OUTER_MODEL):
            outer = {
                name: x.reshape(-1, *params[name].shape[1:]).astype(params[name].dtype)
                for name, x in _below(path, arrays).items()
            }
            return _mean(outer), self._scored(_below(".at_exchange", arrays) or state)
        state = self._scored(state)
        if run._needs_server or run.participation:
            if server := _below(".server[0]", arrays):  # it ended inside a round
                return server, _below(".server[1]", arrays)
            if self.is_stacked and all(len(x) == 1 for x in params.values()):
                return _mean(params), state
        params = _schedule_free_average(params, arrays)
        return _mean(params) if self.is_stacked else params, state

    def _scored(self, states: Arrays) -> Arrays:
        """Combine the workers' model states, as the evaluation has."""
        is_robust = self.summary.get(MEDIAN_STATE)
        return _mean(statistics.middle(states) if is_robust else states)


def _below(prefix: str, arrays: Arrays) -> Arrays:
    return {
        path.removeprefix(prefix): x
        for path, x in arrays.items()
        if path == prefix or path.startswith((f"{prefix}.", f"{prefix}["))
    }


def _mean(stacked: Arrays) -> Arrays:
    return {k: x.mean(0, dtype=np.float64).astype(x.dtype) for k, x in stacked.items()}


def _schedule_free_average(params: Arrays, arrays: Arrays) -> Arrays:
    """Apply optax's ``schedule_free_eval_params``, if its state is among the arrays."""
    for state in (k.removesuffix(".b1") for k in arrays if k.endswith(".b1")):
        if f"{state}.weight_sum" in arrays and (z := _below(f"{state}.z", arrays)):
            b1 = arrays[f"{state}.b1"].flat[0]
            params = params | {k: (params[k] - (1 - b1) * z[k]) / b1 for k in z}
    return params


# --- trees ---


def _by_path(tree: object) -> Arrays:
    return {keystr(path): x for path, x in jax.tree.leaves_with_path(tree) if x.size}


def _leaf(x: np.ndarray) -> jax.Array | np.ndarray:
    """Make a JAX array, unless JAX would round it to 32 bits."""
    is_exact = jax.dtypes.canonicalize_dtype(x.dtype) == x.dtype
    return jnp.asarray(x) if is_exact else x.copy()


def _filled(like: object, arrays: Arrays) -> Any:
    stored, wanted = (
        {(path, x.shape) for path, x in each.items()}
        for each in (arrays, _by_path(like))
    )
    for path, _ in sorted(stored ^ wanted):
        raise ValueError(f"it differs in {path}")
    return jax.tree.map_with_path(
        lambda path, x: _leaf(arrays[keystr(path)]) if x.size else jnp.zeros_like(x),
        like,
    )


def as_dicts(arrays: Arrays) -> Any:
    """Make nested dicts of arrays whose paths have only keys and indices.

    >>> as_dicts({"['dense']['bias']": np.zeros(1, np.float32)})
    {'dense': {'bias': Array([0.], dtype=float32)}}
    """
    top: dict[str, Any] = {}
    for path, x in arrays.items():
        *above, last = "tree", *map(ast.literal_eval, re.findall(_KEY, path))
        node = top
        for key in above:
            node = node.setdefault(key, {})
        node[last] = _leaf(x)
    return top.get("tree")


def _with_lists(node: Any) -> Any:
    """Turn dicts with the keys 0, 1, ... into lists."""
    if not isinstance(node, dict):
        return node
    parts = {key: _with_lists(x) for key, x in node.items()}
    indices = range(len(parts))
    return [parts[i] for i in indices] if parts.keys() == {*indices} else parts
