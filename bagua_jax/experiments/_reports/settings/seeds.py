"""Group runs that differ only in their seed, and name the groups."""

import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np

from bagua_jax.experiments._config import AlgorithmConfig, Conditions
from bagua_jax.experiments._config.fields import having
from bagua_jax.experiments._costs import totals
from bagua_jax.experiments.runs import _fields
from bagua_jax.experiments.runs._listed import Listed
from bagua_jax.experiments.runs.finished import FROM_FILE, Finished
from bagua_jax.network import _rates

BASELINE = "gradient_allreduce"
_SET_BY_SWEEP = "algorithm.may_diverge"  # a sweep sets it for all its runs


def by_task(runs: Sequence[Finished]) -> dict[str, list[Finished]]:
    """Split runs by task, because only runs of one task can be ranked.

    Runs with a different ``text`` or ``tokenizer`` count as different tasks.

    Learning curves from files name no task. If all other runs have the same task, the
    curves are grouped with those runs.
    """
    keys = ("task", "text", "tokenizer")
    names = [", ".join(filter(None, map(run.settings.get, keys))) for run in runs]
    tasks = set(names) - {""}
    default = tasks.pop() if len(tasks) == 1 else "learning curves"
    found: dict[str, list[Finished]] = {}
    for name, run in zip(names, runs, strict=True):
        found.setdefault(name or default, []).append(run)
    return found


def experiments_of(runs: Sequence[Finished]) -> str:
    """Name the experiments of runs, for a title."""
    own = (r.run.experiment for r in runs if r.settings["where"] != FROM_FILE)
    names = list(dict.fromkeys(own))
    return ", ".join(names[:4]) + ", …" * (len(names) > 4) or "Learning curves"


def grouped(runs: Sequence[Finished]) -> dict[str, list[Finished]]:
    """Group runs that differ only in their seed, and name each group.

    A name has the label and the settings that :func:`nameable` allows, such as
    ``bytegrad, steps 100``. If two groups would have the same name, further differences
    are added: first of the optimizer and the algorithm, then the folder. Two runs with
    equal settings and equal seeds belong to two groups. If only one of them is part of
    a sweep, the later one in ``runs`` is dropped as a duplicate.

    Returns:
        The runs of each group, by name. Labels keep the order of their first runs;
        groups of one label are sorted by the numbers in their names, unless a config
        has listed them.
    """
    groups: dict[str, list[Finished]] = {}
    times: Counter[str] = Counter()
    swept: dict[str, bool] = {}
    for run in runs:
        settings = used_settings(run)
        same = repr((run.label, settings))
        is_swept = bool(run.settings.get(_SET_BY_SWEEP))
        if swept.setdefault(same, is_swept) != is_swept:
            continue
        settings = {k: v for k, v in settings.items() if k != "seed"}
        alike = repr((run.label, settings, times[same]))
        groups.setdefault(alike, []).append(run)
        times[same] += 1
    names = _distinct_names([own[0] for own in groups.values()])
    found = dict(zip(names, groups.values(), strict=True))
    labels = list(dict.fromkeys(run.label for run in runs))

    def sort_key(name: str) -> tuple[Any, ...]:
        first = found[name][0]
        within = [] if isinstance(first, Listed) else natural_order(name)
        return labels.index(first.label), within

    return {name: found[name] for name in sorted(found, key=sort_key)}


def natural_order(value: float | str) -> list[Any]:
    """Return a key that sorts numbers first, and texts by the numbers in them.

    >>> sorted(["wan", "1gbit", "100mbit", "1mbit@5ms"], key=natural_order)
    ['1mbit@5ms', '100mbit', '1gbit', 'wan']
    """
    if not isinstance(value, str):
        return ["", value]

    def in_bytes(amount: re.Match[str]) -> str:
        link = _rates.link_of(amount[0])
        return f"{link.bandwidth:f}" if link else amount[0]

    value = re.sub(r"\d[\d.]* ?[A-Za-z/]+", in_bytes, value)
    words: list[Any] = re.split(r"(\d+(?:\.\d+)?(?:e-?\d+)?)", value)
    words[1::2] = map(float, words[1::2])
    return words


def used_settings(run: Finished) -> dict[str, Any]:
    """Return the settings that affect a run.

    These are left out: an optimizer that the algorithm ignores, ``may_diverge``, and
    the algorithm's own seed, which equals the run's seed by default.
    """
    settings = _fields.without_idle_optimizer(run.settings, run.summary)
    return {
        k: x for k, x in settings.items() if k not in ("algorithm.seed", _SET_BY_SWEEP)
    }


