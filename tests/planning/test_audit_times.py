"""`audit(cluster=)` predicts two steps at their best flags, and where they tie."""

import math
import re

import jax
import jax.numpy as jnp
import pytest
from jax.sharding import AbstractMesh, AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import network, planning
from bagua_jax.compressors import blockwise
from bagua_jax.planning import _audit, _kernels, _pricing, _steps, compiling
from bagua_jax.planning._pricing import priced
from bagua_jax.planning._steps import Message, Step

pytestmark = pytest.mark.quick

AXES = ("node", "local")
MESH = AbstractMesh((2, 4), AXES, (AxisType.Auto,) * 2)
CLUSTER = planning.Cluster.parse("2x4:h100")


@pytest.fixture
def compiler():
    pytest.importorskip("jax_cuda13_plugin", reason="needs bagua-jax[plan-gpu]")


def shaped(*shape, spec=P()):  # noqa: B008
    return jax.ShapeDtypeStruct(shape, "float32", sharding=NamedSharding(MESH, spec))


def loss_fn(w, x):
    return jnp.mean(jnp.tanh(x @ w) ** 2)


def steps():
    workers, codec = bagua_jax.Workers.on(MESH, AXES), blockwise(8, 128)
    new = bagua_jax.value_and_grad(loss_fn, workers, exchange=codec)
    args = shaped(4096, 4096), shaped(2**16, 4096, spec=P(AXES))
    return [jax.jit(f).trace(*args) for f in (jax.value_and_grad(loss_fn), new)]


def compiled_gain(gbit):
    plain, new = (
        min(
            _steps.predict(step, CLUSTER, planning.Constants(gbit / 8, 40), flags)[
                0
            ].seconds
            for flags in _steps.FLAGS
        )
        for step in (x.lower(lowering_platforms=("cuda",)) for x in steps())
    )
    return plain / new


@pytest.mark.release
@pytest.mark.plan
def test_on_a_slow_link_the_report_advises_the_change_up_to_a_speed(
    compiler, capsys, monkeypatch
):
    monkeypatch.setattr(_audit, "_ROUNDS", 1)
    report = bagua_jax.audit(*steps(), cluster="2x4", network="10gbit")
    times, text = report.times, str(report)
    assert capsys.readouterr().err.count("audit: compiling") == 7
    assert times.plain.gbit == pytest.approx(10 * 1448 / 1538 / 4)
    # A quarter of the 67 MB leaves each GPU, and 8 bits are a quarter of that.
    assert report.axes["node"][1] == pytest.approx(4096**2 * 1.0625 / 4, rel=0.01)
    assert times.new.waiting < times.plain.waiting / 3 and times.gain > 2
    assert times.plain.memory > 4 * 4096 * 2**13
    last = text.splitlines()[-1]
    assert last.startswith(f"The new step is predicted to be {times.gain:.2f} times")
    assert "below about" in last and "PREDICTION" in text and "along 'node'" in text
    # The speeds that the search tries are 2.3 % apart.
    assert compiled_gain(times.pays_below) == pytest.approx(1.05, abs=0.01)


@pytest.mark.release
@pytest.mark.plan
def test_a_step_that_gains_nothing_is_not_advised(compiler):
    plain = steps()[0]
    report = bagua_jax.audit(plain, plain, cluster=CLUSTER, network="10gbit")
    assert (report.times.gain, report.times.pays_below) == (1, 0)
    assert str(report).splitlines()[-1].startswith("Keep the plain step.")


