"""Only an exception that ends the program reaches the handlers."""

import subprocess
import sys

import pytest

from bagua_jax.processes import _uncaught

START = f"""
import contextlib, runpy, sys, threading
uncaught = runpy.run_path({_uncaught.__file__!r})
uncaught["on_error"](lambda status: print("error", status))
uncaught["on_exit"](lambda code: print("exit", code))
"""


@pytest.mark.parametrize(
    ("program", "said", "status"),
    [
        ("1 / 0", "error 1", 1),
        ("(lambda: sys.exit(3))()", "exit 3", 3),
        ("sys.exit('why')", "exit why", 1),
        ("sys.exit()", "exit None", 0),
        ("try: sys.exit(3)\nfinally: print('first')", "first\nexit 3", 3),
        ("try: sys.exit(3)\nexcept SystemExit as e: print(e.code)", "3", 0),
        ("threading.Thread(target=sys.exit, args=[3]).start()", "", 0),
        ("raise SystemExit(3)", "exit 3", 3),
    ],
)
def test_a_handler_sees_how_the_program_ends(program, said, status):
    command = [sys.executable, "-c", START + program]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (ran.stdout.strip(), ran.returncode) == (said, status)
    assert ("Traceback" in ran.stderr) == said.startswith("error")
