"""Start a run from the state of another run, on any number of workers.

``resume_from`` takes the whole state of a run of the same algorithm, and goes on as if
that run had been ``steps`` longer: its step counter decides schedules, rounds and
batches. ``start_from`` takes the parameters and the optimizer's moments from a run of
any algorithm, and continues with that run's next batch; the counter starts again.

The earlier run, its step and its number of workers are recorded in the new run's
summary, and in ``ancestry.json`` in the new run's folder. The new run's records number
its own steps, from 0. Its data have the ancestor's seed; see
:mod:`.._setup.data.split_seed`.
"""

import dataclasses
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec as P
from jax.tree_util import keystr

from bagua_jax import Workers, processes, resize
from bagua_jax._internal import warning
from bagua_jax._internal.old_versions import factors, layouts
from bagua_jax._internal.old_versions.runs import checkpoints, documents
from bagua_jax.experiments._config import Run, keywords, paths
from bagua_jax.experiments._reuse import inherited, sources
from bagua_jax.experiments._setup import building, catalog, optimizers, personal, server
from bagua_jax.experiments._setup.data import inputs, split_seed
from bagua_jax.experiments._step import devices, float64, statistics
from bagua_jax.experiments._step.federated import (
    Population,
    paths_of,
    require_same_rounds,
)
from bagua_jax.experiments._step.program import TrainState, functions, initial_params
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.experiments._store import (
    checkpoint,
    folders,
    integrity,
    old_names,
    origin,
    stored_configs,
)
from bagua_jax.experiments.config.messages import AGAIN, ConfigError, RunError
from bagua_jax.experiments.tasks import Task, _fingerprint
from bagua_jax.saving import difference, from_arrays, to_arrays


def folder_of(run: Run) -> Path | None:
    """Return the folder that ``start_from`` or ``resume_from`` names, if any."""
    written = run.start_from or run.resume_from
    return old_names.resolve(Path(paths.expand(written))) if written else None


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

    @property
    def _checkpoint(self) -> Path:
        return self.folder / "checkpoints" / str(self.step)


class Before(NamedTuple):
    """The steps that earlier runs have taken.

    Attributes:
        steps: the step counter in the state that a run starts with.
        batches: batches that are skipped; more than ``steps`` after a ``start_from``.
    """

    steps: int = 0
    batches: int = 0

    def whole(self, run: Run) -> Run:
        """Return the run with all steps of its counter, which a schedule spans."""
        total = self.steps + run.steps
        return dataclasses.replace(run, steps=total) if self.steps else run


def begin(run: Run) -> tuple[Ancestor | None, Before]:
    """Find where a run starts, and record its ancestors in its folder.

    Every process must call it.

    Returns:
        The ancestor, or ``None`` if the run has none or has a checkpoint of its own.
        And the steps before the run.

    Raises:
        RunError: if there is no such run, or it has no complete checkpoint.
        ConfigError: if ``resume_from`` names a run of another task or algorithm.
    """
    if not (run.resume_from or run.start_from):
        return None, Before()
    ancestor = None
    saved = run.folder / "checkpoints"
    if not processes.from_first(lambda: checkpoint.complete_steps(saved)):
        ancestor = find(run)
        step = processes.from_first(lambda: _write_record(run, ancestor), RunError)
        if devices.largest(step != ancestor.step):
            raise RunError(
                f"{_field_name(run)}: the processes have read different checkpoints of "
                f"{ancestor.folder}. Wait until that run has stopped."
            )
    return ancestor, Before(*processes.from_first(lambda: _before(run), RunError))


