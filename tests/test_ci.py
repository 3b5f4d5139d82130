"""Test ``make`` and CI on machines that lack some tools; nothing is installed."""

import ast
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import selection
import yaml

pytestmark = pytest.mark.fast

ROOT = Path(__file__).parents[1]
PYTHON = """#!/usr/bin/env bash
case "$*" in
    "-m venv "*)
        mkdir -p "$4/bin"
        cp "$0" "$4/bin/python"
        printf '#!/bin/sh\\necho "$FAILED failed"; exit $FAILED' > "$4/bin/pytest"
        printf '#!/bin/sh\\necho "trained"' > "$4/bin/bagua-jax"
        chmod +x "$4/bin/"* ;;
    "-m pip install"*"$MISSING"*) echo "no package"; exit 1 ;;
esac
"""


def script(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def run(*command: str, cwd: Path, **environment: object) -> tuple[int, list[str]]:
    """Run a command; return its status and the lines that it printed."""
    ran = subprocess.run(
        command,
        cwd=cwd,
        env={"PATH": os.environ["PATH"], **{k: str(v) for k, v in environment.items()}},
        stdout=subprocess.PIPE,
        text=True,
    )
    return ran.returncode, ran.stdout.splitlines()


@pytest.mark.parametrize(
    "failing",
    [
        "none",
        "newest",
        "test-gpu",
        "test-data",
        "test-cluster",
        "lint",
        "test",
        "test-ci",
    ],
)
def test_ci_prints_the_test_count_last_and_fails_if_any_part_fails(
    tmp_path: Path, failing: str
):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    script(
        tmp_path / "bin" / "make",
        f"""#!/bin/sh
        for target; do echo "ran $target"; [ $target != {failing} ] || status=2; done
        echo "${{status:+1 failed, }}3 passed, 1 skipped in 61.20s (0:01:01)"
        [ -z "$status" ] || echo "make: *** Error" >&2
        exit ${{status:-0}}""",
    )
    script(tmp_path / "bin" / "micromamba", "#!/bin/sh\nexit 1")
    path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"
    found, lines = run(".ci/run", cwd=tmp_path, PATH=path, HOME=tmp_path)
    assert (found == 0) == (failing == "none")
    assert {"ran newest", "ran test-gpu", "ran test-data", "ran lint"} < set(lines)
    assert lines.index("ran test") < lines.index("ran ARGS=--without-sample")
    failed = "1 failed, " * (failing in ("test", "test-ci"))
    assert re.fullmatch(rf"{failed}6 passed, 2 skipped in \d+s", lines[-1])


@pytest.mark.parametrize(
    ("python", "missing", "failed", "status", "last"),
    [
        (
            False,
            "nothing",
            0,
            0,
            "make newest: skipped, there is no Python above 3.11.",
        ),
        *(
            (True, x, 0, 2, "no package")
            for x in ("[experiments]", "--upgrade", "[plan")
        ),
        (True, "nothing", 1, 2, "1 failed"),
        # The last line comes from the planning tests, which run after the demo.
        (True, "nothing", 0, 0, "0 failed"),
    ],
)
def test_the_newest_python_is_skipped_only_if_it_is_unavailable(
    tmp_path: Path, python: bool, missing: str, failed: int, status: int, last: str
):
    (tmp_path / "bagua_jax").mkdir()
    for name in ("Makefile", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    script(tmp_path / "python", PYTHON)
    find = f"echo {tmp_path / 'python'}" if python else "exit 1"
    script(tmp_path / ".ci" / "find-python", f"#!/bin/sh\n{find}\n")
    found, lines = run(
        "make", "-s", "newest", cwd=tmp_path, MISSING=missing, FAILED=failed
    )
    assert found == status
    assert re.fullmatch(last, lines[-1])
    assert ("trained" in lines) == (python and missing != "[experiments]")


def test_every_test_and_example_is_in_one_part_that_the_workflow_runs():
    workflow = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text("utf-8"))
    parts = workflow["jobs"]["part"]["strategy"]["matrix"]["part"]
    commands = [run("make", "-n", f"test-{x}", cwd=ROOT)[1][-1] for x in parts]
    assert all("--all" in line.split() for line in commands)
    commands.append(run("make", "-n", "cluster-tests", cwd=ROOT)[1][-1])
    paths = [ROOT / x for line in commands for x in line.split()]
    files = [*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("bagua_jax/**/*.py")]
    times = {file: sum(map(file.is_relative_to, paths)) for file in files}
    assert {file: n for file, n in times.items() if n != 1} == {}


def functions_of_the_tests() -> list[str]:
    """Return the name of every test function, as pytest writes it."""

    def walk(node: ast.Module | ast.ClassDef, name: str):
        for child in node.body:
            if isinstance(child, ast.ClassDef):
                yield from walk(child, f"{name}::{child.name}")
            elif isinstance(child, ast.FunctionDef) and child.name.startswith("test"):
                yield f"{name}::{child.name}"

    return [
        function
        for file in ROOT.glob("tests/**/test_*.py")
        for function in walk(ast.parse(file.read_bytes()), str(file.relative_to(ROOT)))
    ]


@pytest.fixture(scope="module")
def cases() -> dict[str, int]:
    """Three cases of every function, with the mark ``sampled(2)``."""
    return {f"{name}[{i}]": 2 for name in functions_of_the_tests() for i in range(3)}


def test_the_required_cases_have_every_file_and_the_last_release(cases):
    function = (
        "tests/compatibility/test_stored_runs.py::test_overwrite_moves_the_folder"
    )
    stored = f"{function}_aside[{selection.LAST_RELEASE}]"
    required = selection.required(cases | {stored: 2})
    assert selection.sample(cases) | {stored} <= required
    assert set(map(selection.file_of, required)) == set(map(selection.file_of, cases))
    for part in selection.REQUIRED:
        assert any(selection.function_of(part) in x for x in (stored, *cases)), part
    versions = {
        x.parent.name: [*map(int, json.loads(x.read_bytes())["version"].split("."))]
        for x in ROOT.glob("tests/compatibility/*/names.json")
    }
    assert max(versions, key=versions.get) == selection.LAST_RELEASE


def test_every_case_is_required_or_further_and_a_commit_repeats_its_order(cases):
    further = selection.rest(cases, "a")
    assert sorted([*selection.required(cases), *further]) == sorted(cases)
    assert further == selection.rest(dict(reversed(cases.items())), "a")


def test_every_further_case_comes_first_for_some_commit(monkeypatch):
    monkeypatch.setattr(selection, "stored_seconds", lambda: {"x::a": 1, "x::b": 60})
    cases = {f"x::a[{i}]": 4 for i in range(12)} | {"x::b": 1}
    firsts = {selection.rest(cases, str(commit))[0] for commit in range(300)}
    assert firsts == cases.keys() - selection.required(cases) and len(firsts) == 12


def test_every_mutation_names_a_test_that_exists(cases):
    """The name of a case is known only if its function was collected, as in CI."""
    collected = set(map(selection.function_of, selection.collected))
    functions = set(map(selection.function_of, cases))
    for name in selection.noticing_mutations():
        function = selection.function_of(name)
        assert function in functions
        if name != function:
            assert name.endswith("]")
            assert name in selection.collected or function not in collected, name


def test_the_sample_touches_every_folder_and_nearly_all_durations_are_stored(cases):
    def folders(names):
        return {Path(selection.file_of(name)).parent for name in names}

    assert folders(selection.sample(cases)) == folders(cases)
    files = set(map(selection.file_of, cases))
    stored = set(map(selection.file_of, selection.stored_seconds()))
    assert len(files - stored) < len(files) / 5, "run pytest --store-durations"


CONFTEST = """
import selection
selection.stored_seconds = lambda: {"tests/test_x.py::test_fails": 60}
pytest_addoption = selection.add_options
pytest_collection_modifyitems = selection.thin_out
def pytest_configure(config):
    config.pluginmanager.register(selection.Deadline(config.getoption("seconds")))
"""
FAILING = """
import pytest
@pytest.mark.parametrize("case", range(4))
def test_fails(case):
    assert False
"""


@pytest.mark.parametrize(("limit", "further"), [(-1, 0), (10**6, 3)])
def test_the_clock_cuts_only_further_cases_and_counts_them(tmp_path, limit, further):
    script(tmp_path / "tests/conftest.py", CONFTEST)
    script(tmp_path / "tests/test_x.py", FAILING)
    (tmp_path / "bagua_jax").mkdir()
    _, *words = run("make", "-n", "test-ci", f"LIMIT_S={limit}", cwd=ROOT)[1][
        -1
    ].split()
    status, lines = run(
        *(sys.executable, "-m", "pytest", "-p", "xdist.plugin", *words),
        cwd=tmp_path,
        PYTHONPATH=ROOT / "tests",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD=1,
    )
    assert status == 1 and lines[-1].startswith(f"{1 + further} failed")
    said = f"1 required cases, {further} further ones; {3 - further} cut by the clock"
    assert said in lines


def test_ci_runs_each_case_once(tmp_path):
    script(tmp_path / "tests/conftest.py", CONFTEST.partition("def ")[0])
    script(tmp_path / "tests/test_x.py", FAILING + "def test_quick(): pass")

    def collect(*options):
        command = sys.executable, "-m", "pytest", "-q", "--collect-only", *options
        _, lines = run(
            *command,
            cwd=tmp_path,
            PYTHONPATH=ROOT / "tests",
            PYTEST_DISABLE_PLUGIN_AUTOLOAD=1,
        )
        return [line for line in lines if "::" in line]

    first, others = collect("--sample="), collect("--rest=a", "--without-sample")
    assert (len(first), len(others), len({*first, *others})) == (1, 4, 5)
    recipe = run("make", "-n", "test", "--assume-old=lint", cwd=ROOT)[1]
    assert "--sample" in recipe[-1] and not any("pyright" in line for line in recipe)


def test_ci_pins_the_oldest_versions_that_pyproject_allows():
    with open(ROOT / "pyproject.toml", "rb") as file:
        project = tomllib.load(file)["project"]
    lists = [project["dependencies"], *project["optional-dependencies"].values()]
    floor = re.compile(r"(flax|jax|optax)(?:\[.*\])?>=([\d.]+)")
    found = [floor.match(each) for own in lists for each in own]
    floors = {"==".join(each.groups()) for each in found if each}
    floors |= {x.replace("jax", "jaxlib") for x in floors if x.startswith("jax=")}
    oldest = (ROOT / ".ci" / "oldest.txt").read_text().splitlines()[1:]
    assert oldest == sorted(floors)
    assert [x.partition("=")[0] for x in oldest] == ["flax", "jax", "jaxlib", "optax"]


def test_find_python_skips_the_shim_of_an_inactive_version(tmp_path: Path):
    """Skip the shims that version managers put on the path for inactive versions."""
    shims, kept = tmp_path / "shims", tmp_path / ".pyenv/versions/3.99.0/bin"
    script(shims / "python3.99", "#!/bin/sh\nexit 127\n")
    path = f"{shims}:{os.environ['PATH']}"

    def find(*names: str) -> tuple[int, list[str]]:
        find = str(ROOT / ".ci" / "find-python")
        return run(find, *names, cwd=tmp_path, HOME=tmp_path, PATH=path)

    assert find("python3.99") == (1, [])
    kept.mkdir(parents=True)
    (kept / "python3.99").symlink_to(sys.executable)
    assert find("python3.99") == (0, [f"{kept / 'python3.99'}"])
    assert find("python3.98", sys.executable) == (0, [sys.executable])


@pytest.mark.skipif(
    subprocess.run(
        ["/usr/bin/env", "-i", "/usr/bin/python3", "-c", "import ensurepip, tomllib"],
        stderr=subprocess.DEVNULL,
    ).returncode
    != 0,
    reason="the distribution has no Python that can be used",
)
def test_find_python_prefers_the_system_python(tmp_path: Path):
    """The system's build is optimized; a version manager's build is a third slower."""
    (tmp_path / "python3").symlink_to(sys.executable)
    path = f"{tmp_path}:{os.environ['PATH']}"
    find = str(ROOT / ".ci" / "find-python")
    found = run(find, "python3", cwd=tmp_path, HOME=tmp_path, PATH=path)
    assert found == (0, ["/usr/bin/python3"])
