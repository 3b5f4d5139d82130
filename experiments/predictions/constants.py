"""Constants of compressors, measured at their worst inputs, and of mixing matrices."""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import compressors, theory, topologies
from bagua_jax.experiments.studies.measure import Estimate, average, simulate, with_sgd
from experiments.predictions.rows import (
    Rule,
    add,
    exact,
    identity,
    row,
)

__all__: list[str] = []

D = 64


# --- A: compressors -------------------------------------------------------------------


def random_error(compressor, effort) -> Estimate:
    """Measure the relative squared error at the worst input over many draws."""
    attained = compressor.facts.attained
    x = jnp.asarray(attained(D), jnp.float32)

    @jax.jit
    @jax.vmap
    def draw(key):
        decoded = compressor.decompress(compressor.compress(key, x, ())[0], x)
        return jnp.sum((decoded - x) ** 2) / jnp.sum(x**2)

    return average(draw(jax.random.split(jax.random.key(1), 4000 * effort)))


def error_bound(compressor, d) -> float:
    """Return the largest relative squared error of a biased compressor, 1 - delta."""
    delta = theory.compression.constants(compressor, d).delta
    assert delta is not None
    return 1 - delta


UNBIASED = {
    "QSGD, max norm, s = 4": (compressors.qsgd(4, "max"), True),
    "QSGD, L2 norm, s = 2": (compressors.qsgd(2, "l2"), False),
    "TernGrad without clip": (compressors.terngrad(None), False),
    "natural compression": (compressors.natural(), False),
    "random-k, scaled": (compressors.randk(0.25, mask="private"), False),
}
BIASED = {
    "top-k": compressors.topk(0.125),
    "block top-k": compressors.block_topk(0.125, block=16),
    "signs, L1 scale": compressors.sign("l1"),
    "signs, L2 scale": compressors.sign("l2"),
    "DCT top-k": compressors.dct_topk(chunk=16, k=4),
    "8-bit floats with a scale": compressors.fp8(),
    "MXFP8": compressors.mxfp8(),
    "MXFP4": compressors.mxfp4(),
}
ROUNDED_AT_RANDOM = {
    "8-bit floats with a scale": compressors.fp8(rounding="stochastic"),
    "MXFP8": compressors.mxfp8(rounding="stochastic"),
    "MXFP4": compressors.mxfp4(rounding="stochastic"),
    "NVFP4": compressors.nvfp4(rounding="stochastic"),
}
SIZES = {
    "MXFP8": (compressors.mxfp8(), "8 bits, and 8 for 32 elements", 8 + 8 / 32),
    "MXFP4": (compressors.mxfp4(), "4 bits, and 8 for 32 elements", 4 + 8 / 32),
    "NVFP4": (
        compressors.nvfp4(),
        "4 bits, 8 for 16 elements, and 32 for all",
        4 + 8 / 16 + 32 / 4096,
    ),
    "SparseLoCo's code": (
        compressors.chain(compressors.block_topk(64 / 4096), compressors.table(2)),
        "12 + 2 bits for 64 elements, and a table of 4 means",
        (64 * (12 + 2) + 4 * 32) / 4096,
    ),
}


def add_unbiased(name, compressor, quick):
    add(
        f"omega of {name}",
        "A",
        f"E|C(x) - x|^2/|x|^2 at the x of {D} elements that attains omega",
        Rule("equal", 1e-5),
        lambda: theory.compression.constants(compressor, D).omega,
        lambda effort: random_error(compressor, effort),
        quick,
    )


def add_biased(name, compressor):
    def measure(effort):
        x = jnp.asarray(compressor.facts.attained(D), jnp.float32)
        decoded = compressor.decompress(compressor.compress(None, x, ())[0], x)
        return exact(float(jnp.sum((decoded - x) ** 2) / jnp.sum(x**2)))

    add(
        f"delta of {name}",
        "A",
        f"1 - delta = |C(x) - x|^2/|x|^2 at the x of {D} elements that attains it",
        Rule("equal", 1e-4, 1e-6),
        lambda: error_bound(compressor, D),
        measure,
        name == "top-k",
    )


for _name, (_compressor, _quick) in UNBIASED.items():
    add_unbiased(_name, _compressor, _quick)
for _name, _compressor in BIASED.items():
    if _compressor.facts.attained is not None:
        add_biased(_name, _compressor)


def add_unbiased_rounding(name, compressor):
    x = np.random.default_rng(5).standard_normal(D)

    def measure(effort):
        vector = jnp.asarray(x, jnp.float32)

        @jax.jit
        @jax.vmap
        def draw(key):
            return compressor.decompress(
                compressor.compress(key, vector, ())[0], vector
            )

        return average(draw(jax.random.split(jax.random.key(2), 4000 * effort)))

    add(
        f"{name}, rounded at random",
        "A",
        f"E C(x) = x for each of {D} elements, also the largest of a block",
        Rule("equal", 1e-5, 1e-6),
        lambda: x,
        measure,
        name == "NVFP4",
    )


