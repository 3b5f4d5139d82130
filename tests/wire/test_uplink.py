"""Uplink and downlink, against the counts of the papers, made by hand."""

import jax
import jax.numpy as jnp
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P
from table import ROWS, ids

from bagua_jax import Workers, branches, compressors, primitives, topologies, traffic
from bagua_jax import algorithms as alg
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._costs.links import link_facts
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.primitives import _two_workers
from bagua_jax.wire._links import Links, Taken, count_links

pytestmark = pytest.mark.quick

D = 4800
DENSE = 4 * D
AXIS = "workers"
ON = {"axis_name": AXIS}
KEY = jax.random.key(0)
SIGN, CODES = compressors.sign(), compressors.minmax_uint8()
SIGNS = D // 8 + 4  # one bit for each element, and a scale


def links(step, n, size=D, **options) -> Links:
    workers = Workers.abstract(n)

    def program(x):
        step(primitives.worker_local(x, workers.axis_name))
        return ()

    mapped = jax.shard_map(program, mesh=workers.mesh, in_specs=P(), out_specs=())
    jaxpr = jax.make_jaxpr(mapped)(jax.ShapeDtypeStruct((size,), jnp.float32))
    return count_links(jaxpr, workers.axes[0], workers.shape[0], 4 * size, **options)


def updating(tx):
    return lambda x: tx.update(x, tx.init(x), x, gradient_fn=lambda x: x)


def mean(x):
    return primitives.worker_local(primitives.c_fp_s(x, **ON), AXIS)


def median(x):
    rows = primitives.scatter_rows(x.reshape(lax.axis_size(AXIS), -1), **ON)
    return primitives.gather_rows(jnp.median(rows, 0).astype(jnp.float16), **ON)


@pytest.mark.release_except("2")
@pytest.mark.parametrize("n", [1, 2, 3, 8, 200])
def test_each_primitive_counts_as_in_the_papers(n):
    codes = D + 8 * n  # a range for each part
    half = compressors.randk(0.5, mask="shared")
    kept = traffic.payload(half, D)
    cases = [
        (mean, DENSE, DENSE),
        (lambda x: primitives.c_lp_s(x, CODES, **ON), codes, codes),
        (lambda x: primitives.ring_mean(x, CODES, **ON), codes, codes),
        (lambda x: primitives.gather_mean(x, SIGN, **ON), SIGNS, min(n * SIGNS, DENSE)),
        (
            lambda x: primitives.mean_and_own(x, SIGN, **ON),
            SIGNS,
            min(n * SIGNS, DENSE),
        ),
        (lambda x: primitives.linear_mean(x, half, key=KEY, **ON), kept, kept),
        (median, DENSE, 2 * D),
    ]
    for i, (step, up, down) in enumerate(cases):
        assert links(step, n) == (pytest.approx(up), down, ""), i


def test_gossip_counts_what_a_worker_sends():
    ring = topologies.ring(8)
    assert links(lambda x: primitives.d_fp_s(x, ring, **ON), 8)[:2] == (2 * DENSE,) * 2
    compressed = links(lambda x: primitives.d_lp_s(x, SIGN, ring, **ON), 8)
    assert compressed[:2] == (2 * SIGNS,) * 2


def test_a_hierarchy_counts_each_device_between_the_nodes():
    step = updating(alg.gradient_allreduce(axis_name=("node", "local")))
    assert links(step, (2, 4))[:2] == (DENSE / 4,) * 2


def test_two_processes_count_like_two_devices(monkeypatch):
    steps = [
        lambda x: primitives.c_lp_s(x, CODES, **ON),
        lambda x: primitives.gather_mean(x, CODES, **ON),
        median,
    ]
    usual = [links(step, 2, 2**19) for step in steps]
    monkeypatch.setattr(_two_workers, "uses_gloo", lambda: True)
    assert [links(step, 2, 2**19) for step in steps] == usual


def test_periods_loops_and_warmups_weigh_the_messages():
    step = updating(alg.local_sgd(local_steps=4, warmup_steps=3, **ON))
    assert links(step, 8)[:2] == (DENSE / 4,) * 2
    assert links(step, 8, taken=Taken(warmup=True))[:2] == (DENSE,) * 2

    def twice_in_three_steps(x):
        twice = lambda x: lax.scan(lambda x, _: (mean(x), ()), x, length=2)[0]  # noqa: E731
        return branches.switch(jnp.int32(1), [abs, twice], x, shares=(2 / 3, 1 / 3))

    assert links(twice_in_three_steps, 8).uplink == pytest.approx(2 * DENSE / 3)


def test_what_cannot_be_counted_is_unknown_and_names_a_cure():
    coin = links(lambda x: lax.cond(jnp.bool(True), mean, abs, x), 8)
    assert coin[:2] == (None, None) and "branches.switch" in coin.reason
    loop = links(lambda x: lax.while_loop(lambda x: jnp.bool(False), mean, x), 8)
    assert loop[:2] == (None, None) and "lax.scan" in loop.reason

    def gather(x):
        return lax.all_gather(x[: D // 4], AXIS)

    assert links(gather, 2) == (DENSE / 4, DENSE / 2, "")
    many = links(gather, 8)
    assert many[:2] == (DENSE / 4, None) and "gather_mean" in many.reason


@pytest.mark.filterwarnings("ignore:.*nothing is compressed")
@pytest.mark.parametrize("row", ROWS, ids=ids(ROWS))
def test_both_links_of_every_algorithm_are_known(row):
    up, down, reason = links(updating(row.make(AXIS)), 8)
    assert up and down and not reason


def test_a_run_records_its_links_without_devices():
    fields = {"experiment": "up", "task": "quadratic", "workers": 64, "steps": 8}
    algorithm = {"name": "diloco", "compressor": "cast(float16)", "plan": "all_gather"}
    algorithm |= {"local_steps": 2, "warmup_steps": 2}
    (run,) = catalog.resolve(
        config.parse_experiment(fields | {"algorithms": [algorithm]})
    )
    facts = link_facts(RunParts(run, tasks.load(run.task), jnp.zeros(30)))
    assert facts["uplink_bytes_per_worker"] == 60 / 2
    assert facts["downlink_bytes_per_worker"] == 120 / 2
    assert facts["warmup_uplink_bytes_per_worker"] == 120
