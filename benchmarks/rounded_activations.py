"""Print the loss of pretrained distilgpt2 with each compressor between three stages.

    python -m benchmarks.rounded_activations

It evaluates 512 held-out tokens, and trains nothing. It needs tokenizers.
"""

import functools

import jax
import numpy as np

from bagua_jax import activations
from bagua_jax.experiments._setup import catalog
from benchmarks.network.gpt2 import ours, problem
from benchmarks.network.versus_ddp import ROOT

COMPRESSORS = (
    "identity()",
    "cast(bfloat16)",
    "blockwise(8, 128)",
    "minmax_uint8()",
    "mxfp8()",
    "blockwise(4, 32)",
    "blockwise(4, 128)",
    "mxfp4()",
    "blockwise(2, 32)",
    "topk(0.25)",
    "topk(0.01)",
    "randk(0.25)",
    "qsgd()",
    "sign()",
)


def rounded(compressor, h):
    """Return what the next stage would decode."""
    options = {"compressor": compressor, "key": jax.random.key(0)}
    send = functools.partial(activations.ppermute, perm=[(0, 0)], **options)
    return jax.jit(jax.vmap(lambda h: send(h, "stage"), axis_name="stage"))(h[None])[0]


def main() -> None:
    """Print the table of docs/activations.md."""
    problem.provide(problem.Settings(), ROOT)
    data = problem.Problem()
    w, config = jax.device_put(data.weights()), data.config
    tokens = jax.device_put(np.concatenate(data.held_out[:2]).reshape(4, -1))
    block = jax.jit(functools.partial(ours.block, config), static_argnums=1)
    head = jax.jit(functools.partial(ours.head, config))
    first = block(w, 1, block(w, 0, ours.embed(w, tokens)))
    row = jax.ShapeDtypeStruct((config["n_embd"],), np.float32)
    print("| compressor | bits per element | loss |\n|---|--:|--:|")
    for name in COMPRESSORS:
        compressor, h = catalog.compressor(name), first
        for i in 2, 4:
            h = block(w, i + 1, block(w, i, rounded(compressor, h)))
        bits = 8 * compressor.facts.payload_bytes(row) / row.size
        print(f"| `{name}` | {bits:.3g} | {head(w, h, tokens):.3f} |", flush=True)


if __name__ == "__main__":
    main()
