"""CI keeps the tests that protect users most, whatever they cost."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import sets
from releases import LAST_RELEASE, VERSIONS

ROOT = Path(__file__).parents[1]


def test_a_mark_that_names_no_case_fails_its_test(tmp_path):
    (tmp_path / "test_x.py").write_text(
        "import pytest\n"
        "@pytest.mark.release_except('3')\n"
        "@pytest.mark.parametrize('n', [1, 2])\n"
        "def test_sizes(n): pass\n"
    )
    variables = {"PYTHONPATH": f"{ROOT}/tests", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "sets"],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
    )
    assert ran.returncode == 1 and "no case has the id '3'" in ran.stdout


def test_the_last_release_is_the_newest_recorded_one():
    recorded = ROOT.glob("tests/compatibility/*/runs.tar.xz")
    assert {x.parent.name for x in recorded} == VERSIONS.keys()
    versions = {k: [*map(int, x.split("."))] for k, x in VERSIONS.items()}
    assert max(versions, key=versions.get) == LAST_RELEASE


@pytest.fixture
def in_ci(request) -> set[str]:
    if "tests" not in request.config.args:
        pytest.skip("needs all tests to be collected, as in make test-ci")
    return {case for case, is_in_ci in sets.is_in_ci.items() if is_in_ci}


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
