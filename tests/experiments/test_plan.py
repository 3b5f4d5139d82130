"""Test the output, files and errors of ``bagua-jax plan`` with a mock compiler."""

import gzip
import json
import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest

from bagua_jax import network, planning
from bagua_jax.experiments import cli
from bagua_jax.planning import compiling

pytestmark = pytest.mark.quick

DUMP = Path(__file__).parents[1] / "planning" / "data" / "layers.schedule.txt.gz"
HLO = """HloModule step, num_partitions=8
ENTRY %main (x: f32[100]) -> f32[100] {
  %x = f32[100]{0} parameter(0)
  ROOT %sum = f32[100]{0} all-reduce(%x), channel_id=1, use_global_device_ids=true,
    replica_groups={{0,1,2,3,4,5,6,7}}
}""".replace(",\n   ", ",")


@pytest.fixture
def compiler(monkeypatch, tmp_path):
    """Replace XLA with a mock that returns a stored schedule; return its requests."""
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(compiling, "_versions", lambda cluster: {"jax": "0"})
    schedule = planning.read_schedule(gzip.decompress(DUMP.read_bytes()).decode())
    requests = []

    def run(request, program):
        requests.append(request)
        memory = dict.fromkeys(planning.Memory._fields, 1000)
        timed = any("sol_latency_estimator=true" in f for f in request["flags"])
        rows = schedule.computations if timed else None
        return {"hlo": HLO, "memory": memory, "schedule": rows}

    monkeypatch.setattr(compiling, "_run", run)
    return requests


def results(lab, name: str) -> list[dict]:
    text = (lab.root / "runs" / "small" / f"plan-{name}.json").read_text()
    return json.loads(text)["plans"]


def plan(lab, *flags: str, **changes) -> tuple[int, str, str]:
    config = lab.config(output=str(lab.root / "runs"), **changes)
    return lab.main("plan", config, *flags)


def test_help_needs_no_jax(tmp_path):
    program = (
        "import sys; from bagua_jax.experiments.cli import main; "
        "status = main(['plan', 'demo', '--help']); assert 'jax' not in sys.modules"
    )
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "--cluster" in done.stdout and "16x8:h100" in done.stdout


def test_plan_prints_a_table_of_algorithms_and_networks(lab, compiler):
    algorithms = ["gradient_allreduce", {"name": "bytegrad", "label": "bytes"}]
    flags = "--cluster", "2x4:h100", "--network", "10gbit,100gbit"
    status, out, err = plan(lab, *flags, algorithms=algorithms)
    assert (status, err) == (0, "")
    assert out.count("PREDICTION, not measured: small on 2x4:h100, flat") == 1
    assert "100%  bytes, 100gbit: compiled in" in out
    assert out.count("bytes") >= 3 and out.count("*") >= 4
    rows = results(lab, "2x4-h100")
    assert [(r["algorithm"], r["network_name"]) for r in rows] == [
        (a, n) for a in ("gradient_allreduce", "bytes") for n in ("10gbit", "100gbit")
    ]
    assert len(compiler) == 4, "one lowering of each, compiled with each one's links"
    links = [r["flags"][-1] for r in compiler]
    assert links[0] == links[2] != links[1] == links[3]
    for row in rows:
        net = network.preset(row["network_name"], 2, 4)
        cost = network.all_reduce(net, 400)
        assert row["network_communication_seconds"] == pytest.approx(cost.seconds)
        assert row["bytes_inside"] + row["bytes_between"] == 2 * 400 * 7 / 8
        # Only one of the four ring edges that start in a node leaves that node.
        assert row["bytes_between"] == 2 * 400 * 7 / 8 / 4
        assert row["memory_bytes"] == 4 * 1000 - 1000
        assert row["xla_step_seconds"] == pytest.approx(171.4e-6, rel=1e-3)
        compute = row["xla_step_seconds"] - row["xla_exposed_seconds"]
        assert row["network_step_none_hidden_seconds"] == pytest.approx(
            compute + cost.seconds
        )
        assert row["network_step_all_hidden_seconds"] == pytest.approx(
            max(compute, cost.seconds)
        )
        assert row["xla_constants"]["gpus_per_node"] == 4
        (sent,) = row["collectives"]
        assert (sent["kind"], sent["operand_bytes"]) == ("all-reduce", 400)
        assert [c["covered"] for c in row["xla_schedule"]] == [1, 1, 2]
    path = lab.root / "runs" / "small" / "plan-2x4-h100.json"
    usual = json.loads(path.read_text())["bfloat16_all_reduce"]["10gbit"]
    assert usual["inside"] + usual["between"] == 2 * (2 * 32) * 7 / 8  # 32 parameters
    assert "gain" in out and "bfloat16" in out
    report = (lab.root / "runs" / "small" / "plan-2x4-h100.txt").read_text()
    assert report.count("PREDICTION: nothing was run") == 4
    assert report.count("# bytes, ") == 2


