"""`audit` counts two steps, and names the user's lines behind uncompressed bytes."""

import inspect
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
import pytest
from flax import linen
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax.algorithms import bytegrad, gradient_allreduce, powersgd

pytestmark = pytest.mark.quick

MESH = jax.make_mesh((4,), ("data",), (AxisType.Auto,), devices=jax.devices()[:4])
WORKERS = bagua_jax.Workers.on(MESH, "data")


@pytest.fixture(autouse=True)
def with_lines():
    """Keep stacks, which other tests drop, and do not take them from the cache."""
    flags = {
        "jax_traceback_in_locations_limit": 100,
        "jax_compilation_cache_include_metadata_in_key": True,
    }
    old = {name: getattr(jax.config, name) for name in flags}
    for name, value in flags.items():
        jax.config.update(name, value)
    yield
    for name, value in old.items():
        jax.config.update(name, value)


def shaped(*shape, spec=P()):  # noqa: B008
    return jax.ShapeDtypeStruct(shape, "float32", sharding=NamedSharding(MESH, spec))


ROWS = shaped(8, 64, spec=P("data"))
PARAMS = {"small": shaped(64, 32), "large": shaped(32, 256), "loop": shaped(32, 32)}


def dense(kernel, x):
    layer = linen.Dense(kernel.shape[1], use_bias=False)
    return layer.apply({"params": {"kernel": kernel}}, x)  # in flax


def loss_fn(p, x):
    x = jnp.tanh(x @ p["small"])
    x, _ = jax.lax.scan(lambda x, _: (jnp.tanh(x @ p["loop"]), None), x, length=3)
    return jnp.mean(dense(p["large"], x) ** 2)


def line_of(function, text):
    lines, first = inspect.getsourcelines(function)
    return first + next(i for i, line in enumerate(lines) if text in line)


def plain():
    return jax.jit(jax.value_and_grad(loss_fn)).lower(PARAMS, ROWS)


def test_each_array_of_a_combined_all_reduce_gets_the_users_own_line():
    report = bagua_jax.audit(plain(), plain().compile(), top=5)
    # An all-reduce over 4 workers sends 1.5 x 4 bytes per element.
    sizes = [6 * 32 * 256, 3 * 6 * 32 * 32, 6 * 64 * 32]
    assert [x.bytes_sent for x in report.largest] == sizes  # without the loss
    assert report.plain_bytes == report.uncompressed_bytes == sum(sizes) + 6
    places = (dense, "# in flax"), (loss_fn, '"loop"'), (loss_fn, '"small"')
    for found, (function, text) in zip(report.largest, places, strict=True):
        assert f"test_audit.py:{line_of(function, text)} (" in found.line
        assert text in found.code and found.code in str(report)
    inside = [x.inside.partition(":")[0] for x in report.largest]
    assert inside == ["flax/linen/linear.py", "", ""]
    assert len(bagua_jax.audit(plain(), plain(), top=1).largest) == 1


@pytest.mark.release_except("bytegrad")
@pytest.mark.parametrize("exchange", [bytegrad, powersgd])
def test_the_exchange_is_not_listed(exchange):
    tx = exchange(axis_name="data")

    def step(p, x):
        def one(p, x):
            grads = jax.grad(loss_fn)(bagua_jax.worker_local(p, "data"), x)
            return tx.update(grads, tx.init(p))[0]

        mean = jax.shard_map(one, mesh=MESH, in_specs=(P(), P("data")), out_specs=P())
        exact = jax.grad(lambda w: jnp.sum(jnp.sin(x @ w)))(p["small"])
        return mean(p, x), optax.tree.norm(exact)

    new = jax.jit(step).lower(PARAMS, ROWS).compile()
    report = bagua_jax.audit(plain(), new)
    assert report.new_bytes == bagua_jax.wire.count(new).bytes_per_worker
    assert report.new_memory == new.memory_analysis().temp_size_in_bytes
    [found] = report.largest
    assert found.bytes_sent == report.uncompressed_bytes == 6 * 64 * 32
    assert found.code.startswith("exact = ")


def test_a_step_that_sends_more_says_so_and_a_resharded_result_is_explained():
    keep, gather = (
        jax.jit(lambda x: x, out_shardings=NamedSharding(MESH, spec)).lower(ROWS)
        for spec in (P("data"), P())
    )
    text = str(bagua_jax.audit(keep, gather))
    assert "plain 0, new 1,536. The new step sends more." in text
    assert "all-gather of f32[128]" in text and "in_shardings" in text
    texts = [x.compile().as_text() for x in (gather, keep)]
    assert (
        str(bagua_jax.audit(*texts)) == "bytes per worker: plain 1,536, new 0 (0.00x)"
    )


