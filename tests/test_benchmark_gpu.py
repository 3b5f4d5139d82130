"""``make gpu`` counts no missing result as passed, and its programs are right."""

import json
import math
import subprocess
import sys
from itertools import product
from pathlib import Path

import cudnn_on_cpu
import jax
import numpy as np
import pytest

from bagua_jax import Workers
from benchmarks import gpu_results
from benchmarks.gpu import attention, checks, choices, parts, rows, speeds


def test_a_wrong_or_missing_result_fails():
    judged = [rows.judged(x, 1e-5, "") for x in (1e-7, 1e-4, math.nan)]
    found = [*judged, rows.tried("", lambda: 1 / 0), *parts.start("sorts", 0)["rows"]]
    assert [row["verdict"] for row in found] == [rows.PASSED, *[rows.FAILED] * 4]


@pytest.mark.release
def test_the_ways_that_are_timed_have_equal_results():
    (x,), ways = choices.top_k(3, 5000)
    right = np.sort(np.argsort(-np.abs(x))[:, :50])
    for way in ways.values():
        np.testing.assert_array_equal(np.sort(jax.jit(way)(x)), right)
    args, ways = choices.convolution(3, 2, 4, 5)
    for first, *others in zip(*(jax.jit(f)(*args) for f in ways.values()), strict=True):
        np.testing.assert_allclose(others, [first] * 2, atol=1e-5)


@pytest.mark.filterwarnings("ignore:.*without compression. bias")
@pytest.mark.release_except("exchange=-learned bias")
@pytest.mark.parametrize(
    ("way", "layer"),
    list(product(attention.WAYS, attention.OPTIONS)),
)
def test_simulated_workers_take_cudnn_through_each_way_in(way, layer, monkeypatch):
    cudnn_on_cpu.install(monkeypatch.setattr)
    error = attention.error(attention.WAYS[way], Workers.simulate(4), layer)
    assert error < attention.TOLERANCE


@pytest.mark.release
@pytest.mark.parametrize("way", attention.WAYS_ON_A_MESH)
def test_devices_take_cudnn_through_each_way_in(way, monkeypatch):
    cudnn_on_cpu.install(monkeypatch.setattr)
    error = attention.error(attention.WAYS_ON_A_MESH[way], Workers.devices(2), "causal")
    assert error < attention.TOLERANCE


@pytest.mark.release
def test_the_parts_that_need_gpus_run_on_eight_cpu_devices():
    size = rows.SIZES["tiny"]
    found = [*speeds.share(size), *speeds.steps(size)]
    assert [row["verdict"] for row in found] == [rows.MEASURED] * 4, found
    assert checks.against_cpu(gpu_results.PRODUCTS)["verdict"] == rows.PASSED


@pytest.mark.release
def test_without_a_gpu_only_the_check_between_processes_passes(tmp_path):
    words = "-m benchmarks.gpu --size tiny --minutes 60 --output".split()
    said = subprocess.check_output(
        [sys.executable, *words, tmp_path / "gpu.json"],
        cwd=Path(__file__).parents[1],
        text=True,
    )
    assert "5 not run, 1 passed, 8 measured" in said and "JAX found no GPU" in said
    found = json.loads((tmp_path / "gpu.json").read_text())["parts"]
    assert "17 of 17 checks passed" in found["devices"]["printed"]
