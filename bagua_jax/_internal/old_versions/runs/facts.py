"""The fields of a stored run that a row of :mod:`.corrections` can ask about.

=================================  ====================================================
field                              value
=================================  ====================================================
``task``, ``workers``, ...         a field of the config; ``None`` if it is left out
``algorithm.name``, ``.block``     a part of a field, also of ``optimizer``
``summary.wire``, ...              an entry of ``summary.json``, at any depth
``environment.versions.jax``, ...  an entry of ``environment.json``
``table.features``, ...            an entry of any other JSON file of the folder
a name in :data:`DERIVED`          the result of that function
=================================  ====================================================
"""

import collections
import fractions
import functools
import json
import math
import re
import zipfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from bagua_jax._internal.old_versions.runs import files, old_defaults
from bagua_jax._internal.text import cells

_PERMUTE = "collective-permute"


class Facts:
    """The fields of one run, by name; a missing one is ``None``.

    Args:
        folder: its folder.
        config: its settings, with one mapping under ``algorithm``.
    """

    def __init__(self, folder: Path, config: Mapping[str, Any]):
        self.folder = folder
        self._tops = dict(config)

    def __getitem__(self, field: str) -> Any:
        top, *below = field.split(".")
        if top in DERIVED:
            return DERIVED[top](self)
        if below and top not in self._tops:
            self._tops[top] = files.document(self.folder / f"{top}.json")
        value = self._tops.get(top)
        for key in below:
            value = value.get(key) if isinstance(value, Mapping) else None
        return value


DERIVED: dict[str, Callable[[Facts], Any]] = {}


def _derived(function: Callable[[Facts], Any]) -> None:
    DERIVED[function.__name__] = function


# --- the config and the folder ---


@_derived
def place(run: Facts) -> str:
    """The last two parts of the folder's path, as they were before ``replaced``."""
    parts = [x for x in run.folder.absolute().parts if x != "replaced"]
    return "/".join(parts[-2:])


@_derived
def is_in_a_sweep(run: Facts) -> bool:
    top = run.folder.parent
    return top.name.endswith("-sweep") or (top / "sweep.json").exists()


@_derived
def follows_a_seed(run: Facts) -> bool:
    """Whether its experiment has a run with the seed before its own."""
    return any(run.folder.parent.glob(f"*-s{run['seed'] - 1}"))


@_derived
def has_another_seed_than_its_ancestor(run: Facts) -> bool:
    seed = re.search(r"-s(\d+)/?$", run["start_from"] or run["resume_from"] or "")
    return seed is not None and int(seed[1]) != run["seed"]


@_derived
def has_another_partition(run: Facts) -> bool:
    """Whether its workers are those of the run that it resumes, with other samples."""
    ancestors = run["ancestry.ancestors"] if run["resume_from"] else None
    if (
        not ancestors
        or ancestors[-1]["workers"] != run["workers"]
        or run["workers"] < 2
    ):
        return False
    folder = Path(ancestors[-1]["run"])
    sharding = run["sharding"] or "iid"
    config = files.content(folder / "config.yaml").decode(errors="replace")
    before = re.search(r"(?m)^sharding: '?(.*?)'?\r?$", config)
    if before and before[1] != sharding:
        return True
    is_alike = sharding in ("iid", "balanced") and not run["has_own_models"]
    seed = re.search(r"-s(\d+)$", folder.name)
    is_other_seed = seed is not None and int(seed[1]) != run["seed"]
    return is_other_seed and sharding != "natural" and not is_alike


@_derived
def has_own_models(run: Facts) -> bool:
    return bool(run["personal"]) or (run.folder / "holders.json").exists()


@_derived
def aggregator_tolerates_nobody(run: Facts) -> bool:
    """Whether a built-in aggregator got too few of the workers to tolerate one."""
    written = str(run["algorithm.aggregator"] or "")
    if not written or re.search(r"\w:\w", written) or run["workers"] < 3:
        return False
    cohort = old_defaults.cohort(run["participation"], run["workers"])
    nodes = run["workers"] // (run["per_node"] or 1)
    count = run["algorithm.wait.first"] or cohort or nodes
    if "trimmed_mean" not in written:
        return count < 3
    given = re.search(r"\d+/[1-9]\d*|\d*\.?\d+(e-?\d+)?", written)
    trim = fractions.Fraction(given[0] if given else "0.25")
    return 0 < trim * count < 1 - 1e-9


@_derived
def has_server(run: Facts) -> bool:
    return bool(run["local_epochs"]) or run["participation"] is not None


@_derived
def is_sampled(run: Facts) -> bool:
    """Whether some workers are absent in each round."""
    if (first := run["algorithm.wait.first"]) is not None:
        return first < run["workers"]
    return run["has_idle_clients"]


