"""GPT-2 from Hugging Face, fine-tuned on a text.

`pip install tokenizers safetensors`, then `python docs/recipes/gpt2.py BOOK.txt`. It
downloads the weights.
"""

import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
from huggingface_hub import hf_hub_download
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from safetensors.numpy import load_file
from tokenizers import Tokenizer

from bagua_jax import Workers, value_and_grad  # new
from bagua_jax.compressors import blockwise  # new

MODEL, LAYERS, HEADS, LENGTH, BATCH = "distilbert/distilgpt2", 6, 12, 64, 8
mesh = jax.make_mesh((4,), ("data",), axis_types=(AxisType.Auto,))
tx = optax.adam(1e-5)
workers = Workers.on(mesh, "data")  # new
codec = blockwise(8, 128)  # new


def loss_fn(w, tokens, key):
    drop = lambda x, i: (
        x * jax.random.bernoulli(jax.random.fold_in(key, i), 0.9, x.shape)
    )
    linear = lambda name, x: x @ w[name + ".weight"] + w[name + ".bias"]
    scaled = lambda name, x: x * w[name + ".weight"] + w[name + ".bias"]
    norm = lambda name, x: scaled(name, jax.nn.standardize(x, epsilon=1e-5))
    h = w["wte.weight"][tokens[:, :-1]] + w["wpe.weight"][: tokens.shape[1] - 1]
    for i in range(LAYERS):
        at = f"h.{i}."
        qkv = linear(at + "attn.c_attn", norm(at + "ln_1", h))
        q, k, v = jnp.split(qkv.reshape(*h.shape[:2], 3 * HEADS, -1), 3, 2)
        seen = jax.nn.dot_product_attention(q, k, v, is_causal=True).reshape(h.shape)
        h += drop(linear(at + "attn.c_proj", seen), 2 * i) / 0.9
        up = jax.nn.gelu(linear(at + "mlp.c_fc", norm(at + "ln_2", h)))
        h += drop(linear(at + "mlp.c_proj", up), 2 * i + 1) / 0.9
    logits = norm("ln_f", h) @ w["wte.weight"].T
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])
    return losses.mean()


@jax.jit
def train_step(params, opt_state, tokens, key):
    # was: loss, grads = jax.value_and_grad(loss_fn)(params, tokens, key)
    loss, grads = value_and_grad(loss_fn, workers, exchange=codec)(params, tokens, key)
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, loss


tokenizer = Tokenizer.from_pretrained(MODEL)
if hasattr(tokenizer, "compile"):  # tokenizers 1.0
    tokenizer = tokenizer.compile()
text = Path(sys.argv[1]).read_text(encoding="utf-8")
tokens = np.array(tokenizer.encode(text).ids, np.int32)
weights = load_file(hf_hub_download(MODEL, "model.safetensors"))
names = (*(f"h.{i}." for i in range(LAYERS)), "wte", "wpe", "ln_f")
params = {k.removeprefix("transformer."): jnp.asarray(w) for k, w in weights.items()}
is_mask = lambda k: k.endswith((".attn.bias", ".attn.masked_bias"))  # no parameters
params = {k: w for k, w in params.items() if k.startswith(names) and not is_mask(k)}
opt_state, losses = tx.init(params), []
for t in range(10):
    at = np.random.default_rng(t).integers(0, len(tokens) - LENGTH, BATCH)
    batch = np.stack([tokens[i : i + LENGTH] for i in at])
    batch = jax.device_put(batch, NamedSharding(mesh, P("data")))
    params, opt_state, loss = train_step(params, opt_state, batch, jax.random.key(t))
    losses.append(float(loss))
print(f"loss {losses[0]:.3f}, then {losses[-1]:.3f}")
