"""Faults of JAX and XLA that the library works around, each in plain JAX.

Each test asserts the right behavior, and is a strict ``xfail`` on the versions with the
fault. If one passes on a new version, give its mark that bound. The workaround that the
mark names can go once the oldest supported version is past it. The mark of a race is
not strict, because a race may end well.
"""

import os
import platform
import re
import subprocess
import sys
import threading
from importlib import metadata

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax.experimental import serialize_executable
from jax.experimental.xla_metadata import set_xla_metadata
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from two_processes import run_two

VERSION = tuple(map(int, re.findall(r"\d+", metadata.version("jaxlib"))[:3]))
IS_X86 = platform.machine() in ("x86_64", "AMD64")


def fault(workaround, *, when=True, is_race=False):
    reason = f"a fault of JAX; see {workaround}"
    return pytest.mark.xfail(
        when, reason=reason, raises=AssertionError, strict=not is_race
    )


def on_two_devices(function, in_specs):
    mesh = Mesh(np.array(jax.devices()[:2]), ("i",))
    specs = {"in_specs": in_specs, "out_specs": P("i"), "check_vma": False}
    return jax.jit(jax.shard_map(function, mesh=mesh, **specs))


def collectives_of_a_run(program, arguments, folder):
    """Return the names of the first device's collectives, as they were started."""
    options = jax.profiler.ProfileOptions()
    options.python_tracer_level = 0
    with jax.profiler.trace(folder, profiler_options=options):
        jax.block_until_ready(program(*arguments))
    data = jax.profiler.ProfileData.from_file(str(next(folder.rglob("*.xplane.pb"))))
    events = [e for plane in data.planes for line in plane.lines for e in line.events]
    return [
        event.name
        for event in sorted(events, key=lambda event: event.start_ns)
        if re.match(r"pmax|ppermute", event.name)
        and dict(event.stats).get("device_ordinal") == 0
    ]


@fault("_internal.patches.loaded_programs", when=VERSION < (0, 12, 1))
@pytest.mark.filterwarnings("ignore:builtin type:DeprecationWarning")
@pytest.mark.parametrize("around", ["loop", "branch"])
def test_xla_keeps_the_order_of_collectives_when_it_loads(around, tmp_path):
    def step(x, y, n):
        largest = lambda x: lax.pmax(x, "i")  # noqa: E731
        if around == "loop":
            x = lax.fori_loop(0, n, lambda _, x: largest(x), x)
        else:
            x = lax.cond(n > 0, largest, lambda x: x, x)
        return x, [lax.ppermute(y + k, "i", [(0, 1), (1, 0)]) for k in range(8)]

    arguments = *np.ones((2, 2, 1000), np.float32), 1
    compiled = on_two_devices(step, (P("i"), P("i"), P())).lower(*arguments).compile()
    loaded = serialize_executable.deserialize_and_load(
        *serialize_executable.serialize(compiled), execution_devices=jax.devices()[:2]
    )
    right = collectives_of_a_run(compiled, arguments, tmp_path / "compiled")
    if len(right) != 9:
        pytest.fail(f"the profile does not show the collectives: {right}")
    assert collectives_of_a_run(loaded, arguments, tmp_path / "loaded") == right


@fault("_internal.workarounds.fusion", when=VERSION < (0, 12, 2), is_race=True)
def test_a_kernel_does_not_overwrite_what_it_reads_under_a_second_name():
    def renamed(x):
        with set_xla_metadata(inlineable="false"):
            return jax.jit(lax.optimization_barrier)(x)

    def step(x):
        y = renamed(x + 1) / x
        return renamed(y + renamed(y)[::-1])[1:]

    x = np.arange(1, 401, dtype=np.float32).reshape(8, 50)
    y = (x + 1) / x
    np.testing.assert_allclose(jax.jit(step)(x), (y + y[::-1])[1:], 1e-6)


