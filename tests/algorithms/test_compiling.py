"""An extra leaf grows the compiled step no more than the benchmark recorded."""

import importlib
import json
from pathlib import Path

import pytest

HOME = Path(__file__).parents[2]
PAGE = json.loads((HOME / "benchmarks" / "results" / "compile.json").read_text())
COUNTED = [name for name, row in PAGE.items() if "kernels" in row["growth"]]


@pytest.fixture(scope="module")
def benchmark():
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(HOME)
        yield importlib.import_module("benchmarks.compile")


@pytest.mark.release_except("decentralized(topology=ring)")
@pytest.mark.parametrize("name", COUNTED)
def test_the_cost_per_leaf_does_not_exceed_its_record(devices, benchmark, name):
    """An extra leaf adds no more kernels than recorded, and at most 20 % more code.

    With a new kernel per leaf, compile time would grow faster than it does for Adam.
    Such a kernel for one of the two shapes counts 0.5. XLA's choice of fusions alone
    counts up to 0.33.
    """
    added, known = benchmark.growth(name), PAGE[name]["growth"]
    assert added["instructions"] <= 1.2 * known["instructions"]
    assert added["kernels"] <= known["kernels"]