def _write_record(run: Run, ancestor: Ancestor) -> int:
    """Record the ancestors of a run, and return the step from which it starts."""
    source = ancestor.run
    own = {
        "run": str(ancestor.folder),
        "name": source.key,
        "step": ancestor.step,
        "workers": source.workers,
    }
    ancestors = [*read(ancestor.folder, source.key), own]
    counter = _counter(source) + ancestor.step if run.resume_from else 0
    mark = _mark(ancestor.folder, ancestor.step)
    if run.resume_from:
        _check_the_rate(run, source, counter)
    record = {"ancestors": ancestors, "counter": counter, "mark": mark}
    record[split_seed.SEED] = seed = split_seed.seed_of(run)
    is_new = not (run.folder / split_seed.ANCESTRY).exists()
    if is_new and seed != split_seed.of_stored(source):
        raise RunError(
            f"{_field_name(run)}: the seed in {ancestor.folder / 'config.yaml'} was "
            "altered, so the run would split its data in another way. Replace that "
            "file by the one in the folder `copies` next to it."
        )
    integrity.write_document(run.folder / split_seed.ANCESTRY, record, run.key)
    return ancestor.step


def _mark(folder: Path, step: int) -> list[Any] | None:
    """Return the count and the checksum of the metrics that led to a checkpoint."""
    try:
        seal = integrity.read_stamp(folder / "checkpoints" / str(step) / "seal.json")
    except RunError:
        return None
    return seal["marks"].get(folders.METRICS) if seal else None


def changes(run: Run) -> str:
    """Say if the ancestor of a stored run was trained again, with other results.

    One that has only gone on, or is gone, is no change.
    """
    folder = folder_of(run)
    if folder is None:
        return ""
    record = integrity.glance(run.folder / split_seed.ANCESTRY)
    if not (mark := record.get("mark")):
        return ""
    if _mark(folder, record["ancestors"][-1]["step"]) == mark:
        return ""
    count, check = mark
    lines = integrity.peek(folder / folders.METRICS)
    if len(lines) >= count:
        is_other = lines[count - 1].get("check") != check
    else:  # it is being trained again, or has now ended sooner
        summary = integrity.glance(folder / folders.SUMMARY)
        name = record["ancestors"][-1]["name"]  # a variable may name another folder
        has_other_run = bool(lines) and lines[0].get("run", name) != name
        is_other = has_other_run or bool(summary.get("diverged"))
    return f"its ancestor {folder} changed" if is_other else ""


def _before(run: Run) -> Before:
    record = _completed_record(run)
    if record.get("counts_from_0"):
        return Before()
    steps = sum(ancestor["step"] for ancestor in record.get("ancestors", []))
    return Before(record.get("counter", 0), steps)


def _counter(run: Run) -> int:
    """Return the step counter in the state with which a stored run began."""
    return _completed_record(run).get("counter", 0) if run.resume_from else 0


def _completed_record(run: Run) -> dict[str, Any]:
    record = _record(run.folder, run.key)
    return documents.ancestry(record, is_resumed=bool(run.resume_from))


def to_todays_units(
    run: Run, step: int, counter: int
) -> Callable[[checkpoint.Arrays], checkpoint.Arrays] | None:
    """Return the conversion that a checkpoint needs, for a restart or a descendant.

    Args:
        run: the run that wrote it, with its folder.
        step: the step of the checkpoint.
        counter: the step counter with which the run began.
    """

    def rate() -> Any:
        written = catalog.learning_rate(run)
        return optimizers.rate(written, counter + run.steps, "learning_rate")

    place = run.folder / "checkpoints" / str(step)
    algorithm = run.identity["algorithm"]
    return checkpoints.to_todays_units(place, algorithm, rate, counter + step)