@_derived
def has_idle_clients(run: Facts) -> bool:
    """Whether only some workers train at a time."""
    share = run["participation"]
    return share is not None and not old_defaults.is_everyone(share, run["workers"])


@_derived
def may_weigh_samples_unequally(run: Facts) -> bool:
    """Whether the objective of a task with an optimum may not be its samples' mean."""
    workers = run["workers"]
    rule, _, argument = (run["sharding"] or "iid").rstrip(") ").partition("(")
    if ":" in rule:  # a custom split can also leave out or repeat samples
        return True
    # The other tasks have a multiple of the workers, and libsvm's is not stored.
    samples = {"breast_cancer": 569, "adult": 45_222, "libsvm": workers}
    count = samples.get(run["task"].partition("(")[0], 64 * workers)
    if rule not in ("shards", "dirichlet_classes"):
        return count % workers > 0
    weighting = run["weighting"] or ("size" if run["local_epochs"] else "equal")
    is_even = rule == "shards" and not count % (workers * float(argument))
    return workers > 1 and weighting == "equal" and not is_even


@_derived
def has_text_arguments(run: Facts) -> bool:
    return any(isinstance(x, str) for k, x in run["algorithm"].items() if k != "name")


@_derived
def has_warmup(run: Facts) -> bool:
    return any(x for name, x in run["algorithm"].items() if "warm" in name)


# --- the records ---


@_derived
def log(run: Facts) -> str:
    return files.content(run.folder / "log.txt").decode(errors="replace")


@_derived
def may_have_accuracy(run: Facts) -> bool:
    """Whether its first evaluation has an accuracy, or is still to come."""
    first = next(files.records(run.folder / "metrics.jsonl"), None)
    return first is None or "eval/accuracy" in first


@_derived
def was_scored_inside_a_round(run: Facts) -> bool:
    """Whether its workers' models differed at an evaluation between two exchanges."""
    period = run["algorithm.local_steps"]
    warmup = run["algorithm.warmup_steps"] or 0

    def may_be_inside(step: int) -> bool:
        is_known = isinstance(period, int) and not run["resume_from"]
        if not is_known:
            return True
        # Some algorithms count their rounds from the end of the warm-up.
        return step > warmup and bool(step % period or (step - warmup) % period)

    return any(
        may_be_inside(x["step"]) and (x["consensus/distance_sq"] or run["workers"] == 1)
        for x in files.records(run.folder / "metrics.jsonl")
        if "consensus/distance_sq" in x and "step" in x  # `async` of 0.1 has no step
    )


@_derived
def has_tied_updates(run: Facts) -> bool:
    """Whether a server had two updates at one simulated time; true until it ends."""
    records = files.records(run.folder / "metrics.jsonl")
    times = {x.get("clock/seconds") for x in records} - {0, None}
    return len(times) < (run["summary.rounds"] or math.inf)


@_derived
def lost_a_worker(run: Facts) -> bool:
    return any(world.get("went") for world in run["worlds.worlds"] or ())


@_derived
def was_resized(run: Facts) -> bool:
    """Whether it may have had other workers before."""
    return bool(run["resume_from"]) or len(run["worlds.worlds"] or ()) > 1


@_derived
def had_a_restart(run: Facts) -> bool:
    """Whether an asynchronous worker has started more than once."""
    journals = map(files.records, run.folder.glob("steps-*.jsonl"))
    return any(sum("starts" in x for x in journal) > 1 for journal in journals)


@_derived
def table_has_false_categories(run: Facts) -> bool:
    """Whether the names of its features or classes are measurements, or gaps."""
    by_column = collections.defaultdict(list)
    for feature in run["table.features"] or ():
        column, has_category, category = feature.partition("=")
        by_column[column] += [category] * bool(has_category)
    classes = [*map(str, run["table.classes"] or ())]
    are_texts = not all(map(cells.NUMBER.fullmatch, classes))
    has_signs = "+" in classes or "++" in classes
    marks = {x for x in classes if cells.GAP.fullmatch(x)} - {"none", "NONE"}
    if marks and not has_signs:
        return True
    columns = [*by_column.values(), classes if are_texts else []]
    return any(map(cells.quantities, columns))


# --- the costs, which are counted when a run ends ---


@_derived
def has_uneven_links(run: Facts) -> bool:
    """Whether only some workers send to a neighbour, or gossip takes a mean."""
    is_gossip = "topology" in run["algorithm"]
    return any(
        len(x["groups"]) < run["workers"] if x["kind"] == _PERMUTE else is_gossip
        for x in run["summary.wire.collectives"] or ()
    )


@_derived
def most_rounds(run: Facts) -> float:
    """The largest number of rounds of messages in one step."""
    mean = (run["summary.rounds"] or 0) / max(1, run["summary.steps"] or 0)
    return max([mean, *filter(None, run["summary.timetable.rounds"] or ())])


