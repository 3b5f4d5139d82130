"""Start a run from the state of another run, on any number of workers.

``resume_from`` takes the whole state of a run of the same algorithm. ``start_from``
takes the parameters and the optimizer's moments from a run of any algorithm, and
continues with that run's next batch.

The earlier run, its step and its number of workers are recorded in the new run's
summary, and in ``ancestry.json`` in the new run's folder. The new run counts its steps
from 0.
"""

from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.tree_util import keystr

from bagua_jax import Workers, resize
from bagua_jax._internal import warning
from bagua_jax.experiments.config import Run, catalog
from bagua_jax.experiments.config.messages import AGAIN, ConfigError, RunError
from bagua_jax.experiments.runs._files import checkpoint, folders, integrity
from bagua_jax.experiments.runs._training.program import TrainState, functions
from bagua_jax.experiments.tasks import Task
from bagua_jax.saving import from_arrays

_ANCESTRY_FILE = "ancestry.json"


class Ancestor(NamedTuple):
    """The run whose state another run starts from.

    Attributes:
        folder: folder of the run.
        run: the run.
        step: step of its newest checkpoint.
        arrays: arrays of the checkpoint, by path in the train state.
    """

    folder: Path
    run: Run
    step: int
    arrays: dict[str, Any]


def inherit(run: Run, task: Task, like: TrainState) -> tuple[Ancestor, TrainState]:
    """Convert the state of the run that ``resume_from`` or ``start_from`` names.

    The ancestor and its own ancestors are recorded in the folder of the new run.

    Args:
        run: the new run.
        task: the task to train.
        like: initial train state of the new run, on its devices.

    Returns:
        The ancestor, and a state with the structure and placement of ``like``.

    Raises:
        RunError: if there is no such run, it has no complete checkpoint, or its state
            does not fit.
        ConfigError: if ``resume_from`` names a run of another task or algorithm, or
            this run has several processes.
    """
    ancestor = find(run)
    try:
        if run.start_from:
            state = started(ancestor, run, task)
        else:
            state = _resize_state(ancestor, run, task, like)
    except (ValueError, TypeError) as error:
        raise RunError(
            f"{_field_name(run)}: the state of {ancestor.folder} does not fit: {error}"
        ) from None
    placed = jax.tree.map(
        lambda x, y: jax.device_put(x, y.sharding), tuple(state), tuple(like)
    )
    own = {
        "run": str(ancestor.folder),
        "name": ancestor.run.key,
        "step": ancestor.step,
        "workers": ancestor.run.workers,
    }
    earlier = read(ancestor.folder, ancestor.run.key)
    integrity.write_document(
        run.folder / _ANCESTRY_FILE, {"ancestors": [*earlier, own]}, run.key
    )
    return ancestor, like._make(placed)


def _resize_state(ancestor: Ancestor, run: Run, task: Task, like: TrainState) -> Any:
    source = ancestor.run
    before = Workers.simulate(source.shape)
    init, _ = functions(source, task, before.axis_name)
    initial = jax.device_get(jax.jit(task.init)(jax.random.key(run.seed)))
    state = from_arrays(ancestor.arrays, before.spmd(init)(initial))
    specs = before.specs(init, initial)
    nodes = source.peers if source.per_node > 1 else None
    return resize(tuple(state), specs, tuple(like), workers=run.workers, nodes=nodes)


