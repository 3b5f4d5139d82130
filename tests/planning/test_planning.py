"""Test ahead-of-time compilation: lowering, the cache, and reading XLA's schedules."""

import functools
import gzip
import json
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

from bagua_jax import Workers, network, planning, primitives, sharded, wire
from bagua_jax.algorithms import demo
from bagua_jax.planning import Cluster, Constants, compiling
from bagua_jax.planning._steps import FLAGS
from bagua_jax.training.sharding import state_specs

pytestmark = pytest.mark.quick

DATA = Path(__file__).parent / "data"
WORKERS = P("workers")


def dump(name: str) -> str:
    return gzip.decompress((DATA / f"{name}.schedule.txt.gz").read_bytes()).decode()


def compiled(name: str, cluster: str = "2x2:h100") -> planning.Compiled:
    """Return a program whose schedule is read from a stored XLA dump."""
    schedule = planning.read_schedule(dump(name))
    memory = planning.Memory(0, 0, 0, 0, 0)
    return planning.Compiled(
        Cluster.parse(cluster), Constants(1.25), "", memory, schedule, False
    )


def deviation(x):
    return x - primitives.c_fp_s(x, axis_name="workers")


# --- clusters ---


@pytest.mark.parametrize(
    "text, devices, nodes, platform",
    [
        ("16x8:h100", 128, 16, "cuda"),
        ("8:H200", 8, 1, "cuda"),
        ("2x4:b200", 8, 2, "cuda"),
        (" 3x5:a100 ", 15, 3, "cuda"),
        ("v5e:4x4", 16, 1, "tpu"),
        ("v5p:4x4x4", 64, 1, "tpu"),
        ("v4:4x4x4", 64, 1, "tpu"),  # JAX counts one device per chip
        ("tpu7x:4x4x4", 128, 1, "tpu"),  # two devices per chip
        ("tpu7x:2x2x1", 8, 1, "tpu"),
    ],
)
def test_cluster_descriptions_are_parsed(text, devices, nodes, platform):
    cluster = Cluster.parse(text)
    assert (cluster.num_devices, cluster.num_nodes) == (devices, nodes)
    assert cluster.platform == cluster.topology()["platform"] == platform
    np.testing.assert_array_equal(
        cluster.nodes, np.arange(devices) // (devices // nodes)
    )
    assert cluster.text in str(cluster) and str(devices) in str(cluster)


@pytest.mark.parametrize(
    "text",
    ["", "16x8", "h100", "16x8:h1000", "0x8:h100", "2x2x2:h100", "v5e:4", "v5e:4x0"]
    + ["-2x8:h100", "8.5:h100", "h100:16x8", "v5e:4x4:h100", "v5p:2x2x2x2"],
)
def test_an_invalid_cluster_description_is_refused(text):
    with pytest.raises(ValueError, match="NODESxGPUS:CHIP.*h100.*v5e.*got"):
        Cluster.parse(text)


def test_the_xla_target_config_of_each_gpu_is_complete():
    for chip, facts in planning.GPUS.items():
        topology = Cluster.parse(f"2x8:{chip}").topology()
        config = topology["target_config"]
        assert topology["topology"] == "2x1x8", "each node a domain of NVLink"
        assert config.count("{") == config.count("}")
        assert "runtime_version" in config, "XLA refuses a target without one"
        for value in facts.values():
            assert str(value) in config


# --- constants ---


def test_nic_speed_and_round_trip_time_are_derived_from_a_network():
    net = network.preset("25gbit", 16, 8)
    found = Constants.of(net)
    # Eight GPUs share one network card. The result is in gigabytes per second.
    share = 25 / 8 * 1448 / 1538 / 8
    assert found.nic_speed_gbps == pytest.approx(share)
    assert found.rtt_us == pytest.approx(40)
    own = Constants.of(network.preset("25gbit", 16, 8, ports=8))
    assert own.nic_speed_gbps == pytest.approx(8 * share)


def test_nic_speed_and_round_trip_time_come_from_the_slowest_link():
    net = network.preset("geo", 10, 2)
    found = Constants.of(net)
    assert found.rtt_us == pytest.approx(280e3)
    assert found.nic_speed_gbps == pytest.approx(0.3 / 8 * 1448 / 1538 / 2)


