"""A command ends quickly and loses nothing, and each Python has its own cache."""

import gzip
import subprocess
import sys

import pytest

from bagua_jax._internal.system import local_folders

# The second line runs last, and so sees whether the command has frozen its objects.
COMMAND = """
import atexit, gc, gzip, sys
atexit.register(lambda: print("frozen" * (gc.get_freeze_count() > at_first)))
at_first = gc.get_freeze_count()
from bagua_jax.experiments.__main__ import main
sys.argv[1:] = ["--help"]
main()
assert gc.get_freeze_count() == at_first
"""
LEFT_OPEN = {
    "file": "log = open('log', 'w'); log.write('kept')",
    "zipped": "log = gzip.open('log', 'wt'); log.write('kept')",
    "atexit": "log = open('log', 'w'); atexit.register(log.write, 'kept')",
    "tracker": """
class Tracker:
    def __del__(self, open=open):
        with open('log', 'w') as log:
            log.write('kept')
tracker = Tracker()
tracker.itself = tracker
""",
    "generator": """
def track(open=open):
    try:
        yield
    finally:
        with open('log', 'w') as log:
            log.write('kept')
next(tracker := track())
""",
}


def printed_last(program, folder):
    call = [sys.executable, "-c", COMMAND + program]
    return subprocess.check_output(call, cwd=folder, text=True).splitlines()[-1]


def test_a_command_skips_the_last_collection(tmp_path):
    closed = "with open('log', 'w') as log: pass\nread = open('log')"
    assert printed_last(closed, tmp_path) == "frozen"


@pytest.mark.release_except("file", "tracker")
@pytest.mark.parametrize("name", LEFT_OPEN)
def test_what_a_user_leaves_open_is_still_written(name, tmp_path):
    assert printed_last(LEFT_OPEN[name], tmp_path) == ""
    written = (tmp_path / "log").read_bytes()
    assert (gzip.decompress(written) if name == "zipped" else written) == b"kept"


@pytest.mark.parametrize("variable", ["XDG_CACHE_HOME", "BAGUA_JAX_CACHE"])
def test_pythons_that_take_turns_keep_their_own_programs(
    variable, tmp_path, monkeypatch
):
    monkeypatch.delenv("BAGUA_JAX_CACHE", raising=False)
    monkeypatch.setenv(variable, str(tmp_path))
    folders = []
    for python in ("python3.12", "python3.14") * 2:
        monkeypatch.setattr(local_folders, "PYTHON", python)
        folders.append(local_folders.programs())
    assert folders[0] != folders[1] and folders[:2] == folders[2:]


def test_no_python_takes_the_programs_of_an_earlier_version(tmp_path, monkeypatch):
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    (tmp_path / "programs").mkdir()
    assert local_folders.programs() == tmp_path / "programs" / local_folders.PYTHON
