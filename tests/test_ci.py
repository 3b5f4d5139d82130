"""Test ``make`` and CI on machines that lack some tools; nothing is installed."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from releases import LAST_RELEASE, VERSIONS

pytestmark = [pytest.mark.quick, pytest.mark.fast]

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


PARTS = "newest install lint install-cluster test-cluster test-gpu test test-ci".split()
PARTS += ["test-oldest", "test-slice"]


@pytest.mark.release_except("none", "lint", "test-ci", "test-oldest")
@pytest.mark.parametrize("failing", ["none", *PARTS])
def test_ci_prints_the_test_count_last_and_fails_if_any_part_fails(
    tmp_path: Path, failing: str
):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copy(ROOT / ".python-version", tmp_path)
    script(tmp_path / ".ci/find-python", f"#!/bin/sh\necho {sys.executable}")
    script(
        tmp_path / "bin" / "make",
        f"""#!/bin/sh
        for target; do echo "ran $target"; [ "$target" != {failing} ] || status=2; done
        echo "${{status:+1 failed, }}3 passed, 1 skipped in 61.20s (0:01:01)"
        [ -z "$status" ] || echo "make: *** Error" >&2
        exit ${{status:-0}}""",
    )
    script(tmp_path / "bin" / "micromamba", "#!/bin/sh\nexit 1")
    path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"
    found, lines = run(".ci/run", cwd=tmp_path, PATH=path, HOME=tmp_path)
    assert (found == 0) == (failing == "none")
    assert lines.index("ran test") < lines.index("ran ARGS=-m 'not quick'")
    timed = re.findall(r"\d min  make (.*)", "\n".join(lines))
    assert sorted(timed) == sorted(x + " FAILED" * (x == failing) for x in PARTS)
    failed = "1 failed, " * (failing != "none")
    assert re.fullmatch(rf"{failed}30 passed, 10 skipped in \d+s", lines[-1])


@pytest.mark.parametrize(
    ("python", "missing", "failed", "status", "last"),
    [
        (
            False,
            "nothing",
            0,
            0,
            "make newest: skipped, there is no Python 3.14 or later.",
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


def test_ci_runs_the_commands_of_make_demo_on_the_jax_of_users():
    script = (ROOT / ".ci/as-users").read_text("utf-8")
    script = " ".join(script.replace('"', "").replace("$work/", "").split())
    recipe = "\n".join(run("make", "-n", "demo", cwd=ROOT)[1])
    commands = re.findall(r"bin/bagua-jax ((?:.*\\\n)*.*)", recipe)
    assert len(commands) == 2
    assert all(" ".join(command.split()) in script for command in commands)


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


def test_the_last_release_is_the_newest_recorded_one():
    recorded = ROOT.glob("tests/compatibility/*/runs.tar.xz")
    assert {x.parent.name for x in recorded} == VERSIONS.keys()
    versions = {k: [*map(int, x.split("."))] for k, x in VERSIONS.items()}
    assert max(versions, key=versions.get) == LAST_RELEASE


def test_make_test_all_resumes_every_part_and_has_the_default_flags():
    lines = run("make", "-n", "test-all", cwd=ROOT)[1]
    commands = [line for line in lines if "/pytest " in line]
    assert len(commands) >= 8 and all("--resume" in x for x in commands)
    (of_ci,) = (x for x in commands if "--all" not in x)
    assert of_ci.startswith(".venv-oldest/")
    assert any(x.startswith("XLA_FLAGS= ") and "test_equations" in x for x in commands)


def test_ci_pins_the_oldest_versions_that_pyproject_allows():
    with open(ROOT / "pyproject.toml", "rb") as file:
        project = tomllib.load(file)["project"]
    lists = [project["dependencies"], *project["optional-dependencies"].values()]
    floor = re.compile(r"(flax|jax|jupytext|nbclient|optax|tyro)(?:\[.*\])?>=([\d.]+)")
    found = [floor.match(each) for own in lists for each in own]
    floors = {"==".join(each.groups()) for each in found if each}
    floors |= {x.replace("jax", "jaxlib") for x in floors if x.startswith("jax=")}
    oldest = (ROOT / ".ci" / "oldest.txt").read_text().splitlines()[1:]
    assert oldest == sorted(floors)
    names = [x.partition("=")[0] for x in oldest]
    assert names == "flax jax jaxlib jupytext nbclient optax tyro".split()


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
        [
            "/usr/bin/env",
            "-i",
            "/usr/bin/python3",
            "-c",
            "import ensurepip; type New = int",
        ],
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


@pytest.mark.parametrize("installed", ["python3.98", "python3.99"])
def test_ci_needs_the_python_that_the_project_names(tmp_path, installed):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / ".python-version").write_text("3.99\n")
    find = f'[ "$1" = {installed} ] && echo {sys.executable}'
    script(tmp_path / ".ci/find-python", f"#!/bin/sh\n{find}")
    script(tmp_path / "bin/make", '#!/bin/sh\necho "$1 $PYTHON $PIP_CONSTRAINT."')
    script(tmp_path / "bin/micromamba", "#!/bin/sh\nexit 1")
    path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"
    status, lines = run(".ci/run", cwd=tmp_path, PATH=path)
    has_run = f"test-ci {sys.executable} ." in lines
    assert has_run == (status == 0) == (installed == "python3.99")


def test_make_test_does_not_lint_and_only_ci_fails_on_deprecations():
    for_users = " ".join(run("make", "-n", "test", cwd=ROOT)[1])
    assert "--allow-deprecations" in for_users
    assert "pyright" not in for_users and "ruff" not in for_users
    assert "--allow" not in " ".join(run("make", "-n", "test", "SET=ci", cwd=ROOT)[1])


@pytest.mark.parametrize(
    ("flaw", "words"),
    [
        ("sys.version_info = (3, 11, 6)", "is Python 3.11, and bagua_jax needs 3.12"),
        ("sys.modules['ensurepip'] = None", "-venv"),
        ("sys.platform = 'darwin'; platform.machine = lambda: 'x86_64'", "Intel Macs"),
        ("sys.platform = 'win32'", "WSL"),
    ],
    ids=["old", "no venv", "intel", "windows"],
)
def test_make_says_what_python3_lacks_or_finds_another(tmp_path, flaw, words):
    tools = tmp_path / "bin"
    shutil.copy(ROOT / "Makefile", tmp_path)
    find = (ROOT / ".ci/find-python").read_text().replace('"/usr/bin/$name" ', "")
    script(tmp_path / ".ci/find-python", find)
    program = f"import platform, sys; {flaw}; exec(sys.argv[1])"
    script(tools / "python3", f'#!/bin/sh\n"{sys.executable}" -c "{program}" "$2"')
    for name in ("bash", "make", "sort"):
        (tools / name).symlink_to(shutil.which(name))
    make = "bash", "-c", "make .venv/bin/pip 2>&1"
    status, lines = run(*make, cwd=tmp_path, PATH=tools, HOME=tmp_path)
    assert status == 2 and words in lines[0] and "Without root" in lines[1]
    script(tools / "python3.13", '#!/bin/sh\necho "$0"')
    found = run(*make, cwd=tmp_path, PATH=tools, HOME=tmp_path)
    assert found == (0, [str(tools / "python3.13")])


def test_git_for_windows_checks_scripts_out_with_plain_line_ends(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copy(ROOT / ".gitattributes", tmp_path)
    for line in (
        "init",
        "add .",
        "-c core.autocrlf=true checkout-index -a --prefix=x/",
    ):
        run("git", *line.split(), cwd=tmp_path)
    assert b"\r" not in (tmp_path / "x/.ci/find-python").read_bytes()