def differences(settings: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the settings of each run, except the seed, that differ between runs.

    Learning curves from files have no settings, and differ from no run.

    >>> differences([{"steps": 5, "workers": 4, "seed": 0}, {"steps": 9, "workers": 4}])
    [{'steps': 5}, {'steps': 9}]
    """
    keys = dict.fromkeys(key for own in settings for key in own if key != "seed")
    changing = []
    for key in keys:
        own = [s for s in settings if key in s or s.get("where") != FROM_FILE]
        if len({repr(setting.get(key)) for setting in own}) > 1:
            changing.append(key)
    rates = "algorithm.learning_rate", "optimizer.learning_rate"
    if {*rates} <= {*changing} and all(
        s.get(rates[0]) == s.get(rates[1]) for s in settings
    ):
        changing.remove(rates[0])  # it follows the optimizer's
    return [{k: own[k] for k in changing if k in own} for own in settings]


def nameable(
    runs: Sequence[Finished], settings: Sequence[Mapping[str, Any]]
) -> list[set[str]]:
    """Return the keys of each run's settings that its name may have.

    A label that the user has written is the row's name. It gets only the fields that
    vary for some label. An algorithm's name does not say how it was run, so such rows
    also get the fields in which they differ from each other.
    """
    by_label: dict[str, list[Mapping[str, Any]]] = {}
    for run, own in zip(runs, settings, strict=True):
        by_label.setdefault(run.label, []).append(own)
    swept = set().union(*(x for own in by_label.values() for x in differences(own)))
    are_named = [*map(_has_own_label, runs)]
    plain = [x for x, is_named in zip(settings, are_named, strict=True) if not is_named]
    unlike = set().union(*differences(plain))
    return [
        swept if is_named else swept | (unlike - _implied(run))
        for run, is_named in zip(runs, are_named, strict=True)
    ]


def _has_own_label(run: Finished) -> bool:
    if run.run is None:
        return False
    # A centralized all-reduce may be stored as local_sgd.
    defaults = AlgorithmConfig(run.run.algorithm.name).label, BASELINE
    return not any(f"{run.label}-".startswith(f"{label}-") for label in defaults)


def _implied(run: Finished) -> set[str]:
    """Return the keys that a centralized baseline gets without the user's asking."""
    settings = run.settings
    is_kept = (
        settings.get("workers") == 1 and settings.get("client_optimizer") == "keep"
    )
    return {"client_optimizer"} if is_kept else set()


def unnamed(runs: Sequence[Finished]) -> list[str]:
    """Return a sentence on the differences that the names of some settings omit.

    ``runs`` has one run of each setting.
    """
    runs = [run for run in runs if run.run]
    settings = _for_names(runs)
    has_optimizers = len({own.get("optimizer.name") for own in settings} - {None}) > 1
    labels: dict[str, dict[str, None]] = {}
    parts = zip(runs, differences(settings), nameable(runs, settings), strict=True)
    for run, differing, named in parts:
        omitted = [
            str(value) if key == "optimizer.name" else said(key, value)
            for key, value in differing.items()
            if (key == "optimizer.name" and has_optimizers) or _NAME_KEY_FILTERS[0](key)
            if key not in named | _implied(run)
        ]
        if omitted:
            labels.setdefault(", ".join(omitted), {})[run.label] = None
    listed = "; ".join(f"{text} for {', '.join(x)}" for text, x in labels.items())
    return [f"The runs differ: {listed}."] if labels else []


_TUNED = "algorithm", "optimizer", *having(Conditions, "tuned")
"""Fields among whose values the best is chosen. All others define the problem."""


def conditions(groups: Mapping[str, Sequence[Finished]]) -> dict[str, dict[str, Any]]:
    """Return the problem that each setting solves, such as ``{"sharding": "label"}``.

    It has the fields that define the problem and vary for some label, and always a
    partition or cohort that differs. It is empty if there is one problem.
    """
    runs = {name: of_seeds[0] for name, of_seeds in groups.items()}
    fields = _problems(runs)
    by_label = {}
    for name, problem in fields.items():
        by_label.setdefault(runs[name].label, []).append(problem)
    runs = {k: x for k, x in runs.items() if x.settings.get("where") != FROM_FILE}
    if _steps_follow_batches(runs, fields):
        for name, epochs in _common_epochs(runs).items():
            fields[name].pop("steps", None)
            fields[name]["epochs"] = epochs
    keys = set().union(*differences([*fields.values()])) & {"sharding", "participation"}
    keys = keys.union(*(x for own in by_label.values() for x in differences(own)))
    return {name: {} for name in groups} | {
        name: {key: own[key] for key in sorted(keys & own.keys())}
        for name, own in fields.items()
    }


def _problems(runs: Mapping[str, Finished]) -> dict[str, dict[str, Any]]:
    """Return the fields that are not tuned; a curve from a file has none."""
    problems = {}
    for name, run in runs.items():
        if run.settings.get("where") != FROM_FILE:
            fields = run.settings.items()
            problems[name] = {k: x for k, x in fields if k.split(".")[0] not in _TUNED}
            if run.settings.get("rounds"):  # steps follow from local_steps
                problems[name].pop("steps", None)
    return problems


def unlike_problems(
    groups: Mapping[str, Sequence[Finished]],
) -> dict[str, dict[str, Any]]:
    """Return the fields of each setting's problem that differ between algorithms.

    A length counts only if nothing else differs, because it may follow from that.
    """
    problems = _problems({name: runs[0] for name, runs in groups.items()})
    differing = differences([*problems.values()])
    keys = set().union(*differing)
    if keys - {"steps", "rounds"} or any(keys - x.keys() for x in differing):
        keys -= {"steps", "rounds"}
    for names in by_value({name: groups[name][0].label for name in problems}).values():
        keys = keys.difference(*differences([problems[name] for name in names]))
    return {
        name: {k: x for k, x in problems.get(name, {}).items() if k in keys}
        for name in groups
    }


def _steps_follow_batches(
    runs: Mapping[str, Finished], fields: Mapping[str, dict[str, Any]]
) -> bool:
    """Return whether the batch sizes of a problem differ in steps, as with `epochs`."""
    steps: dict[str, dict[str, set[Any]]] = {}
    for name, run in runs.items():
        problem = repr((run.label, fields[name] | {"steps": 0, "seed": 0}))
        batch = repr(
            [*map(run.settings.get, ("batch_size", "global_batch_size", "accumulate"))]
        )
        own = steps.setdefault(problem, {}).setdefault(batch, set())
        own.add(fields[name].get("steps"))
    return any(len({*map(frozenset, own.values())}) > 1 for own in steps.values())


def _common_epochs(runs: Mapping[str, Finished]) -> dict[str, str]:
    """Return each run's epochs; the same if they differ only by rounding to steps."""
    found, known = {}, []
    for name in sorted(runs, key=lambda name: -runs[name].settings["steps"]):
        step = totals.per_step(runs[name], "epochs") or 0
        epochs = step * runs[name].settings["steps"]  # also if it has diverged
        known.append((epochs, step))
        same = next(x for x, own in known if abs(x - epochs) <= (own + step) / 2)
        found[name] = f"{float(f'{same:.2g}' if same < 10 else round(same)):g}"
    return found


def by_value(values: Mapping[str, str]) -> dict[str, list[str]]:
    """Return the keys that have each value."""
    found: dict[str, list[str]] = {}
    for key, value in values.items():
        found.setdefault(value, []).append(key)
    return found


_PATH_KEYS = ("in", "folder")
MINOR_KEYS = ("where", "eval_every", "eval_workers")
_NAME_KEY_FILTERS: tuple[Callable[[str], bool], ...] = (
    lambda key: "." not in key and key not in (*MINOR_KEYS, *_PATH_KEYS),
    lambda key: "." in key,
    lambda key: key in MINOR_KEYS,
    lambda key: key == "in",
    lambda key: key == "folder",
)
"""Filters that select the settings shown in the names of runs.

They are applied in order. A later filter is used only if some names are still equal.
"""


def _for_names(runs: Sequence[Finished]) -> list[dict[str, Any]]:
    """Return the settings and the place of each run, without lengths that follow."""
    settings = []
    for run in runs:
        place = str(run.folder.parent), run.folder.name
        settings.append(used_settings(run) | dict(zip(_PATH_KEYS, place, strict=True)))
    if all(own.get("rounds") for own in settings):  # steps follow from local_steps
        settings = [{k: x for k, x in own.items() if k != "steps"} for own in settings]
    _drop_common_lengths(settings, [run.label for run in runs])
    return settings


def _distinct_names(runs: Sequence[Finished]) -> list[str]:
    settings = _for_names(runs)
    allowed = nameable(runs, settings)
    names = [run.label for run in runs]
    # Algorithms are often compared as if they had the same optimizer.
    if len({own.get("optimizer.name") for own in settings} - {None}) > 1:
        for i, own in enumerate(settings):
            optimizer = own.pop("optimizer.name", "")
            if optimizer and "optimizer.name" in allowed[i]:
                names[i] += f", {optimizer}"
    alike = [[*range(len(runs))]]
    for is_used in _NAME_KEY_FILTERS:
        for places in alike:
            differing = differences([settings[i] for i in places])
            for i, own in zip(places, differing, strict=True):
                keys = (key for key in own if is_used(key) and key in allowed[i])
                parts = (said(key, own[key]) for key in keys)
                names[i] = ", ".join([names[i], *parts])
        clashes = {name for name, count in Counter(names).items() if count > 1}
        by = names
        # If any names of a label clash, extend the names of all its runs, so that they
        # show the same fields.
        if is_used is _NAME_KEY_FILTERS[0]:
            by = [run.label for run in runs]
            # Steps alone do not tell what differs: they may follow from local steps.
            stems = [re.sub(r", steps \d+", "", name) for name in names]
            counts = Counter(stems)
            clashes = {x for x, stem in zip(by, stems, strict=True) if counts[stem] > 1}
        alike = [[i for i, own in enumerate(by) if own == clash] for clash in clashes]
    # Runs from before and after an edit have the same settings and folder.
    return [
        f"{name} ({names[:k].count(name) + 1})" if names.count(name) > 1 else name
        for k, name in enumerate(names)
    ]


def _drop_common_lengths(settings: list[dict[str, Any]], labels: list[str]) -> None:
    """Remove lengths that differ only because some methods count rounds or epochs."""
    units = [(bool(x.get("rounds")), bool(x.get("local_epochs"))) for x in settings]
    if len({*units}) == 1 or len({*zip(labels, units, strict=True)}) > len({*labels}):
        return
    for own in settings:
        if own.get("rounds"):
            own.pop("steps", None)
    for key in "steps", "rounds", "local_epochs":
        if len({own[key] for own in settings if own.get(key)}) == 1:
            for own in settings:
                own.pop(key, None)


def short_name(key: str) -> str:
    """Shorten the path of a setting.

    >>> short_name("optimizer.learning_rate"), short_name("batch_size")
    ('rate', 'batch')
    """
    name = key.rpartition(".")[2].replace("_", " ")
    return name.replace("learning rate", "rate").replace("batch size", "batch")


def said(key: str, value: Any) -> str:
    """Describe a setting in the name of a run.

    >>> said("optimizer.learning_rate", 0.1), said("algorithm.topology", "ring")
    ('rate 0.1', 'ring')
    """
    name = short_name(key)
    if isinstance(value, float) and value != float(f"{value:.12g}"):  # nobody typed it
        digits = 12 if abs(value - 1) < 1e-3 else 6  # a decay rate must not become 1
        value = float(f"{value:.{digits}g}")
    speaks_for_itself = name in ("name", "task", "folder", "topology", "compressor")
    return value if speaks_for_itself and isinstance(value, str) else f"{name} {value}"


def in_legend(name: str, run: Finished, kept: Collection[str] = ()) -> str:
    """Spell out the parts of a setting's name, except those in ``kept``."""
    name += ","
    for key, value in used_settings(run).items():
        short = said(key, value)
        words = key.rpartition(".")[2].replace("_", " ")
        if key.endswith("learning_rate"):
            clear = short.replace("rate", "learning rate", 1)
        elif "." in key and isinstance(value, str) and short != value:
            clear = f"{words}: {value}"
        else:
            continue
        if short not in kept:
            name = name.replace(f", {short},", f", {clear},")
    return name.removesuffix(",")


# --- numbers ---


def over_seeds(values: Sequence[float]) -> tuple[float, float]:
    """Return the mean over seeds and its standard error, which is NaN for one seed.

    >>> over_seeds([1.0, 3.0]), over_seeds([2.0])
    ((2.0, 1.0), (2.0, nan))
    """
    count = len(values)
    error = np.std(values, ddof=1) / math.sqrt(count) if count > 1 else math.nan
    return float(np.mean(values)), float(error)


def on_common_steps(
    curves: Sequence[tuple[np.ndarray, np.ndarray]],
) -> tuple[np.ndarray, np.ndarray]:
    """Return the first seed's steps, [k], and each seed's values there, [seeds, k].

    They end with the shortest curve: a mean of the survivors would flatter a setting.
    """
    at = curves[0][0]
    at = at[at <= min(steps[-1] for steps, _ in curves)]
    return at, np.array([np.interp(at, *curve) for curve in curves])


def band_over_seeds(
    values: np.ndarray, has_deviations: bool = False
) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean of [seeds, k] and its standard error, or the deviation; [k]."""
    deviation = values.std(0, ddof=min(1, len(values) - 1))
    return values.mean(0), deviation / (1 if has_deviations else math.sqrt(len(values)))
