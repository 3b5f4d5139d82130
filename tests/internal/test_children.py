"""Test the parts that both supervisors of child processes share."""

import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

from bagua_jax._internal.system import children

pytestmark = [pytest.mark.quick, pytest.mark.fast]


@pytest.mark.parametrize(
    ("code", "words", "status"),
    [
        (0, "ended with exit status 0", 0),
        (3, "ended with exit status 3", 3),
        (-signal.SIGTERM, "was killed by SIGTERM", 143),
        (-35, "was killed by signal 35", 163),  # Python has no name for it
    ],
)
def test_every_exit_is_described(code, words, status):
    assert children.describe_exit(code) == (words, status)


def test_a_group_is_killed_with_its_children_and_may_be_killed_again():
    words = ["sh", "-c", "sleep 600 & echo started; wait"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, process_group=0) as child:
        child.stdout.readline()
        children.kill_group(child.pid)
        # The pipe closes only when the grandchild has ended, too.
        assert child.communicate(timeout=60)[0] == b""
    assert child.returncode == -signal.SIGKILL
    children.kill_group(child.pid)


def test_the_clock_does_not_count_a_suspension(monkeypatch):
    now = [children._read_at]
    with monkeypatch.context() as patch:
        patch.setattr(children, "time", SimpleNamespace(monotonic=lambda: now[0]))
        patch.setattr(children, "_read_at", now[0])
        begun = children.clock()
        for seconds in [0.1] * 10 + [3600] + [0.1] * 10:
            now[0] += seconds
            passed = children.clock() - begun
    assert passed == pytest.approx(2.5)


def test_supervisors_do_not_import_jax():
    program = """
import sys
import bagua_jax.elastic._supervisor, bagua_jax.experiments._cli.launch
sys.exit("jax" in sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], check=True)
