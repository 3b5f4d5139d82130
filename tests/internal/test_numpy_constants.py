"""Test that a user's NumPy array works in both precisions."""

import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import theory
from bagua_jax._internal.patches import numpy_constants


@pytest.mark.release
def test_theory_reads_an_array_exactly_and_leaves_it_usable():
    scales = np.array([0.3, 1.7])
    kept = jax.make_jaxpr(lambda x: scales * x)(1.0)

    def make(rate):
        return optax.stateless(
            lambda g, _: -rate * (scales * jax.lax.pmean(g, "workers"))
        )

    found = theory.predict(make, theory.quadratic(4, [1.0, 1.0]), learning_rate=0.5)
    assert found.rate == pytest.approx(0.85**2, 1e-13) and found.bytes_per_step == 12
    assert (jnp.ones(2) @ scales).dtype == kept.out_avals[0].dtype == np.float32


FIRST_SWITCH = """
import types, jax, numpy as np
from bagua_jax.experiments._step import float64

scales = np.array([0.3])
kept = jax.make_jaxpr(lambda x: scales * x)(1.0)
with float64.if_asked(types.SimpleNamespace(compute="float64")):
    print(jax.jit(lambda x: scales * x)(1.0).item())
"""


@pytest.mark.release
def test_the_first_float64_run_of_a_process_reads_an_array_exactly():
    assert float(subprocess.check_output([sys.executable, "-c", FIRST_SWITCH])) == 0.3


def test_an_array_is_still_one_constant_of_a_program():
    weights = np.ones(100)
    with numpy_constants.enable_x64():
        traced = jax.make_jaxpr(lambda x: x * weights + weights)(1.0)
    assert len(traced.consts) <= 1


def test_nothing_is_replaced_if_a_private_name_is_missing(monkeypatch):
    calls = []
    hook = "jax._src.dtypes.register_canonicalize_value_handler"
    monkeypatch.setattr(hook, lambda *args: calls.append(args))
    monkeypatch.delattr("jaxlib.weakref_lru_cache.weak_key_weak_value_cache")
    numpy_constants._cache_by_precision.__wrapped__()
    assert calls == []


def test_big_endian_numbers_keep_their_values():
    with numpy_constants.enable_x64():
        pass
    ones = np.ones(2, ">f4")
    assert jax.lax.add(ones, ones).tolist() == [2, 2]
