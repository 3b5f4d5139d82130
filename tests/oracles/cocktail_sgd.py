"""CocktailSGD in NumPy, and the configurations that tests run."""

import math

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import compressors, traffic
from bagua_jax.entries import Contract
from oracles import Oracle, Run
from oracles.exchanges import topk

CASES = (
    Contract(
        {"ratio": 0.5, "staleness": 1},
        floor=0.3,
        # The default compressor is applied to half of the entries of each owner's part.
        sends=lambda n, sizes: traffic.scatter_reduce(
            compressors.chain(compressors.topk(0.5), compressors.blockwise(8, 128))
        )(n, tuple(n * math.ceil(math.ceil(d / n) / 2) for d in sizes)),
        plain={"compressor": compressors.identity(), "ratio": 1.0, "staleness": 0},
    ),
)
RUNS = {
    "": Run(
        {"compressor": compressors.topk(0.4), "ratio": 0.6, "bucket_bytes": 400},
        lambda p: oracle(p.lr, p.buckets(400), masks(0.6, p, 400), topk(0.4), 0),
    ),
    "one step late": Run(
        {"compressor": compressors.topk(0.4), "ratio": 0.6, "staleness": 1},
        lambda p: oracle(p.lr, p.buckets(), masks(0.6, p), topk(0.4), 1),
    ),
}


def masked_scatter_reduce(mask, compress, delta, unsent):
    """Send the masked entries of each part to its owner, which sends their mean back.

    Args:
        mask: the selected indices within a part of ceil(size / n) entries.
        compress: compresses the selected entries, separately for each part.
        delta: [n, size], the workers' vectors.
        unsent: [size], the owners' residuals; each entry has one owner.

    Returns:
        The update [size], the workers' residuals [n, size] and the owners' [size].
    """
    n, size = delta.shape
    length = -(-size // n)

    def parts(x):
        filled = np.pad(x, [(0, 0)] * (x.ndim - 1) + [(0, n * length - size)])
        return filled.reshape(*x.shape[:-1], n, length)

    def code(x):
        coded = np.zeros_like(x)
        coded[..., mask] = compress(x[..., mask])
        return coded

    def whole(x):
        return x.reshape(*x.shape[:-2], -1)[..., :size]

    sent = code(parts(delta))
    owned = parts(unsent)
    owned[:, mask] += sent.mean(0)[:, mask]
    move = code(owned)
    return whole(move), delta - whole(sent), whole(owned - move)


def oracle(lr, buckets, masks, compress, staleness):
    """SGD on a shared copy; masks[t][k] lists the indices of bucket k sent on step t.

    With staleness 0, every worker's parameters equal the copy. With staleness 1, the
    copy moves by the previous step's message, and each worker's parameters are the copy
    plus its own update.
    """

    def init(x0):
        zeros = np.zeros_like(x0[0])
        own = {"e": np.zeros_like(x0), "owner": zeros, "pending": zeros}
        return own | {"x": x0, "shared": x0[0]}

    def step(state, grads, t, rounding):
        del rounding
        u, move = -lr * grads, np.zeros_like(grads[0])
        new = {name: state[name].copy() for name in ("e", "owner")}
        for mask, b in zip(masks[t], buckets, strict=True):
            move[b], new["e"][:, b], new["owner"][b] = masked_scatter_reduce(
                mask, compress, u[:, b] + state["e"][:, b], state["owner"][b]
            )
        shared = state["shared"] + (state["pending"] if staleness else move)
        x = np.tile(shared, (len(u), 1)) + (u if staleness else 0)
        return new | {"x": x, "shared": shared, "pending": move}

    return Oracle(init, step)


def masks(ratio, p, bucket_bytes=None, seed=0):
    """Draw the indices to send for the test problem `p`, as [step][bucket].

    Each bucket is split into one part per worker. The indices are relative to a part.
    """
    lengths = [-(-len(b) // p.n) for b in p.buckets(bucket_bytes)]

    def draw(t):
        key = jax.random.fold_in(jax.random.key(seed), t)
        for b, d in enumerate(lengths):
            own = jax.random.split(jax.random.fold_in(key, b))[0]
            bits = jax.random.bits(own, d, "uint32")
            yield jax.lax.top_k(bits, int(np.ceil(ratio * d)))[1]

    drawn = jax.vmap(lambda t: list(draw(t)))(jnp.arange(p.steps))
    return list(zip(*map(np.asarray, drawn), strict=True))