def started(ancestor: Ancestor, run: Run, task: Task) -> TrainState:
    """Initialize a run from another run's parameters; their algorithms may differ.

    If both runs use an optimizer of the same name, its state is kept, except for the
    step of its schedule. The model state, such as batch statistics, is kept, too. Every
    worker gets the mean over the ancestor's workers. The state of the algorithm,
    such as residuals or an outer momentum, is reset.

    Returns:
        The train state of simulated workers.

    Raises:
        ValueError: if the parameters are those of another model.
    """
    source = ancestor.run

    def mean(name: str, like: Any) -> np.ndarray:
        found = ancestor.arrays.get(name)
        if found is None or found.shape not in (
            like.shape,
            (source.workers, *like.shape),
        ):
            raise ValueError(f"it has no {name} of shape {like.shape}.")
        if found.shape != like.shape:
            found = found.mean(0, dtype=np.float64)
        return found.astype(like.dtype)

    shapes = jax.eval_shape(task.init, jax.random.key(0))
    params = jax.tree.map_with_path(lambda p, x: mean(f".params{keystr(p)}", x), shapes)
    moments = {}
    old_path, new_path = _optimizer_state_path(source), _optimizer_state_path(run)
    if old_path and new_path and source.optimizer.name == run.optimizer.name:
        own = jax.eval_shape(catalog.optimizer(run, task.stacks()).init, shapes)
        is_schedule = lambda x: isinstance(x, optax.ScaleByScheduleState)  # noqa: E731
        for path, x in jax.tree.leaves_with_path(own, is_leaf=is_schedule):
            is_number = not is_schedule(x) and jnp.issubdtype(x.dtype, jnp.number)
            if is_number and old_path + keystr(path) in ancestor.arrays:
                moments[new_path + keystr(path)] = mean(old_path + keystr(path), x)

    if task.init_state is not None:
        own = jax.eval_shape(task.init_state, jax.random.key(0))
        for path, x in jax.tree.leaves_with_path(own):
            name = f".task.model{keystr(path)}"
            moments[name] = mean(name, x)

    def keep_moment(path, new):
        old = moments.get(keystr(path))
        return new if old is None else jax.device_put(np.broadcast_to(old, new.shape))

    workers = Workers.simulate(run.shape)
    init, _ = functions(run, task, workers.axis_name)
    return jax.tree.map_with_path(keep_moment, workers.spmd(init)(params))


def _optimizer_state_path(run: Run) -> str:
    """Return the path of the optimizer's state; empty if the run has no optimizer."""
    entry = catalog.entry(run.algorithm.name)
    if entry.is_optimizer:
        return ""
    place = 1 + (run.clip_after is not None) if entry.placement == "gradient" else 0
    return f".opt_state{'.inner_state' * (run.on_nan == 'skip')}[{place}]"


def steps_before(run: Run) -> int:
    """Count the steps of a run's ancestors if it has ``start_from``; else return 0."""
    ancestors = read(run.folder, run.key) if run.start_from else []
    return sum(ancestor["step"] for ancestor in ancestors)


def _field_name(run: Run) -> str:
    return "start_from" if run.start_from else "resume_from"


def find(run: Run) -> Ancestor:
    """Read the ancestor of a run; errors are the same as in :func:`inherit`."""
    field = _field_name(run)
    folder = Path(getattr(run, field))
    if run.where == "processes":
        raise ConfigError(
            f"{field}: works in one process only, got where: processes. Use where: "
            "devices."
        )
    stored = folders.read_run(folder)
    if stored is None:
        raise RunError(
            f"{field}: {folder} has no config.yaml. Name the folder of a run, "
            "runs/EXPERIMENT/LABEL-HASH-sSEED."
        )
    own = stored.run
    for what, flag, there, here in (
        ("task", "task", own.task, run.task),
        ("algorithm", "algorithms", own.algorithm.name, run.algorithm.name),
    ):
        if run.resume_from and there != here:
            raise ConfigError(
                f"resume_from: the {what} of {folder} is {there}, and that of this run "
                f"is {here}. They must be equal: use --{flag} {there}. To take only "
                "the parameters, use --start-from."
            )
    if run.start_from and own.seed != run.seed:
        warning.warn(
            f"start_from: {folder} has seed {own.seed}, and this run {run.seed}. If "
            "the seed splits the task's data, the model has seen test samples. Use "
            f"--seed {own.seed}."
        )
    try:
        return Ancestor(folder, own, *checkpoint.newest(folder / "checkpoints"))
    except RunError as error:
        raise RunError(f"{field}: {error}") from None


def read(folder: Path, name: str) -> list[dict[str, Any]]:
    """Read the ancestors of a run, the oldest first.

    Args:
        folder: folder of the run.
        name: the key of the run.

    Raises:
        RunError: if the record was altered.
    """
    try:
        found = integrity.read_document(folder / _ANCESTRY_FILE, name)
    except RunError as error:
        raise RunError(f"{error}. {AGAIN}") from None
    return found.value["ancestors"] if found else []
