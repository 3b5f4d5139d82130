"""No kernel for GPUs stores the lowest bits of a float.

Up to CUDA 13.0, the assembler ptxas turns such a store into a conversion. On an H200,
it made 255 of every 8-bit code. The fault is behind XLA, so no replay can show it.
"""

import re

import jax
import jax.numpy as jnp
import pytest
from jax import lax
from jax.sharding import PartitionSpec as P

from bagua_jax import algorithms, planning, primitives, topologies
from bagua_jax import compressors as C
from bagua_jax.compressors.numerics import whole_bytes

AXIS = "workers"
SIZES = 5003, 2**21  # XLA unrolls the loops of the second one
CODECS = {name: make() for name, make in C.REGISTRY.items() if name != "cast"}
CODECS["qsgd in 8 bits"] = C.qsgd(127)
_FLOAT = re.compile(r"^\s*[a-z0-9.]+?(?:\.NaN)?\.f32(?:\.\w+)?\s+(%r\d+),", re.M)
_NARROW_STORE = re.compile(r"^\s*st\.\S*\.b(?:8|16)\s+\[.*\], (.*);", re.M)


def stored_floats(function, folder, monkeypatch):
    """Return the registers of floats that kernels store as one or two bytes."""
    pytest.importorskip("jax_cuda13_plugin", reason="needs bagua-jax[plan-gpu]")
    monkeypatch.setenv("BAGUA_JAX_CACHE", str(folder / "cache"))
    vectors = [jax.ShapeDtypeStruct((2, size), jnp.float32) for size in SIZES]
    planning.compile(
        lambda vectors: [function(x) for x in vectors],
        (vectors,),
        planning.Cluster.parse("2:h100"),
        in_specs=P(AXIS),
        options={"xla_dump_to": str(folder), "xla_dump_emitter_re": ".*"},
    )
    kernels = [path.read_text() for path in folder.glob("*.ptx")]
    assert kernels
    return [
        register
        for text in kernels
        for register in re.findall(r"%r\d+", " ".join(_NARROW_STORE.findall(text)))
        if register in _FLOAT.findall(text)
    ]


@pytest.mark.quick
def test_gpus_convert_floats_to_codes():
    traced = jax.jit(whole_bytes).trace(jnp.arange(256.0))
    assert "bitcast" not in traced.lower(lowering_platforms=("cuda",)).as_text()
    assert whole_bytes(jnp.arange(256.0)).tolist() == list(range(256))


@pytest.mark.plan
@pytest.mark.release
def test_a_stored_float_is_found(tmp_path, monkeypatch):
    def lowest_bits(x):
        return lax.bitcast_convert_type(x + 2**23, jnp.uint32).astype(jnp.uint8)

    assert stored_floats(lowest_bits, tmp_path, monkeypatch)


@pytest.mark.plan
@pytest.mark.release_except("blockwise")
@pytest.mark.parametrize("name", CODECS)
def test_an_exchange_stores_no_float_as_a_byte(name, tmp_path, monkeypatch):
    codec = CODECS[name]

    def mean(x):
        options = {"key": jax.random.key(0), "state": codec.init(x)}
        return primitives.gather_mean(x, codec, axis_name=AXIS, **options)[0]

    assert not stored_floats(mean, tmp_path, monkeypatch)


def chained(x):
    tx = algorithms.bytegrad(axis_name=AXIS, error_feedback="both")
    return tx.update(x, tx.init(x))[0]


EIGHT_BITS = {
    "c_lp_s": lambda x: primitives.c_lp_s(x, C.blockwise(8, 128), axis_name=AXIS)[0],
    "d_lp_s": lambda x: primitives.d_lp_s(
        x, C.minmax_uint8(), topologies.ring(2), axis_name=AXIS
    ),
    "bytegrad": chained,
}


@pytest.mark.plan
@pytest.mark.release
@pytest.mark.parametrize("name", EIGHT_BITS)
def test_nor_do_the_programs_that_failed_on_a_gpu(name, tmp_path, monkeypatch):
    assert not stored_floats(EIGHT_BITS[name], tmp_path, monkeypatch)