def _check_the_rate(run: Run, source: Run, counter: int) -> None:
    """Refuse a schedule that has ended; warn if it ends early, or is stretched."""
    planned, total = _counter(source) + source.steps, counter + run.steps
    counts = np.unique(np.linspace(counter, total - 1, 200).astype(np.int32))
    before, now = (
        optimizers.rate(catalog.learning_rate(own), steps, "learning_rate")
        for own, steps in ((source, planned), (run, total))
    )
    if not callable(now):
        return
    rates = np.asarray(jax.vmap(now)(counts))
    cure = "Use a longer schedule, or --start-from, which begins it again."
    if not rates.any():
        raise RunError(
            f"resume_from: the schedule continues after step {counter:,}, where its "
            f"learning rate is 0, so the run would learn nothing. {cure}"
        )
    if not rates[-2:].any():
        zero = counts[np.flatnonzero(rates)[-1] + 1]
        warning.warn(
            f"resume_from: the schedule continues after step {counter:,}, and its "
            f"learning rate is 0 from step {zero + 1:,} to {total:,}. {cure}"
        )
    elif callable(before) and catalog.learning_rate(source) == catalog.learning_rate(
        run
    ):
        if np.array_equal(jax.vmap(before)(counts), rates):
            return
        cure = "For a new schedule use --start-from."
        if counter < planned:
            cure = f"To finish it as planned, use --{run._unit}s {planned - counter}."
        warning.warn(
            f"resume_from: the schedule was made for {planned:,} steps, and now spans "
            f"{counter:,} + {run.steps:,}. Step {counter + 1:,} has the learning rate "
            f"{rates[0]:.3g} instead of {np.asarray(before(counts[0])):.3g}. {cure}"
        )


def tell_of_repeats(run: Run, source: Run, before: Before, samples: int) -> None:
    """Say if the order of the data cannot go on in the middle of an epoch."""
    orders = {(x.workers, x.samples, x.sharding) for x in (run, source)}
    if len(orders) == 1 or run.task != source.task or not processes.is_first():
        return
    if source.samples == "full" or run.samples == "full" or source.local_epochs:
        return
    per_epoch = max(1, samples // source.workers // source.samples)
    if taken := before.batches % per_epoch:
        sentence = (
            f"{_field_name(run)}: the earlier run ended after {taken:,} of an epoch's "
            f"{per_epoch:,} steps. Other workers or batches read the data in another "
            "order, so some samples of that epoch repeat and others are skipped. To "
            f"keep the order, keep {source.workers} workers, the sharding, and "
            f"batch_size x accumulate = {source.samples}."
        )
        folders.log(run.folder, sentence)
        # No UserWarning: resizing is a right use, also where warnings are errors.
        print(f"bagua-jax: warning: {keywords.spoken(sentence)}", file=sys.stderr)


def inherit(run: Run, task: Task, like: TrainState) -> tuple[Ancestor, TrainState]:
    """Return a run's ancestor and its state: :func:`begin`, then :func:`convert`."""
    ancestor, before = begin(run)
    ancestor = ancestor or find(run)
    return ancestor, convert(ancestor, before.whole(run), task, like, before)


def convert(
    ancestor: Ancestor,
    run: Run,
    task: Task,
    like: Any,
    before: Before,
    clients: Population | None = None,
) -> Any:
    """Convert the state of the run that ``resume_from`` or ``start_from`` names.

    Args:
        ancestor: the result of :func:`begin`.
        run: the new run.
        task: the task to train.
        like: initial train state of the new run, on its devices.
        before: the steps before the new run.
        clients: the population of the new run, if it has a server.

    Returns:
        A state with the structure and placement of ``like``.

    Raises:
        RunError: if the state does not fit.
    """
    try:
        if run.resume_from:
            ancestor = _in_units_of(run, ancestor, task)
            ancestor = _with_hyperparameters_of(before.whole(run), ancestor, task)
        if clients and run.resume_from and _has_same_clients(ancestor.run, run):
            return clients.from_checkpoint(
                ancestor.arrays, 0, like, ancestor._checkpoint
            )
        if clients and run.resume_from:  # all take part, so they are plain workers
            plain = started(ancestor, before.whole(run), task)
            state = _resumed(ancestor, run, task, plain, before.steps)
            state = jax.jit(clients.roles.arrange)(plain._make(state))
        elif clients:
            state = jax.jit(clients.roles.arrange)(started(ancestor, run, task))
            state = state._replace(versions=like.versions)
            clients.begin(state)
        elif run.start_from:
            state = started(ancestor, run, task)
        else:
            state = _resumed(ancestor, run, task, like, before.steps)
        placed = jax.tree.map(_placed, tuple(state), tuple(like))
    except (ValueError, TypeError) as error:
        cure = " To take only the parameters, use --start-from." * bool(run.resume_from)
        raise RunError(
            f"{_field_name(run)}: the state of {ancestor.folder} does not fit: "
            f"{str(error).rstrip('.')}.{cure}"
        ) from error
    return like._make(placed)


def _placed(x: jax.Array, like: jax.Array) -> jax.Array:
    """Give the sharding of ``like`` to an array that every process has whole."""
    if like.is_fully_addressable or not getattr(x, "is_fully_addressable", True):
        return jax.device_put(x, like.sharding)
    if jnp.issubdtype(like.dtype, jax.dtypes.prng_key):
        bits = _placed(jax.random.key_data(x), jax.random.key_data(like))
        return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(like))
    rows = np.asarray(x)
    return jax.make_array_from_callback(rows.shape, like.sharding, rows.__getitem__)


