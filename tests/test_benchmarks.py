"""The programs of the benchmarks still fit the library."""

import importlib
import json
import math
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from bagua_jax import planning

pytestmark = pytest.mark.quick


@pytest.mark.release
def test_compute_time_is_predicted_for_a_step_split_into_several_programs():
    """The benchmark's prediction works; it uses private parts of `programs.split`."""
    program = """
from benchmarks.network import alone, problem
problem.SIZES = 784, 16, 10
alone._lower(alone._copy)
one = alone.trainer(alone.CASES["local_sgd"], problem.Images())
one.steps(8), one.steps(8)
print(one.predict(8, {"slow": "geo"}, "geo")["slow"]["compute"])
"""
    env = os.environ | {
        "WORKER": "0",
        "WORKERS": "1",
        "NETWORK": "slow",
        "XLA_FLAGS": "",
    }
    env["JAX_NUM_CPU_DEVICES"] = "1"
    words, root = [sys.executable, "-c", program], Path(__file__).parents[1]
    assert float(subprocess.check_output(words, env=env, cwd=root)) > 0


@pytest.mark.fast
def test_every_mutation_matches_the_source_and_is_recorded_as_caught(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    mutations = importlib.import_module("benchmarks.mutations")
    assert len(mutations.MUTATIONS) >= 30
    assert [f for m in mutations.MUTATIONS.values() if (f := mutations.fault(m))] == []
    for mutation in mutations.MUTATIONS.values():
        for word in mutation.tests.split(" -k ")[0].split():
            assert (mutations.ROOT / word).exists(), word
    known = json.loads(mutations.RESULTS.read_text("utf-8"))
    assert [n for n, r in known["mutations"].items() if not r["noticed_by"]] == []
    assert list(known["mutations"]) == list(mutations.MUTATIONS)


@pytest.mark.release
@pytest.mark.parametrize(
    "exchange", ["bytegrad, feedback, in the scan", "streaming_diloco, 4 bits"]
)
def test_a_language_model_is_lowered_with_sharded_parameters(exchange, monkeypatch):
    """Lower a tiny version of the program that ``benchmarks.large`` compiles."""
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    large = importlib.import_module("benchmarks.large")
    cluster = planning.Cluster.parse("3x2:h100")
    program = large.lower(large.SIZES["tiny"], exchange, cluster).as_text()
    assert "num_partitions = 6" in program
    (main,) = (line for line in program.splitlines() if "public @main" in line)
    found = re.findall(r"tensor<([\dx]+)xf32> \{.*?mesh, (.*?)>\}", main)
    sizes = [math.prod(map(int, shape.split("x"))) for shape, _ in found]
    matrices = [
        spec for size, (_, spec) in zip(sizes, found, strict=True) if size > 999
    ]
    assert len(matrices) > 20 and all('"fsdp"' in spec for spec in matrices)


@pytest.fixture
def growth(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    return importlib.import_module("benchmarks.growth")


def test_the_growth_benchmark_counts_bytes_for_more_workers_than_devices(growth):
    row = next(x for x in growth.survey.SURVEY if x.algorithm == "gradient_allreduce")
    found = growth.count(row, 1024, 512)
    assert found["bytes"] == 2 * 1023 / 1024 * 4 * 512**2
    assert found["messages"] == 1
    rounds = 2 * 1023 * 20e-6
    assert rounds < found["seconds"] < 1.01 * rounds
