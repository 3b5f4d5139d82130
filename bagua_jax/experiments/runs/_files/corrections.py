"""Name stored runs whose numbers a later version has corrected.

They are still read and continued, so a mean over seeds could mix wrong and right ones.
Each line of the changelog that says to run a config again has a function here, if
the files of a run can tell that it may be touched.
"""

import dataclasses
import functools
import inspect
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bagua_jax._internal import warning
from bagua_jax._version import __version__
from bagua_jax.experiments.config import (
    ConfigError,
    OptimizerConfig,
    Run,
    _arguments,
    _keywords,
    check_value,
)
from bagua_jax.experiments.config._timeline import SECONDS
from bagua_jax.experiments.runs._files import integrity

if TYPE_CHECKING:
    from bagua_jax.processes.shard_files import Stored

_Test = Callable[[Run], object]
"""Whether a fault may have touched a run; it can read the files in ``run.folder``."""


@dataclasses.dataclass(frozen=True)
class _Fault:
    since: str
    corrected_in: str
    text: str
    touches: _Test


_FAULTS: list[_Fault] = []
_MAX_BYTES = 2**28  # of a file that is read only to decide on a warning
_PERMUTE = "collective-permute"


def warn_if_outdated(run: Run, folder: Path) -> None:
    """Warn, once for an experiment, if a version with a known fault began a run."""
    run = run.stored_in(folder, run.key)
    version = _version_of("bagua-jax", run)
    for fault in _FAULTS:
        is_then = _order(fault.since) <= _order(version) < _order(fault.corrected_in)
        if is_then and fault.touches(run):
            text = fault.text.replace("{name}", run.algorithm.name)
            _warn_once(folder.parent.absolute(), version, text)


def has_wrong_times(run: Run) -> bool:
    """Return whether an earlier version has recorded other times than the timeline's.

    Such a run cannot continue, because its steps and its jobs in flight differ too.
    """
    if run._timeline is None or _version_of("bagua-jax", run) == __version__:
        return False
    times = dict(enumerate(run._timeline.seconds.tolist()))
    records = integrity.peek(run.folder / "metrics.jsonl")
    return any(x[SECONDS] != times.get(x["step"]) for x in records if SECONDS in x)


@functools.cache
def _warn_once(experiment: Path, version: str, fault: str) -> None:
    warning.warn(
        f"{experiment.name}: version {version} began runs with {fault}. This is "
        + _keywords.spoken("corrected in new runs; --overwrite repeats the old ones.")
    )


def _corrected(version: str, text: str, since: str = "0.1") -> Callable[[_Test], None]:
    """Register a fault that ``version`` corrects.

    ``text`` continues "began runs with", and ``{name}`` in it is the algorithm.
    """
    return lambda touches: _FAULTS.append(_Fault(since, version, text, touches))


def _version_of(package: str, run: Run) -> str:
    facts = integrity.glance(run.folder / "environment.json")
    return str(facts.get("versions", {}).get(package))


