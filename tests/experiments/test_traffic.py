"""Commands show bytes between nodes, state gains, and share their flags."""

import json
import math

import numpy as np
import pytest

from bagua_jax.experiments._advice import search, tuning
from bagua_jax.experiments._config import AlgorithmConfig, ExperimentConfig
from bagua_jax.experiments._costs import totals
from bagua_jax.experiments._reports.time_and_bytes import traffic
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.runs.finished import Finished

pytestmark = pytest.mark.quick


def run_of(name="bytegrad", **fields):
    algorithms = (AlgorithmConfig(name),)
    config = ExperimentConfig("e", "quadratic", algorithms=algorithms, **fields)
    return catalog.resolve(config)[0]


def finished(groups, elements, per_node):
    """Make a run of 32 workers that sends one all-to-all of bytes."""
    sent = {"kind": "all-to-all", "arrays": [["u8", elements]], "groups": groups}
    sent |= {"devices": len(groups[0]), "weight": 1.0}
    facts = {"collectives": [sent], "warmup_collectives": [], "warmup_steps": 0}
    facts |= {"bytes_per_worker": 1.0, "warmup_bytes_per_worker": 0.0}
    run = run_of(workers=32, per_node=per_node)
    return Finished(run.folder, {}, {"wire": facts}, [], [], run)


FLAT = finished([[*range(32)]], 3200, 1)
LEVELS = finished(np.arange(32).reshape(4, 8).T.tolist(), 400, 8)


def test_flat_runs_are_counted_on_the_nodes_of_hierarchical_ones():
    assert traffic.header([FLAT]) == "bytes" and totals.per_step(FLAT, "bytes") == 1
    both = traffic.on_same_nodes([FLAT, LEVELS])
    # Each of a node's 8 workers sends 100 bytes to 24 others, or to 3 others.
    sent = [totals.per_step(run, "bytes") for run in both]
    assert sent == pytest.approx([8 * 24 * 100, 8 * 3 * 100])
    assert traffic.header(both) == "bytes between nodes"
    (halves,) = traffic.on_same_nodes([FLAT], (2, 16))
    assert totals.per_step(halves, "bytes") == pytest.approx(16 * 16 * 100)
    with pytest.raises(ConfigError, match="--cluster: must have the 32 workers"):
        traffic.on_same_nodes([FLAT], (2, 8))


def test_messages_grow_with_the_parameters():
    with pytest.warns(UserWarning, match="the model has only 32 parameters"):
        (larger,) = traffic.for_parameters([LEVELS], 32_000)
    assert totals.per_step(larger, "bytes") == pytest.approx(1000 * 8 * 3 * 100)


@pytest.mark.release
def test_run_and_compare_show_bytes_between_nodes(lab):
    flags = "--network", "10gbit", "--compute", "0.5", "--no-figures"
    status, out, _ = lab.run(*flags, per_node=2, algorithms=["gradient_allreduce"])
    assert status == 0 and "nodes" in out
    assert "10gbit:0.5+0" in out
    (page,) = lab.root.rglob("report.html")
    assert "those of a whole node" in page.read_text("utf-8")
    assert "bytes that a node sends to other nodes per step" in page.read_text("utf-8")
    flags = "--network", "10gbit", "--against", "bytes"
    status, out, _ = lab.main("compare", str(page.parent), *flags)
    assert status == 0 and "between" in out
    assert "Without --compute SECONDS" in " ".join(out.split())


def test_wire_takes_a_cluster(lab):
    path = lab.root / "wire.json"
    config = lab.config(algorithms=["gradient_allreduce"])
    assert lab.main("wire", config, "--cluster", "3x2", "--json", str(path))[0] == 0
    assert json.loads(path.read_text())["nodes"] == [0, 0, 1, 1, 2, 2]


def row(name, seconds):
    priced = search.Priced(np.array([0, seconds]), 0.0)
    return tuning.Row(search.Candidate(run_of(name), None, {}, priced))


@pytest.mark.release
@pytest.mark.parametrize(
    ("seconds", "chosen", "kept"),
    [
        (0.97, "gradient_allreduce", True),
        (0.6, "bytegrad", True),
        (0.3, "bytegrad", False),
    ],
)
def test_tune_keeps_the_all_reduce_for_a_small_gain(seconds, chosen, kept):
    exact = row("gradient_allreduce", 1.0)
    first, _ = tuning.exact_first([row("bytegrad", seconds), exact])
    assert first.candidate.run.label == chosen
    gains = tuning.gains(first, exact, search.Priced(np.array([0, 0.6]), 0.0))
    assert math.isclose(gains["bfloat16 all-reduce"].mean, 0.6 / first.seconds)
    assert ("Keep the bfloat16 all-reduce" in tuning.verdict(first, gains)) == kept


@pytest.mark.release
def test_tune_says_how_long_it_takes_and_what_it_gains(lab):
    path = lab.config(output=str(lab.root / "runs"), algorithms=["gradient_allreduce"])
    flags = "--compute", "0", "--network", "wan", "--target", "0.9", "--seeds", "1"
    status, out, err = lab.main("tune", path, *flags, "--steps", "60")
    assert status == 0, err
    assert "trials, roughly" in out and "Keep the" in " ".join(out.split())
    facts = json.loads((lab.root / "runs" / "small" / "tune.json").read_text())
    assert facts["gain_over"]["exact mean in float32"] == 1
    assert 0.5 < facts["gain_over"]["bfloat16 all-reduce"] < 1