@fault("compressors.numerics", when=IS_X86 and VERSION < (0, 12, 1))
def test_a_maximum_on_cpus_keeps_nan():
    x = np.where(np.eye(8, 8192, 100), np.nan, 1).astype(np.float32)
    assert all(np.isnan(jax.jit(jnp.max)(row)) for row in x)


@fault("primitives.payloads, which sends narrow floats as integers")
def test_a_collective_on_cpus_sends_bfloat16_as_it_is():
    gather = on_two_devices(lambda x: lax.all_gather(x, "i"), P("i"))
    text = gather.lower(jnp.ones((2, 64), jnp.bfloat16)).compile().as_text()
    assert re.findall(r"= (\w+)\S* all-gather\(", text) == ["bf16"]


@fault("primitives.collectives.all_to_all")
def test_vmap_runs_an_all_to_all_of_rows_that_are_equal_on_all_workers():
    rows = jnp.arange(2.0)
    send = lambda: lax.all_to_all(rows, "i", 0, 0, tiled=True)  # noqa: E731
    assert jax.vmap(send, axis_name="i", axis_size=2)().tolist() == [[0, 0], [1, 1]]


@fault("training._local.program and training._exchange.sums, which avoid vmap")
def test_a_sharded_vmap_of_a_convolution_stays_on_each_device():
    def gradient(kernel, x):
        loss = lambda kernel: jnp.sum(lax.conv(x, kernel, (1,), "SAME") ** 2)  # noqa: E731
        return jax.grad(loss)(kernel)

    draw = np.random.default_rng(0).normal
    arguments = [draw(size=s).astype("f") for s in ((4, 3, 2, 3), (4, 2, 2, 8))]
    rows = NamedSharding(Mesh(np.array(jax.devices()[:4]), ("i",)), P("i"))
    sharded = jax.jit(jax.vmap(gradient), in_shardings=rows, out_shardings=rows)
    compiled = sharded.lower(*arguments).compile()
    right = jax.jit(jax.vmap(gradient))(*arguments)
    np.testing.assert_allclose(compiled(*arguments), right, atol=1e-3)
    assert not re.search(r" (all-[a-z-]+|collective-permute)\(", compiled.as_text())


@fault("training._local.arrays.arrivals, which waits in a handler of XLA's FFI")
def test_a_program_on_cpus_with_a_callback_is_started_without_waiting_for_it():
    threads = []

    def note(x):
        threads.append(threading.current_thread())
        return x

    large = lambda x: jax.pure_callback(note, jax.typeof(x), x @ x) @ x  # noqa: E731
    jax.jit(large)(np.ones((64, 64), "f")).block_until_ready()
    assert threading.current_thread() not in threads


def three_axes():
    return Mesh(np.reshape(jax.devices()[:8], (2, 2, 2)), ("data", "fsdp", "model"))


@fault("_internal.workarounds.sharded_products", when=VERSION < (0, 12, 2))
def test_the_partitioner_keeps_the_order_of_a_product_s_rows():
    rows = NamedSharding(three_axes(), P(("data", "fsdp"), "model"))
    weights = NamedSharding(three_axes(), P("model", "fsdp"))
    a, w = (np.random.default_rng(0).normal(size=s) for s in [(8, 64), (64, 16)])
    product = jax.jit(jnp.matmul, in_shardings=(rows, weights), out_shardings=rows)
    np.testing.assert_allclose(product(a, w), a @ w, atol=1e-3)


@fault("_internal.patches.uneven_types")
def test_a_trace_may_have_fewer_rows_than_its_explicit_axis():
    mesh = jax.make_mesh((4,), ("data",), (jax.sharding.AxisType.Explicit,))
    rows = NamedSharding(mesh, P("data"))
    try:
        jax.make_jaxpr(lambda x: jax.reshard(x, rows))(np.zeros(2))
    except ValueError as error:
        assert "does not evenly divide" not in str(error)
        raise


# --- faults that end or stop a process ---

