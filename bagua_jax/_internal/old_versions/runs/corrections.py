"""The faults of earlier versions that gave a stored run wrong numbers.

Each line of the changelog or of docs/upgrading.md that says to run a config again has a
row in :data:`ROWS`, if the files of a run can tell that it may be touched.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from bagua_jax._internal.old_versions.runs import files, old_defaults
from bagua_jax._internal.old_versions.runs.facts import Facts
from bagua_jax._version import __version__


class Above(NamedTuple):
    """A number must be larger than this one."""

    limit: float


class Before(NamedTuple):
    """A version must be earlier than this one."""

    version: str


class Not(NamedTuple):
    """A value must fail this test."""

    test: "Test"


Test = bool | int | str | tuple[str, ...] | Above | Before | Not
"""What a field must be.

``True`` and ``False`` say whether it is set, and neither 0 nor empty. A number must be
equal. A text is a regular expression that is searched in the value, or in its ``repr``.
A tuple lists names, of which a task or another call must have one.
"""


class Correction:
    """A fault, and the runs that it may have touched.

    Args:
        corrected_in: the first version without it.
        text: continues "began runs with"; ``{name}`` in it is the algorithm.
        *cases: a run is touched if it passes all tests of one case. The keys are the
            fields of :mod:`.facts`.
        since: the first version with the fault.
    """

    def __init__(
        self, corrected_in: str, text: str, *cases: Mapping[str, Test], since: str = "0"
    ):
        self.corrected_in = corrected_in
        self.text = text
        self.cases = cases
        self.since = since


def of(folder: Path, config: Mapping[str, Any]) -> list[str]:
    """Describe the known faults of the run in a folder.

    Args:
        folder: its folder.
        config: its settings, with one mapping under ``algorithm``.

    Returns:
        Clauses such as ``version 0.7.0 began runs with ...``.
    """
    if not (version := files.begun_by(folder)):
        return []
    run = Facts(folder, config)
    return [
        f"version {version} began runs with "
        + row.text.replace("{name}", run["algorithm.name"])
        for row in ROWS
        if files.is_before(version, row.corrected_in)
        and not files.is_before(version, row.since)
        and any(all(_passes(run[k], x) for k, x in case.items()) for case in row.cases)
    ]


def _passes(value: Any, test: Test) -> bool:
    match test:
        case Above(limit):
            return isinstance(value, int | float) and value > limit
        case Before(version):
            return files.is_before(str(value), version)
        case Not(other):
            return not _passes(value, other)
        case bool():
            return bool(value) == test
        case str():
            return value is not None and bool(re.search(test, str(value)))
        case tuple():
            return str(value).partition("(")[0] in test
    return value == test


def has_other_times(folder: Path, key: str, times: Mapping[int, float]) -> bool:
    """Return whether an earlier version has recorded other simulated times.

    Such a run cannot continue, because its steps and its jobs in flight differ too.

    Args:
        folder: folder of the run.
        key: name of the time in a record.
        times: today's seconds, by step.
    """
    if files.begun_by(folder) == __version__:
        return False
    records = files.records(folder / "metrics.jsonl")
    return any(x[key] != times.get(x["step"]) for x in records if key in x)


_NAME = "algorithm.name"
_JAX = "environment.versions.jax"
_CUSTOM = {_NAME: ":"}
_CUSTOM_TASK = {"task": r"^[^(]*:"}
_REVISED = {
    _NAME: ("qadam", "one_bit_adam", "one_bit_lamb", "zero_one_adam"),
    "algorithm.revise_variance": True,
}
_TABLE = {"task": r"(?i)^table\b|\.(csv|tsv|txt)$"}
_WITH_OPTIMUM = "libsvm", "logistic", "quadratic", "breast_cancer", "adult"
_ON_CPUS = {"environment.devices": "'cpu'"}
_ON_ACCELERATORS = {"environment.devices": r"(\[|, )'(?!cpu')"}
_ON_DEVICES = {"where": ("devices", "processes"), "has_server": False}
_ISLANDS = {"place": "/async-islands-"}
_LOCAL_STEPS = {"algorithm.local_steps": Above(1)}
_UNTIMED = {"summary.steps": "", "summary.timetable": Not("")}
_LATE_WITHOUT_CHANCE = {
    "algorithm.wait.first": True,
    "algorithm.wait.max_staleness": Not(0),
    "is_sampled": True,
    "step_seconds": Not(r"\+\s*[0.]*[1-9]"),
}
_SCHEDULE = r"^[^\d.]|[/*]"  # anything but a number
_HAS_SCHEDULE = r"""^\w+\(\s*(learning_rate=)?[a-z]+\(|'learning_rate': ['{]"""

_CALLS = "task", "algorithm", "optimizer", "sharding", "slowdown"
_TRUTH_WORD = r"\b(label|clients|ignore|keep) *= *(\[([^\]]*,)? *)?(?i:on|yes) *[,)\]]"

_ROUNDS_OF_OUTER_MODEL = {"has_server": False, "was_scored_inside_a_round": True}

_IS_BLOCKWISE = r"^(?=blockwise\b|\{[^{]*'name': 'blockwise')"  # a call or a mapping
_BLOCKWISE = {"algorithm.compressor": _IS_BLOCKWISE}
_WITHOUT_FEEDBACK = "compressed_sgd", "diana", "marina", "ecd_psgd", "quantized_gossip"
_WITH_A_CHOICE = (  # an unbiased compressor has no feedback in them by default
    *("compressed_mean", "diloco", "streaming_diloco", "qadam"),
    *("fedavg", "fedavgm", "fedadam", "fedyogi", "fedbuff"),
)
_WITH_BYTES = "bytegrad", "qadam", "low_precision_decentralized", "cocktail_sgd"
_CODECS_WITH_BYTES = r"\b(blockwise|minmax_uint8|qsgd)\b"

ROWS = (
    # --- 0.19 ---
    Correction(
        "0.19",
        "{name}, which was scored by the mean of its workers, not by its outer model",
        {_NAME: ("streaming_diloco",), "place": Not("/async-")},
        _ROUNDS_OF_OUTER_MODEL
        | {_NAME: Not(("zero_one_adam",)), "saved_arrays": r"(?m)^\.opt_state.*anchor"},
        _ROUNDS_OF_OUTER_MODEL | _CUSTOM | {"method": "model_copy"},
    ),
    Correction(
        "0.19",
        "resume_from, which gave each worker's own state the samples of another one",
        {"has_another_partition": True, "has_state_of_workers": True},
    ),
    Correction(
        "0.19",
        "a table whose numbers or marks of gaps were read as categories",
        {"table_has_false_categories": True},
    ),
    Correction(
        "0.19",
        "an aggregator, which did not cover the model's statistics",
        {"algorithm.aggregator": True, "saved_arrays": r"(?m)^\.task\.model"}
        | {"workers": Above(2)},
    ),
    Correction(
        "0.19",
        "an aggregator that tolerated no faulty worker, because it combined too few",
        {"aggregator_tolerates_nobody": True},
    ),
    Correction(
        "0.19",
        "blockwise without error feedback, whose blocks could hold a small array next "
        "to a much larger one",
        _BLOCKWISE | {_NAME: _WITHOUT_FEEDBACK},
        _BLOCKWISE | {_NAME: Not(("qadam",)), "algorithm.error_feedback": "none"},
        {"algorithm.compressor": f"{_IS_BLOCKWISE}.*stochastic"}
        | {_NAME: _WITH_A_CHOICE, "algorithm.error_feedback": Not("worker|owner|both")},
    ),
    Correction(
        "0.19",
        "the task language, which computed in float32 whatever compute said",
        {"task": ("language",), "compute": ("bfloat16", "float64")},
    ),
    Correction(
        "0.19",
        "8-bit codes on accelerators, which could all become 255 with an older CUDA",
        _ON_ACCELERATORS | {_NAME: _WITH_BYTES},
        _ON_ACCELERATORS | {"algorithm": _CODECS_WITH_BYTES},
        _ON_ACCELERATORS | _CUSTOM | {"method": f"^$|{_CODECS_WITH_BYTES}"},
        since="0.2",
    ),
    # --- 0.18 ---
    Correction(
        "0.18",
        "a variable in an argument of {name}, whose bytes or steps may be those of "
        "another value",
        {_NAME: Not(":"), "algorithm": r"'(?!topology')\w+': (\{[^}]*)?'[^']*\$"},
        {_NAME: Not(":"), "algorithm.topology": r"^\$\{?\w+\}?$|\(.*\$"},
    ),
    Correction(
        "0.18",
        "an argument called name, whose value replaced the name of its function",
        *({field: r"[(,]\s*name\s*="} for field in _CALLS),
    ),
    Correction(
        "0.18",
        "a table whose rows were left out if they began with #",
        _TABLE | {"table_has_rows_with_a_hash": True},
    ),
    Correction(
        "0.18",
        "a table that lost a client or a class, or read two clients as one",
        _TABLE | {"table_lost_a_group": True},
    ),
    Correction(
        "0.18",
        "a table's column called On or Yes, for which the first column was taken",
        {"task": rf"^table\b.*{_TRUTH_WORD}"},
    ),
    Correction(
        "0.18",
        "{name}, whose learning rate rose when its warm-up ended",
        {_NAME: ("one_bit_adam",)},
    ),
    Correction(
        "0.18",
        "{name}, which one huge gradient made diverge",
        {_NAME: ("one_bit_lamb",), "summary.diverged": True},
    ),
    Correction(
        "0.18",
        "{name} on a custom graph. It drifted if the matrix was not doubly stochastic",
        {_NAME: ("decentralized", "quantized_gossip"), "algorithm.topology": ":"},
    ),
    Correction(
        "0.18",
        "{name}, which cut kernels before their last axis and sent too many bytes",
        {_NAME: ("powersgd",), "may_have_another_cut": True},
    ),
    Correction(
        "0.18",
        "the compressor powersgd, which made one matrix of all layers",
        {"algorithm": r"'(?!name'|label')\w+': (\{[^}]*)?'[^']*\bpowersgd\b"}
        | {"may_have_matrices": True},
    ),
    # --- 0.17 ---
    Correction(
        "0.17",
        "a test set that may hold samples on which the model was trained before",
        {"environment.origin.warnings": "may have been trained on test samples"},
        {"environment.origin": False, "has_another_seed_than_its_ancestor": True},
    ),
    Correction(
        "0.17",
        "{name}, which never trained an entry without a gradient in the warm-up, such "
        "as the embedding of a rare word",
        _REVISED | _CUSTOM_TASK,
        _REVISED | {"task": r"^(kjv|language|verses)"},
        since="0.8",
    ),
    Correction(
        "0.17",
        "ties on the clock, after which clients got too new a model",
        _LATE_WITHOUT_CHANCE | {"has_tied_updates": True},
        _LATE_WITHOUT_CHANCE | {"has_idle_clients": True, "slowdown": Not("lognormal")},
        since="0.13",
    ),
    Correction(
        "0.17",
        "a regression whose first weights made SGD unstable",
        {"table.label_scale": True, "optimizer.name": ("sgd",)}
        | {"task": Not(r"layers\s*=\s*0")},
    ),
    Correction(
        "0.17",
        "a column of ids among the features, which can give the label away",
        {"table.features": f"'({old_defaults.ID})'"},
    ),
    Correction(
        "0.17",
        "a gap and an optimum of all samples, which is not the objective of unequal "
        "clients or of a split that leaves samples out",
        {"task": _WITH_OPTIMUM, "may_weigh_samples_unequally": True},
    ),
    # --- 0.14 ---
    Correction(
        "0.14",
        "one worker on a clock, whose time included a link or a slowdown",
        {"workers": 1, "link": True},
        {"workers": 1, "slowdown": True},
        since="0.13",
    ),
    Correction(
        "0.14",
        "{name} on a link. All its workers paid for the mean bytes, and not for those "
        "of the busiest link, or of a mean through a server",
        {"link": True, "workers": Above(2), "has_uneven_links": True},
        since="0.13",
    ),
    Correction(
        "0.14",
        "{name} on a clock, whose workers waited for all, and not for their neighbours",
        _CUSTOM
        | {"step_seconds": True, "algorithm.topology": False}
        | {"summary.wire.collectives": "collective-permute"},
        since="0.13",
    ),
    Correction(
        "0.14",
        "{name} on a link, which paid the latency only once for several rounds",
        {"link": True, "workers": Above(1), "most_rounds": Above(1)},
        since="0.13",
    ),
    Correction(
        "0.14",
        "a network of different links, of which all workers got the first",
        {"link": ("geo",), "workers": Above(2)},
        {"link": True, "workers": Above(2), "link_file": r"per_node\W+2\b"},
        since="0.13",
    ),
    Correction(
        "0.14",
        "{name} and max_staleness: 0, which downloaded whole models even if its "
        "compressed results were smaller",
        {"algorithm.wait.max_staleness": 0, "is_sampled": True}
        | {"uplink_is_compressed": True},
        since="0.13",
    ),
    # --- 0.12 ---
    Correction(
        "0.12",
        "a float64 sweep, which built the JAX arrays of your task in float32",
        _CUSTOM_TASK | {"compute": "float64", "is_in_a_sweep": True},
    ),
    Correction(
        "0.12",
        "tune, which trained all trials on the data of the first seed",
        {"place": "-trials/", "follows_a_seed": True},
    ),
    # --- 0.11 ---
    Correction(
        "0.11",
        "{name} on devices. After another run in the same process, it could train with "
        "that run's arrays, columns of data or callbacks",
        *(
            _ON_DEVICES | {field: r"\w:[A-Za-z_]"}  # the user's module:name
            for field in ("task", "sharding", "algorithm", "optimizer")
        ),
        # Of our own constants, only demo's basis and the tables of graphs exceed 1 KiB.
        _ON_DEVICES | {_JAX: Not(Before("0.11")), _NAME: ("demo",)},
        _ON_DEVICES
        | {_JAX: Not(Before("0.11")), "algorithm.topology": True, "workers": Above(8)},
    ),
    Correction(
        "0.11",
        "a cast on accelerators, whose compiler could leave out its rounding",
        _ON_ACCELERATORS | {"algorithm": r"\bcast\b"},
        _ON_ACCELERATORS | _CUSTOM | {"method": r"^$|cast\(|float16"},
    ),
    Correction(
        "0.11",
        "a convex task on accelerators. In a sweep it could stall at TF32's floor",
        _ON_ACCELERATORS
        | {"task": r"^(libsvm|logistic|breast_cancer|adult)\b(?![:.])|layers=0"}
        | {"compute": False},
    ),
    Correction(
        "0.11",
        "{name}, whose bytes, rounds and predicted times left out its first steps",
        _UNTIMED
        | {_NAME: ("zero_one_adam", "marina"), "algorithm.probability": Not(1)},
        _UNTIMED | _CUSTOM | {"has_phases": True, "algorithm.warmup_steps": False},
    ),
    # --- 0.10 ---
    Correction(
        "0.10",
        "from_model and a custom loss. Any negative labels counted as mistakes",
        {"code": r"(?s)from_model\(.*loss=", "may_have_accuracy": True},
    ),
    Correction(
        "0.10",
        "a file of UTF-8 with invalid bytes, which was read as Windows-1252",
        {"task": ("kjv", "kjv_gpt", "language", "table"), "has_damaged_utf8": True},
    ),
    Correction(
        "0.10",
        "a metric that was NaN, which ended them even if the model was finite",
        {"summary.diverged": True, "log": "diverged: the evaluation gives .*: nan"},
    ),
    Correction(
        "0.10",
        "{name} and a warm-up, which left its model_copy stale unless that is named "
        "anchor",
        _CUSTOM | {"has_warmup": True},
        since="0.9",
    ),
    Correction(
        "0.10",
        "{name} on 16-bit parameters. If it exchanges models, it lost small updates",
        _CUSTOM
        | {"saved_arrays": r"(?m)\A(?![\s\S]*\.remainder)[\s\S]*^\.params.*(16|8\w*)$"},
    ),
    Correction(
        "0.10",
        "bytegrad with block, which could round a small array to zero next to a larger "
        "one",
        {_NAME: ("bytegrad",), "algorithm.block": True}
        | {"algorithm.error_feedback": Not("worker|owner|both")},
    ),
    Correction(
        "0.10",
        "an ancestor, whose learning rate their optimizer could keep",
        {"optimizer.name": ("prodigy", "dadapt_adamw", "fromage", "madgrad")}
        | {"start_from": True, "optimizer.learning_rate": _SCHEDULE},
        {"start_from": True, "saved_arrays": r"\.hyperparams"},
        {"resume_from": True, "saved_arrays": r"\.hyperparams"},
    ),
    # --- 0.9 ---
    Correction(
        "0.9",
        "{name}, whose uplink and downlink left out Sampling(means=...) and earlier "
        "models, and counted means that are only recorded",
        _CUSTOM | {"has_server": True},
        _CUSTOM | {"summary.uplink_bytes_per_worker": ""},
        since="0.6",
    ),
    Correction(
        "0.9",
        "{name}. If it takes `client` inside a chain or a wrapper, it could be "
        "weighted twice, or lose sizes, seed and records",
        _CUSTOM | {"has_server": True},
        _CUSTOM | {"method": "^$|client"},
        since="0.8",
    ),
    Correction(
        "0.9",
        "{name} and a lost worker, after which the model was pushed away",
        {_NAME: ("powersgd", "dion", "orth_dion", "ecd_psgd"), "lost_a_worker": True},
    ),
    Correction(
        "0.9",
        "demo in a hierarchy, whose momentum shrank if workers came or went",
        {_NAME: ("demo",), "algorithm.compressor": True}
        | {"per_node": Above(1), "was_resized": True},
    ),
    Correction(
        "0.9",
        "{name} on jax 0.10, which could miscompile gossip with identity()",
        _CUSTOM
        | _ON_CPUS
        | {"where": "simulate", "has_server": False, _JAX: Before("0.11")}
        | {"method": "^$|identity"},
    ),
    Correction(
        "0.9",
        "{name} and resume_from. At another rate, its fields in scaled_by_rate were "
        "not scaled if they are in a dict or a chain",
        _CUSTOM | {"resume_from": True, "method": "^$|scaled_by_rate"},
        since="0.8",
    ),
    Correction(
        "0.9",
        "islands, which took too many steps after an interruption",
        _ISLANDS | {"had_a_restart": True},
    ),
    # --- 0.8 ---
    Correction(
        "0.8",
        "{name}, whose mean model drifted in long float32 runs",
        {_NAME: ("exact_diffusion", "d2", "scaffnew", "choco_sgd", "gradient_tracking")}
        | {"steps": Above(999), "compute": Not("float64")},
    ),
    Correction(
        "0.8",
        "{name}, whose frozen variance could cause huge steps",
        {_NAME: ("qadam", "one_bit_adam", "one_bit_lamb", "zero_one_adam")},
    ),
    Correction(
        "0.8",
        "compute: bfloat16, in which most tasks also computed their loss",
        {"compute": "bfloat16"},
    ),
    Correction(
        "0.8",
        "{name} on a server's clients. Its downlink left out the server's fields, and "
        "its keys, counters and means of integers were not checked",
        _CUSTOM | {"has_server": True},
    ),
    Correction(
        "0.8",
        "a custom task. If it normalizes by its batch in evaluation, the metrics of a "
        "large test set are wrong",
        _CUSTOM_TASK,
        since="0.7",
    ),
    Correction(
        "0.8",
        "{name}, which got objects instead of text for arguments without a type",
        _CUSTOM | {"has_text_arguments": True},
        since="0.7",
    ),
    Correction(
        "0.8",
        "rounds of {name}, which were too short",
        {"rounds": True, _NAME: ("scaffnew",), "algorithm.probability": Not(1)},
        {"rounds": True, _NAME: ("hierarchical_averaging",)},
    ),
    Correction(
        "0.8",
        "local_epochs, whose measured seconds include compiling",
        {"local_epochs": True},
    ),
    Correction(
        "0.8",
        "qg_cifar10, which lacked the paper's Nesterov momentum",
        {"experiment": ("qg_cifar10",)},
    ),
    Correction(
        "0.8",
        "an npz file. With 2, or 4 or more, channels first it was misread",
        {"task": r"^images\(.*\.npz"},
    ),
    Correction(
        "0.8",
        "{name} and a lost worker, after which the model drifted",
        {_NAME: ("exact_diffusion", "d2"), "lost_a_worker": True},
    ),
    # --- 0.7 ---
    Correction(
        "0.7",
        "an outer schedule, which did not reach its end",
        {"algorithm.outer_optimizer": _HAS_SCHEDULE},
    ),
    Correction(
        "0.7",
        "a schedule in acco, which did not reach its end",
        {_NAME: ("acco",), "algorithm.learning_rate": _SCHEDULE},
        {_NAME: ("acco",), "algorithm.inner_optimizer": _HAS_SCHEDULE},
    ),
    Correction(
        "0.7",
        "a schedule in scaffold, whose controls kept an old rate",
        {_NAME: ("scaffold",), "optimizer.learning_rate": _SCHEDULE},
    ),
    Correction(
        "0.7",
        "participation. Their numbers are wrong if they have BatchNorm or a local "
        "Adam, and their downlink if they compress",
        {"is_sampled": True},
    ),
    Correction(
        "0.7",
        "local steps. If the task has a weight, it scaled a worker's rate",
        _LOCAL_STEPS | {"task": ("verses",)},
        _LOCAL_STEPS | _CUSTOM_TASK,
        since="0.3",
    ),
    Correction(
        "0.7",
        "epochs of marina, which left out its second gradients",
        {_NAME: ("marina",), "epochs": True},
    ),
    Correction(
        "0.7",
        "async and a schedule-free optimizer, evaluated at the wrong point",
        {"optimizer.name": "schedule_free", "place": "/async-"},
    ),
    # --- earlier versions ---
    Correction(
        "0.6",
        "resume_from, which repeated batches, and ended a schedule too early",
        {"resume_from": True, "ancestry.ancestors": True, "ancestry.counter": Not("")},
    ),
    Correction(
        "0.6",
        "local steps on CPU devices, whose cached programs mixed up messages",
        _LOCAL_STEPS | _ON_CPUS | {"where": ("devices",), _JAX: Before("0.12.1")},
    ),
    Correction(
        "0.4",
        "a schedule in {name}, which was wrong if the rate jumped or was 0",
        {_NAME: ("slowmo", "quasi_global_momentum", "zero_one_adam")}
        | {"algorithm.learning_rate": _SCHEDULE},
    ),
    Correction(
        "0.4",
        "islands, which could lose their last moves or merge a diverged one",
        _ISLANDS,
    ),
)
