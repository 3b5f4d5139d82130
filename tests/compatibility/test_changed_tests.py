"""Test which tests of the last release run against this code."""

import pytest
from compatibility import changed_tests

OLD = """
import pytest
LIMIT = 1e-6

@pytest.fixture
def close():
    return lambda x: x < LIMIT

@pytest.mark.parametrize("x, y", [(0, 1), (2, 3)])
def test_a(x, y):
    assert x < y

@pytest.mark.sampled(2)
def test_b(close):
    assert close(0)
"""


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        ("x < y", "x <= y", ["test_a"]),
        (", (2, 3)", "", ["test_a"]),
        ("test_b", "test_c", ["test_b"]),
        ("1e-6", "1e-2", ["test_b"]),
        ("sampled(2)", "release", []),
        ("(2, 3)", "pytest.param(2, 3, marks=pytest.mark.release)", []),
        ("import pytest", "import os, pytest\npytestmark = pytest.mark.release", []),
        ("@pytest.mark.sampled(2)", "slow = pytest.mark.release\n@slow", []),
        ("    assert x < y", '    """Why."""\n    assert (x < y)  # so', []),
    ],
)
def test_code_and_cases_count_and_marks_do_not(old, new, changed):
    assert old in OLD
    assert changed_tests.in_file(OLD, OLD.replace(old, new)) == changed


def test_all_tests_of_a_deleted_file_count(tmp_path):
    for name in (
        "old/tests/test_kept.py",
        "new/tests/test_kept.py",
        "old/tests/test_x.py",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(OLD)
    tests = changed_tests.between(tmp_path / "old", tmp_path / "new")
    assert tests == ["tests/test_x.py::test_a", "tests/test_x.py::test_b"]
