"""Test the count of memory traffic, and bound that of programs compiled for H100s."""

import importlib
import json
import os
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

from bagua_jax import algorithms, planning
from bagua_jax._internal import extra_args
from bagua_jax.planning import Computation, Instruction, Schedule, compiling
from bagua_jax.planning._kernels import Kernel, kernels, traffic
from bagua_jax.planning._pricing import priced

pytestmark = pytest.mark.quick

# --- counting, in a program whose bytes are known ---

PROGRAM = """HloModule step
%sliced (a: f32[1000], b: u8[100]) -> f32[100] {
  %a = f32[1000]{0} parameter(0)
  %b = u8[100]{0} parameter(1)
  %abs = f32[1000]{0} abs(%a)
  %part = f32[100]{0} slice(%abs), slice={[0:100]}
  %wide = f32[100]{0} convert(%b)
  ROOT %sum = f32[100]{0} add(%part, %wide)
}
%scattered (t: f32[1000], i: s32[10,1], v: f32[10]) -> f32[1000] {
  %t = f32[1000]{0} parameter(0)
  %i = s32[10,1]{1,0} parameter(1)
  %v = f32[10]{0} parameter(2)
  ROOT %s = f32[1000]{0} scatter(%t, %i, %v), to_apply=%add
}
%copies (c: f32[1000]) -> f32[1000] {
  %c = f32[1000]{0} parameter(0)
  ROOT %copy = f32[1000]{0} copy(%c)
}
%rests (r: f32[1000]) -> f32[1000] {
  ROOT %r = f32[1000]{0} parameter(0)
}
ENTRY %main (x: f32[1000]) -> f32[1000] {
  %x = f32[1000]{0} parameter(0)
  %codes = u8[100]{0} parameter(1)
  %places = s32[10,1]{1,0} parameter(2)
  %values = f32[10]{0} parameter(3)
  %n = s32[] parameter(4)
  %start = f32[1000]{0} all-reduce-start(%x), to_apply=%add
  %done = f32[1000]{0} all-reduce-done(%start)
  %slices = f32[100]{0} fusion(%x, %codes), kind=kLoop, calls=%sliced
  %scatters = f32[1000]{0} fusion(%x, %places, %values), calls=%scattered
  %writes = f32[1000]{0} dynamic-update-slice(%x, %values, %n)
  %library = (f32[10]{0}, s8[4096]{0}) custom-call(%x), custom_call_target="__cublas$gemm"
  ROOT %y = f32[1000]{0} CONTROL
}"""  # noqa: E501
LOOP = "while(%x), condition=%rests, body=%copies, "
BRANCH = "conditional(%n, %x, %x), branch_computations={%rests, %copies}, "


def scope(shares: str) -> str:
    return f'metadata={{op_name="jit(f)/branch_shares({shares})/x"}}'


def test_a_kernel_moves_only_the_parts_that_it_reads_and_writes():
    found = kernels(PROGRAM.replace("CONTROL", "bitcast(%x)"))
    assert [(k.name, k.kind, k.bytes, k.scattered) for k in found] == [
        ("slices", "loop", 400 + 100 + 400, 0),
        ("scatters", "scatter", 40 + 40 + 40 + 40, 10),
        ("writes", "dynamic-update-slice", 40 + 4 + 40, 0),
        ("library", "__cublas$gemm", 4000 + 40, 0),
    ]


@pytest.mark.parametrize("join", ["concatenate(%a, %a)", "pad(%a, %zero)"])
def test_a_slice_of_joined_arrays_does_not_read_them_whole(join):
    program = f"""HloModule step
%joined (a: f32[1000]) -> f32[20] {{
  %a = f32[1000]{{0}} parameter(0)
  %zero = f32[] constant(0)
  %long = f32[2000]{{0}} {join}
  ROOT %part = f32[20]{{0}} slice(%long), slice={{[0:20]}}
}}
ENTRY %main (x: f32[1000]) -> f32[20] {{
  %x = f32[1000]{{0}} parameter(0)
  ROOT %y = f32[20]{{0}} fusion(%x), kind=kLoop, calls=%joined
}}"""
    assert traffic(kernels(program)) == 40 + 80  # a hundredth of x, and the result


