"""Choose the cases that ``make test`` and CI run, by stored durations.

``--sample`` gives every function the same fraction of a second. ``--required`` runs the
sample and more: the same cases for every commit, however long they take. ``--rest
COMMIT`` adds all other cases, in an order that the commit chooses. ``--seconds`` cuts
only these, and counts what it cut. ``--without-sample`` leaves out what ``make test``
has run.

A function without a stored duration is in the sample. The choice in one file does not
depend on other files, so it can be repeated on that file.
"""

import collections
import hashlib
import json
import math
import statistics
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
from releases import LAST_RELEASE

ROOT = Path(__file__).parents[1]
DURATIONS = ROOT / "tests" / "durations.json"  # seconds per case, by file and function
MUTATIONS = ROOT / "benchmarks" / "results" / "mutations.json"

SAMPLE_S = 0.3  # for each function in the sample
SLOW_S = 10.0  # the sample has no slower case
QUICK_S = 0.5  # one case of every function up to this is required

# A case is required if its name contains one of these.
REQUIRED = (
    LAST_RELEASE,
    "tests/algorithms/test_equations.py::test_oracle",
    "tests/algorithms/test_late_events.py::test_every_algorithm_bears",
    "tests/algorithms/test_outcomes.py",
    "tests/algorithms/test_conserved_sums.py",
    "test_own_parts_in_a_hierarchy_equal_numpy",
    "test_the_lines_shard_a_model_that_needs_it",
    "tests/compatibility/test_injection.py",
    "tests/compatibility/test_meanings.py",
    "tests/compatibility/test_names.py",
    "tests/compatibility/test_old_names.py::test_every_released_module",
    "tests/compatibility/test_places.py",
    "tests/compatibility/test_programs_of_0_7.py",
    "tests/experiments/test_runner_oracle.py",
    "test_a_wrapper_changes_no_result_of_a_run[own_methods:by_size-chained",
    "tests/primitives/test_compositions.py",
    "tests/experiments/test_stopping.py::test_a_launcher_passes",
    "tests/experiments/test_stopping.py::test_each_signal",
    "tests/experiments/test_submitting.py",
    "tests/test_ci.py",
    "tests/test_docs.py::test_a_tutorial_prints",
    "tests/test_docs.py::test_doctest_examples",
    "tests/test_imports.py",
    "tests/test_public.py",
    "tests/test_readme.py",
    "tests/test_site.py",
    "tests/training/test_whole_life.py",
    "tests/training/exchange/test_frozen.py::test_scanned_layers",
    "test_a_step_is_the_plain_one[compressor-explicit]",
    "test_the_first_example_of_a_page_runs_in_a_fresh_python[tutorials/",
)
CUT = "NOT RUN: a further case that would begin after the limit of --seconds"

collected: set[str] = set()
"""All cases that pytest found, before any choice."""


def draw(*words: str) -> float:
    """Return a number in [0, 1) that depends only on the words."""
    digest = hashlib.md5(" ".join(words).encode()).digest()
    return int.from_bytes(digest[:6]) / 2**48


def function_of(case: str) -> str:
    return case.partition("[")[0]


def file_of(case: str) -> str:
    return case.partition("::")[0]


def grouped(cases: Iterable[str], by: Callable, seed: str = "") -> dict[str, list[str]]:
    """Group cases by function or file, each group in the order of a seed."""
    groups = collections.defaultdict(list)
    for case in sorted(cases, key=lambda case: draw(seed, case)):
        groups[by(case)].append(case)
    return groups


def stored_seconds() -> dict[str, float]:
    """Return the seconds of one case of each function."""
    files = json.loads(DURATIONS.read_text("utf-8"))
    return {f"{file}::{k}": x for file, own in files.items() for k, x in own.items()}


def noticing_mutations() -> set[str]:
    """Return the cases, or whole functions, that noticed a mutation."""
    rows = json.loads(MUTATIONS.read_text("utf-8"))["mutations"].values()
    return {row["noticed_by"] for row in rows}


def thinned(cases: dict[str, int], seed: str = "") -> set[str]:
    """Keep one in k cases of each function; ``cases`` has the k of ``sampled(k)``."""
    functions = grouped(cases, function_of, seed).values()
    return {x for own in functions for x in own[: math.ceil(len(own) / cases[own[0]])]}


def sample(cases: dict[str, int], seed: str = "") -> set[str]:
    """Return the sample. A function that needs more than its time has a chance."""
    seconds, chosen = stored_seconds(), set()
    for function, own in grouped(thinned(cases, seed), function_of, seed).items():
        if function not in seconds:
            chosen.update(own)
        elif seconds[function] <= SLOW_S:
            count = SAMPLE_S / seconds[function] + draw(seed, "count", function)
            chosen.update(own[: int(count)])
    return chosen


