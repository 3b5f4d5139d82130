# %% [markdown]
# # Constants of compressors, and the vectors that attain them
#
# *Question.* Theory describes a compressor by one number: $E\|C(x) - x\|^2 \le
# \omega\|x\|^2$ if it is unbiased, $(1 - \delta)\|x\|^2$ if it is biased. Is the number
# correct, does any vector attain it, and is it typical in training?
#
# *Prediction.* `bagua_jax.compressors` states each constant with a vector that attains
# it. The relative squared error of random-k is $d/k - 1$ for every vector of d
# elements. If all magnitudes are equal, the error of top-k is $1 - k/d$, and the error
# of QSGD with s levels (Alistarh et al., 2017) is $\sqrt d/s - 1$ if $d \ge 4s^2$. The
# constant is $(\sqrt d - 1)/2$ for TernGrad (Wen et al., 2017), and 1/8 for powers of
# two (Horvath et al., 2019). A sign scaled by the mean magnitude loses all but 1/d of a
# sparse vector, and $1 - 2/\pi$ of a Gaussian one. Scaled by the root mean square, as
# in 1-bit Adam, a sign is *not a contraction*: it loses $2 - 2/\sqrt d$ of a sparse
# vector. BAGUA's min-max codec has a level at zero, so zeros stay zero; the textbook's
# grid moves every zero by half a level.

# %%
import functools

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np

from bagua_jax import compressors
from bagua_jax.experiments import studies
from bagua_jax.experiments.studies.measure import average
from bagua_jax.theory.compression import constants

# %%
studies.use_style()
d, keys = 256, studies.choose(2048, 128)
shown = {
    "random-k, 1/4": compressors.randk(0.25),
    "top-k, 1/4": compressors.topk(0.25),
    "QSGD, 4 bits": compressors.qsgd(levels=7),
    "TernGrad": compressors.terngrad(),
    "powers of two": compressors.natural(),
    "sign, mean magnitude": compressors.sign("l1"),
    "sign, root mean square": compressors.sign("l2"),
}

# %% [markdown]
# **Prediction.** `theory.compression.constants` reads the stated constants.

# %%
known = {name: constants(c, d) for name, c in shown.items()}
predicted = {
    k: v.omega if v.omega is not None else 1 - v.delta for k, v in known.items()
}

# %% [markdown]
# **Measurement** of $E\|C(x) - x\|^2/\|x\|^2$ for the vector that attains the constant,
# for a Gaussian vector, and for many other vectors, whose largest error tests the upper
# bound.


# %%
@functools.partial(jax.jit, static_argnums=0)
def lost(compressor, vectors, keys):
    """Relative squared error of each vector under each key, [keys, vectors]."""

    def one(x, key):
        payload, _ = compressor.compress(key, x, compressor.init(x))
        error = compressor.decompress(payload, x) - x
        return jnp.sum(error**2) / jnp.sum(x**2)

    return jax.vmap(jax.vmap(one, (0, None)), (None, 0))(vectors, keys)


rng = np.random.default_rng(0)
gauss = rng.standard_normal((8, d))
heavy = rng.standard_t(1.5, (8, d))
sparse = gauss * (np.arange(d) < 2 ** np.arange(8)[:, None])
steep = 0.5 ** (np.arange(d) * np.linspace(0.01, 0.1, 8)[:, None])

# %%
random = jax.random.split(jax.random.key(0), keys)
found = {}
for name, compressor in shown.items():
    assert compressor.facts.attained
    worst = compressor.facts.attained(d)[None]
    vectors = np.concatenate([worst, gauss, heavy, sparse, steep]).astype(np.float32)
    found[name] = average(lost(compressor, vectors, random))

# %% [markdown]
# **BAGUA's grid.** For the vector (1, -1, 0, 0, ...), the textbook grid has 256 levels
# from -1 to 1, and none of them is 0. Both codecs round to the nearest level.

# %%
size = studies.choose(200_000, 20_000)
zeros = np.zeros(size, np.float32)
zeros[:2] = 1, -1
level = 2 / 255
textbook = np.round((zeros.astype(float) + 1) / level) * level - 1
lost_textbook = float(((textbook - zeros) ** 2).sum() / 2)
lost_bagua = float(lost(compressors.minmax_uint8(), zeros[None], random[:1])[0, 0])

# %%
figure, (left, right) = plt.subplots(1, 2)
for row, name in enumerate(shown):
    (value, error), limit = found[name], predicted[name]
    left.plot([limit, limit], [row - 0.35, row + 0.35], "k", linewidth=1.5)
    left.errorbar(value[0], row, xerr=error[0], fmt="o", color="#0072B2", markersize=7)
    left.plot(value[1:], np.full(len(value) - 1, row), "|", color="0.55", zorder=1)
    left.plot(value[1], row, "D", color="#D55E00", markersize=5)
    bits = known[name].bits_per_element
    right.plot([bits, bits], [value[1], limit], color="0.7", linewidth=1)
    right.plot(bits, limit, "k_", markersize=12)
    right.plot(bits, value[1], "D", color="#D55E00")

# %%
left.set_yticks(range(len(shown)), list(shown))
left.set(xscale="log", xlabel=r"$E|C(x) - x|^2 / |x|^2$", ylim=(len(shown) - 0.4, -0.6))
left.grid(axis="y", visible=False)
left.set_title("bar: constant, dot: attained, diamond: Gaussian", fontsize=10)

# %%
sides = {"sign, mean magnitude": (6, -12), "TernGrad": (8, 0), "QSGD, 4 bits": (8, 0)}
for name in shown:
    at = known[name].bits_per_element, max(predicted[name], found[name].value[1])
    shift = sides.get(name, (8, 0))
    right.annotate(name, at, shift, textcoords="offset points", va="center", fontsize=9)
right.set(yscale="log", xlabel="bits an element", xlim=(0, 14), ylim=(0.03, 12))
right.set_ylabel("part that is lost")
right.set_title("against bits, d = 256")
studies.show(figure, "compression_constants")

# %% [markdown]
# **The claim.** The constants are attained, and no vector has a larger error. The
# L2-scaled sign is not a contraction, and a level at zero reduces the error.

# %%
Row = studies.Row
rows = [
    Row(
        f"{name}, d = {d}: constant",
        predicted[name],
        value[0],
        error[0],
        2e-5 * predicted[name],
    )
    for name, (value, error) in found.items()
]
# %%
gaussian = found["sign, mean magnitude"].value[1:9].mean()
rows += [
    Row("sign, mean magnitude: Gaussian vectors", 1 - 2 / np.pi, gaussian, 0, 0.03),
    Row(
        "textbook grid, (1, -1, 0, ...)",
        (size - 2) / (2 * 255**2),
        lost_textbook,
        0,
        0.01,
    ),
    Row("BAGUA's grid, same", (1 / 255) ** 2, lost_bagua, 0, 1e-6),
]
studies.tell(rows)

# %%
assert all(studies.agree(row) for row in rows)
for name, (value, error) in found.items():  # many vectors: allow 5 standard errors
    assert (value <= predicted[name] * 1.0001 + 5 * error).all(), name
assert predicted["sign, root mean square"] > 1
assert lost_bagua < lost_textbook / 1000