FOUR_DEVICES = """
import resource
import jax, jax.numpy as jnp, numpy as np
from jax import lax
from jax.experimental.xla_metadata import set_xla_metadata
from jax.sharding import Mesh, PartitionSpec as P
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
mesh = Mesh(np.array(jax.devices()).reshape(2, 2), ("i", "j"))
"""
EIGHT_DEVICES = FOUR_DEVICES.rpartition("mesh =")[0] + (
    'jax.config.update("jax_num_cpu_devices", 8)'
)


def assert_ends_well(program, symptom, flags="", prelude=FOUR_DEVICES):
    """Run a program; a failure without the fault's symptom is not expected."""
    settings = {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "4", "XLA_FLAGS": flags}
    command = [sys.executable, "-c", prelude + program]
    ran = subprocess.run(
        command, env=os.environ | settings, capture_output=True, text=True, timeout=300
    )
    assert symptom not in ran.stderr
    if ran.returncode:
        pytest.fail(ran.stderr)


@fault("_internal.workarounds.lookups")
def test_xla_partitions_a_lookup_over_two_axes_inside_a_shard_map():
    program = """
mesh = Mesh(np.reshape(jax.devices(), (2, 2, 2)), ("data", "fsdp", "model"))
def look_up(table, tokens):
    table = lax.with_sharding_constraint(table, P("model", "fsdp"))
    return table[lax.with_sharding_constraint(tokens, P("fsdp"))]
specs = {"in_specs": (P(), P("data")), "out_specs": P("data"), "axis_names": {"data"}}
jax.jit(jax.shard_map(look_up, mesh=mesh, **specs))(jnp.ones((64, 32)), jnp.arange(8))
"""
    assert_ends_well(program, "Check failed: partition_group", prelude=EIGHT_DEVICES)


@fault("_internal.patches.nested_maps", when=VERSION < (0, 12, 2))
def test_an_axis_index_is_lowered_on_its_own_mesh_while_another_is_set():
    program = """
mesh = Mesh(np.reshape(jax.devices(), (2, 2, 2)), ("data", "fsdp", "model"))
joined = Mesh(mesh.devices.reshape(4, 2), ("rows", "model"))
specs = {"in_specs": P("rows"), "out_specs": P("rows"), "axis_names": {"rows"}}
def step(x):
    with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())):
        add = lambda x: x + lax.axis_index("rows")
        return jax.shard_map(add, mesh=joined, **specs)(x)
with jax.set_mesh(mesh):
    try:
        assert jax.jit(step)(np.zeros(4)).tolist() == [0, 1, 2, 3]
    except (NameError, RecursionError, ValueError):
        raise SystemExit("on the wrong mesh")
"""
    assert_ends_well(program, "on the wrong mesh", prelude=EIGHT_DEVICES)


@fault("primitives.collectives.mean", when=VERSION < (0, 12, 2))
def test_cpus_average_bfloat16_while_xla_partitions_another_axis():
    program = """
specs = {"in_specs": P("i"), "out_specs": P(), "axis_names": {"i"}}
mean = jax.shard_map(lambda x: lax.pmean(x, "i"), mesh=mesh, **specs)
assert (jax.jit(mean)(jnp.ones((2, 8), jnp.bfloat16)) == 1).all()
"""
    assert_ends_well(program, "Invalid binary instruction opcode copy")


@fault("training._local.checks.forks, which warns")
def test_a_permute_on_cpus_waits_only_for_the_devices_that_take_its_branch():
    program = """
def step(x):
    swap = lambda x: lax.ppermute(x, "j", [(0, 1), (1, 0)])
    return lax.cond(lax.axis_index("i") == 0, swap, lambda x: x, x)
step = jax.shard_map(step, mesh=mesh, in_specs=P("i", "j"), out_specs=P("i", "j"))
assert jax.jit(step)(np.arange(4.0).reshape(2, 2)).tolist() == [[1, 0], [2, 3]]
"""
    flags = (
        "--xla_cpu_collective_call_warn_stuck_timeout_seconds=1 "
        "--xla_cpu_collective_call_terminate_timeout_seconds=1"
    )
    assert_ends_well(program, "Expected 4 threads to join the rendezvous", flags)


