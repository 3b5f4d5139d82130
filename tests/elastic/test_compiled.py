"""Processes reuse each other's compiled programs, unless that is unsafe."""

import functools
import time

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax
from jax._src import compiler

from bagua_jax import Workers
from bagua_jax._internal.patches import loaded_programs, shared_programs
from bagua_jax.elastic import _worker
from bagua_jax.elastic._copies import Copies, Copy
from bagua_jax.elastic._copy_files import Mark

pytestmark = pytest.mark.quick


@pytest.fixture
def compilations(tmp_path, monkeypatch, devices):
    """Enable program sharing; return a list that grows with each real compilation."""
    if not loaded_programs.CAN_SHARE:
        pytest.skip("with this jaxlib each process compiles for itself")
    calls, original = [], compiler.backend_compile_and_load

    @functools.wraps(original)
    def counted(*args):
        calls.append(1)
        return original(*args)

    monkeypatch.setattr(compiler, "backend_compile_and_load", counted)
    monkeypatch.setattr(compiler, "_get_cache_key", lambda *args, **kwargs: None)
    shared_programs.share(tmp_path)
    return calls


def call(function, devices):
    workers = Workers.devices(devices=devices)
    x = workers.stack(np.array([[1.0], [2.0]], np.float32))
    out = workers.spmd(function, in_specs=workers.spec)(x)
    assert out.devices() == set(devices)
    return np.asarray(out)


def test_a_program_is_reused_on_other_devices_but_not_with_other_constants(
    compilations,
):
    table = np.ones(5000, np.float32)
    other = np.where(np.arange(5000) == 2500, np.float32(2), table)
    for k, (c, count) in enumerate([(table, 1), (table, 1), (other, 2)]):
        own = jax.devices()[2 * k : 2 * k + 2][:: -1 if k else 1]
        out = call(lambda x, c=c: c * lax.psum(x, "workers") + x, own)
        np.testing.assert_array_equal(out, [3 * c + 1, 3 * c + 2])
        # Later JAX versions pass constants as arguments, and compile less often.
        assert len(compilations) <= count


def test_a_program_keeps_its_fingerprint_until_the_membership_changes(compilations):
    """A program gets a new fingerprint in each world (group of workers).

    The fingerprint matters because JAX counts calls per fingerprint, and gloo uses that
    count to match collectives.
    """

    def fingerprint(world):
        shared_programs.enter(world)
        workers = Workers.devices(2)
        step = workers.spmd(lambda x: lax.psum(x, "workers"), in_specs=workers.spec)
        program = step.lower(np.ones((2, 3), np.float32)).compile()
        assert program(np.ones((2, 3), np.float32)).tolist() == [2] * 3
        return program.runtime_executable().fingerprint

    made, loaded, later = map(fingerprint, (1, 1, 2))
    assert made == loaded != later and len(compilations) == 1


def test_a_program_whose_only_collective_is_in_a_cond_is_cached(compilations):
    def step(x):
        total = lambda: x + lax.psum(x, "workers")  # noqa: E731
        return lax.cond(x[0] > 0, total, lambda: x)  # true on both workers

    for _ in range(2):
        assert call(step, jax.devices()[:2]).tolist() == [[4], [5]]
    assert len(compilations) == 1


def test_the_step_for_fewer_workers_is_compiled_before_a_worker_dies(
    compilations, tmp_path
):
    def loop_of(n):
        workers = Workers.devices(n)
        init = lambda: (jnp.zeros(5), jnp.zeros(5), jax.random.key(0))  # noqa: E731
        step = lambda s, x: (lax.psum(x.sum(0), "workers") + s[0], s[1] + x[0], s[2])  # noqa: E731
        batch = workers.stack(inputs(n))
        return workers.loop(init, step, inputs=batch), batch

    inputs = lambda n: (np.ones((n, 56 // n, 5), np.float32),)  # noqa: E731
    (eight, _), (seven, batch) = loop_of(8), loop_of(7)
    Copies(tmp_path, 1, eight.workers).write(0, eight.init())
    _worker._compile_for_fewer(eight, inputs)
    while shared_programs.is_busy():
        time.sleep(0.01)
    state = Copy(tmp_path, Mark(1, 0)).state(seven)
    compilations.clear()
    assert seven.step(state, *batch)[0].tolist() == [56] * 5 and not compilations


def test_a_program_that_would_lose_its_order_is_not_cached(compilations):
    def step(x):
        total = lax.psum(x, "workers")
        return lax.cond(total[0] > 0, lambda: lax.psum(x * x, "workers"), lambda: total)

    for count in (1, 2 if loaded_programs.HAS_FAULT else 1):
        assert call(step, jax.devices()[:2]) == 5 and len(compilations) == count