def _order(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


# --- 0.14 ---


@_corrected(
    "0.14",
    "one worker on a clock, whose time included a link or a slowdown",
    since="0.13",
)
def _slowed_baseline(run: Run) -> bool:
    return run.workers == 1 and bool(run.link or run.slowdown)


@_corrected(
    "0.14",
    "{name} on a link. All its workers paid for the mean bytes, and not for those of "
    "the busiest link, or of a mean through a server",
    since="0.13",
)
def _mean_link(run: Run) -> bool:
    if not run.link or run.workers <= 2:
        return False
    is_gossip = "topology" in run.algorithm.arguments
    return any(
        len(x["groups"]) < run.workers if x["kind"] == _PERMUTE else is_gossip
        for x in _collectives(run)
    )


@_corrected(
    "0.14",
    "{name} on a clock, whose workers waited for all, and not for their neighbours",
    since="0.13",
)
def _unseen_graph(run: Run) -> bool:
    if run.step_seconds is None or "topology" in run.algorithm.arguments:
        return False
    return _is_custom(run) and any(x["kind"] == _PERMUTE for x in _collectives(run))


@_corrected(
    "0.14",
    "{name} on a link, which paid the latency only once for several rounds",
    since="0.13",
)
def _one_latency(run: Run) -> bool:
    if not run.link or run.workers == 1:
        return False
    summary = integrity.glance(run.folder / integrity.SUMMARY)
    mean = (summary.get("rounds") or 0) / max(1, summary.get("steps", 0))
    return (
        max([mean, *filter(None, summary.get("timetable", {}).get("rounds", ()))]) > 1
    )


@_corrected(
    "0.14",
    "a network of different links, of which all workers got the first",
    since="0.13",
)
def _first_link(run: Run) -> bool:
    if not run.link or run.workers <= 2:
        return False
    has_nodes = re.search(rb"per_node\W+2\b", _bytes_of(Path(run.link)))
    return run.link == "geo" or bool(has_nodes)


@_corrected(
    "0.14",
    "{name} and max_staleness: 0, which downloaded whole models even if its "
    "compressed results were smaller",
    since="0.13",
)
def _dense_downlink(run: Run) -> bool:
    if not (run._buffer and run.is_sampled) or run._has_late_clients:
        return False
    parts = integrity.glance(run.folder / integrity.SUMMARY).get("link_parts", {})
    model = parts.get("downlink", {}).get("the model", 0)
    return 0 < sum(parts.get("uplink", {}).values()) < model


# --- 0.12 ---


@_corrected(
    "0.12", "a float64 sweep, which built the JAX arrays of your task in float32"
)
def _narrow_task(run: Run) -> bool:
    top = run.folder.parent
    is_swept = top.name.endswith("-sweep") or (top / "sweep.json").exists()
    return is_swept and run.compute == "float64" and ":" in _task_name(run)


@_corrected("0.12", "tune, which trained all trials on the data of the first seed")
def _first_trials_data(run: Run) -> bool:
    top = run.folder.parent
    return top.name.endswith("-trials") and any(top.glob(f"*-s{run.seed - 1}"))


# --- 0.11 ---


@_corrected(
    "0.11",
    "{name} on devices. After another run in the same process, it could train with "
    "that run's arrays, columns of data or callbacks",
)
def _reused_program(run: Run) -> bool:
    if run.where == "simulate" or _has_server(run):
        return False
    if re.search(r"\w:[A-Za-z_]", str(run.identity)):  # the user's module:name
        return True
    # Of our own constants, only demo's basis and the tables of graphs exceed 1 KiB.
    has_large_graph = "topology" in run.algorithm.arguments and run.workers > 8
    omits_constants = _order(_version_of("jax", run)) >= [0, 11]
    return omits_constants and (has_large_graph or run.algorithm.name == "demo")


@_corrected(
    "0.11", "a cast on accelerators, whose compiler could leave out its rounding"
)
def _dropped_cast(run: Run) -> bool:
    if not _is_on_accelerators(run):
        return False
    has_cast = re.search(r"\bcast\b", str(run.algorithm.arguments))
    return bool(has_cast) or _may_use("cast(", run) or _may_use("float16", run)


@_corrected(
    "0.11", "a convex task on accelerators. In a sweep it could stall at TF32's floor"
)
def _rounded_products(run: Run) -> bool:
    names = "libsvm", "logistic", "breast_cancer", "adult"
    is_convex = _task_name(run) in names or "layers=0" in run.task
    return is_convex and run.compute == "float32" and _is_on_accelerators(run)


@_corrected(
    "0.11", "{name}, whose bytes, rounds and predicted times left out its first steps"
)
def _early_phases(run: Run) -> bool:
    if not (summary := integrity.glance(run.folder / integrity.SUMMARY)):
        return False  # costs are counted when a run ends
    if "timetable" in summary:
        return False
    if run.algorithm.name in ("zero_one_adam", "marina"):
        return run.algorithm.arguments.get("probability") != 1
    sent = summary.get("wire") or {}
    has_phase = sent.get("warmup_bytes_per_worker") != sent.get("bytes_per_worker")
    is_named = bool(run.algorithm.arguments.get("warmup_steps"))
    return _is_custom(run) and has_phase and not is_named


# --- 0.10 ---


@_corrected(
    "0.10", "from_model and a custom loss. Any negative labels counted as mistakes"
)
def _negative_labels(run: Run) -> bool:
    if not _may_have_metric("accuracy", run):
        return False
    modules = (path for path in _source_files(run) if path.suffix == ".py")
    return any(re.search(rb"(?s)from_model\(.*loss=", _bytes_of(x)) for x in modules)


@_corrected(
    "0.10", "a file of UTF-8 with invalid bytes, which was read as Windows-1252"
)
def _misread_text(run: Run) -> bool:
    reads_text = _task_name(run) in ("kjv", "kjv_gpt", "language", "table")
    return reads_text and any(map(_is_damaged_utf8, _source_files(run)))


@_corrected(
    "0.10", "a metric that was NaN, which ended them even if the model was finite"
)
def _undefined_metric(run: Run) -> bool:
    has_diverged = integrity.glance(run.folder / integrity.SUMMARY).get("diverged")
    log = _bytes_of(run.folder / "log.txt") if has_diverged else b""
    return bool(re.search(rb"diverged: the evaluation gives .*: nan", log))


@_corrected(
    "0.10",
    "{name} and a warm-up, which left its model_copy stale unless that is named anchor",
    since="0.9",
)
def _own_warmup(run: Run) -> bool:
    given = run.algorithm.arguments
    return _is_custom(run) and any(given[name] for name in given if "warm" in name)


@_corrected(
    "0.10", "{name} on 16-bit parameters. If it exchanges models, it lost small updates"
)
def _own_rounding(run: Run) -> bool:
    if not _is_custom(run):
        return False
    arrays = _saved_arrays(run)
    has_narrow_models = any(
        name.startswith(".params") and x.dtype.itemsize < 4
        for name, x in arrays.items()
    )
    return has_narrow_models and not any(".remainder" in name for name in arrays)


@_corrected(
    "0.10",
    "bytegrad with block, which could round a small array to zero next to a larger one",
)
def _shared_blocks(run: Run) -> bool:
    given = run.algorithm.arguments
    has_blocks = run.algorithm.name == "bytegrad" and given.get("block") is not None
    return has_blocks and given.get("error_feedback", "none") == "none"


@_corrected("0.10", "an ancestor, whose learning rate their optimizer could keep")
def _inherited_rate(run: Run) -> bool:
    if run.optimizer.name in ("prodigy", "dadapt_adamw", "fromage", "madgrad"):
        return bool(run.start_from) and _is_schedule(run.optimizer.learning_rate)
    has_ancestor = bool(run.start_from or run.resume_from)
    return has_ancestor and any(".hyperparams" in name for name in _saved_arrays(run))


# --- 0.9 ---


@_corrected(
    "0.9",
    "{name}, whose uplink and downlink left out Sampling(means=...) and earlier "
    "models, and counted means that are only recorded",
    since="0.6",
)
def _own_links(run: Run) -> bool:
    if not _is_custom(run):
        return False
    summary = integrity.glance(run.folder / integrity.SUMMARY)
    return _has_server(run) or "uplink_bytes_per_worker" in summary


@_corrected(
    "0.9",
    "{name}. If it takes `client` inside a chain or a wrapper, it could be weighted "
    "twice, or lose sizes, seed and records",
    since="0.8",
)
def _wrapped_client(run: Run) -> bool:
    return _is_custom(run) and (_has_server(run) or _may_use("client", run))


@_corrected("0.9", "{name} and a lost worker, after which the model was pushed away")
def _lost_worker(run: Run) -> bool:
    has_memory = run.algorithm.name in ("powersgd", "dion", "orth_dion", "ecd_psgd")
    return has_memory and any(world.get("went") for world in _worlds(run))


@_corrected("0.9", "demo in a hierarchy, whose momentum shrank if workers came or went")
def _resized_demo(run: Run) -> bool:
    if run.algorithm.name != "demo" or not run.algorithm.arguments.get("compressor"):
        return False
    return run.per_node > 1 and bool(run.resume_from or _worlds(run)[1:])


@_corrected("0.9", "{name} on jax 0.10, which could miscompile gossip with identity()")
def _miscompiled_gossip(run: Run) -> bool:
    if not _is_custom(run) or run.where != "simulate" or _has_server(run):
        return False
    is_old_jax = _order(_version_of("jax", run)) < [0, 11]
    return is_old_jax and _is_on_cpus(run) and _may_use("identity", run)


@_corrected(
    "0.9",
    "{name} and resume_from. At another rate, its fields in scaled_by_rate were not "
    "scaled if they are in a dict or a chain",
    since="0.8",
)
def _unscaled_fields(run: Run) -> bool:
    return bool(run.resume_from) and _may_use("scaled_by_rate", run)


@_corrected("0.9", "defaults of {name} that sweep --overwrite had kept", since="0.4")
def _kept_defaults(run: Run) -> bool:
    # All other defaults have changed before 0.4.
    return bool({*_arguments.of(run.algorithm.arguments).earlier} - {"revise_variance"})


@_corrected("0.9", "islands, which took too many steps after an interruption")
def _interrupted_islands(run: Run) -> bool:
    journals = run.folder.glob("steps-*.jsonl") if _has_islands(run) else ()
    return any(
        sum("starts" in x for x in integrity.peek(path)) > 1 for path in journals
    )


# --- 0.8 ---


@_corrected("0.8", "{name}, whose mean model drifted in long float32 runs")
def _drift(run: Run) -> bool:
    names = "exact_diffusion", "d2", "scaffnew", "choco_sgd", "gradient_tracking"
    is_long = run.steps >= 1000 and run.compute != "float64"
    return is_long and run.algorithm.name in names


@_corrected("0.8", "{name}, whose frozen variance could cause huge steps")
def _frozen_variance(run: Run) -> bool:
    names = "qadam", "one_bit_adam", "one_bit_lamb", "zero_one_adam"
    return run.algorithm.name in names


@_corrected("0.8", "compute: bfloat16, in which most tasks also computed their loss")
def _narrow_loss(run: Run) -> bool:
    return run.compute == "bfloat16"


@_corrected(
    "0.8",
    "{name} on a server's clients. Its downlink left out the server's fields, and its "
    "keys, counters and means of integers were not checked",
)
def _own_method(run: Run) -> bool:
    return _is_custom(run) and _has_server(run)


@_corrected(
    "0.8",
    "a custom task. If it normalizes by its batch in evaluation, the metrics of a "
    "large test set are wrong",
    since="0.7",
)
def _chunked_evaluation(run: Run) -> bool:
    return ":" in _task_name(run)


@_corrected(
    "0.8",
    "{name}, which got objects instead of text for arguments without a type",
    since="0.7",
)
def _untyped_arguments(run: Run) -> bool:
    values = run.algorithm.arguments.values()
    return _is_custom(run) and any(isinstance(value, str) for value in values)


@_corrected("0.8", "participation: 1.0, and no server to average a model state")
def _missing_server(run: Run) -> bool:
    may_have_state = _task_name(run) == "images" or ":" in _task_name(run)
    return may_have_state and run.participation is not None and not run._needs_server


@_corrected("0.8", "rounds of {name}, which were too short")
def _short_rounds(run: Run) -> bool:
    name = run.algorithm.name
    has_coin = name == "scaffnew" and run.algorithm.arguments.get("probability", 1) != 1
    return bool(run.rounds) and (has_coin or name == "hierarchical_averaging")


@_corrected("0.8", "local_epochs, whose measured seconds include compiling")
def _seconds_of_epochs(run: Run) -> bool:
    return bool(run.local_epochs)


@_corrected("0.8", "qg_cifar10, which lacked the paper's Nesterov momentum")
def _qg_cifar10(run: Run) -> bool:
    return run.experiment == "qg_cifar10"


@_corrected("0.8", "an npz file. With 2, or 4 or more, channels first it was misread")
def _channels_first(run: Run) -> bool:
    return _task_name(run) == "images" and ".npz" in run.task


@_corrected("0.8", "{name} and a lost worker, after which the model drifted")
def _lost_correction(run: Run) -> bool:
    has_corrections = run.algorithm.name in ("exact_diffusion", "d2")
    return has_corrections and any(world.get("went") for world in _worlds(run))


# --- 0.7 ---


@_corrected("0.7", "an outer schedule, which did not reach its end")
def _outer_schedule(run: Run) -> bool:
    try:
        return _is_schedule(_rate_of(run.algorithm.arguments.get("outer_optimizer")))
    except ConfigError:  # a custom algorithm may give the name another meaning
        return False


@_corrected("0.7", "a schedule in acco, which did not reach its end")
def _acco_schedule(run: Run) -> bool:
    given = run.algorithm.arguments
    if run.algorithm.name != "acco":
        return False
    rates = given.get("learning_rate"), _rate_of(given.get("inner_optimizer"))
    return any(map(_is_schedule, rates))


@_corrected("0.7", "a schedule in scaffold, whose controls kept an old rate")
def _scaffold_schedule(run: Run) -> bool:
    has_schedule = _is_schedule(run.optimizer.learning_rate)
    return has_schedule and run.algorithm.name == "scaffold"


@_corrected(
    "0.7",
    "participation. Their numbers are wrong if they have BatchNorm or a local Adam, "
    "and their downlink if they compress",
)
def _sampling(run: Run) -> bool:
    return run.is_sampled


@_corrected(
    "0.7",
    "local steps. If the task has a weight, it scaled a worker's rate",
    since="0.3",
)
def _weighted_local_steps(run: Run) -> bool:
    may_have_weight = _task_name(run) == "verses" or ":" in _task_name(run)
    return may_have_weight and run.algorithm.arguments.get("local_steps", 1) != 1


@_corrected("0.7", "epochs of marina, which left out its second gradients")
def _second_gradients(run: Run) -> bool:
    return bool(run.epochs) and run.algorithm.name == "marina"


@_corrected("0.7", "async and a schedule-free optimizer, evaluated at the wrong point")
def _schedule_free(run: Run) -> bool:
    return "schedule_free" in run.optimizer.name and run.folder.name.startswith(
        "async-"
    )


# --- earlier versions; `ancestry` and `folders` name resumed runs and old defaults ---


@_corrected(
    "0.6", "local steps on CPU devices, whose cached programs mixed up messages"
)
def _cached_branches(run: Run) -> bool:
    has_branches = run.algorithm.arguments.get("local_steps", 1) != 1
    is_old_jax = _order(_version_of("jax", run)) < [0, 12, 1]
    return has_branches and run.where == "devices" and is_old_jax and _is_on_cpus(run)


@_corrected("0.4", "a schedule in {name}, which was wrong if the rate jumped or was 0")
def _divided_by_rate(run: Run) -> bool:
    names = "slowmo", "quasi_global_momentum", "zero_one_adam"
    rate = run.algorithm.arguments.get("learning_rate")
    return run.algorithm.name in names and _is_schedule(rate)


@_corrected("0.4", "islands, which could lose their last moves or merge a diverged one")
def _early_islands(run: Run) -> bool:
    return _has_islands(run)


# --- facts of a run ---


def _source_files(run: Run) -> list[Path]:
    """Return the user's modules and data files, as seen from the working directory."""
    names = integrity.glance(run.folder / "sources.json").get("digests", ())
    return [Path(name).absolute() for name in names]


def _may_have_metric(name: str, run: Run) -> bool:
    """Return whether a run has a metric in its first evaluation, or has none yet."""
    try:
        with open(run.folder / integrity.METRICS, "rb") as file:
            return f'"eval/{name}"'.encode() in file.read(2**16)
    except OSError:
        return True


def _bytes_of(path: Path) -> bytes:
    try:
        return path.read_bytes() if path.stat().st_size <= _MAX_BYTES else b""
    except OSError:
        return b""


@functools.cache
def _is_damaged_utf8(path: Path) -> bool:
    raw = _bytes_of(path)
    text = raw.decode(errors="ignore")
    letters = len(text) - len(text.encode("ascii", "ignore"))
    return 0 < len(raw) - len(text.encode()) < letters


def _task_name(run: Run) -> str:
    return run.task.partition("(")[0]


def _has_islands(run: Run) -> bool:
    return run.folder.name.startswith("async-islands-")


def _is_on_cpus(run: Run) -> bool:
    return "cpu" in integrity.glance(run.folder / "environment.json").get("devices", ())


def _is_on_accelerators(run: Run) -> bool:
    kinds = integrity.glance(run.folder / "environment.json").get("devices", ())
    return any(kind != "cpu" for kind in kinds)


def _collectives(run: Run) -> list[dict[str, Any]]:
    """Return those of a step after the warm-up; a run has them once it is finished."""
    sent = integrity.glance(run.folder / integrity.SUMMARY).get("wire") or {}
    return sent.get("collectives", [])


def _worlds(run: Run) -> list[dict[str, Any]]:
    """Return the sets of processes that have trained an elastic run."""
    return integrity.glance(run.folder / "worlds.json").get("worlds", [])


def _may_use(word: str, run: Run) -> bool:
    """Return whether a custom algorithm's arguments or module may have a word."""
    if not _is_custom(run):
        return False
    try:
        source = inspect.getsource(sys.modules[run.algorithm.name.partition(":")[0]])
    except (KeyError, OSError, TypeError):
        return True
    return word in f"{source}{run.algorithm.arguments}"


def _saved_arrays(run: Run) -> dict[str, "Stored"]:
    from bagua_jax.processes import shard_files  # --help must not import JAX

    saved = max(run.folder.glob("checkpoints/*/*/0-of-*.npz"), default=None)
    try:
        return shard_files.find(saved.parent) if saved else {}
    except (OSError, ValueError):  # whoever reads the checkpoint reports that
        return {}


def _is_custom(run: Run) -> bool:
    return ":" in run.algorithm.name


def _has_server(run: Run) -> bool:
    return bool(run.local_epochs) or run.participation is not None


def _rate_of(optimizer: Any) -> Any:
    if optimizer is None:
        return None
    return check_value(optimizer, OptimizerConfig, "optimizer").learning_rate


def _is_schedule(rate: Any) -> bool:
    return isinstance(rate, str | dict)