def _has_same_clients(source: Run, run: Run) -> bool:
    sizes = {(x.workers, building.period(x)) for x in (source, run)}
    return server.has_server(source) and len(sizes) == 1


def _in_units_of(run: Run, ancestor: Ancestor, task: Task) -> Ancestor:
    """Rescale fields that hold updates: at the constant rate, or else at rate 1."""
    convert = to_todays_units(ancestor.run, ancestor.step, _counter(ancestor.run))
    arrays = convert(ancestor.arrays) if convert else ancestor.arrays
    if fields := catalog.entry(run.algorithm.name)._declared.scaled_by_rate:
        rates = map(catalog.learning_rate, (run, ancestor.run))
        new, old = (1.0 if isinstance(x, str | dict) else x for x in rates)
        fields = [fields] if isinstance(fields, str) else fields
        paths = paths_of(building.endless(ancestor.run), task, fields)
        for name in fields:
            arrays = _scaled(arrays, paths.get(name, []), new / old)
            if name not in paths and new != old:
                raise ValueError(
                    f"scaled_by_rate names {name!r}, and the state of "
                    f"{run.algorithm.name} has no such field to scale to the new "
                    "rate. Make the state a NamedTuple or a dict"
                )
    return ancestor._replace(arrays=arrays)


def _scaled(
    arrays: checkpoint.Arrays, paths: list[str], factor: float
) -> checkpoint.Arrays:
    """Multiply leaves of a train state, also where clients have stored them."""
    endings = *paths, *(f"[{path!r}]" for path in paths)
    return arrays | {
        path: np.asarray(x * factor)
        for path, x in arrays.items()
        if path.endswith(endings)
    }


def _with_hyperparameters_of(run: Run, ancestor: Ancestor, task: Task) -> Ancestor:
    """Let a new config win over the settings that an optimizer's state has stored."""
    arrays = dict(ancestor.arrays)
    top = catalog.optimizer_state_path(run)
    if top and run.optimizer != ancestor.run.optimizer:
        for path, x in inherited.hyperparameters(run, task, _shapes(run, task)).items():
            if top + path in arrays:
                arrays[top + path] = np.full_like(arrays[top + path], x)
    return ancestor._replace(arrays=arrays)


def _shapes(run: Run, task: Task) -> optax.Params:
    key = jax.random.key(0)
    return jax.eval_shape(lambda key: float64.cast(run, task.init(key)), key)


