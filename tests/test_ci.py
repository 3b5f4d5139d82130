"""A failed part fails CI, and ``make`` finds a user's Python. Nothing is installed."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.quick, pytest.mark.fast]

ROOT = Path(__file__).parents[1]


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


ALWAYS = ["install", "test", "lint", "test-gpu", "test-ci", "test-slice"]


@pytest.mark.parametrize(
    ("changed", "more", "failing"),
    [
        ("README.md", [], "none"),
        ("README.md", [], "test-ci"),
        ("README.md", [], "test-gpu"),
        ("bagua_jax/_internal/jaxprs/x.py", ["test-oldest", "newest"], "newest"),
        ("tests/cluster/x.py", ["install-cluster", "test-cluster"], "none"),
    ],
)
def test_ci_runs_the_parts_that_a_change_needs_and_fails_if_one_fails(
    tmp_path: Path, changed: str, more: list[str], failing: str
):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copy(ROOT / ".python-version", tmp_path)
    script(tmp_path / ".ci/find-python", f"#!/bin/sh\necho {sys.executable}")
    script(
        tmp_path / "bin" / "make",
        f"""#!/bin/sh
        [ "$1" != {failing} ] || status=2
        echo "${{status:+1 failed, }}3 passed, 1 skipped in 61.20s (0:01:01)"
        exit ${{status:-0}}""",
    )
    script(tmp_path / "bin" / "micromamba", "#!/bin/sh\nexit 1")
    commit = "git add . && git -c user.name=a -c user.email=a@b commit -qm x"
    run("sh", "-c", f"git init -q && {commit}", cwd=tmp_path)
    script(tmp_path / changed, "new")
    run("sh", "-c", commit, cwd=tmp_path)
    path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"
    status, lines = run(".ci/run", "HEAD~", cwd=tmp_path, PATH=path, HOME=tmp_path)
    assert (status == 0) == (failing == "none")
    parts = ALWAYS + more
    timed = re.findall(r"\d min  make (.*)", "\n".join(lines))
    assert sorted(timed) == sorted(x + " FAILED" * (x == failing) for x in parts)
    failed = "1 failed, " * (failing != "none")
    assert lines[-1].startswith(f"{failed}{3 * len(parts)} passed, {len(parts)} skip")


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
