"""In the H100's programs, what a sender counts as sent is what the others receive."""

import contextlib
import functools
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import bagua_jax
from bagua_jax import Workers, algorithms, compressors
from bagua_jax._internal.workarounds import rounding
from bagua_jax.experiments._setup import catalog
from benchmarks import gpu_results
from benchmarks.gpu_results import AXIS, CAST, ROUNDINGS, TOLERANCE, distance

pytestmark = pytest.mark.plan
PLACES = pytest.mark.parametrize("place", [Workers.simulate, Workers.devices])
VECTORS = np.random.default_rng(0).standard_normal((4, 72, 64), np.float32)


@contextlib.contextmanager
def without_barriers():
    jax.clear_caches()
    with mock.patch.multiple(
        rounding, stored=lambda x, on: x, to_bfloat16=lambda x: x.astype(jnp.bfloat16)
    ):
        yield
    jax.clear_caches()


def wrong_cases(h100s, cases, workers, **options) -> set[str]:
    cpu, gpu = h100s.both(gpu_results.run, cases, workers, **options)
    return {name for name in cases if not distance(cpu[name], gpu[name]) < TOLERANCE}


@PLACES
def test_roundings_are_those_of_the_cpu(h100s, place):
    assert wrong_cases(h100s, ROUNDINGS, place(4)) == set()


def test_each_case_is_wrong_without_its_barrier(h100s):
    with without_barriers():
        assert wrong_cases(h100s, ROUNDINGS, Workers.simulate(4)) == set(ROUNDINGS)


def test_a_cast_has_the_cpus_values_at_ties_and_at_the_ends_of_its_range(h100s):
    upper = np.arange(2**16, dtype=np.uint32)[:, None] << 16
    x = (upper | np.uint32([0, 1, 0x7FFF, 0x8000, 0x8001, 0xFFFF])).view(np.float32)
    round_trip = jax.jit(ROUNDINGS["cast to bfloat16"])
    np.testing.assert_array_equal(*h100s.both(round_trip, x))


def test_the_flag_of_the_manual_keeps_a_cast_of_any_spelling(h100s):
    inside = compressors.identity()._replace(
        compress=lambda key, x, state: (x.astype("bfloat16").astype(x.dtype), state)
    )
    cases = {"inside": functools.partial(gpu_results.with_feedback, inside)}
    flags = ["--xla_allow_excess_precision=false"]
    assert wrong_cases(h100s, cases, Workers.devices(4)) == {"inside"}
    assert wrong_cases(h100s, cases, Workers.devices(4), flags=flags) == set()


def test_two_workers_round_the_sum_that_neither_sends(h100s):
    workers = Workers.devices(2)
    x = jax.device_put(VECTORS[:2], jax.NamedSharding(workers.mesh, workers.spec))
    total = VECTORS[:2].astype(jnp.bfloat16).astype(np.float32).sum(0)
    gradient = bagua_jax.grad(
        lambda w, x: (w[None] * x).sum(), workers, exchange=gpu_results.OWN
    )
    found = h100s.run(jax.jit(gradient), VECTORS[0], x)
    assert distance(total.astype(jnp.bfloat16), found) == 0


@pytest.mark.release_except("devices-ef21")
@pytest.mark.parametrize("name", ["ef21", "low_precision_decentralized"])
@PLACES
def test_an_exact_method_reaches_the_optimum_with_cast(h100s, name, place):
    entry, workers = algorithms.REGISTRY[name], place(4)
    parts = [entry.factory(compressor=CAST, axis_name=AXIS), optax.sgd(0.1)]
    tx = optax.chain(*(parts[::-1] if entry.own_params else parts))

    def train(target):
        def step(carry, _):
            x, state = carry
            updates, state = tx.update(x - target, state, x)
            return (x + updates, state), None

        x = jnp.zeros(target.shape)
        x = bagua_jax.worker_local(x, AXIS) if entry.own_params else x
        (x, _), _ = jax.lax.scan(step, (x, tx.init(x)), length=200)
        return bagua_jax.worker_local(x, AXIS)

    models = h100s.run(workers.spmd(train, workers.spec), VECTORS)
    assert distance(VECTORS.mean(0), np.mean(models, 0)) < 1e-5


FORMATS = "bfloat16", "float16", "float8_e4m3fn", "float8_e5m2"
COMPRESSORS = [
    *(name for name in compressors.REGISTRY if name != "cast"),
    *(f"cast({name})" for name in FORMATS),
    "hadamard(cast(bfloat16))",
    "chain(topk(0.1), cast(bfloat16))",
]


@pytest.mark.release_except("*-cast(float8_e4m3fn)", "devices-cast(bfloat16)")
@pytest.mark.filterwarnings("ignore::UserWarning")  # about convergence and bytes
@pytest.mark.parametrize("name", COMPRESSORS)
@PLACES
def test_sent_plus_kept_is_the_input(h100s, record_property, name, place):
    compressor, workers = catalog.compressor(name), place(4)
    plans = {"all_gather": "worker"}
    if not jax.tree.leaves(compressor.init(VECTORS[0].ravel())):
        plans["scatter_reduce"] = "both"
    if name.startswith("cast"):
        plans["ring"] = "worker"

    def exchange(plan, x):
        tx = algorithms.compressed_mean(
            compressor,
            axis_name=AXIS,
            plan=plan,
            error_feedback=plans[plan],
            unsafe=True,
        )
        mean, state = tx.update(x, tx.init(x))
        return mean, state.error

    step = workers.spmd(lambda xs: {k: exchange(k, xs[k]) for k in xs}, workers.spec)
    results = jax.device_get(h100s.run(step, dict.fromkeys(plans, VECTORS)))
    for plan, (sent, errors) in results.items():
        kept = errors.worker.mean(0)
        if errors.owner is not None:
            kept += errors.owner.sum(0)
        lost = distance(VECTORS.mean(0), sent + kept)
        record_property(plan, lost)
        assert lost < 2e-6, plan
        assert errors.worker.any() or name == "identity", plan