def test_xla_gets_times_in_whole_microseconds():
    """It ignores any other number, and predicts with its default."""
    constants = Constants(1.25, 40000.6, chunk_prep_us=0.2, nccl_op_launch_us=5.4)
    *_, flag = compiling._link_flags(Cluster.parse("2x8:h100"), constants)
    assert flag.partition("=")[2] == (
        "nic_speed_gbps=1.25,rtt_us=40001,chunk_prep_us=1,nccl_op_launch_us=5,"
        "gpus_per_node=8"
    )


# --- schedules: dumps of XLA, see data/README.md ---


def test_times_match_the_timestamps_of_the_dump():
    """The expected numbers are differences between timestamps in the dump."""
    line = planning.timeline(compiled("layers"))
    assert line.end == pytest.approx(171.389, abs=2e-3)
    first, second, third = line.collectives
    assert [c.kind for c in line.collectives] == ["all-reduce"] * 3
    assert [c.latency for c in line.collectives] == pytest.approx([22.6] * 3, abs=0.1)
    # The first collective overlaps a matmul of 35.7 us. The other two last 21.64 us
    # each, and overlap a copy of 0.01 us and 20.04 us of compute, respectively.
    assert [len(c.covered) for c in line.collectives] == [1, 1, 2]
    waits = [c.wait for c in line.collectives]
    assert waits == pytest.approx([0.0, 21.63, 1.6], abs=0.01)
    assert first.hidden == 1.0
    assert second.hidden == pytest.approx(1 - 21.63 / 22.64, abs=1e-3)
    assert third.hidden == pytest.approx(1 - 1.6 / 22.64, abs=1e-3)
    assert line.exposed == pytest.approx(sum(waits))
    assert line.end == pytest.approx(line.busy + line.exposed + line.launches)
    assert "predicted" in str(line) and "1.25 GB/s" in str(line)


def test_read_schedule_ignores_the_statistics_in_an_xla_dump():
    text = dump("layers")
    assert "total_cycles" in text
    changed = text.replace("wasted_cycles: 63", "wasted_cycles: 99")
    assert changed != text
    assert planning.read_schedule(changed) == planning.read_schedule(text)


def test_read_schedule_undoes_the_escapes_of_a_path():
    text = dump("layers").replace('op_name: "', r'op_name: "\303\251[\'w\']/')
    entry, *_ = planning.read_schedule(text).computations
    paths = [x.path for x in entry.instructions if x.path]
    assert paths and all(x.startswith("é['w']/") for x in paths)


def test_loops_and_branches_count_as_often_as_they_run():
    whole = compiled("nested").schedule
    entry, *_ = whole.computations
    assert not entry.scheduled, "XLA times only computations with collectives"
    scheduled = [c for c in whole.computations if c.scheduled]
    ends = {
        "while" if "while" in str(c.instructions) else "cond": c.instructions[-1].end
        for c in scheduled
    }
    line = planning.timeline(compiled("nested"))
    looped, branched = line.collectives
    assert (looped.weight, branched.weight) == (3, 0.25)
    rest = line.end - 3 * ends["while"] - 0.25 * ends["cond"]
    costs = [max(i.cost, 1) for i in entry.instructions if i.cost >= 0]
    assert sum(costs) <= rest <= sum(costs) + 5, "copies, and the branch that rests"
    always = {i.path: (0, 1) for i in entry.instructions if i.opcode == "conditional"}
    more = planning.timeline(compiled("nested"), branch_shares=always)
    assert more.collectives[1].weight == 1


def test_unknown_branch_shares_and_trip_counts_are_refused():
    text = dump("nested")
    unknown = planning.read_schedule(text.replace("branch_shares(", "of("))
    with pytest.raises(ValueError, match="take .* us, and it is unknown how often"):
        planning.timeline(compiled("nested")._replace(schedule=unknown))
    unknown = planning.read_schedule(text.replace("known_trip_count", "other"))
    with pytest.raises(ValueError, match="trip_counts="):
        planning.timeline(compiled("nested")._replace(schedule=unknown))


def test_a_timeline_is_refused_if_xla_gives_no_schedule():
    slice_ = compiled("layers", "v5e:2x2")._replace(schedule=None)
    with pytest.raises(ValueError, match="v5e:2x2 it has none.*TPU"):
        planning.timeline(slice_)
    with pytest.raises(ValueError, match="must be a ScheduleProto"):
        planning.read_schedule("HloModule step")