@pytest.mark.release
@pytest.mark.plan
def test_a_schedule_is_timed_on_another_link_as_xla_times_it(compiler):
    def chain(x):  # each kind of collective, over both axes and over the nodes alone
        for axes, n in (AXES, 8), ("node", 2):
            x = jax.lax.psum_scatter(jnp.sin(x), axes, tiled=True)
            x = jax.lax.all_gather(jnp.sin(x), axes, tiled=True)
            x = jax.lax.all_to_all(jnp.sin(x), axes, 0, 0, tiled=True)
            x = jax.lax.psum(jnp.sin(x), axes)
            x = jax.lax.ppermute(jnp.sin(x), axes, [(i, (i + 1) % n) for i in range(n)])
        return x

    specs = {"in_specs": P(AXES), "out_specs": P(AXES), "check_vma": False}
    step = jax.jit(jax.shard_map(chain, mesh=MESH, **specs))
    lowered = step.trace(shaped(2**26, spec=P(AXES))).lower(
        lowering_platforms=("cuda",)
    )
    slow, fast = (
        _steps.predict(lowered, CLUSTER, planning.Constants(gbit / 8, 40), "default")[0]
        for gbit in (2, 200)
    )
    assert slow.seconds > 20 * fast.seconds
    assert slow.at(200) == pytest.approx(fast.seconds, rel=0.02)
    assert fast.at(2) == pytest.approx(slow.seconds, rel=0.02)


@pytest.mark.release
@pytest.mark.plan
def test_unknown_loops_and_branches_are_assumed_aloud(compiler):
    def step(x, due, trips):
        logged = jax.lax.cond(due, lambda: x.T @ x, lambda: jnp.zeros((64, 64)))
        return logged, jax.lax.fori_loop(0, trips, lambda _, x: x / x.sum(), x)

    traced = jax.jit(step).trace(shaped(8, 64, spec=P(AXES)), True, 5)
    for_cpu = traced.lower(lowering_platforms=("cpu",))
    text = str(bagua_jax.audit(traced, for_cpu, cluster="8:h100"))
    assert "assumed: a step that was lowered for cpu" in text
    assert text.count("runs once") == 1 and "takes its slowest branch" in text
    assert text.endswith("predicted to be 1.00 times as fast.")


@pytest.mark.release
@pytest.mark.plan
def test_the_printed_flags_give_the_schedule_that_was_timed(compiler):
    lowered = steps()[1].lower(lowering_platforms=("cuda",))
    links = planning.Constants.of(network.load("10gbit", 8, per_node=4, gpu="h100"))
    step, compiled = _steps.predict(lowered, CLUSTER, links, "pipelined")
    times = _audit.Times(CLUSTER, step, step, 0, links)
    (flags,) = re.findall(r'XLA_FLAGS="(.*)"', str(times))
    request, program, _ = compiling._describe(lowered, CLUSTER, None, None)
    flags = [*flags.split(), *request["flags"][1:]]  # these only write the schedule
    again = compiling._run(request | {"flags": flags, "options": {}}, program)
    assert planning.Schedule(again["schedule"]) == compiled.schedule


@pytest.mark.release
@pytest.mark.plan
def test_a_product_that_xla_misprices_gets_the_time_of_its_flops(compiler):
    x = shaped(8 * 16384, 1024, spec=P(AXES)).update(dtype="bfloat16")
    whole = NamedSharding(MESH, P())
    traced = jax.jit(lambda x, g: x.T @ g, out_shardings=whole).trace(x, x)
    lowered, least = traced.lower(lowering_platforms=("cuda",)), 2**35 / 989e12
    step, _ = _steps.predict(lowered, CLUSTER, planning.Constants(50), "default")
    times = bagua_jax.audit(traced, traced, cluster="8:h100").times
    for x in step, times.new:
        assert least < x.seconds - x.waiting < 3 * least
    assert _steps.MISPRICED in step.assumptions and not times.doubts
    assert "--xla_gpu_enable_triton_gemm=false" in times.xla_flags["new"]