@pytest.mark.parametrize(
    ("control", "busiest", "quietest"),
    [
        (LOOP + 'backend_config={"known_trip_count":{"n":"7"}}', 7, 7),
        (LOOP + "metadata={}", 1, 1),
        (LOOP + scope("0.75,0.25"), 1, 0),
        (LOOP + scope("1.0,0.0"), 0, 0),  # a warm-up
        (LOOP + scope("0.0,1.0"), 1, 1),
        (BRANCH + "metadata={}", 1, 0),
        (BRANCH + scope("1.0,0.0"), 0, 0),
    ],
)
def test_loops_and_branches_count_as_they_run(control, busiest, quietest):
    def copied(step):
        found = kernels(PROGRAM.replace("CONTROL", control), step)
        return traffic(k for k in found if k.kind == "copy")

    assert (copied("busiest"), copied("quietest")) == (8000 * busiest, 8000 * quietest)
    assert copied("all") >= 8000


# --- the planner's prices ---


@pytest.mark.parametrize(
    ("estimate", "kernel", "length", "wait"),
    [
        (30, {"bytes": 10}, 30, 70),  # XLA's estimate is kept
        (0, {"bytes": 0}, 1, 99),  # every kernel is launched
        (0, {"bytes": 40}, 40, 60),
        (0, {"bytes": 150}, 150, 0),
        (80, {"bytes": 6, "scattered": 1}, 70, 30),
        (200, {"bytes": 6, "scattered": 1}, 70, 30),  # it had hidden the collective
        (200, {"bytes": 6, "scattered": 2}, 134, 0),
        (80, {"bytes": 6, "scattered": 9}, 80, 20),  # at most the whole pass
    ],
)
def test_a_kernel_that_is_priced_again_changes_the_wait_around_it(
    estimate, kernel, length, wait
):
    """A collective of 100 us covers one kernel; memory moves a byte per us."""
    done = 1 + max(estimate, 100)
    order = (
        Instruction("start", "all-reduce-start", "", 0, 1, 101),
        Instruction("kernel", "fusion", "", done - estimate, done, estimate),
        Instruction("done", "all-reduce-done", "", done, done + 1, -1, ("start",)),
        Instruction("copy", "copy", "", done + 3, done + 3, -1),
    )
    found = {
        "kernel": Kernel("kernel", "", "", "", **kernel),
        "copy": Kernel("copy", "copy", "", "", 5),
    }
    schedule = priced(Schedule((Computation("main", True, order),)), found, 1e6)
    cluster, memory = planning.Cluster.parse("8:h100"), planning.Memory(0, 0, 0, 0, 0)
    line = planning.timeline(
        planning.Compiled(cluster, None, "", memory, schedule, False)
    )
    assert (line.busy, line.exposed) == pytest.approx((2 + length + 5, wait))
    assert line.launches == pytest.approx(2)


@pytest.fixture(scope="module")
def cuda(tmp_path_factory):
    reason = "the extra bagua-jax[plan-gpu] is not installed"
    pytest.importorskip("jax_cuda13_plugin", reason=reason)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("BAGUA_JAX_CACHE", str(tmp_path_factory.mktemp("cache")))
        yield


@pytest.mark.release
@pytest.mark.plan
def test_sorts_softmax_and_scatters_cost_their_bytes(cuda):
    def step(a, b, c, places):
        total = lax.psum(places.sum(), "workers")
        return jnp.sort(a), jax.nn.softmax(b), c.at[places].add(1.0), total

    rows, count = jax.ShapeDtypeStruct((8, 2**14, 1024), jnp.float32), 2**24
    target = jax.ShapeDtypeStruct((8, 64 * count), jnp.float32)
    args = rows, rows, target, jax.ShapeDtypeStruct((8, 1000), jnp.int32)
    cluster = planning.Cluster.parse("8:h100")
    lowered = planning.lower(
        step, args, cluster, in_specs=P("workers"), donate_argnums=2
    )
    compiled = planning.compile_lowered(lowered, cluster)
    line = planning.timeline(compiled)
    # Sort and softmax each read and write an array. A pass over the target of the
    # scatter would take 64 times as long.
    one_pass = 1e6 * 8 * count / planning.GPUS["h100"]["memory_bandwidth"]
    assert 2 * one_pass <= line.busy < 5 * one_pass
    assert line.sorts == 1 and "1 sorts, one pass assumed" in str(line)
    early = kernels(compiling._optimized_hlo(lowered, cluster))
    assert early == kernels(compiled.hlo)


