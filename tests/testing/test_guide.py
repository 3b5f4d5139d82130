"""Test that a new algorithm needs only its file, one import and one test file."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

ORACLE = '''"""Round-robin sparsification, and what it is tested with."""

import math

import numpy as np

from bagua_jax.entries import Contract
from oracles import Oracle, Run

CASES = (
    Contract(
        {"stride": 2},
        floor=0.2,
        # Half of each bucket, and a number that is not finite if one of them is.
        sends=lambda n, sizes: (
            2 * (n - 1) / n * 4 * sum(math.ceil(d / 2) + 1 for d in sizes), 1
        ),
        plain={"stride": 1},
    ),
)


RUNS = {"": Run({"stride": 3}, lambda p: oracle(p.lr, p.buckets()[0], 3))}


def oracle(lr, bucket, stride):
    """SGD on every stride-th entry of the mean of g + e."""

    def init(x0):
        return {"x": x0, "e": np.zeros_like(x0)}

    def step(state, grads, t, rounding):
        v, chosen = grads + state["e"], bucket[t % stride :: stride]
        mean, e = np.zeros_like(v), v.copy()
        mean[:, chosen], e[:, chosen] = v[:, chosen].mean(0), 0
        return {"x": state["x"] - lr * mean, "e": e}

    return Oracle(init, step)
'''


@pytest.fixture(scope="module")
def copy(tmp_path_factory):
    """A copy of the repository with a new algorithm in it."""
    root = tmp_path_factory.mktemp("copy")
    for part in ("bagua_jax", "experiments", "tests", "docs"):
        shutil.copytree(
            ROOT / part,
            root / part,
            symlinks=True,
            ignore=shutil.ignore_patterns("__pycache__", "figures"),
        )
    for name in ("README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, root / name)
    source = Path(__file__).with_name("strided.txt").read_text()
    (root / "bagua_jax" / "algorithms" / "strided.py").write_text(source)
    (root / "tests" / "oracles" / "strided.py").write_text(ORACLE)
    registry = root / "bagua_jax" / "algorithms" / "__init__.py"
    text = registry.read_text()
    last = "from bagua_jax.algorithms.signum import signum as signum\n"
    assert last in text
    own = last.replace("signum", "strided")
    registry.write_text(text.replace(last, own + last))
    return root


def python(copy: Path, *arguments: str) -> str:
    ran = subprocess.run(
        [sys.executable, "-m", *arguments],
        cwd=copy,
        env={
            "PATH": "/usr/bin:/bin",
            "HOME": str(copy),
            "PYTHONPATH": str(copy),
            "JAX_PLATFORMS": "cpu",
            "XLA_FLAGS": os.environ["XLA_FLAGS"],
            "COLUMNS": "200",
        },
        capture_output=True,
        text=True,
        timeout=900,
    )
    assert ran.returncode == 0, ran.stdout[-3000:] + ran.stderr[-3000:]
    return ran.stdout


@pytest.mark.release
def test_a_new_algorithm_is_listed_and_runs_before_its_bytes_are_counted(copy):
    listed = python(copy, "bagua_jax.experiments", "list", "algorithms")
    assert re.search(r"strided +\? .*Send every stride-th entry", listed)
    command = ("run", "quadratic", "--steps", "20", "--algorithms")
    ran = python(copy, "bagua_jax.experiments", *command, "strided,bytegrad")
    assert re.search(r"strided +\d", ran)
    counted = python(
        copy,
        "bagua_jax.experiments",
        "wire",
        "quadratic",
        "--algorithms",
        "strided",
    )
    assert re.search(r"strided +\d", counted)


@pytest.mark.release
def test_generated_pages_include_the_new_algorithm(copy):
    python(copy, "experiments.algorithm_table")
    page = (copy / "docs" / "algorithms.md").read_text()
    assert "| [`strided`](../bagua_jax/algorithms/strided.py) |" in page
    assert "`strided`" in page.partition("\n\n| gossip")[0]
    listed = python(copy, "bagua_jax.experiments", "list", "algorithms")
    # strided sends a quarter of the 7 bytes per element of the exact mean.
    assert re.search(r"strided +1\.75", listed)


@pytest.mark.release
def test_contract_tests_cover_the_new_algorithm(copy):
    shown = python(
        copy,
        "pytest",
        *("-q", "--all", "-p", "no:cacheprovider", "-k", "strided"),
        "tests/algorithms/test_contracts.py",
        "tests/algorithms/test_equations.py",
        "tests/test_oracles.py",
    )
    passed = re.search(r"(\d+) passed", shown)
    assert passed and int(passed[1]) >= 5, shown
