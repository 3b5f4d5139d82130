"""``pytest --resume`` goes on where it stopped, also in another clone."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.release

CASES = """
import os

def test_first():
    pass

def test_second():
    assert "STOP" not in os.environ
"""


def git(*arguments, cwd):
    person = ["-c", "user.name=test", "-c", "user.email=test@localhost"]
    subprocess.run(["git", *person, *arguments], cwd=cwd, check=True)


def resume(folder, **variables):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "resuming", "--resume"]
    variables |= {"PYTHONPATH": str(Path(__file__).parent)}
    done = subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True
    )
    return done.stdout.splitlines()[-1].partition(" in ")[0]


def test_committed_passes_count_in_a_clone_until_a_file_changes(tmp_path):
    first = tmp_path / "first"
    first.mkdir()
    (first / "test_cases.py").write_text(CASES)
    (first / ".gitignore").write_text("__pycache__/\n")
    git("init", "-q", cwd=first)
    assert resume(first, STOP="1") == "1 failed, 1 passed"

    git("add", ".", cwd=first)
    git("commit", "-qm", "Keep the passes", cwd=first)
    git("clone", "-q", "first", "second", cwd=tmp_path)
    second = tmp_path / "second"
    assert resume(second) == "1 passed, 1 passed before"

    (second / "page.md").write_text("Tests may run this page.")
    assert resume(second) == "2 passed"