def _resumed(
    ancestor: Ancestor, run: Run, task: Task, like: TrainState, counter: int
) -> Any:
    source = ancestor.run
    workers = Workers.simulate(source.shape)
    whole = Before(_counter(source)).whole(source)
    init, _ = functions(RunParts(whole, task), workers.axis_name)
    initial = initial_params(run, task)
    state = workers.spmd(init)(initial)
    arrays = factors.recut(ancestor.arrays, to_arrays(state))
    if server.has_server(source):
        # It has stored the model once, and Adam's counter for each client.
        arrays = {
            path: arrays[path][0]
            if arrays[path].ndim > x.ndim
            else np.broadcast_to(arrays[path], x.shape)
            for path, x in to_arrays(state).items()
            if path in arrays
        }
        if source._resets_optimizer:  # between rounds, it has stored no moments
            arrays = to_arrays(state) | arrays
    arrays = checkpoints.in_layout_of(to_arrays(state), arrays, ancestor._checkpoint)
    state = from_arrays(arrays, state)
    specs = workers.specs(init, initial)
    if path := catalog.optimizer_state_path(run):
        state = _with_schedule_of(like, state, path, lambda: np.int32(counter))
        specs = _with_schedule_of(like, specs, path, P)
    if layouts.has_own_parts(state) and not layouts.has_own_parts(like):
        raise ValueError("it has memory: {owners: ...}, so this run needs that too")
    if layouts.has_own_parts(like) and not layouts.has_own_parts(state):
        if source.shape != run.shape:
            raise ValueError(
                "a run can add memory: {owners: ...} or change the workers, but not "
                "both. Resume twice"
            )
        return from_arrays(to_arrays(state), like)
    if source.shape != run.shape:
        nodes = source.peers if source.per_node > 1 else None
        return resize(
            tuple(state), specs, tuple(like), workers=run.workers, nodes=nodes
        )
    if found := difference(to_arrays(state), to_arrays(like)):
        raise ValueError("{} is {} in that run, and {} in this one".format(*found))
    return state


def _with_schedule_of(
    like: Any, tree: Any, optimizer: str, count: Callable[[], Any]
) -> Any:
    """Add or remove the count of a schedule, if only one of two runs has a schedule."""
    kinds = optax.ScaleByScheduleState, optax.EmptyState
    is_rate = lambda x: isinstance(x, kinds)  # noqa: E731
    wanted = dict(jax.tree.leaves_with_path(like, is_leaf=is_rate))

    def convert(path, old):
        new = wanted.get(path)
        is_other = is_rate(old) and is_rate(new) and type(old) is not type(new)
        if not is_other or not keystr(path).startswith(optimizer):
            return old
        return new if isinstance(new, optax.EmptyState) else kinds[0](count())

    return jax.tree.map_with_path(convert, tree, is_leaf=is_rate)


def started(ancestor: Ancestor, run: Run, task: Task) -> TrainState:
    """Initialize a run from another run's parameters; their algorithms may differ.

    If both runs use an optimizer of the same name, its moments are kept, but never its
    rate or its schedule. The model state, such as batch statistics, is kept, too. Every
    worker gets the mean over the ancestor's workers. The state of the algorithm,
    such as residuals or an outer momentum, is reset.

    Returns:
        The train state of simulated workers.

    Raises:
        ValueError: if the parameters are those of another model.
    """
    source, arrays = ancestor.run, dict(ancestor.arrays)
    for old, new in (".server[0]", ".params"), (".server[1]", ".task.model"):
        inside = (path for path in ancestor.arrays if path.startswith(old))  # a round
        arrays |= {path.replace(old, new, 1): arrays[path] for path in inside}

    def mean(name: str, like: Any) -> np.ndarray:
        found = arrays.get(name)
        if found is None or like.shape not in (found.shape, found.shape[1:]):
            raise ValueError(f"it has no {name} of shape {like.shape}.")
        if found.shape != like.shape:
            found = found.mean(0, dtype=np.float64)
        return found.astype(like.dtype)

    shapes = _shapes(run, task)
    params = jax.tree.map_with_path(lambda p, x: mean(f".params{keystr(p)}", x), shapes)
    moments = {}
    old_path, new_path = (
        catalog.optimizer_state_path(source),
        catalog.optimizer_state_path(run),
    )
    if old_path and new_path and source.optimizer.name == run.optimizer.name:
        for path, x in inherited.moments(source, run, task, shapes).items():
            if old_path + path in ancestor.arrays:
                moments[new_path + path] = mean(old_path + path, x)

    if task.init_state is not None:
        own = jax.eval_shape(task.init_state, jax.random.key(0))
        for path, x in jax.tree.leaves_with_path(own):
            name = f".task.model{keystr(path)}"
            has_rows = name in arrays and arrays[name].shape != x.shape
            if has_rows and source.algorithm.arguments.get("aggregator"):
                arrays[name] = statistics.middle(arrays[name])  # as it was scored
            moments[name] = mean(name, x)

    def keep_moment(path, new):
        old = moments.get(keystr(path))
        return new if old is None else jax.device_put(np.broadcast_to(old, new.shape))

    workers = Workers.simulate(server.of_cohort(run).shape)
    init, _ = functions(RunParts(run, task), workers.axis_name)
    return jax.tree.map_with_path(keep_moment, workers.spmd(init)(params))