@pytest.mark.release
@pytest.mark.plan
def test_convolutions_are_priced_by_their_flops_and_get_no_advice(compiler):
    def loss_fn(kernel, x):
        numbers = "NHWC", "HWIO", "NHWC"
        y = jax.lax.conv_general_dilated(x, kernel, (2, 2), "SAME", None, None, numbers)
        return jnp.sum(y**2)

    args = shaped(3, 3, 256, 512), shaped(8 * 16, 56, 56, 256, spec=P(AXES))
    lowered = jax.jit(jax.grad(loss_fn, (0, 1))).trace(*args)
    lowered = lowered.lower(lowering_platforms=("cuda",))
    step, compiled = _steps.predict(lowered, CLUSTER, planning.Constants(50), "default")
    flops = 2 * 16 * 28 * 28 * 512 * 3 * 3 * 256
    found = [x.flops for k in _kernels.kernels(compiled.hlo) for x in k.products]
    assert found == pytest.approx([flops] * 3, rel=0.05)  # padding may count
    assert step.seconds - step.waiting > 3 * flops / 495e12
    last = str(_audit.Times(CLUSTER, step, step, 0)).splitlines()[-1]
    assert last.startswith("No advice") and "convolutions" in last


@pytest.mark.release
@pytest.mark.plan
def test_a_collective_of_the_schedule_is_never_skipped(compiler, monkeypatch):
    lowered = steps()[0].lower(lowering_platforms=("cuda",))
    monkeypatch.setattr(_steps, "_every_collective", lambda _: {})
    with pytest.raises(planning.CompileError, match="all-reduce.* is not in the"):
        _steps.predict(lowered, CLUSTER, planning.Constants(10 / 8, 40), "default")


PRODUCT = """HloModule step
ENTRY %main (x: {0}[4096,2048], w: {0}[2048,8192]) -> {0}[4096,8192] {{
  %x = {0}[4096,2048]{{1,0}} parameter(0)
  %w = {0}[2048,8192]{{1,0}} parameter(1)
  ROOT %y = {0}[4096,8192]{{1,0}} dot(%x, %w), lhs_contracting_dims={{1}}{1}
}}"""


@pytest.mark.parametrize(
    ("dtype", "precision", "tflops"),
    [
        ("bf16", "", 989),
        ("f8e4m3fn", "", 1979),
        ("f32", "", 494.5),
        ("f32", ", operand_precision={highest,highest}", 67),
    ],
)
def test_each_product_is_checked_against_its_flops(dtype, precision, tflops):
    (kernel,) = _kernels.kernels(PRODUCT.format(dtype, precision))
    least = 2 * 4096 * 2048 * 8192 / tflops / 1e6
    found = [_pricing.price(kernel, k * least, 3e12, "h100") for k in (0.1, 3, 40)]
    assert found == pytest.approx([least, 3 * least, 2 * least], rel=0.01)


def test_the_gradient_of_a_stride_has_the_flops_of_its_forward_pass():
    (kernel,) = _kernels.kernels("""HloModule step
ENTRY %main (y: f32[4,8,8,32], w: f32[32,2,2,16]) -> f32[4,16,16,16] {
  %y = f32[4,8,8,32]{3,2,1,0} parameter(0)
  %w = f32[32,2,2,16]{3,2,1,0} parameter(1)
  ROOT %x = f32[4,16,16,16]{3,2,1,0} convolution(%y, %w), \
window={size=2x2 pad=1_1x1_1 lhs_dilate=2x2}, dim_labels=b01f_i01o->b01f
}""")
    assert kernel.products[0].flops == 2 * (4 * 8 * 8 * 32) * (2 * 2 * 16)


def step_of(compute, gigabits, cover, gbit):
    message = Message(1.0, 0.0, gigabits, cover)
    wait = message.wait(gbit)
    return Step(compute + wait, wait, 0, "default", gbit, (message,), ())


@pytest.mark.parametrize("gbit", [1.0, 100.0])
@pytest.mark.parametrize(
    ("compute", "gigabits", "below"),
    # 1 + (20 / g - 0.5) = 1.05 x 1.1, while 10 / g is still covered.
    [(1.1, 10, 20 / 0.655), (1.0, 20, 0), (0.9, 10, math.inf)],
)
def test_the_link_at_which_a_change_pays(gbit, compute, gigabits, below):
    plain, new = step_of(1.0, 20, 0.5, gbit), step_of(compute, gigabits, 0.5, gbit)
    assert _audit._pays_below([plain], [new], gbit) == pytest.approx(below, rel=0.03)


