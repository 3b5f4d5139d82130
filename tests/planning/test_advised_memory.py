"""The GB per GPU of ``what-if`` are those of its lines, compiled for H100s."""

import collections
import importlib
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
import pytest

from bagua_jax import network, planning
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments._advice import advice, advice_lines, gpu_memory
from bagua_jax.planning import compiling

OPTIONS = {option.label: option for option in advice.OPTIONS}
OPTIONS["topk"] = advice.Option("topk", "ef_sgd", {"compressor": "topk(0.01)"})
STREAMING = "streaming_diloco, 4 bits"
State = collections.namedtuple("State", "params moments")
ADAMW = optax.adamw(3e-4)


@pytest.fixture
def benchmark(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    return importlib.import_module("benchmarks.gpu_traffic")


def scanned_loss(params, batch):
    """Pass rows through all arrays in turn, with few activations."""

    def through(x, tree):
        for w in jax.tree.leaves(tree):
            wide = x * jnp.arange(len(w), dtype=x.dtype)[None]
            x = jnp.tanh(wide @ w if w.ndim > 1 else wide * w[None])
            x = x.mean(1, keepdims=True)
        return x, None

    x, _ = jax.lax.scan(jax.checkpoint(through), batch, params["h"])
    return through(x, params | {"h": None})[0].mean()


def loss_fn(params, batch):
    """Separate layers get a loss without products, which would compile for minutes."""
    if not isinstance(params["h"], list):
        return scanned_loss(params, batch)
    return batch.mean() * sum((w * w).sum() for w in jax.tree.leaves(params))


def shapes(benchmark, model, layers):
    params = benchmark.zeros(model)
    if layers == "stacked":
        params["h"] = jax.tree.map(lambda *xs: jnp.stack(xs), *params["h"])
    return params


def updated(state, grads):
    grads = jax.lax.optimization_barrier(grads)  # all at once, as for clipping
    updates, moments = ADAMW.update(grads, state.moments, state.params)
    return State(optax.apply_updates(state.params, updates), moments)


def train_step(state, batch):
    return updated(state, jax.grad(loss_fn)(state.params, batch)), ()


def placed(tree, shardings):
    return jax.tree.map(lambda x, s: x.update(sharding=s), tree, shardings)


def traced_lines(option, question, params):
    """Trace a step with the printed lines, for GPUs and arrays that do not exist."""
    text = advice_lines.lines(option, question)
    text = text.replace("Workers.devices", "Workers.abstract")
    text = text.replace("jax.device_put", "placed")
    text = text.replace(
        "sharded(algorithm", 'sharded(bagua_jax.stacked(algorithm, "h")'
    )
    scope = {"loss_fn": loss_fn, "train_step": train_step, "placed": placed}
    scope["params"] = params
    exec(text.split("state, metrics =")[0].split("loss, grads")[0], scope)
    mesh = scope["workers"].mesh
    state = State(params, jax.eval_shape(ADAMW.init, params))
    sharding_of = scope.get("sharding_of", lambda _: jax.NamedSharding(mesh, jax.P()))
    shardings = jax.tree.map(sharding_of, state)
    rows = jax.NamedSharding(mesh, jax.P(mesh.axis_names))
    args = (
        placed(state, shardings),
        jax.ShapeDtypeStruct((8 * mesh.size, 1), "f4", sharding=rows),
    )
    if option.is_local:
        return scope["step"].trace(*args)

    def step_with_state(state, batch, kept):
        own = scope | {"params": state.params, "batch": batch, "kept": kept}
        exec(text[text.index("# In the step") :], own)
        return updated(state, own["grads"]), own["kept"]

    if option.is_by_shard:
        kept = shardings, jax.tree.map(lambda x: x.sharding, scope["kept"])
        jitted = jax.jit(step_with_state, donate_argnums=(0, 2), out_shardings=kept)
        return jitted.trace(*args, scope["kept"])

    def step(state, batch):
        return updated(state, scope["grad_fn"](state.params, batch)[1])

    return jax.jit(step, donate_argnums=0, out_shardings=shardings).trace(*args)


@pytest.mark.release
@pytest.mark.plan
@pytest.mark.parametrize(
    ("model", "layers", "label"),
    [
        ("llama8b", "stacked", "8-bit gradients"),
        ("llama8b", "stacked", "FSDP, 8 bits"),
        ("llama8b", "stacked", "diloco"),
        ("llama8b", "stacked", "powersgd, rank 4"),
        ("llama8b", "stacked", "topk"),
        ("llama8b", "stacked", "bytegrad"),
        ("gpt2", "stacked", "8-bit gradients"),
        ("gpt2", "separate", STREAMING),
        ("llama8b", "stacked", STREAMING),
    ],
)
def test_the_figure_is_within_15_percent_of_the_compiled_step(
    benchmark, model, layers, label
):
    pytest.importorskip("jax_cuda13_plugin", reason="needs bagua-jax[plan-gpu]")
    question = advice.Question(
        advice.stand_in(benchmark.parameters(model)),
        network.preset("100gbit", 4, 8),
        "h100",
        compute=1.0,
        budget=gpu_memory.Budget.of("h100"),
    )
    row = advice.predict(OPTIONS[label], question, advice.usual(question))
    params = jax.eval_shape(lambda: shapes(benchmark, model, layers))
    lowered = traced_lines(row.option, question, params).lower(
        lowering_platforms=("cuda",)
    )
    cluster = planning.Cluster.parse("4x8:h100")
    request, text, _ = compiling._describe(lowered, cluster, None, None)
    compiled = compiling._run_until_optimized(request | {"flags": []}, text)
    arguments = benchmark.argument_bytes(compiled.hlo)
    assert row.fits
    # The exception that docs/gpu_traffic.md names: this XLA needs less than we predict.
    is_leaner = "FSDP" in label and jax.__version_info__ >= (0, 12)
    ratio = row.memory.total / (arguments + compiled.temporary_bytes)
    assert 0.85 <= ratio <= (1.2 if is_leaner else 1.15)


def test_the_temporaries_of_tune_agree_with_the_stored_counts(benchmark):
    """The error is below 15 % of the memory, even without an algorithm's state."""
    for (row, model, workers), size in benchmark.gpu_sizes.stored().items():
        # The gathered messages of demo grow with the workers, and are not predicted.
        if workers == 64 and row not in (benchmark.gpu_sizes.PLAIN, "demo"):
            count = {"gpt2": 124.4e6, "llama8b": 8.03e9}[model]
            copies = gpu_memory.temporary_copies(REGISTRY[row.partition("(")[0]])
            predicted = 16 + 4 * copies * gpu_memory.largest_array(count) / count
            assert predicted == pytest.approx(12 + size["temporary"], 0.15), (
                row,
                model,
            )