def required(cases: dict[str, int]) -> set[str]:
    """Return the cases that CI runs for every commit."""
    stored, noticing = stored_seconds(), noticing_mutations()
    firsts = {
        own[0]: stored.get(function, 0.0)
        for function, own in grouped(cases, function_of).items()
    }
    return sample(cases).union(
        (x for x in cases if any(part in x for part in REQUIRED)),
        (x for x in cases if {x, function_of(x)} & noticing),
        (x for x in firsts if firsts[x] <= QUICK_S),
        (min(own, key=firsts.get) for own in grouped(firsts, file_of).values()),
    )


def rest(cases: dict[str, int], commit: str) -> list[str]:
    """Return all further cases in the order of a commit. Any of them can be first.

    The more cases of its function run before it, the later a case tends to come.
    """
    done, place = required(cases), {}
    for own in grouped(cases, function_of, commit).values():
        others = [x for x in own if x not in done]
        for number, case in enumerate(others, 1 + len(own) - len(others)):
            place[case] = number * draw(commit, "place", case)
    return sorted(place, key=place.get)


def add_options(parser: pytest.Parser) -> None:
    add = parser.getgroup("bagua_jax").addoption
    add("--all", action="store_true", help="all cases of tests marked `sampled`")
    add("--sample", nargs="?", const="", metavar="SEED", help="a quick sample of cases")
    add("--required", action="store_true", help="what CI runs for every commit")
    add("--rest", metavar="COMMIT", help="these, then the rest in this commit's order")
    add("--without-sample", action="store_true", help="not the cases of `make test`")
    add("--seconds", type=float, help="skip the further cases that begin later")
    add("--store-durations", action="store_true", help="update tests/durations.json")


def thin_out(config: pytest.Config, items: list) -> None:
    """Keep the cases that the options choose.

    Without any, ``sampled(k)`` keeps one case in k, unless a test is named with ``::``.
    """
    option, by_name = config.getoption, {item.nodeid: item for item in items}
    collected.update(by_name)
    is_whole = option("all") or any("::" in word for word in config.args)
    marks = {k: x.get_closest_marker("sampled") for k, x in by_name.items()}
    cases = {k: x.args[0] if x and not is_whole else 1 for k, x in marks.items()}
    if option("required") or option("rest"):
        kept = required(cases)
    elif option("sample") is not None:
        kept = sample(cases, option("sample"))
    else:
        kept = thinned(cases)
    if option("without_sample"):
        kept -= sample(cases)
    further = rest(cases, option("rest")) if option("rest") else []
    for case in further:
        by_name[case].is_further = True
    left_out = by_name.keys() - kept.union(further)
    config.hook.pytest_deselected(items=[by_name[x] for x in left_out])
    items[:] = [x for x in items if x.nodeid in kept] + [by_name[x] for x in further]


class Deadline:
    """A plugin that skips the further cases that begin too late, and counts them."""

    def __init__(self, seconds: float) -> None:
        self.end = time.monotonic() + seconds
        self.counts = collections.Counter()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if getattr(item, "is_further", False):
            is_late = time.monotonic() > self.end
            item.user_properties.append(("turn", "cut" if is_late else "further"))
            if is_late:
                pytest.skip(CUT)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "setup":
            self.counts[dict(report.user_properties).get("turn", "required")] += 1

    def pytest_terminal_summary(self, terminalreporter) -> None:
        line = (
            "{required} required cases, {further} further ones; {cut} cut by the clock"
        )
        terminalreporter.write_line(line.format_map(self.counts))


class Stopwatch:
    """A plugin that stores the durations of the functions that passed."""

    def __init__(self) -> None:
        self.seconds = collections.defaultdict(collections.Counter)
        self.passed = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        function = function_of(report.nodeid)
        self.seconds[function][report.nodeid] += report.duration
        if report.when == "call" and report.passed:
            self.passed.add(function)

    def pytest_sessionfinish(self) -> None:
        means = {k: self.seconds[k].total() / len(self.seconds[k]) for k in self.passed}
        # Keep the unit of the stored ones, so that no machine changes the choice.
        old = stored_seconds()
        ratios = [x / old[k] for k, x in means.items() if old.get(k, 0) >= SAMPLE_S]
        slowness = statistics.median(ratios) if len(ratios) >= 10 else 1.0
        store(old | {k: x / slowness for k, x in means.items()})


def store(seconds: dict[str, float]) -> None:
    """Write the durations, without those of files that are gone."""
    files = collections.defaultdict(dict)
    for function, each in sorted(seconds.items()):
        file, _, name = function.partition("::")
        if each >= 0.005 and (ROOT / file).exists():
            files[file][name] = float(f"{each:.2g}")
    DURATIONS.write_text(json.dumps(files, indent=0) + "\n", "utf-8")
