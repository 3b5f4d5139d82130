"""The fast forms of the decoder equal its plain form."""

from types import SimpleNamespace

import cudnn_on_cpu
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from bagua_jax import experiments
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.system import target
from bagua_jax.experiments._step import evaluation
from bagua_jax.experiments.tasks import _attention, _cross_entropy, _gpt

RNG = np.random.default_rng(0)
MODEL = _gpt.GPT(vocabulary=50, width=16, heads=2, layers=2)
TOKENS = RNG.integers(0, 50, (3, 12))


def attention_in_numpy(q, k, v):
    scores = np.einsum("bqhd,bkhd->bhqk", q, k) / np.sqrt(q.shape[-1])
    weights = np.exp(scores - scores.max()) * np.tri(q.shape[1])
    return np.einsum("bhqk,bkhd->bqhd", weights / weights.sum(-1, keepdims=True), v)


@pytest.mark.quick
@pytest.mark.release_except("1", "300")
@pytest.mark.parametrize("length", [1, 128, 129, 300, 1100])
def test_attention_in_blocks_equals_its_definition(length):
    q, k, v = RNG.normal(size=(3, 2, length, 2, 8))
    found = jax.jit(_attention.in_blocks)(*map(np.float32, (q, k, v)))
    np.testing.assert_allclose(found, attention_in_numpy(q, k, v), atol=1e-5)


def plain_losses(params, tokens):
    logits = MODEL.logits(params, tokens[:, :-1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:])


FORMS = {
    "unrolled": {},
    "scanned": {(_gpt, "_MOST_UNROLLED"): 1},
    "recomputed": {(_gpt, "_SHARE_OF_MEMORY"): 0},
    "chunks": {(_cross_entropy, "_ON_CPUS"): 5 * 50},
}


@pytest.mark.release
@pytest.mark.parametrize("form", FORMS)
def test_each_form_has_the_plain_loss_and_gradient(form, monkeypatch):
    for (module, name), value in FORMS[form].items():
        monkeypatch.setattr(module, name, value)
    params = jax.jit(MODEL.init)(jax.random.key(0))

    def both(params):
        fast = jax.value_and_grad(lambda p: 3 * MODEL.loss(p, TOKENS))(params)
        plain = jax.value_and_grad(lambda p: 3 * plain_losses(p, TOKENS).mean())(params)
        each = MODEL.token_losses(params, TOKENS), plain_losses(params, TOKENS)
        return (fast, each[0]), (plain, each[1])

    for found, expected in zip(
        *map(jax.tree.leaves, jax.jit(both)(params)), strict=True
    ):
        np.testing.assert_allclose(found, expected, atol=2e-5)


@pytest.mark.release
def test_a_frequent_token_keeps_its_gradient_in_bfloat16():
    params = jax.jit(MODEL.init)(jax.random.key(0))
    tokens = np.ones((128, 17), np.int32)
    gradient = jax.jit(jax.grad(MODEL.loss))
    wide = gradient(params, tokens)["embed"][1]
    narrow = gradient(optax.tree.cast(params, jnp.bfloat16), tokens)["embed"][1]
    assert np.linalg.norm(np.float32(narrow) - wide) < 0.05 * np.linalg.norm(wide)


def gpu(capability="9.0", platform="cuda 13000", memory=80 * 10**9):
    client = SimpleNamespace(platform_version=platform)
    device = SimpleNamespace(client=client, compute_capability=capability)
    return target.Target(False, memory, device)


@pytest.mark.parametrize(
    ("device", "dtype", "width", "expected"),
    [
        (gpu("8.0"), jnp.bfloat16, 128, True),
        (gpu("9.0"), jnp.float16, 256, True),
        (gpu("12.0"), jnp.bfloat16, 64, True),
        (gpu("7.5"), jnp.bfloat16, 64, False),
        (gpu("8.6"), jnp.bfloat16, 136, False),
        (gpu(), jnp.float32, 64, False),
        (gpu(), jnp.bfloat16, 12, False),
        (gpu("gfx942", "rocm 60400"), jnp.bfloat16, 64, False),
        (target.Target(False, 10**9), jnp.bfloat16, 64, False),
    ],
)
def test_cudnn_is_used_only_where_it_can_run(device, dtype, width, expected):
    assert _attention.has_cudnn(device, jnp.dtype(dtype), width) == expected


def operations(function, *args):
    equations = forms.all_equations(jax.make_jaxpr(function)(*args).jaxpr)
    return {eqn.primitive.name for eqn in equations}


@pytest.mark.release
@pytest.mark.parametrize("window", [10, 11])
def test_a_gpu_gets_cudnn_for_even_windows_and_its_host_runs_too(window, monkeypatch):
    cudnn_on_cpu.install(monkeypatch.setattr)
    params = optax.tree.cast(jax.jit(MODEL.init)(jax.random.key(0)), jnp.bfloat16)
    tokens = TOKENS[:, : window + 1]
    expected = jax.jit(MODEL.loss)(params, tokens)
    monkeypatch.setattr(target, "current", gpu)
    gradient = jax.value_and_grad(lambda *args: MODEL.loss(*args))
    used = operations(gradient, params, tokens)
    assert ("dot_product_attention_bwd_wrapper" in used) == (window == 10)
    assert jax.jit(gradient)(params, tokens)[0] == pytest.approx(float(expected), 1e-2)


def test_layers_are_recomputed_only_if_the_memory_is_short():
    model = _gpt.GPT(50_304, 768, 12, 12)

    def recomputes(gigabytes, rows):
        with target.planning_for(gigabytes * 10**9):
            return model._needs_recomputation((rows, 1024), jnp.bfloat16)

    assert not recomputes(80, 8) and recomputes(80, 64) and recomputes(16, 8)


@pytest.mark.parametrize("fields", [{}, {"eval_every": 50}], ids=["default", "set"])
def test_long_evaluations_are_few_unless_the_user_asks(lab, monkeypatch, fields):
    monkeypatch.setattr(evaluation, "_LONG_ON_CPUS", 0)
    config = {"task": "quadratic", "algorithms": ["decentralized"], "steps": 60}
    (run,) = experiments.run(config | fields, output=lab.root)
    evaluated = [x for x in run.metrics if "eval/excess_loss" in x]
    assert [x["step"] for x in evaluated] == [0, 50, 60]
    has_workers = ["eval/excess_loss_worker_max" in x for x in evaluated]
    assert has_workers == [True, bool(fields), True]