def test_a_schedule_round_trips_through_json():
    schedule = planning.read_schedule(dump("nested"))
    rows = json.loads(json.dumps(schedule.computations))
    assert planning.Schedule.of_json(rows) == schedule


# --- lowering, without any plugin ---


def test_lowering_for_128_gpus_needs_no_gpu():
    cluster = Cluster.parse("16x8:h100")
    x = jax.ShapeDtypeStruct((128, 4), jnp.float32)
    text = planning.lower(deviation, (x,), cluster, in_specs=WORKERS).as_text()
    assert "num_partitions = 128" in text and "all_reduce" in text


def test_lowering_groups_devices_by_node():
    def levels(x):
        return primitives.c_fp_s(x, axis_name="local")

    x = jax.ShapeDtypeStruct((6, 4), jnp.float32)
    axes = ("node", "local")
    lowered = planning.lower(
        levels, (x,), Cluster.parse("2x3:h100"), in_specs=P(axes), axis_name=axes
    )
    (mean,) = wire.intended(lowered).collectives
    assert mean.groups == ((0, 1, 2), (3, 4, 5))


def test_lowering_supports_workers_with_sharded_parameters():
    """Each device exchanges its shard with its peer in the other node."""
    cluster, params = Cluster.parse("2x4:h100"), {"w": jnp.ones((64, 128))}
    shards, specs = {"model": 4}, {"w": P(None, "model")}
    workers = Workers.abstract(2, shards=shards)
    codec = demo(axis_name="workers", learning_rate=0.1)
    tx = sharded(codec, specs, num_shards=4)

    def init():
        return params, tx.init(params)

    def step(state, batch):
        grads = jax.tree.map(lambda w: w * batch.mean(), state[0])
        updates, opt = tx.update(grads, state[1], state[0])
        return optax.apply_updates(state[0], updates), opt

    state, batch = jax.eval_shape(workers.spmd(init)), jnp.ones((2, 8, 3))
    own = state_specs(jax.eval_shape(init), params, specs)
    lower = functools.partial(planning.lower, step, (state, batch))
    given = {
        "in_specs": (workers.specs(init), WORKERS),
        "shard_specs": (own, P("model")),
    }
    lowered = lower(cluster, shards=shards, **given)
    exchanged = wire.intended(lowered).collectives
    assert {c.groups for c in exchanged} == {((0, 4), (1, 5), (2, 6), (3, 7))}
    placed = workers.placed((state, batch), **given)
    found = [x.sharding.spec for x in jax.tree.leaves(placed)]
    stacked = P("workers", "model")  # split over the workers and over their shards
    of_shards = [P("model"), P("model"), stacked]  # count, key, momentum
    assert found == [P(None, "model"), *of_shards, P(), P(), stacked]
    (rows,) = workers.placed((batch,), workers.batch, P("model"))
    assert rows.sharding.spec == P(("workers", "model"))
    with pytest.raises(ValueError, match="planning.lower: shards={'model'"):
        lower(cluster, shards={"model": 3}, **given)


def test_abstract_workers_have_the_specs_and_shapes_of_real_ones(devices):
    x = jnp.ones((8, 3))
    real, nowhere = Workers.devices(8), Workers.abstract(8)
    assert real.specs(deviation, x, in_specs=WORKERS) == nowhere.specs(
        deviation, x, in_specs=WORKERS
    )
    (placed,) = nowhere.placed((x,), WORKERS)
    assert placed.shape == (8, 3) and placed.sharding.spec == WORKERS
    with pytest.raises(ValueError, match="must have a mesh"):
        Workers.simulate(8).placed((x,), WORKERS)


# --- the cache, with a mock compiler that counts its calls ---


@pytest.fixture
def compiler(monkeypatch, tmp_path):
    """Replace the compiler process with a mock; return the requests that it gets."""
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(compiling, "_versions", lambda cluster: {"jax": "0"})
    requests = []

    def run(request, program):
        requests.append(request)
        memory = dict.fromkeys(planning.Memory._fields, len(requests))
        computations = planning.read_schedule(dump("layers")).computations
        return {"hlo": program, "memory": memory, "schedule": computations}

    monkeypatch.setattr(compiling, "_run", run)
    return requests