def _field_name(run: Run) -> str:
    return "start_from" if run.start_from else "resume_from"


def leak(run: Run, task: Task) -> str:
    """Say why a run could test on samples that its ancestor was trained on, if so."""
    folder = folder_of(run)
    if not (stored := folder and folders.read_run(folder)):
        return ""
    source = stored.run
    then = sources.stored(source) or {}
    # Another task on other files is a fine-tuning, whose data are meant to differ.
    shared = then.keys() & sources.current(run, task).keys()
    files = [x for x in shared if sources.is_data(x) and "tokenizer" not in x]
    if source.task != run.task and not files:
        return ""
    if begun := origin.read(source.folder):
        made = inputs.of(source, task)  # the data may depend on the workers
        is_same = _fingerprint.are_equal(begun.data, made.fingerprint) or (
            begun.test and _fingerprint.are_equal(begun.test, made.test_fingerprint)
        )
        inputs.of(run, task)  # the task may keep statistics of its last data
    else:
        is_same = all(map(sources.is_code, sources.edited(then)))
    if is_same:
        return ""
    return (
        f"{_field_name(run)}: the task's data are not those of {folder}, so the new "
        "test set may hold samples that the model was trained on. Restore the data, "
        "and give every split a seed; or keep the test set in a file of its own, and "
        "train the ancestor again. If no test sample is in the old data, add --reuse"
    )


def find(run: Run) -> Ancestor:
    """Read the ancestor of a run; errors are the same as in :func:`begin`."""
    field = _field_name(run)
    folder = folder_of(run)
    assert folder is not None
    stored = folders.read_run(folder)
    if stored is None:
        raise RunError(
            f"{field}: {folder} has no config.yaml. Name the folder of a run, "
            "runs/EXPERIMENT/LABEL-HASH-sSEED."
        )
    own = stored.run
    # A task's default may have changed; `leak` compares the data.
    is_same_task = own.task in [x.task for x in stored_configs.earlier(run, folder)]
    for what, flag, there, here in (
        ("task", "task", own.task, own.task if is_same_task else run.task),
        ("algorithm", "algorithms", own.algorithm.name, run.algorithm.name),
        *[("precision", "compute", own.compute, run.compute)]
        * ("float64" in (own.compute, run.compute)),
    ):
        if run.resume_from and there != here:
            raise ConfigError(
                f"resume_from: the {what} of {folder} is {there}, and that of this run "
                f"is {here}. They must be equal: use --{flag} {there}. To take only "
                "the parameters, use --start-from."
            )
    if run.resume_from:
        require_same_rounds(own, run, folder)
    elif own.workers > 1 and personal.has_own_models(own):
        raise ConfigError(
            f"start_from: each client of {folder} has its own model, so there is none "
            "for all to start from. To train these clients further, use --resume-from."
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
    return _record(folder, name).get("ancestors", [])


def _record(folder: Path, name: str) -> dict[str, Any]:
    try:
        found = integrity.read_document(folder / split_seed.ANCESTRY, name)
    except RunError as error:
        raise RunError(f"{error}. {AGAIN}") from None
    return found.value if found else {}