def test_plan_draws_its_figure(lab, compiler):
    import matplotlib.image

    status, out, _ = plan(lab, "--cluster", "2x4")
    assert status == 0
    path = lab.root / "runs" / "small" / "plan-2x4-h100.png"
    assert str(path) in out
    pixels = matplotlib.image.imread(path)
    assert min(pixels.shape[:2]) > 200 and np.ptp(pixels[..., :3]) > 0.5


def test_a_repeated_plan_is_read_from_the_cache(lab, compiler):
    flags = "--cluster", "2x4:h100", "--network", "10gbit"
    first, again = plan(lab, *flags), plan(lab, *flags)
    assert first[0] == again[0] == 0
    assert "compiled in" in first[1] and "compiled before" in again[1]
    assert len(compiler) == 1


def test_the_hierarchy_flag_is_applied_and_reported(lab, compiler):
    flags = "--cluster", "2x4:h100", "--network", "10gbit"
    algorithms = [{"name": "decentralized", "topology": "ring"}]
    status, out, _ = plan(lab, *flags, "--hierarchy", algorithms=algorithms)
    assert status == 0 and "hierarchical exchange" in out
    assert results(lab, "2x4-h100-hierarchy")


def test_communication_is_predicted_even_without_compute_times(lab, compiler):
    for cluster, networks in (("v5e:2x4", ["ici"]), ("2x4:a100", ["10gbit", "geo"])):
        flags = [] if "v5e" in cluster else ["--network", ",".join(networks)]
        status, out, _ = plan(lab, "--cluster", cluster, *flags)
        assert status == 0
        assert "XLA predicts no compute times for this chip" in " ".join(out.split())
        assert "0 of 1" in out, "asynchronous collectives"
        rows = results(lab, cluster.replace(":", "-"))
        assert [r["network_name"] for r in rows] == networks
        for row in rows:
            assert row["xla_step_seconds"] is row["network_step_all_hidden_seconds"]
            assert row["network_communication_seconds"] > 0
    assert len(compiler) == 2, "without links in the schedule one program serves all"


def test_one_gpu_gets_its_memory_and_no_times(lab, compiler, monkeypatch):
    alone = HLO[: HLO.index("all-reduce(")] + "copy(%x)\n}"
    monkeypatch.setitem(globals(), "HLO", alone)
    status, out, err = plan(lab, "--cluster", "1:h100", "--per-device", "4")
    assert (status, err) == (0, "")
    assert "no compute times for a step that sends nothing" in " ".join(out.split())
    assert results(lab, "1-h100-4-per-device")[0]["memory_bytes"] > 0


def test_a_single_node_uses_nvlink(lab, compiler):
    status, _, _ = plan(lab, "--cluster", "8:h200")
    assert status == 0
    (row,) = results(lab, "8-h200")
    assert (row["network_name"], row["bytes_between"]) == ("nvlink", 0)


@pytest.mark.parametrize(
    "flags, complaint",
    [
        ("--cluster 3y:h100", "cluster: .* got '3y:h100'"),
        ("--cluster 2x4:h100 --network 10gbitt", "did you mean '10gbit'"),
        ("--cluster 8:h100 --network 10gbit", "network: 8:h100 is one node"),
        ("--cluster v5e:2x4 --network wan", "network: v5e:2x4 is one node"),
        ("--cluster 8:h100 --hierarchy", "hierarchy: needs several nodes"),
        ("--cluster 2x4:h100 --ports 0", "ports: must be from 1"),
        # shift_one pairs the workers, which is impossible with nine.
        ("--cluster 3x3:h100 --network 10gbit", "shift_one"),
    ],
)
def test_bad_usage_is_refused(lab, compiler, flags, complaint):
    changes = {}
    if "shift_one" in complaint:
        changes = {"algorithms": [{"name": "decentralized", "topology": "shift_one"}]}
    status, _, err = plan(lab, *flags.split(), **changes)
    assert status == 2
    assert re.search(complaint, err), err
    assert not compiler