def compile_(cluster="2x2:h100", fn=deviation, **options):
    cluster = Cluster.parse(cluster)
    x = jax.ShapeDtypeStruct((cluster.num_devices, 4), jnp.float32)
    return planning.compile(fn, (x,), cluster, in_specs=WORKERS, **options)


def test_a_repeated_compilation_is_read_from_the_cache(compiler):
    first, second = compile_(), compile_()
    assert (first.from_cache, second.from_cache) == (False, True)
    assert second == first._replace(from_cache=True)
    assert len(compiler) == 1


def test_optional_flags_are_dropped_if_xla_does_not_know_them(monkeypatch, tmp_path):
    """Flags that only speed up compilation are dropped if XLA does not know them.

    XLA aborts when it reads a flag that its version does not know.
    """
    known, asked = "--xla_gpu_enable_analytical_sol_latency_estimator=false", []

    def start(folder, flags):
        asked.append(flags)
        unknown = [flag for flag in flags if flag != known]
        if unknown:
            said = f"F0000 Unknown flags in XLA_FLAGS: {' '.join(unknown)}"
            return subprocess.CompletedProcess([], -6, said)
        memory = dict.fromkeys(planning.Memory._fields, 1)
        result = json.dumps({"hlo": "", "memory": memory})
        Path(folder, "result.json").write_text(result)
        return subprocess.CompletedProcess([], 0, "")

    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    monkeypatch.setattr(compiling, "_versions", lambda cluster: {})
    monkeypatch.setattr(compiling, "_unsupported_flags", set())
    monkeypatch.setattr(compiling, "_run_child", start)
    compile_("2:a100")
    assert len(asked) == 2 and asked[-1] == [known]
    compile_("4:a100")
    assert len(asked) == 3  # the unsupported flags are remembered
    with pytest.raises(planning.CompileError, match="Unknown flags? .*=true"):
        compile_("2:h100")  # without these flags there is no timeline


def test_changed_compilation_inputs_miss_the_cache(compiler, monkeypatch):
    compile_()
    compile_("4x1:h100")
    compile_("4:h200")
    compile_(constants=Constants(1.25))
    compile_(constants=Constants(1.25, rtt_us=2))
    compile_(options={"xla_gpu_all_gather_combine_threshold_bytes": "1"})
    compile_(fn=lambda x: 2 * deviation(x))
    monkeypatch.setattr(compiling, "_versions", lambda cluster: {"jax": "1"})
    compile_()
    assert len(compiler) == 8


def test_source_locations_do_not_affect_the_cache(compiler):
    source = "def step(x):\n    return x - mean(x, axis_name='workers')"
    for k in range(3):
        scope = {"mean": primitives.c_fp_s}
        exec(compile(k * "\n" + source, f"/somewhere/{k}.py", "exec"), scope)
        found = compile_(fn=scope["step"])
        assert "somewhere" not in found.hlo and "shard_map" in found.hlo
    assert len(compiler) == 1


@pytest.mark.parametrize(
    "damage",
    [
        lambda b: b"",
        lambda b: b[:-9],
        lambda b: b"no gzip",
        lambda b: gzip.compress(b"1"),
    ]
    + [lambda b: b[:99] + bytes([b[99] ^ 255]) + b[100:]],
)
def test_a_corrupt_cache_entry_is_compiled_again(compiler, tmp_path, damage):
    compile_()
    (path,) = (tmp_path / "cache").iterdir()
    path.write_bytes(damage(path.read_bytes()))
    assert not compile_().from_cache
    assert compile_().from_cache
    assert len(compiler) == 2
    assert list((tmp_path / "cache").iterdir()) == [path], "nothing half-written"


def test_an_unwritable_cache_folder_causes_no_error(compiler, tmp_path):
    (tmp_path / "cache").write_text("a file in its place")
    assert not compile_().from_cache
    assert not compile_().from_cache


def test_invalid_or_unsupported_network_constants_are_refused(compiler):
    for constants in (Constants(0), Constants(1, rtt_us=-1), Constants(float("inf"))):
        with pytest.raises(ValueError, match=r"must be in \["):
            compile_(constants=constants)
    for cluster in ("v5e:2x2", "2x2:a100"):
        with pytest.raises(ValueError, match=f"predicts times; got '{cluster}'"):
            compile_(cluster, constants=Constants(1))
    assert not compiler