def add_size(name, compressor, claim, bits):
    def measure(effort):
        x = jax.ShapeDtypeStruct((4096,), jnp.float32)
        key = jax.eval_shape(jax.random.key, 0)
        sent = jax.eval_shape(lambda key, x: compressor.compress(key, x, ())[0], key, x)
        return exact(sum(8 * a.size * a.dtype.itemsize for a in jax.tree.leaves(sent)))

    add(
        f"bits of {name}",
        "A",
        f"payload of 4096 elements: {claim}",
        Rule("equal"),
        lambda: 4096 * bits,
        measure,
        False,
    )


for _name, _compressor in ROUNDED_AT_RANDOM.items():
    add_unbiased_rounding(_name, _compressor)
for _name, (_compressor, _claim, _bits) in SIZES.items():
    add_size(_name, _compressor, _claim, _bits)


def _error_on_sparse_vector(compressor, d=200_000):
    """Measure the relative squared error of (1, -1, 0, 0, ...)."""
    x = jnp.zeros(d).at[0].set(1.0).at[1].set(-1.0)
    decoded = compressor.decompress(compressor.compress(None, x, ())[0], x)
    return exact(float(jnp.sum((decoded - x) ** 2) / 2))


@row("A", Rule("equal", 1e-2), lambda: (2 / 255) ** 2 / 4)
def zero_aligned_min_max_is_contractive(effort):
    """BAGUA's grid contains 0, so (1, -1, 0, ...) has relative error (spacing/2)^2."""
    return _error_on_sparse_vector(compressors.minmax_uint8())


@row("A", Rule("equal", 1e-2), quick=False)
def textbook_min_max_is_not_contractive():
    """On a grid without 0, (1, -1, 0, ...) has relative error (d - 2)/(2 255^2) > 1."""
    textbook = compressors.blockwise(8, 2**20, keep_zero=False)

    def predict():
        return error_bound(textbook, 200_000)

    return predict, lambda effort: _error_on_sparse_vector(textbook)


# --- B: mixing ------------------------------------------------------------------------


def gossip(topology):
    return with_sgd("decentralized", 0.0, topology=topology)


def run_gossip(topology, start, steps):
    """Mix without gradients; return the distance to the mean after each step."""
    x = simulate(gossip(topology), steps=steps, start=start, curvature=0.0)[0]
    x = np.asarray(x, np.float64)
    return np.sqrt(((x - x.mean(1, keepdims=True)) ** 2).sum((1, 2)))


def slowest(topology) -> np.ndarray:
    """Return the eigenvector that mixes slowest, [workers, 2] (real, imaginary)."""
    spectrum = theory.mixing.spectrum(topology)
    k = 1 + int(np.argmax(np.abs(spectrum.eigenvalues[1:])))
    vector = spectrum.basis[:, k]
    return np.stack([np.real(vector), np.imag(vector)], -1)


STATIC = {
    "ring of 16": (topologies.ring(16), True, lambda: (1 + 2 * np.cos(np.pi / 8)) / 3),
    "torus of 4 x 4": (topologies.torus(16), False, lambda: 3 / 5),
    "hypercube of 16": (topologies.hypercube(16), False, lambda: 3 / 5),
    "star of 8": (topologies.star(8), False, lambda: 1 - 1 / 8),
    "static exponential of 16": (
        topologies.static_exponential(16),
        True,
        lambda: 3 / 5,
    ),
    "path of 8": (topologies.path(8), False, lambda: (1 + 2 * np.cos(np.pi / 8)) / 3),
}


def add_static(name, topology, formula, quick):
    def predict():
        found = 1 - theory.mixing.spectrum(topology).gap
        return [found, formula()]

    def measure(effort):
        left = run_gossip(topology, slowest(topology), 3)
        return exact([left[3] / left[2]] * 2)

    add(
        f"contraction of the {name}",
        "B",
        "factor per step of the slowest mode, and its closed form",
        Rule("equal", 1e-5),
        predict,
        measure,
        quick,
    )


for _name, (_topology, _quick, _formula) in STATIC.items():
    add_static(_name, _topology, _formula, _quick)


@functools.cache
def start(n):
    return np.random.default_rng(n).standard_normal((n, 8))


@row("B", Rule("equal", 1e-4), lambda: np.cos(2 * np.pi / 16))
def shift_one_is_a_ring_of_half_the_size(effort):
    """BAGUA's rotating pairs, n = 16: disagreement shrinks by cos(2 pi/n) per step."""
    left = run_gossip(topologies.shift_one(16), start(16), 64)
    return exact((left[64] / left[48]) ** (1 / 16))


@row("B", identity(1e-6), lambda: 0.0)
def one_peer_exponential_is_exact(effort):
    """Sixteen workers agree exactly after log2(16) = 4 steps with one message each."""
    return exact(run_gossip(topologies.one_peer_exponential(16), start(16), 4)[-1])


@row(
    "B",
    Rule("equal", 1e-5),
    lambda: theory.mixing.spectrum(topologies.ring(8)).smallest,
    quick=False,
)
def ring_of_even_size_has_a_negative_mode(effort):
    """An even ring with weights 1/3 multiplies (1, -1, 1, ...) by -1/3."""
    wave = (-1.0) ** np.arange(8)[:, None]
    x = simulate(gossip(topologies.ring(8)), steps=1, start=wave, curvature=0.0)
    return exact(x[0, 1, 0, 0])
