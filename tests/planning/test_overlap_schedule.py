"""XLA's predicted schedule overlaps exchanges that are tied to layer boundaries.

The model and the variants of the exchange come from ``benchmarks/overlap.py``. All
times are deterministic predictions of XLA's cost model, not measurements on a GPU.
"""

import importlib.util
import re
from collections import Counter
from pathlib import Path

import jax
import numpy as np
import pytest

from bagua_jax import planning

SCRIPT = Path(__file__).parents[2] / "benchmarks" / "overlap.py"
FLAT, NODES = planning.Cluster.parse("8:h100"), planning.Cluster.parse("16x8:h100")


@pytest.fixture(scope="module")
def benchmark():
    spec = importlib.util.spec_from_file_location("overlap_benchmark", SCRIPT)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="module")
def predict(benchmark):
    pytest.importorskip("jax_cuda13_plugin", reason="needs bagua-jax[plan-gpu]")
    return benchmark.predict


@pytest.mark.plan
def test_all_buckets_but_the_last_overlap_with_compute(predict):
    (end,) = predict("end-u8", FLAT, [100.0])
    (tie,) = predict("tie-u8", FLAT, [100.0])
    *early, _ = tie["hidden_by_part"].values()
    assert len(early) == 4 and min(early) >= 0.9
    assert tie["exposed_us"] < end["exposed_us"] / 2
    assert tie["end_us"] < end["end_us"]
    # An all-reduce of the 234.9 MB of gradients sends 2 x 7/8 of them, and uint8 cuts
    # that to a quarter. Tying exchanges to layers does not change the bytes.
    assert tie["mb_inside"] == pytest.approx(102.8, abs=0.05)
    assert tie["mb_inside"] == pytest.approx(end["mb_inside"], abs=0.05)


@pytest.mark.release
@pytest.mark.plan
def test_exchanges_of_scanned_layers_overlap_with_compute(predict):
    """All exchanges overlap, except for the first layer and the unscanned leaves."""
    forms = ("stack-u8-hier-remat", "scan-u8-hier")
    after, inside = (next(predict(f, NODES, [100.0], layers=8)) for f in forms)
    assert inside["exposed_us"] < after["exposed_us"] / 3
    assert inside["end_us"] < after["end_us"]
    assert inside["mb_between"] == pytest.approx(after["mb_between"], abs=0.05)


@pytest.mark.release
@pytest.mark.plan
def test_hierarchical_exchanges_tied_to_layers_beat_all_reduce(predict):
    gbits = [10.0, 25.0, 100.0]
    plain = predict("end-f32", NODES, gbits)
    tied = predict("tie-u8-hier", NODES, gbits)
    # Reference step times in microseconds, one per bandwidth. They were predicted for
    # the first implementation of the overlap, and may be exceeded by at most 5 %.
    study = [17_200, 11_100, 9_200]
    for a, b, best in zip(plain, tied, study, strict=True):
        assert b["end_us"] < a["end_us"]
        assert b["end_us"] < 1.05 * best
        assert b["mb_between"] < a["mb_between"] / 4


def test_ring_mean_approximates_the_mean_over_nodes_and_devices(benchmark):
    nodes, local, size = 4, 2, 1003  # neither count divides the vector's size
    x = np.random.default_rng(0).standard_normal((nodes, local, size), np.float32)
    ring = lambda v: benchmark.ring_mean(v, ("node", "local"))  # noqa: E731
    for axis in ("local", "node"):
        ring = jax.vmap(ring, axis_name=axis)
    mean = np.asarray(jax.jit(ring)(x))
    assert (mean == mean[0, 0]).all()
    # The sum over n nodes is rounded n times. Each rounding error is at most one
    # quantization step of the partial sum's range, which is less than twice the range
    # of the full sum. The mean divides the total error by n.
    step = 2 * np.ptp(x.mean(1).sum(0)) / 255
    error = np.abs(mean[0, 0] - x.mean((0, 1)))
    assert 0 < error.max() < nodes * step / nodes


def test_annotations_pair_collectives_with_products_of_the_layer_below(benchmark):
    form = benchmark.Form.parse("tie-u8-hier-note")
    text = benchmark.lowered(form, NODES, 2, 64, "1x8").as_text()
    groups = Counter(re.findall(r'_scheduling_group_id = "(\d)"', text))
    # The upper layer has one reduce-scatter and two all-gathers. Each of them is
    # grouped with one matrix product.
    assert groups == {"0": 2, "1": 2, "2": 2}