@pytest.mark.parametrize(
    "cluster, package, extra",
    [("2:h100", "jax-cuda13-plugin", "gpu"), ("v5e:2x2", "libtpu", "tpu")],
)
def test_the_error_for_a_missing_compiler_names_the_package_to_install(
    monkeypatch, cluster, package, extra
):
    def version(name):
        if name in ("jax", "jaxlib"):
            return "0"
        raise compiling.importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(compiling.importlib.metadata, "version", version)
    with pytest.raises(planning.CompileError, match=rf"{package}.*jax\[plan-{extra}\]"):
        compile_(cluster)


def test_planning_alone_does_not_start_a_backend():
    code = (
        "import jax; from bagua_jax import planning; from jax._src import xla_bridge;"
        "assert not xla_bridge.backends_are_initialized()"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


# --- real compilation ---


@pytest.fixture
def cuda():
    reason = "the extra bagua-jax[plan-gpu] is not installed"
    pytest.importorskip("jax_cuda13_plugin", reason=reason)


_OWN = """
import jax, jax.numpy as jnp
from bagua_jax import Workers, planning, primitives, wire
from jax.experimental import topologies
from jax.sharding import PartitionSpec as P

def step(x):
    return x - primitives.c_fp_s(jnp.tanh(x @ x), axis_name="workers")

x = jax.ShapeDtypeStruct((8, 256, 256), jnp.float32)
cluster = planning.Cluster.parse("2x4:h100")
"""
_THEIRS = """
devices = topologies.get_topology_desc(**cluster.topology()).devices
workers = Workers.devices(8, devices=devices)
program = workers.spmd(step, P("workers"), donate_argnums=0)
compiled = program.lower(*workers.placed((x,), P("workers"))).compile(
    compiler_options=planning.compiling._FORCE_NCCL_OPTIONS or None
)
memory = compiled.memory_analysis()
print([getattr(memory, name) for name in planning.Memory._fields])
print(wire.count(compiled))
"""


@pytest.mark.release
@pytest.mark.plan
def test_memory_and_traffic_match_jaxs_own_compilation(cuda, monkeypatch, tmp_path):
    """Compare with JAX's own compilation for the same topology, in another process.

    Without a GPU jax loads its CUDA plugin only under JAX_PLATFORMS=cpu.
    """
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    command = [sys.executable, "-c", _OWN + _THEIRS]
    theirs = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    scope = {}
    exec(_OWN, scope)
    step, x, cluster = (scope[name] for name in ("step", "x", "cluster"))
    ours = planning.compile(step, (x,), cluster, in_specs=WORKERS, donate_argnums=0)
    assert theirs.strip() == f"{[*ours.memory]}\n{wire.count(ours)}".strip()
    assert wire.count(ours).bytes_per_worker == 2 * 4 * 256 * 256 * 7 / 8


@pytest.mark.release_except("h100")
@pytest.mark.plan
@pytest.mark.parametrize("chip", planning.GPUS)
def test_every_gpu_compiles(cuda, monkeypatch, tmp_path, chip):
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    found = compile_(f"2x2:{chip}", options=FLAGS["pipelined"])  # their names change
    assert wire.count(found).bytes_per_worker == 2 * 16 * 3 / 4
    assert wire.count(found).bytes_between(found.cluster.nodes) == 2 * 16 * 3 / 4 / 2
    if found.cluster.has_timeline:
        assert planning.timeline(found).end > 0


@pytest.mark.release
@pytest.mark.plan
def test_cached_kernels_are_reused_for_a_different_network_speed(
    cuda, monkeypatch, tmp_path
):
    """The kernel cache is reused for another network, and rebuilt if it is damaged."""
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    sizes = []
    for speed in (1, 10, 100):
        compile_(constants=Constants(speed))
        (path,) = tmp_path.glob("*.kernels.gz")
        sizes.append(len(gzip.decompress(path.read_bytes())))
        if speed == 10:
            path.write_bytes(path.read_bytes()[:-9])
    first, both, anew = sizes
    assert both < first + anew


@pytest.mark.release
@pytest.mark.plan
def test_a_slower_network_gives_a_longer_predicted_time(cuda, monkeypatch, tmp_path):
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    x = jax.ShapeDtypeStruct((4, 2**20), jnp.float32)
    cluster = Cluster.parse("2x2:h100")
    lowered = planning.lower(deviation, (x,), cluster, in_specs=WORKERS)
    ends = [
        planning.timeline(
            planning.compile_lowered(lowered, cluster, constants=Constants(speed))
        ).end
        for speed in (1.25, 12.5)
    ]
    # A ring of 4 sends 1.5 x 4 MiB, so bandwidth determines most of the time.
    assert 5 < ends[0] / ends[1] < 10


@pytest.mark.release
@pytest.mark.plan
def test_a_tpu_slice_compiles(monkeypatch, tmp_path):
    pytest.importorskip("libtpu", reason="bagua-jax[plan-tpu] is not installed")
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    cluster = Cluster.parse("v5e:2x2")
    x = jax.ShapeDtypeStruct((4, 4096), jnp.float32)
    found = planning.plan(
        deviation, (x,), cluster, in_specs=WORKERS, network=cluster.ici()
    )
    assert found.bytes_inside == 2 * 4 * 4096 * 3 / 4 and found.bytes_between == 0
    assert found.timeline is None and found.compiled.memory.total >= 2 * 4 * 4096
    rate = 200e9  # bytes per second of a v5e chip's links, in each direction
    assert found.communication.transfer == pytest.approx(found.bytes_inside / rate)
    assert "it predicts no times for this chip" in str(found)


_OPERATIONS = {
    "psum": lambda x: lax.psum(x, "workers"),
    "psum_scatter": lambda x: lax.psum_scatter(x, "workers", tiled=True),
    "all_gather": lambda x: lax.all_gather(x[: 2**22 // 8], "workers", tiled=True),
    "all_to_all": lambda x: lax.all_to_all(x, "workers", 0, 0, tiled=True),
    "ppermute": lambda x: lax.ppermute(
        x, "workers", [(i, (i + 1) % 8) for i in range(8)]
    ),
}


@pytest.mark.release
@pytest.mark.plan
@pytest.mark.parametrize(
    "cluster, constants, operation, microseconds",
    [
        ("8:h100", None, "psum", 145.3),
        ("8:h100", None, "psum_scatter", 86.6),
        ("8:h100", None, "all_gather", 82.2),
        ("8:h100", None, "all_to_all", 105.6),
        ("8:h100", None, "ppermute", 237.9),
        ("16x8:h100", None, "psum", 1400.7),
        ("16x8:h100", Constants(400), "psum", 89.4),
        ("16x8:h100", None, "all_to_all", 5145.3),
    ],
)
def test_latencies_match_the_recorded_predictions(
    cuda, monkeypatch, tmp_path, cluster, constants, operation, microseconds
):
    """Compare with the latencies that jax 0.12.2 predicted for 16 MiB per device.

    docs/planning.md quotes two of them.
    """
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    cluster = Cluster.parse(cluster)
    x = jax.ShapeDtypeStruct((cluster.num_devices, 2**22), jnp.float32)
    operate = _OPERATIONS[operation]
    compiled = planning.compile(
        operate, (x,), cluster, in_specs=WORKERS, constants=constants
    )
    (found,) = planning.timeline(compiled).collectives
    assert found.latency == pytest.approx(microseconds, abs=0.06)


@pytest.mark.plan
def test_errors_of_xla_are_reported(cuda, monkeypatch, tmp_path):
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(tmp_path))
    with pytest.raises(planning.CompileError, match="no_such_flag"):
        compile_(options={"no_such_flag": "1"})
    assert not list(tmp_path.iterdir())


def test_a_plan_divides_its_bytes_between_the_two_kinds_of_link():
    """Half the links of a ring through two nodes of two GPUs stay inside a node."""
    step = Workers.devices(4).spmd(deviation, in_specs=(WORKERS,))
    counted = wire.count(step.lower(jnp.ones((4, 1000))).compile())
    plan = planning.Plan(Cluster.parse("2x2:h100"), None, counted, None, None)
    assert plan.bytes_inside == plan.bytes_between == 2 * 4000 * 3 / 4 / 2