def test_a_gain_that_does_not_come_from_waiting_less_is_doubted():
    plain, same, less = (step_of(compute, 1, 0, 1) for compute in (1.0, 1.0, 0.8))
    assert "Without waiting" not in str(_audit.Times(CLUSTER, plain, same, 0))
    assert "the new step is 20% shorter" in str(_audit.Times(CLUSTER, plain, less, 0))


@pytest.mark.parametrize(("latency", "end"), [(0, 12), (100, 102)])
def test_xlas_placeholder_for_an_asynchronous_copy_takes_no_time(latency, end):
    rows = [
        ("copy", "async-start", "", 0, 1, -1),
        ("sum", "all-reduce-start", "", 1, 2, latency + 1),
        ("work", "fusion", "", 2, 12, 10),
        ("copied", "async-done", "", 5000, 5000, -1, ("copy",)),
        ("summed", "all-reduce-done", "", 5000, 5000, -1, ("sum",)),
    ]
    order = [
        planning.Instruction(*row) for row in rows if latency or "sum" not in row[0]
    ]
    schedule = planning.Schedule((planning.Computation("main", True, tuple(order)),))
    found = priced(schedule, {}, 1e12).computations[0].instructions[-1].end
    assert found == pytest.approx(end, abs=1)


@pytest.mark.release_except("options4-nodes of 2x4")
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"network": "10gbit"}, "a network needs a cluster"),
        ({"cluster": "2x4"}, 'need a network; got None. Add network="100gbit"'),
        ({"cluster": "2x4:a100", "network": "wan"}, "only for clusters of h100"),
        ({"cluster": "2x4", "network": "10gb"}, "must be one of 10gbit"),
        ({"cluster": "2x4", "network": network.preset("wan", 4, 2)}, "nodes of 2x4"),
        ({"cluster": "4x8", "network": "wan"}, r"32 devices .* got 8.*AbstractMesh"),
    ],
)
def test_a_cluster_that_does_not_fit_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        bagua_jax.audit(*steps(), **options)


def test_a_compiled_step_is_refused_and_a_missing_compiler_is_named(monkeypatch):
    compiled = jax.jit(jnp.sin).lower(1.0).compile()
    with pytest.raises(TypeError, match=r"Pass jax.jit\(step\).trace"):
        bagua_jax.audit(compiled, compiled, cluster="8:h100")
    monkeypatch.setattr("platform.system", lambda: "Linux")
    monkeypatch.setitem(planning.compiling._PLUGINS, "cuda", ("no-such-plugin",))
    with pytest.raises(planning.MissingCompiler, match=r"audit: .*\[plan-gpu\]"):
        bagua_jax.audit(*steps(), cluster="8:h100")


def test_a_gain_on_every_link_is_checked_on_a_fast_one(monkeypatch):
    def predict(name, cluster, links, flags):
        """On slow links the plain step also waits for something that is no transfer."""
        gbit = 8 * links.nic_speed_gbps
        seconds = 1 + 0.5 * (name == "plain" and gbit < 100)
        return Step(seconds, 0.0, 0, flags, gbit, (), ()), None

    monkeypatch.setattr(_audit, "predict", predict)
    times, _ = _audit._times(["plain", "new"], CLUSTER, planning.Constants(10 / 8))
    assert times.gain == 1.5 and times.pays_below < 400


def test_the_fast_link_that_checks_a_gain_has_400_gbit(monkeypatch):
    speeds = set()

    def predict(name, cluster, links, flags):
        speeds.add(gbit := 8 * links.nic_speed_gbps)
        return Step(1 + (name == "plain"), 0.0, 0, flags, gbit, (), ()), None

    monkeypatch.setattr(_audit, "predict", predict)
    _audit._times(["plain", "new"], CLUSTER, planning.Constants(10 / 8))
    assert speeds == {10, 400}