def test_a_dump_may_name_the_elements_of_a_tuple_by_their_places():
    text = """HloModule step
ENTRY %main (x: (s32[], (u8[7], f32[100]))) -> bf16[100] {
  %x = (s32[], (u8[7]{0}, f32[100]{0})) parameter(0)
  ROOT %half = bf16[100]{0} convert(%x#1#1), metadata={op_name="step #2"}
}"""
    assert [(kernel.kind, kernel.bytes) for kernel in kernels(text)] == [
        ("convert", 600)
    ]


def test_a_dump_is_read_only_after_xla_has_finished_it(tmp_path):
    options = tmp_path / "module_0001.jit_step.debug_options"
    dump = tmp_path / "module_0001.jit_step.sm_9.0a_gpu_after_optimizations.txt"
    for second, file in enumerate([options, dump, options]):
        assert compiling._finished_dump(tmp_path) is None
        file.touch()
        os.utime(file, (second, second))
    assert compiling._finished_dump(tmp_path) == dump


# --- bounds ---


@pytest.fixture
def benchmark(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    return importlib.import_module("benchmarks.gpu_traffic")


MEAN = "compressed_mean(compressor={})".format
BOUNDS = [  # row, model, workers; least and most bytes per parameter; most kernels
    ("gradient_allreduce", "1b", 8, 28, 30, 12),
    ("bytegrad(block=None)", "1b", 8, 35, 39, 150),
    ("bytegrad(block=None)", "unstacked", 8, 35, 39, 180),
    (MEAN("fp8, error_feedback=none"), "odd", 8, 35, 40, 60),
    (MEAN("blockwise(8, keep_zero=false)"), "leaf", 8, 40, 58, 30),
    (MEAN("blockwise(8)"), "leaf", 8, 40, 59, 30),
    (MEAN("blockwise(8, keep_zero=false), memory={owners: 8}"), "leaf", 8, 40, 53, 30),
    (MEAN("cast(bfloat16)"), "leaf", 8, 40, 49, 12),
    (MEAN("mxfp8"), "leaf", 8, 40, 59, 25),
    ("powersgd(rank=4)", "1b", 8, 48, 58, 130),
    (MEAN("topk(0.01)"), "100m", 8, 41, 57, 354),
    (MEAN("topk(0.01)"), "odd", 8, 41, 57, 120),
    ("demo", "leaf", 8, 20, 71, 65),
    ("sparse_loco", "leaf", 8, 52, 130, 189),
    ("sparse_loco", "leaf", 32, 52, 130, 645),
]


@pytest.mark.release_except("bytegrad(block=None)-1b-8-35-39-150")
@pytest.mark.plan
@pytest.mark.filterwarnings("ignore::UserWarning")  # about convergence
@pytest.mark.parametrize(("row", "model", "workers", "least", "most", "count"), BOUNDS)
def test_memory_traffic_on_h100s_stays_within_its_bounds(
    cuda, benchmark, row, model, workers, least, most, count
):
    found = benchmark.measure(row, model, workers)
    where = benchmark.profile(row, model, workers, "busiest", 12)
    assert least <= found["bytes"] <= most, where
    assert found["kernels"] <= count, where


@pytest.mark.release
@pytest.mark.plan
@pytest.mark.parametrize(
    ("row", "added"), [("diloco", 1), ("low_precision_decentralized", 3)]
)
def test_the_search_for_loaded_weights_costs_later_steps_no_traffic(
    cuda, benchmark, monkeypatch, row, added
):
    """A user's own chain has that search, and the chain of a config has not."""
    monkeypatch.setattr(benchmark, "program", benchmark.program.__wrapped__)
    with extra_args.starts_from_init(True):
        without = benchmark.measure(row)
    assert benchmark.measure(row) == without | {"kernels": without["kernels"] + added}


IS_OLD_JAX = jax.__version_info__ < (0, 12)
SIZES = [  # row, model, workers; most kernels, and temporary bytes per parameter
    ("bytegrad", "gpt2", 512, 400, 5),
    (MEAN("topk(0.01)"), "deep", 64, 300, 17),
    (MEAN("topk(0.01)"), "deep", 512, 500, 14),
    ("demo", "deep", 512, 700, 14),
    ("low_precision_decentralized", "deep", 64, 350, 14),
    # This bounds the first update too. XLA makes a quarter more kernels in jax 0.12.
    ("low_precision_decentralized", "gpt2", 8, 700 if IS_OLD_JAX else 880, 9.5),
]


@pytest.mark.release
@pytest.mark.plan
@pytest.mark.filterwarnings("ignore:.*(than the exact mean|the axis spans)")
@pytest.mark.parametrize(("row", "model", "workers", "count", "memory"), SIZES)
def test_programs_stay_small_with_many_buckets_and_workers(
    cuda, benchmark, row, model, workers, count, memory
):
    size = benchmark.measure_size(row, model, workers)
    assert size["kernels"] <= count and 1 <= size["temporary"] <= memory, size


NODES = "memory={owners: [8, 8]}"
SPARSE = "topk(0.01), plan=scatter_reduce, memory={owners: [512]}"
# With jax 0.10, revise_variance causes 22 of its bytes of traffic.
ONE_BIT = f"one_bit_adam(learning_rate=0.001, {NODES})"
OWN_PARTS = [  # row, model, workers; most state, temporary memory and traffic
    (MEAN(f"blockwise(8, keep_zero=false), {NODES}"), "gpt2", 64, 12.6, 5.9, 48),
    (MEAN(SPARSE), "gpt2", 512, 16, 6, 72),
    (ONE_BIT, "deep", 64, 4 + 9, 9.5, 59 if IS_OLD_JAX else 53),
    (f"low_precision_decentralized({NODES})", "deep", 64, 12 + 2, 9.5, 67),
]


@pytest.mark.release
@pytest.mark.plan
@pytest.mark.filterwarnings("ignore:.*the axis spans")
@pytest.mark.parametrize("case", OWN_PARTS, ids=lambda case: case[0])
def test_own_parts_save_memory_and_traffic(cuda, benchmark, case):
    size = benchmark.measure_size(*case[:3])
    for key, most in zip(("state", "temporary", "bytes"), case[3:], strict=True):
        assert 1 <= size[key] <= most, size


def test_the_first_table_follows_the_stored_counts(benchmark):
    choice = importlib.import_module("benchmarks.gpu_choice")
    assert choice.line(MEAN("blockwise(8, keep_zero=false)")) in choice.PAGE.read_text(
        "utf-8"
    )


@pytest.mark.release
@pytest.mark.filterwarnings("ignore::UserWarning")  # about convergence
def test_every_row_of_the_tables_can_be_built(benchmark):
    for row in *benchmark.ROWS, *benchmark.gpu_sizes.ROWS:
        tx, _ = benchmark.transform(row, 8, None)
        assert callable(tx.update), row


def test_the_page_shows_the_stored_sizes_of_real_models(benchmark):
    sizes, page = benchmark.gpu_sizes, benchmark.PAGE.read_text("utf-8")
    assert (
        page == sizes.with_tables(page, sizes.stored()) != sizes.with_tables(page, {})
    )


def test_a_stopped_benchmark_continues(benchmark, monkeypatch, tmp_path):
    sizes, page, asked = benchmark.gpu_sizes, tmp_path / "page.md", []
    monkeypatch.setattr(sizes, "RESULT", tmp_path / "sizes.json")
    page.write_text("| GPT-2, |\n")

    def measure(row, model, workers):
        asked.append(row)
        if len(asked) in (2, 4):
            raise TimeoutError if len(asked) == 2 else KeyboardInterrupt
        return dict.fromkeys(sizes.COLUMNS, 7)

    with pytest.raises(KeyboardInterrupt):
        sizes.run(measure, [], "gpt2", 64, page)
    assert "| `bytegrad(block=None)` | 7 | - / 7 / - |" in page.read_text()
    sizes.run(measure, [], "gpt2", 64, page)
    assert asked[4:] == [sizes.ROWS[1], *sizes.ROWS[3:]]


def test_the_page_shows_the_stored_count_of_every_algorithm(benchmark):
    results = json.loads(benchmark.RESULT.read_text("utf-8"))
    general = algorithms.REGISTRY.keys() - benchmark.SPECIAL_CASES.keys()
    assert {row.partition("(")[0] for row in results} == general
    page = benchmark.PAGE.read_text("utf-8")
    assert page == benchmark.with_table(page, results)
    assert page != benchmark.with_table(page, {})
