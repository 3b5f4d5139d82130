"""`compare` tells a step that XLA has partitioned wrongly from a wrong edit."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax import Workers, compare
from bagua_jax._internal.workarounds import sharded_products
from bagua_jax.algorithms import bytegrad, local_sgd

pytestmark = [
    pytest.mark.skipif(jax.__version_info__ >= (0, 12, 2), reason="XLA is mended"),
    pytest.mark.filterwarnings("ignore:.*the batch is also divided over"),
]

RNG = np.random.default_rng(0)
X, W, Y = (np.float32(RNG.normal(size=s)) for s in [(8, 64), (64, 16), (8, 16)])
LOSS = np.mean((X @ W - Y) ** 2)
ROWS = P(("data", "fsdp"), "model")


@pytest.fixture(autouse=True)
def unprotected(monkeypatch):
    """Let ``exchange=`` meet the fault, as a compressed step in a shard_map can."""
    monkeypatch.setattr(sharded_products, "is_at_risk", lambda *_: False)


def mesh_of(kind=AxisType.Auto):
    return jax.make_mesh((2, 2, 2), ("data", "fsdp", "model"), (kind,) * 3)


def permuting(x, w, mesh):
    """Return ``x @ w`` with the shardings for which XLA permutes its rows."""
    specs = ROWS, P("model", "fsdp")
    x, w = jax.lax.with_sharding_constraint((x, w), on(mesh, specs))
    return jax.lax.with_sharding_constraint(x @ w, on(mesh, ROWS))


def on(mesh, specs):
    return jax.tree.map(lambda spec: NamedSharding(mesh, spec), specs)


def make_step(has, mesh):
    """Return a step; ``has`` names its features and its mistakes."""

    def loss_fn(w, batch):
        x, y = batch
        product = permuting(x, w, mesh) if "permutes" in has else x @ w
        return jnp.mean((product - y) ** 2) + ("other loss" in has)

    def step(w, batch):
        take = jax.value_and_grad(loss_fn)
        if "compresses" in has:
            workers = Workers.on(mesh, "data")
            exchange = bytegrad(axis_name=workers.axis_name)
            take = bagua_jax.value_and_grad(loss_fn, workers, exchange=exchange)
        loss, grad = take(w, batch)
        if "permutes gradient" in has:  # this adds zeros
            x, _ = batch
            grad += x.T @ (permuting(x, w, mesh) - x @ w) / 64
        w -= 0.1 * grad
        return w, loss_fn(w, batch) if "late loss" in has else loss

    return jax.jit(step)


def verdict(plain, new, wrap=lambda step: step):
    mesh = mesh_of()
    steps = (make_step(has.split(", "), mesh) for has in (plain, new))
    batch = jax.device_put((X, Y), on(mesh, P(("data", "fsdp"))))
    w = jax.device_put(W, on(mesh, P()))
    return compare(*map(wrap, steps), w, batch).splitlines()[0]


@pytest.mark.release_except("-permutes, compresses-new")
@pytest.mark.parametrize(
    ("plain", "new", "culprit"),
    [
        ("", "permutes, compresses", "new"),
        ("", "permutes", "new"),
        ("permutes", "compresses", "plain"),
        ("permutes", "", "plain"),
    ],
)
def test_the_step_whose_loss_xla_changes_is_named(plain, new, culprit):
    said = verdict(plain, new)
    assert re.match(f"different: the loss .* compiled {culprit} step is wrong", said)
    right = re.findall(r"Without any shardings, the loss is (\S+) in both", said)
    assert float(right[0]) == pytest.approx(LOSS, rel=1e-5)
    assert "jax 0.12.2" in said and not re.search("compress|mean over rows", said)


@pytest.mark.release_except("permutes-undecided")
@pytest.mark.parametrize(
    ("new", "start"), [("permutes", "undecided"), ("permutes, compresses", "different")]
)
def test_a_fault_that_both_steps_share_is_named(new, start):
    said = verdict("permutes", new)
    assert re.match(f"{start}: even the compiled plain step is wrong.*0.12.2", said)


def test_steps_that_xla_leaves_alone_are_equal():
    assert verdict("", "").startswith("equal")


def test_a_gradient_that_xla_changes_is_not_blamed_on_the_compressor():
    said = verdict("", "permutes gradient, compresses")
    assert re.match("different: .* in both, but .* compiled new step is wrong", said)


@pytest.mark.release_except("-other loss-*")
@pytest.mark.parametrize(
    ("plain", "new", "cause"),
    [
        ("", "other loss", "different losses"),
        ("", "compresses", "compressed, .* by bytegrad"),
        ("late loss", "late loss, compresses", "by bytegrad"),
    ],
)
def test_a_difference_that_is_not_xlas_keeps_its_cause(plain, new, cause):
    said = verdict(plain, new)
    assert re.match(f"different: .*{cause}", said) and "0.12.2" not in said, said


def test_a_wrong_plain_step_is_found_next_to_local_training():
    mesh = mesh_of()
    new = bagua_jax.local_training(
        make_step((), mesh),
        local_sgd(local_steps=1, axis_name="data"),
        Workers.on(mesh, "data"),
        params=lambda w: w,
    )
    batch = jax.device_put((X, Y), on(mesh, P(("data", "fsdp"))))
    w = jax.device_put(W, on(mesh, P("model", "fsdp")))
    said = compare(make_step(["permutes"], mesh), new, w, batch)
    assert "the compiled plain step is wrong" in said, said


def test_the_fault_is_found_with_explicit_axes():
    mesh = mesh_of(AxisType.Explicit)

    def make(spec):
        def loss_fn(w, batch):
            product = jnp.matmul(batch[0], w, out_sharding=on(mesh, spec))
            return jnp.mean((product - jax.reshard(batch[1], on(mesh, spec))) ** 2)

        return jax.jit(jax.value_and_grad(loss_fn))

    w, batch = jax.device_put((W, (X, Y)), on(mesh, (P("model", "fsdp"), ROWS)))
    said = compare(make(P()), make(ROWS), w, batch)
    assert "the compiled new step is wrong" in said, said


def test_steps_that_cannot_run_without_shardings_get_the_fault_as_a_second_cause():
    def on_host(step):
        return lambda w, batch: jax.tree.map(np.asarray, step(w, batch))

    said = verdict("", "permutes", on_host)
    assert re.search(r"Or the compiled step is wrong: .*0\.12\.2", said), said
