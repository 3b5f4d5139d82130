"""Marks alone choose the tests, CI has what it must, and a long run continues."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import sets
from releases import LAST_RELEASE

ROOT = Path(__file__).parents[1]
MARKED = """
import pytest

def test_new(): pass

@pytest.mark.release
def test_long(): pass

@pytest.mark.quick
@pytest.mark.release_except("1-a", "*-c")
@pytest.mark.parametrize("name", "abc")
@pytest.mark.parametrize("n", [1, 11])
def test_product(n, name): pass
"""
DEPRECATED = """
import warnings, other, pytest

@pytest.mark.parametrize("kind", [FutureWarning, UserWarning])
def test_strict(kind):
    with warnings.catch_warnings(action="error"):
        other.use(kind)

def test_ours():
    with pytest.warns(DeprecationWarning) as said:
        warnings.warn("old", DeprecationWarning)
    assert said[0].filename == __file__
"""
FOR_A_RELEASE = """
import pytest

@pytest.mark.release
def test_first(): assert False

@pytest.mark.release
def test_second(): assert False
"""
STOPPING = """
import os, pytest

@pytest.fixture
def spoilt():
    yield
    assert "STOP" not in os.environ

def test_good(): pass
def test_teardown(spoilt): pass
def test_failing(): assert "STOP" not in os.environ
def test_skipped(): "STOP" in os.environ and pytest.skip()
def test_killed(): "STOP" in os.environ and os._exit(9)
"""


def run_pytest(folder: Path, *options: str, **variables: str) -> tuple[int, str]:
    plugins = "-p sets -p slicing -p resuming -p deprecations -p xdist.plugin".split()
    variables |= {"PYTHONPATH": f"{ROOT}/tests", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *plugins, *options],
        cwd=folder,
        env={"PATH": os.environ["PATH"], "PYTHONDONTWRITEBYTECODE": "1", **variables},
        capture_output=True,
        text=True,
    )
    return ran.returncode, ran.stdout


def test_marks_choose_the_cases(tmp_path):
    (tmp_path / "test_x.py").write_text(MARKED)

    def collect(*options):
        lines = run_pytest(tmp_path, "--collect-only", *options)[1].splitlines()
        return [x.partition("::test_")[2] for x in lines if "::" in x]

    assert collect("-m", "quick") == ["product[1-a]", "product[1-c]", "product[11-c]"]
    assert collect("-m", "not quick") == ["new"]
    assert len(collect("--all")) == 8
    assert collect("test_x.py::test_long") == ["long"]


def test_a_mark_that_names_no_case_fails_its_test(tmp_path):
    (tmp_path / "test_x.py").write_text(MARKED.replace("1-a", "2-a"))
    status, said = run_pytest(tmp_path)
    assert status == 1 and "no case has the id '2-a'" in said


def test_the_commit_chooses_a_case_of_each_function_that_waits_for_a_release(tmp_path):
    (tmp_path / "test_x.py").write_text(MARKED)

    def collect(commit):
        said = run_pytest(tmp_path, "--collect-only", f"--slice={commit}")[1]
        return tuple(re.findall(r"::test_(.*)", said))

    slices = [collect(commit) for commit in "abcdef"]
    waiting = {f"product[{x}]" for x in ("1-b", "11-a", "11-b")}
    assert all(len(x) == 2 and "long" in x and waiting & {*x} for x in slices)
    assert {x.index("long") for x in slices} == {0, 1}
    assert len(set().union(*slices)) > 2
    assert collect("a") == slices[0]


def test_a_slice_fails_with_its_cases_and_starts_none_after_its_time(tmp_path):
    (tmp_path / "test_x.py").write_text(FOR_A_RELEASE)
    status, said = run_pytest(tmp_path, "--slice=a")
    assert status == 1 and "2 failed" in said
    status, said = run_pytest(tmp_path, "--slice=a", "--slice-minutes=0")
    assert status == 1 and "1 failed" in said and "1 of the 2 functions" in said


@pytest.mark.release
def test_a_run_continues_until_a_file_or_a_flag_changes(tmp_path):
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    (tmp_path / "test_x.py").write_text(STOPPING)

    def counts(*options, **variables):
        status, said = run_pytest(tmp_path, "--resume", *options, **variables)
        assert status == 0, said
        return said.splitlines()[-1].partition(" in ")[0]

    assert run_pytest(tmp_path, "--resume", STOP="1")[0] == 9
    assert counts("-n", "2") == "4 passed, 1 passed before"
    assert counts() == "5 passed before"
    assert counts(XLA_FLAGS="") == "5 passed"
    (tmp_path / "module.py").write_text("x = 1")
    assert counts() == "5 passed"


def test_only_the_deprecations_of_other_libraries_can_be_allowed(tmp_path):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/other.py").write_text(
        "import warnings\ndef use(kind): warnings.warn('old', kind, stacklevel=2)"
    )
    (tmp_path / "test_x.py").write_text(DEPRECATED)
    path = "-o", "pythonpath=site-packages"
    assert "2 failed, 1 passed" in run_pytest(tmp_path, *path)[1]
    said = run_pytest(tmp_path, *path, "--allow-deprecations")[1]
    assert "1 failed, 2 passed" in said and "::test_strict[UserWarning]" in said


def test_every_folder_has_quick_tests():
    files = {x: x.read_text("utf-8") for x in ROOT.glob("tests/*/**/test_*.py")}
    quick = {file.parent for file, text in files.items() if "mark.quick" in text}
    assert {x.parent.name for x in files if x.parent not in quick} == {"cluster"}


@pytest.fixture
def in_ci(request) -> set[str]:
    if "tests" not in request.config.args:
        pytest.skip("needs all tests to be collected, as in make test-ci")
    return {case for case, is_in_ci in sets.is_in_ci.items() if is_in_ci}


def test_ci_has_a_case_of_nine_tenths_of_all_functions(in_ci):
    def count(cases):
        return len({sets.function_of(x) for x in cases if x.startswith("tests/")})

    assert count(in_ci) >= 0.9 * count(sets.is_in_ci)


def test_ci_has_every_oracle_and_every_stored_release(in_ci):
    oracles = {x for x in sets.is_in_ci if "test_equations.py::test_oracle[" in x}
    assert oracles and oracles <= in_ci
    releases = {x.parent.name for x in ROOT.glob("tests/compatibility/*/runs.tar.xz")}
    assert LAST_RELEASE in releases
    for release in releases:
        assert any("test_stored_runs.py" in x and release in x for x in in_ci), release


@pytest.mark.parametrize(
    "cases",
    [
        r"test_each_primitive_matches.*-3-",
        r"test_every_algorithm_bears.*late_loading",
        r"test_every_algorithm_sends_its_stated_bytes",
        r"test_measurement_agrees_with_prediction.* path",
    ],
)
def test_ci_has_each_primitive_and_algorithm_of_the_main_comparisons(in_ci, cases):
    wanted = {x for x in sets.is_in_ci if re.search(cases, x)}
    assert len(wanted) >= 20 and wanted <= in_ci


def test_ci_has_every_case_that_noticed_a_mutation(in_ci):
    results = json.loads((ROOT / "benchmarks/results/mutations.json").read_bytes())
    noticing = {row["noticed_by"] for row in results["mutations"].values()}
    assert noticing - in_ci - set(map(sets.function_of, in_ci)) == set()