TWO_PROCESSES = """
import os, sys, threading
import jax, numpy as np
from jax._src import distributed
address, me = sys.argv[1], int(sys.argv[2])
jax.distributed.initialize(address, 2, me, coordinator_bind_address=address)
meet = lambda name: distributed.global_state.client.wait_at_barrier(name, 300_000)
mesh = jax.sharding.Mesh(np.array(jax.devices()), ("i",))
rows = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("i"))
x = jax.make_array_from_callback((2,), rows, lambda _: np.ones(1, "f"))
x.sum().block_until_ready()  # compiles and connects

def start(function, seconds):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join(seconds)
    return thread
"""


@pytest.mark.release
@fault(
    "training._local.arrays.transfers.receipt, which adds operations to small programs"
)
def test_a_small_program_on_cpus_is_started_without_waiting_for_its_message():
    program = """
if not me:
    thread = start(x.sum, 1)
    print("waits" if thread.is_alive() else "returns")
meet("started")
x.sum().block_until_ready() if me else thread.join()
"""
    assert "returns" in run_two(["-c", TWO_PROCESSES + program], devices=1)[0]


MATCHES_BY_PROGRAM = VERSION == (0, 12, 1)


@pytest.mark.release
@fault(
    "_internal.patches.loaded_programs and _internal.patches.shared_programs",
    when=MATCHES_BY_PROGRAM,
)
def test_gloo_matches_collectives_of_programs_that_differ_in_a_line_number():
    program = """
first = lambda x: x.sum()
second = lambda x: x.sum()
total = jax.jit(second if me else first).lower(x).compile()
meet("compiled")
if start(lambda: total(x).block_until_ready(), int(sys.argv[3])).is_alive():
    os._exit(1)
"""
    seconds = "1" if MATCHES_BY_PROGRAM else "100"
    run_two(["-c", TWO_PROCESSES + program], seconds, devices=1)


@pytest.mark.release
@fault("_internal.workarounds.decompositions", when=VERSION < (0, 12, 2), is_race=True)
def test_batched_qrs_that_run_at_once_end():
    program = """
import faulthandler, os
os.environ["NPROC"] = "2"  # the threads of the pool
import jax, jax.numpy as jnp
jax.config.update("jax_num_cpu_devices", 1)
xs = [jax.random.normal(jax.random.key(i), (8, 256, 32)) for i in range(8)]
step = jax.jit(lambda xs: [jnp.linalg.qr(x)[0] for x in xs]).lower(xs).compile()
for _ in range(50):
    faulthandler.dump_traceback_later(15, exit=True)
    jax.block_until_ready(step(xs))
faulthandler.cancel_dump_traceback_later()
"""
    assert_ends_well(program, "Timeout", prelude="")


TWO_PRECISIONS = """
import jax, numpy as np
weights = np.full(3, 0.1)
kept = jax.make_jaxpr(lambda x: x * weights)(1.0)
with jax.enable_x64():
    print(jax.make_jaxpr(lambda: weights)().out_avals[0].dtype)
"""


@fault("_internal.patches.numpy_constants")
def test_a_numpy_array_gets_the_present_precision_while_a_trace_holds_it():
    command = [sys.executable, "-c", TWO_PRECISIONS]  # a process without the workaround
    assert subprocess.check_output(command, text=True).strip() == "float64"


@fault("_internal.workarounds.mapped_branches")
def test_a_mapped_conditional_can_skip_a_branch_that_nobody_takes():
    def member(x):
        return lax.cond(x > 0, lambda: lax.psum(x, "i"), lambda: x)

    lowered = on_two_devices(jax.vmap(member), P("i")).lower(jnp.zeros(4))
    assert re.search(r"stablehlo\.(case|if|while)", lowered.as_text())