@_derived
def uplink_is_compressed(run: Facts) -> bool:
    uplink = sum((run["summary.link_parts.uplink"] or {}).values())
    return 0 < uplink < (run["summary.link_parts.downlink.the model"] or 0)


@_derived
def has_phases(run: Facts) -> bool:
    later = run["summary.wire.bytes_per_worker"]
    return run["summary.wire.warmup_bytes_per_worker"] != later


# --- the checkpoint ---


def _index(run: Facts) -> dict[str, dict[str, Any]]:
    """Return the shape and dtype of each array of a checkpoint, by its name."""
    import numpy as np  # --help must not wait for it

    first = max(run.folder.glob("checkpoints/*/*/0-of-*.npz"), default=None)
    entries = {}
    try:
        for file in sorted(first.parent.glob("*-of-*.npz")) if first else ():
            with np.load(file) as arrays:
                index = json.loads(str(arrays["index"]))
            entries |= {entry["name"]: entry for entry in index}
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile):
        return {}  # whoever reads the checkpoint reports that
    return entries


@_derived
def saved_arrays(run: Facts) -> str:
    """A line such as ``.params['w'] float32`` for each array of a checkpoint."""
    return "".join(f"{name} {x['dtype']}\n" for name, x in _index(run).items())


@_derived
def has_state_of_workers(run: Facts) -> bool:
    """Whether its workers have their own models, or rows in the optimizer's state."""
    return run["has_own_models"] or any(
        name.startswith(".clients['rows']")
        or (name.startswith(".opt_state") and x["shape"][:1] == [run["workers"]])
        for name, x in _index(run).items()
    )


@_derived
def may_have_matrices(run: Facts) -> bool:
    """Whether a parameter has several dimensions, or no checkpoint tells."""
    shapes = [x["shape"] for k, x in _index(run).items() if k.startswith(".params")]
    return not shapes or any(len(shape) > 1 for shape in shapes)


@_derived
def may_have_another_cut(run: Facts) -> bool:
    """Whether the squarest matrix of a parameter is not cut before its last axis."""
    shapes = {name: entry["shape"] for name, entry in _index(run).items()}
    paths = [x.removeprefix(".params") for x in shapes if x.startswith(".params")]
    for path in paths:
        factors = [x for name, x in shapes.items() if name.endswith(f".basis{path}")]
        layers = len(factors[0]) - 2 if factors else 0  # the axes that `stacked` maps
        shape = shapes[f".params{path}"][layers:]
        sums = [math.prod(shape[:k]) + math.prod(shape[k:]) for k in range(len(shape))]
        if len(shape) > 2 and min(sums[1:]) < sums[-1]:
            return True
    return not paths


# --- the user's files, as seen from the working directory ---


def _sources(run: Facts) -> list[Path]:
    return [Path(name).absolute() for name in run["sources.digests"] or ()]


@_derived
def code(run: Facts) -> str:
    """The text of the user's modules."""
    modules = (path for path in _sources(run) if path.suffix == ".py")
    return b"".join(map(files.content, modules)).decode(errors="replace")


@_derived
def method(run: Facts) -> str:
    """The algorithm's arguments and the user's modules; empty without the modules."""
    return (text := run["code"]) and f"{run['algorithm']}\n{text}"


@_derived
def link_file(run: Facts) -> str:
    return files.content(Path(run["link"] or "")).decode(errors="replace")


@_derived
def table_has_rows_with_a_hash(run: Facts) -> bool:
    from bagua_jax._internal.old_versions.runs import tables  # it needs NumPy

    return any(map(tables.has_rows_with_a_hash, _sources(run)))


@_derived
def table_lost_a_group(run: Facts) -> bool:
    """Whether its file has more clients or classes than it has used."""
    from bagua_jax._internal.old_versions.runs import tables  # it needs NumPy

    clients = re.search(r"""\bclients *= *["']?([^,)"']+)""", run["task"])
    by_workers = run["workers"] if run["sharding"] == "natural" else 0
    count = len(run["clients.clients"] or ()) or (by_workers > 1 and by_workers)
    classes = (
        run["table.classes"] if re.search(r"missing\W+drop", run["task"]) else None
    )
    return any(
        (clients and count and tables.clients(path, clients[1].strip()) > count)
        or (classes and tables.classes(path, run["table.label"]) > len(classes))
        for path in _sources(run)
        if not re.search(rf"\btest *=[^,]*{re.escape(path.name)}", run["task"])
    )


@_derived
def has_damaged_utf8(run: Facts) -> bool:
    return any(map(_is_damaged_utf8, _sources(run)))


@functools.cache
def _is_damaged_utf8(path: Path) -> bool:
    raw = files.content(path)
    text = raw.decode(errors="ignore")
    letters = len(re.findall(r"[^\x00-\x7f]", text))
    return 0 < len(raw) - len(text.encode()) < letters
