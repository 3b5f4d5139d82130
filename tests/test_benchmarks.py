"""Test how the benchmarks evaluate their measurements."""

import importlib
import io
import json
import math
import os
import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
from rich.console import Console

from bagua_jax import planning
from bagua_jax.experiments._store.integrity import Journal

pytestmark = pytest.mark.quick


@pytest.fixture
def versus_ddp(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    return importlib.import_module("benchmarks.network.versus_ddp")


def facts(**medians):
    cases = {case: {"step_ms": [ms, 0.0, 1e6]} for case, ms in medians.items()}
    return {"networks": {n: {"cases": cases} for n in ("100mbit", "1gbit", "unshaped")}}


def test_time_ratios_versus_ddp_use_medians_and_include_their_targets(versus_ddp):
    rows = versus_ddp.ratios(facts(bytegrad=50.0, ddp=200.0, local_sgd=30.0))
    # Only pairs with both cases measured get a ratio.
    assert [row["ratio"] for row in rows] == [0.25] * 3
    assert [row["target"] for row in rows] == [0.28, 0.36, 0.9]


@pytest.mark.parametrize(
    ("losses", "target", "steps"),
    [
        ([(0, 2.0), (10, 0.4), (20, 0.3), (30, 0.35)], 0.3, 20),
        ([(0, 2.0), (10, 0.4)], 0.3, None),
        ([(0, 2.0), (10, 0.2), (20, None)], 0.3, None),  # it diverged afterwards
        ([], 0.3, None),
    ],
)
def test_steps_to_returns_the_step_at_which_the_target_loss_is_reached(
    versus_ddp, losses, target, steps
):
    assert versus_ddp.steps_to(losses, target) == steps


def test_seconds_to_counts_warm_up_steps_at_the_time_of_an_all_reduce(versus_ddp):
    cases = facts(qadam=10.0, bytegrad=10.0, gradient_allreduce=100.0)
    cases = cases["networks"]["100mbit"]["cases"]
    assert versus_ddp.seconds_to(None, "bytegrad", cases) is None
    assert versus_ddp.seconds_to(60, "bytegrad", cases) == pytest.approx(0.6)
    # qadam takes 50 warm-up steps of 100 ms, and then steps of 10 ms.
    assert versus_ddp.seconds_to(60, "qadam", cases) == pytest.approx(5.1)
    assert versus_ddp.seconds_to(30, "qadam", cases) == pytest.approx(3.0)
    del cases["gradient_allreduce"]
    assert versus_ddp.seconds_to(60, "qadam", cases) is None


@pytest.mark.parametrize(
    ("losses", "found"), [([2.0, 1.004], 0), ([2.0, 1.02], 1), ([2.0, None], 1)]
)
def test_a_different_loss_curve_of_the_one_program_variant_is_reported(
    versus_ddp, losses, found
):
    def curve(values):
        return [(10 * k, loss) for k, loss in enumerate(values)]

    curves = {
        "bytegrad": curve([2.0, 1.0, 0.5]),
        "bytegrad, one program": curve(losses),
        "qadam": curve([3.0]),
    }
    assert len(versus_ddp.differing(curves)) == found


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


def test_predicted_step_time_respects_dependencies_between_programs(versus_ddp):
    from benchmarks.network.alone import Part, finish

    first, other = Part("compute", 1.0, makes=(1,)), Part("compute", 3.0, makes=(3,))
    last = Part("compute", 1.0, reads=(2, 3))

    def sent(seconds, busy):
        return Part("exchange", seconds, busy, reads=(1,), makes=(2,))

    # The exchange is fully overlapped with compute.
    assert finish([first, sent(2.0, 0.0), other, last]) == 5.0
    # The exchange takes longer than the compute.
    assert finish([first, sent(9.0, 0.0), other, last]) == 11.0
    # The CPU time of an exchange cannot be overlapped.
    assert finish([first, sent(2.0, 2.0), other, last]) == 7.0
    # Two exchanges run one after the other.
    assert finish([first, sent(2.0, 0.0), sent(2.0, 0.0)]) == 5.0


@pytest.fixture
def soak(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    return importlib.import_module("benchmarks.soak")


def write_journal(path: Path, records: list[dict]) -> None:
    Journal(path, "run", records).close()


def asynchronous_run(soak, root: Path, mode: str = "rounds"):
    """Write the files of a successful two-worker run; return its plan and folder."""
    folder = root / "quadratic" / "async-mean-s0"
    folder.mkdir(parents=True)
    for worker in range(2):
        lines = [{"starts": 0}, {"step": 75}, {"starts": 50}, {"step": 100}]
        write_journal(folder / f"steps-{worker}.jsonl", lines)
        (folder / f"models-{worker}.f32").write_bytes(bytes(2 * 4 * 8))
    metrics = [
        {"eval/distance_to_optimum": distance, "consensus/distance_sq": 0.0}
        for distance in (5.0, 0.01)
    ]
    write_journal(folder / "metrics.jsonl", metrics)
    return soak.Plan(mode, mode, 2, 2, 100), folder


def test_soak_test_detects_damaged_or_lost_results(soak, tmp_path):
    plan, folder = asynchronous_run(soak, tmp_path)
    assert soak.lost(plan, tmp_path) == []

    def lost_with(name: str, records: list[dict], after: bytes = b"") -> list[str]:
        whole = (folder / name).read_bytes()
        write_journal(folder / name, records)
        with open(folder / name, "ab") as file:
            file.write(after)
        found = soak.lost(plan, tmp_path)
        (folder / name).write_bytes(whole)
        return found

    steps, begun = "steps-1.jsonl", {"starts": 0}
    end = [{"step": 75}, {"step": 100}]
    assert "is torn" in lost_with(steps, [begun, *end], b'{"st\n')[0]
    assert "worker 1 ends with" in lost_with(steps, [begun, *end[:1]])[0]
    fell = lost_with(steps, [begun, end[0], {"starts": 24}, end[1]])
    assert fell == ["worker 1 fell from 75 to 24"]
    again = lost_with(steps, [begun, {"step": 101}, begun, end[1]])
    assert again[1] == "worker 1 began again after 101"
    assert "bytes of models" in lost_with(steps, [begun, *end, end[1]])[0]
    assert (
        "distance to the optimum"
        in lost_with(
            "metrics.jsonl",
            [
                {"eval/distance_to_optimum": 5.0, "consensus/distance_sq": 0.0},
                {"eval/distance_to_optimum": 4.0, "consensus/distance_sq": 0.0},
            ],
        )[0]
    )
    assert (
        "not equal"
        in lost_with(
            "metrics.jsonl",
            [
                {"eval/distance_to_optimum": 5.0, "consensus/distance_sq": 0.0},
                {"eval/distance_to_optimum": 0.1, "consensus/distance_sq": 0.1},
            ],
        )[0]
    )
    assert soak.lost(plan, tmp_path) == []


def test_soak_test_results_add_up_over_runs(soak, tmp_path):
    path = tmp_path / "soak.json"
    run = {"mode": "pairs", "machine": "some, 2 cores", "seconds": 60}
    for times in (3, 4):
        row = {"times": times, "noticed_s": [0.1] * times}
        soak.add(path, {**run, "disturbances": {"killed": row}}, None)
    facts = soak.add(path, {}, {"mode": "launch", "why": "hung", "events": []})
    assert len(facts["runs"]) == 2 and len(facts["failures"]) == 1
    console = Console(record=True, width=100, file=io.StringIO())
    soak.show(facts, console)
    said = console.export_text()
    assert "7 disturbances of 2 runs" in said
    assert "pairs: 2 runs, 2 minutes, 3.5 disturbances a minute" in said
    assert "failed: launch, hung" in said


@pytest.mark.parametrize(
    ("leak", "flat"),
    [({}, True), ({"rss_mb": 1e-3}, False), ({"descriptors": 1e-4}, False)],
)
def test_resource_leaks_in_a_long_run_are_detected(monkeypatch, leak, flat):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    endurance = importlib.import_module("benchmarks.endurance")
    start = {"rss_mb": 300.0, "descriptors": 20, "threads": 40}
    samples = [
        {"step": step} | {k: v + step * leak.get(k, 0) for k, v in start.items()}
        for step in range(100, 20_000, 100)
    ]
    samples[0]["rss_mb"] = 900.0  # a peak during compilation
    assert endurance.is_flat(endurance.grown(samples, 20_000)) == flat
    assert len(endurance.thinned(samples, 20_000)) == 20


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
def gpu(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    return importlib.import_module("benchmarks.gpu")


def test_a_wrong_or_missing_result_fails_the_gpu_benchmark(gpu):
    rows = (
        {"apart": 1e-7},
        {"apart": 1e-4},
        {"apart": math.nan},
        {"failed": "no kernel"},
    )
    found = [gpu.has_passed({"results": {"rows": [x], "failed": None}}) for x in rows]
    assert found == [True, False, False, False]


def test_the_ways_that_the_gpu_benchmark_compares_have_equal_results(gpu):
    (x,), ways = gpu.gpu_choices.top_k(3, 5000)
    right = np.sort(np.argsort(-np.abs(x))[:, :50])
    for way in ways.values():
        np.testing.assert_array_equal(np.sort(jax.jit(way)(x)), right)
    args, ways = gpu.gpu_choices.convolution(3, 2, 4, 5)
    for first, *others in zip(*(jax.jit(f)(*args) for f in ways.values()), strict=True):
        np.testing.assert_allclose(others, [first] * 2, atol=1e-5)


@pytest.mark.release
def test_the_gpu_benchmark_runs_on_a_cpu(gpu, capsys):
    """Run the smallest size; a part in a subprocess is stopped when its time is up."""
    cut = gpu.start("updates", "tiny", minutes=0.001)
    assert cut["failed"] == "not ready after 0 s" and cut["rows"] == []
    about = {"device": "cpu"}
    parts = {
        name: {
            "about": about,
            "rows": list(part.rows(gpu.SIZES["tiny"])),
            "printed": capsys.readouterr().out,
            "failed": None,
            "seconds": 1,
        }
        for name, part in gpu.PARTS.items()
    }
    rows = {name: part["rows"] for name, part in parts.items()}
    assert gpu.has_passed(parts)
    assert all(row["encode"] > 0 and row["decode"] > 0 for row in rows["codecs"][1:])
    assert rows["updates"][1]["seconds"] > 0
    for row in rows["convolutions"] + rows["sorts"]:
        assert min(row["seconds"].values()) > 0
    (predicted,) = rows["predictions"]
    # Without XLA's compiler plugins, the row names the extra that is missing.
    assert predicted.get("seconds", 0) > 0 or "[plan-gpu]" in predicted["failed"]
    for row in rows["steps"]:  # the plain step, and one with 8 bits
        assert row["measured"]["default"] > 0
        assert row["predicted"] or "[plan-gpu]" in row["unpredicted"]

    console = Console(record=True, width=100, file=io.StringIO())
    for name in parts:
        gpu.show(name, parts, console)
    gpu.show("updates", {"updates": cut}, console)
    said = console.export_text()
    assert "17 of 17 checks passed" in said and "Below 70% of it" in said
    assert "hybrid, 8 bits" in said
    assert "updates ended early: not ready" in said


@pytest.fixture
def growth(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    return importlib.import_module("benchmarks.growth")


def row_of(growth, algorithm, **options):
    rows = (row for row in growth.survey.SURVEY if row.algorithm == algorithm)
    return next(row for row in rows if options.items() <= row.options.items())


def test_the_growth_benchmark_counts_bytes_for_more_workers_than_devices(growth):
    found = growth.count(row_of(growth, "gradient_allreduce"), 1024, 512)
    assert found["bytes"] == 2 * 1023 / 1024 * 4 * 512**2
    assert found["messages"] == 1
    rounds = 2 * 1023 * 20e-6
    assert rounds < found["seconds"] < 1.01 * rounds


def test_traffic_that_grows_faster_than_its_formula_is_reported(growth):
    gathered = row_of(growth, "compressed_mean", plan="all_gather")
    scattered = row_of(growth, "compressed_mean", compressor="sign(l1)")

    def found(row, extra=1.0):
        """Return the row's formula values, times ``extra`` for the most workers."""
        places = [(n, growth.LARGE) for n in growth.WORKERS]
        places += [(growth.FEW, width) for width in growth.WIDTHS]
        out = {}
        for n, width in places:
            sent, messages = growth.stated(row).sends(n, (width**2,))
            sent *= extra if n == growth.WORKERS[-1] else 1
            out[growth.at(n, width)] = {"bytes": sent, "messages": messages}
        return out

    assert growth.grown(gathered, found(gathered)).bytes == pytest.approx(1, abs=0.03)
    assert growth.grown(scattered, found(scattered)).bytes < growth.SLACK
    for row in gathered, scattered:
        assert growth.grown(row, found(row)).unstated == []
        assert growth.grown(row, found(row, 1.5)).unstated == ["bytes with n"]
    # An all-gather's bytes grow faster than the formula for scatter-reduce allows.
    assert growth.grown(scattered, found(gathered)).unstated == ["bytes with n"]
    # Indices into longer vectors need more bits. This growth is reported if the formula
    # does not include it.
    places = row_of(growth, "cocktail_sgd")
    assert growth.grown(places, found(places)).unstated == []
    assert growth.grown(scattered, found(places)).unstated == ["bytes with N"]


def test_memory_may_grow_only_by_the_gathered_payloads(growth):
    few = {"temporary": 1.0, "gathered": 0.1}
    for temporary, is_named in ((2.5, False), (2.7, True)):
        many = {"temporary": temporary, "gathered": 1.7}
        assert growth.memory_unstated({"8": few, "128": many}) is is_named


def test_the_page_on_planning_has_the_stored_steps_and_what_ifs_times(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    hiding = importlib.import_module("benchmarks.hiding.__main__")
    stored = json.loads(hiding.RESULTS.read_text("utf-8"))
    assert hiding.report.markdown(stored) in hiding.PAGE.read_text("utf-8")