def test_unknown_weights_of_branches_and_loops_are_assumed_aloud():
    def step(x, due, trips):
        logged = jax.lax.cond(due, lambda: x.sum(0), lambda: jnp.zeros(64))
        return logged, jax.lax.fori_loop(0, trips, lambda _, x: x / x.sum(), x)

    new = jax.jit(step).lower(ROWS, True, 5).compile()
    report = bagua_jax.audit(new, new)
    assert report.plain_bytes == report.new_bytes == 6 * 64 + 6
    assert sorted(str(report).splitlines()[-2:]) == [
        "assumed: jit(step)/cond takes the branch that sends most",
        "assumed: the loop jit(step)/while runs once",
    ]


@pytest.mark.parametrize("name", ["params['w']", 'größe "a"'])
def test_a_path_is_shown_and_accepted_as_the_user_wrote_it(name):
    def step(x, trips):
        with jax.named_scope(name):
            return jax.lax.fori_loop(0, trips, lambda _, x: x / x.sum(), x)

    new = jax.jit(step).lower(ROWS, 5).compile()
    path = f"jit(step)/{name}/while"
    assert f"the loop {path} runs once" in str(bagua_jax.audit(new, new))
    assert bagua_jax.wire.count(new, trip_counts={path: 5}).bytes_per_worker == 5 * 6


def test_a_step_may_close_over_a_ref():
    mesh = jax.make_mesh((4,), ("data",), (AxisType.Auto,))
    x = jax.device_put(jnp.ones((8, 100)), NamedSharding(mesh, P("data")))
    total = jax.new_ref(jax.device_put(jnp.zeros(100), NamedSharding(mesh, P())))

    def step(x):
        total[...] += x.sum(0)
        return 2 * x

    steps = [jax.jit(f).lower(x).compile() for f in (lambda x: 2 * x, step)]
    assert bagua_jax.audit(*steps).axes == {"data": (0, 600)}


def test_wrong_arguments_are_refused():
    with pytest.raises(TypeError, match=r"audit: .* \w+\. Pass jax.jit\(step\).lower"):
        bagua_jax.audit(jax.jit(loss_fn), plain())
    with pytest.raises(ValueError, match="top must be at least 0; got -1"):
        bagua_jax.audit(plain(), plain(), top=-1)


@pytest.mark.release_except("bytegrad")
@pytest.mark.filterwarnings("ignore:.*saves less than it could")
@pytest.mark.parametrize("exchange", [bytegrad, gradient_allreduce])
def test_through_exchange_only_the_line_that_undoes_the_saving_is_listed(exchange):
    def with_statistics(p, x):
        covariance = x.T @ x  # a sum over rows that the loss needs
        return loss_fn(p, x) * jnp.tanh(covariance).sum()

    tx = exchange(axis_name="data")
    take = bagua_jax.value_and_grad(with_statistics, WORKERS, exchange=tx)
    [found] = bagua_jax.audit(plain(), jax.jit(take).lower(PARAMS, ROWS)).largest
    assert found.bytes_sent == 6 * 64 * 64 and found.code.startswith("covariance = ")


def test_programs_of_gpus_and_tpus_are_counted_as_by_wire_count():
    files = sorted((Path(__file__).parent / "data").glob("*.hlo"))
    assert len(files) > 10
    for text in (file.read_text() for file in files):
        report = bagua_jax.audit(text, text)
        assert report.new_bytes == bagua_jax.wire.count(text).bytes_per_worker
        assert 0 <= report.uncompressed_bytes <= report.new_bytes * (1 + 1e-9)


def test_bytes_are_counted_along_each_axis_of_the_mesh():
    mesh = jax.make_mesh((2, 1, 4), ("slow", "unused", "fast"), (AxisType.Auto,) * 3)
    x = jax.ShapeDtypeStruct((8, 64), "float32", sharding=NamedSharding(mesh, P()))

    def summed(*over):
        def total(x):
            x = jax.lax.pcast(x, ("slow", "fast"), to="varying")
            return [jax.lax.psum(x, axes) for axes in over]

        specs = {"in_specs": P(), "out_specs": P(("slow", "fast"))}
        return jax.jit(jax.shard_map(total, mesh=mesh, **specs)).lower(x)

    # Of 2,048 bytes, a ring of n sends 2 (n - 1) / n. In the ring of all 8 devices,
    # each edge moves along "fast", and two edges also along "slow".
    report = bagua_jax.audit(summed(("slow", "fast")), summed("slow", "fast").compile())
    assert report.axes == {"slow": (3584 / 4, 2048), "fast": (3584, 3072)}
    assert "  along 'slow': plain 896, new 2,048 (2.29x)" in str(report).splitlines()
    assert [x.along for x in report.largest] == [("fast",), ("slow",)]
    assert "3,072 bytes: all-reduce of f32[512], along 'fast'" in str(report)


def test_equal_reports_have_one_hash():
    step = jax.jit(lambda x: x.sum(0)).lower(ROWS).compile()
    reports = [bagua_jax.audit(step, step, top) for top in (1, 1, 0)]
    assert reports[0].axes and len(set(reports)) == 2