def test_one_algorithm_that_fails_does_not_stop_the_others(lab, compiler, monkeypatch):
    run = compiling._run

    def refuse(request, program):
        if "uint8" in program or "ui8" in program:
            raise planning.CompileError("XLA says no")
        return run(request, program)

    monkeypatch.setattr(compiling, "_run", refuse)
    flags = "--cluster", "2x4:h100", "--network", "10gbit"
    status, out, err = plan(lab, *flags, algorithms=["bytegrad", "gradient_allreduce"])
    assert status == 1
    assert "bytegrad" in err and "XLA says no" in err
    assert [r["algorithm"] for r in results(lab, "2x4-h100")] == ["gradient_allreduce"]


def test_a_missing_compiler_is_reported_once(lab, monkeypatch):
    def version(name):
        if name in ("jax", "jaxlib"):
            return "0"
        raise compiling.importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(compiling.importlib.metadata, "version", version)
    algorithms = ["gradient_allreduce", "bytegrad"]
    status, _, err = plan(lab, "--cluster", "2x4:h100", algorithms=algorithms)
    assert status == 1
    cure = (
        "Install the extra bagua-jax[plan-gpu]" if sys.platform == "linux" else "Linux"
    )
    assert err.count(cure) == 1


@pytest.mark.plan
def test_plan_works_with_the_real_compiler(lab, monkeypatch):
    pytest.importorskip("jax_cuda13_plugin", reason="needs bagua-jax[plan-gpu]")
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(lab.root / "cache"))
    flags = "--cluster", "2x4:h100", "--network", "10gbit,100gbit"
    algorithms = ["gradient_allreduce", "decentralized"]
    status, out, err = plan(lab, *flags, algorithms=algorithms)
    assert (status, err) == (0, "")
    slow, fast, *gossip = results(lab, "2x4-h100")
    assert slow["xla_step_seconds"] > fast["xla_step_seconds"]
    assert slow["bytes_between"] == fast["bytes_between"] > 0
    d = 4 * (slow["bytes_inside"] + slow["bytes_between"]) / (2 * 7 / 8 * 4)
    for row in gossip:  # each neighbour gets the parameters
        total = row["bytes_inside"] + row["bytes_between"]
        assert total == pytest.approx(2 * d)


@pytest.mark.release
@pytest.mark.plan
@pytest.mark.parametrize(
    ("algorithm", "gpus", "least", "most"),
    [
        ("decentralized(topology=ring)", 8, 0.7, 2.5),
        ("diloco(local_steps=30)", 1, 11, 21 if jax.__version_info__ < (0, 12) else 23),
    ],
)
def test_64_resnet18s_fit(lab, monkeypatch, algorithm, gpus, least, most):
    """The bounds are GB on each GPU; the lower one is the size of the state."""
    pytest.importorskip("jax_cuda13_plugin", reason="needs bagua-jax[plan-gpu]")
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(lab.root / "cache"))
    x = np.random.default_rng(0).integers(256, size=(1024, 32, 32, 3), dtype=np.uint8)
    y, path = np.arange(len(x)) % 10, lab.root / "images.npz"
    np.savez(path, x_train=x, y_train=y, x_test=x, y_test=y)
    status, _, err = plan(
        lab,
        *("--cluster", f"{gpus}:h100", "--per-device", str(64 // gpus)),
        task=f"images(path={path}, model=resnet18)",
        workers=64,
        steps=120,
        batch_size=16,
        optimizer={"name": "sgd", "learning_rate": 0.1, "momentum": 0.9},
        algorithms=[algorithm],
    )
    assert (status, err) == (0, "")
    (row,) = results(lab, f"{gpus}-h100-{64 // gpus}-per-device")
    assert least < row["memory_bytes"] / 1e9 < most


@pytest.mark.release
@pytest.mark.plan
def test_eight_replicas_of_the_shipped_decoder_need_at_most_20_gb(lab, monkeypatch):
    pytest.importorskip("jax_cuda13_plugin", reason="needs bagua-jax[plan-gpu]")
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(lab.root / "cache"))
    monkeypatch.chdir(lab.root)
    words = "plan one_gpu --algorithms diloco --cluster 1:h100 --per-device 8"
    assert cli.main(words.split()) == 0
    (file,) = lab.root.glob("runs/one_gpu/plan-*.json")
    (row,) = json.loads(file.read_text())["plans"]
    assert 11 < row["memory_bytes"] / 1e9 <= 20
