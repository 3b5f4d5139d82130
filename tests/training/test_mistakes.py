"""Test the checks of per-worker steps that would silently train incorrectly."""

import contextlib
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import bagua_jax
from bagua_jax.algorithms import bytegrad, decentralized, gradient_allreduce

pytestmark = pytest.mark.quick

EXACT = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(1.0))


def train(loss_fn, *inputs, tx=EXACT, take=None, **options):
    """Run one step on four workers from 0; return the parameter and the warnings."""
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])
    take = take or {}

    @bagua_jax.data_parallel(mesh, axis="data", **options)
    def step(state, *inputs):
        params, opt_state = state
        grad_fn = bagua_jax.value_and_grad(loss_fn, "data", **take)
        loss, grads = grad_fn(params, *inputs)
        updates, opt_state = tx.update(grads, opt_state, params)
        return (params + updates, opt_state), loss

    params = jnp.zeros(())
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        state, _ = step((params, tx.init(params)), *inputs)
    return float(state[0]), [str(w.message) for w in found]


def noisy(p, x, key):
    return jnp.mean((p - x - jax.random.normal(key, x.shape)) ** 2) / 2


def one_coin(p, x, key):
    return jnp.mean((p - x) ** 2) * jax.random.uniform(key)


def of_own_key(p, x, key):
    return noisy(p, x, bagua_jax.worker_key(key, "data"))


def in_a_scan(p, x, key):
    add = lambda total, key: (total + noisy(p, x, key), None)  # noqa: E731
    return jax.lax.scan(add, 0 * p, jax.random.split(key, 3))[0]


@pytest.mark.release_except("of_own_key-False")
@pytest.mark.parametrize(
    ("loss_fn", "is_faulty"),
    [(noisy, True), (in_a_scan, True), (one_coin, False), (of_own_key, False)],
)
def test_equal_noise_for_different_rows_warns(devices, loss_fn, is_faulty):
    """Per-row noise from a shared key warns; one draw for the whole batch does not.

    The raw PRNGKey must be recognized as a key and not be split like a batch.
    """
    _, found = train(loss_fn, jnp.zeros(32), jax.random.PRNGKey(0))
    assert [("draw the same random numbers" in text) for text in found] == (
        [True] * is_faulty
    )
    assert all("value_and_grad(loss_fn, workers, exchange=" in text for text in found)


@pytest.mark.release
@pytest.mark.parametrize("is_own", [False, True])
def test_identical_gradients_on_all_workers_warn(devices, is_own):
    """A step that draws its own batch warns if all workers use the same key."""
    data = jnp.arange(100.0)

    def loss_fn(p):
        key = jax.random.key(1)
        key = bagua_jax.worker_key(key, "data") if is_own else key
        return jnp.mean((p - jax.random.choice(key, data, (8,))) ** 2)

    memory = bytegrad(axis_name="data", error_feedback="both")
    _, found = train(loss_fn, tx=optax.chain(memory, optax.sgd(0.1)))
    assert len(found) == (not is_own)
    assert all("compute the same gradient" in text for text in found)


def masked(p, x, mask):
    return jnp.sum((p - x) ** 2 / 2 * mask) / jnp.sum(mask)


def test_a_mean_over_own_samples_needs_weights(devices):
    x, mask = jnp.arange(8.0), jnp.array([1.0, 0, 1, 1, 1, 1, 1, 1])
    value, found = train(masked, x, mask, take={"weight": lambda p, x, m: m.sum()})
    assert found == []
    np.testing.assert_allclose(value, 27 / 7, rtol=1e-6)
    assert train(masked, x, mask, take={"weight": 1}) == (13.5 / 4, [])


def lower(loss_fn, metric=lambda e, m, g: 0.0, then=lambda g, m: g, rows=2):
    """Trace a step twice. The loss gets the errors and the mask, both [rows, 6]."""
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])

    @bagua_jax.data_parallel(mesh, axis="data")
    def step(w, x, mask):
        errors = lambda w: (x @ w - 1) ** 2  # noqa: E731
        grads = bagua_jax.grad(lambda w: loss_fn(errors(w), mask), "data")(w)
        new = w + EXACT.update(then(grads, mask), EXACT.init(w))[0]
        return new, metric(errors(w), mask, grads)

    arguments = jnp.ones((6, 6)), *jnp.ones((2, 4 * rows, 6))
    with contextlib.suppress(ValueError):
        step.lower(*arguments)
    return step.lower(*arguments)


def psum(x):
    return jax.lax.psum(x, "data")


def in_chunks(e, m):
    add = lambda s, x: ((s[0] + x[0].sum(), s[1] + x[1].sum()), None)  # noqa: E731
    total, count = jax.lax.scan(add, (0 * e[0, 0], 0 * m[0, 0]), ((e * m).T, m.T))[0]
    return total / count


OWN_MEANS = {
    "plain": lambda e, m: (e * m).sum() / m.sum(),
    "guarded": lambda e, m: (e * m).sum() / jnp.maximum((m > 0).sum(), 1),
    "eps": lambda e, m: (e * m).mean() / (m.mean() + 1e-8),
    "where": lambda e, m: jnp.mean(e, where=m > 0),
    "average": lambda e, m: jnp.average(e, weights=m),
    "inverse": lambda e, m: (e * m).sum() * (1 / m.sum()),
    "weights first": lambda e, m: (e * (m / m.sum())).sum(),
    "one term": lambda e, m: 8 * ((e * m).sum() / m.sum() + 0.1 * e.mean()),
    "pmean": lambda e, m: jax.lax.pmean((e * m).sum() / m.sum(), "data"),
    "chunks": in_chunks,
}
OTHER_LOSSES = {
    "mean": lambda e, m: (e * m).mean(),
    "by sequence": lambda e, m: ((e * m).sum(1) / m.sum(1)).mean(),
    "mapped": lambda e, m: jax.lax.map(lambda x: OWN_MEANS["plain"](*x), (e, m)).mean(),
    "global count": lambda e, m: psum((e * m).sum()) / psum(m.sum()),
    "by hand": lambda e, m: psum((e * m).sum() / m.sum() * m.sum()) / psum(m.sum()),
    "fixed count": lambda e, m: e.sum() / jnp.ones_like(m).sum(),
    "whitened": lambda e, m: (e * (m - m.mean()) / m.std()).mean(),
    "dice": lambda e, m: 1 - 2 * (e * m).sum() / (e.sum() + m.sum()),
    "statistic": lambda e, m: jnp.tanh(e - (e * m).sum() / m.sum()).mean(),
}


@pytest.mark.parametrize("name", OWN_MEANS)
def test_a_division_by_a_workers_own_count_is_refused(devices, name):
    with pytest.raises(ValueError, match="its own count.* weight=count"):
        lower(OWN_MEANS[name])


@pytest.mark.release
@pytest.mark.parametrize("rows", [1, 2])
@pytest.mark.parametrize("name", OTHER_LOSSES)
def test_other_divisions_are_accepted(devices, name, rows):
    accuracy = lambda e, m, g: ((e < 1) * m).sum() / m.sum()  # noqa: E731
    assert lower(OTHER_LOSSES[name], accuracy, rows=rows)


def test_a_count_may_be_summed_over_one_axis_after_the_other(devices):
    axes = "node", "local"
    mesh = jax.make_mesh((2, 2), axes, devices=jax.devices()[:4])
    tx = gradient_allreduce(axis_name=axes)

    def total(x):
        return jax.lax.psum(jax.lax.psum(x.sum(), "local"), "node")

    @bagua_jax.data_parallel(mesh, axis=axes)
    def step(w, x, mask):
        grad = bagua_jax.grad(lambda w: total(w * x * mask) / total(mask), axes)(w)
        return tx.update(grad, tx.init(w))[0]

    mask = jnp.array([1.0, 0, 1, 1, 1, 1, 1, 1])
    found = step(jnp.zeros(()), jnp.arange(8.0), mask)
    np.testing.assert_allclose(found, 27 / 7, rtol=1e-6)


def test_gradients_that_are_weighted_by_hand_are_accepted(devices):
    weighted = lambda g, m: g * (4 * m.sum() / psum(m.sum()))  # noqa: E731
    assert lower(OWN_MEANS["plain"], then=weighted)


SUMS = {
    "tokens": lambda e, m, g: m.sum(),
    "cast": lambda e, m, g: (m > 0).sum().astype(float),
    "two steps": lambda e, m, g: -(e * m).sum(1).sum(),
    "half": lambda e, m, g: 0.5 * e.sum() + m.sum(),
    "halved": lambda e, m, g: 0.5 * e.sum(),
    "thousands": lambda e, m, g: e.sum() / 1000,
    "bits": lambda e, m, g: e.sum() / jnp.log(2),
    "product": lambda e, m, g: e[:, 0] @ e[:, 0],
    "norm": lambda e, m, g: jnp.linalg.norm(e),
    "loop": lambda e, m, g: jax.lax.scan(
        lambda total, row: (total + row.mean(), None), 0 * e[0, 0], e
    )[0],
    "share": lambda e, m, g: e.sum(1).sum() / 12,
}
NO_SUMS = {
    "mean of sums": lambda e, m, g: e.sum(1).mean(),
    "sum of means": lambda e, m, g: e.mean(0).sum(),
    "divided first": lambda e, m, g: (e / e.size).sum(),
    "multiplied": lambda e, m, g: e.sum() * (1 / len(e)),
    "bits per token": lambda e, m, g: e.sum() / (jnp.log(2) * e.size),
    "one float": lambda e, m, g: e.sum() / (np.log(2) * e.size),
    "built in": lambda e, m, g: e.sum() / (np.log(2) * 18),
    "built in, traced": lambda e, m, g: (e / (jnp.log(2) * 18)).sum(),
    "twice the rows": lambda e, m, g: e.sum() / (2 * len(e)),
    "half a mean": lambda e, m, g: 0.5 * e.sum() / len(e),
    "percent": lambda e, m, g: m.sum() * (100 / len(e)),
    "equal to a half": lambda e, m, g: e.sum() * (1.5 / len(e)),
    "unbiased": lambda e, m, g: (e**2).sum() / (e.size - 1),
    "guarded": lambda e, m, g: (e / jnp.maximum(len(e), 1)).sum(),
    "ones": lambda e, m, g: (e / jnp.ones(e.shape).sum()).sum(),
    "mean count": lambda e, m, g: (e / (psum(m.sum()) / 4)).sum(),
    "fixed shape": lambda e, m, g: e.reshape(18).sum() * (100 / len(e)),
    "weighted": lambda e, m, g: (e * (m / m.sum())).sum(),
    "gradient": lambda e, m, g: (g**2).sum(),
    "summed by hand": lambda e, m, g: psum(m.sum()),
}


@pytest.mark.release
@pytest.mark.parametrize("name", SUMS | NO_SUMS)
def test_only_a_sum_over_rows_needs_out(devices, name):
    refusal = pytest.raises(ValueError, match="is a sum over a worker's rows")
    with refusal if name in SUMS else contextlib.nullcontext():
        assert lower(OTHER_LOSSES["mean"], (SUMS | NO_SUMS)[name], rows=3)


EXTREMES = {
    "max": lambda e: e.max(),
    "range": lambda e: jnp.ptp(e.mean(1)),
    "any": lambda e: (e > 1).any().astype(float),
}


@pytest.mark.release
@pytest.mark.parametrize("rows", [1, 3])
@pytest.mark.parametrize("name", EXTREMES)
def test_an_extreme_of_rows_is_not_averaged(devices, name, rows):
    loss, extreme = OTHER_LOSSES["mean"], EXTREMES[name]
    with pytest.raises(ValueError, match="maximum or a minimum .* jax.lax.pmax"):
        lower(loss, lambda e, m, g: extreme(e), rows=rows)
    assert lower(loss, lambda e, m, g: jax.lax.pmax(extreme(e), "data"), rows=rows)
    assert lower(loss, lambda e, m, g: e.max(1).mean(), rows=rows)


SHARES = {
    "rows": lambda e, m: e.sum() / 20,
    "tokens": lambda e, m: 0.5 * (e / 120).sum(),
    "times the workers": lambda e, m: e.sum() / (len(e) * jax.lax.axis_size("data")),
    "count": lambda e, m: (e * m).sum() / jnp.maximum(psum(m.sum()), 1),
    "one term": lambda e, m: e.mean() + e.sum() / 20,
}
NO_SHARES = {
    "own rows": lambda e, m: e.sum() / 5,
    "four steps": lambda e, m: e.mean() / 4,
    "scaled mean": lambda e, m: e.mean() / 20,
    "corrected": lambda e, m: 4 * e.sum() / 20,
    "summed": lambda e, m: psum(e.sum() / 20),
    "mean count": lambda e, m: (e * m).sum() / jax.lax.pmean(m.sum(), "data"),
}


@pytest.mark.release
@pytest.mark.parametrize("name", SHARES | NO_SHARES)
def test_a_loss_that_is_divided_by_all_rows_is_refused(devices, name):
    loss = (SHARES | NO_SHARES)[name]
    refusal = pytest.raises(ValueError, match="4 times too small")
    with refusal if name in SHARES else contextlib.nullcontext():
        assert lower(loss, rows=5)
    assert lower(loss, then=lambda g, m: 4 * g, rows=5)


def test_a_batch_may_gain_an_entry(devices):
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])
    gossip = decentralized(axis_name="data", topology="complete")
    tx = optax.chain(optax.sgd(1.0), gossip)

    @bagua_jax.data_parallel(mesh, axis="data")
    def step(state, batch):
        w, opt = state
        loss = lambda w: jnp.mean(batch.get("mask", 1.0) * batch["x"] * w)  # noqa: E731
        updates, opt = tx.update(bagua_jax.grad(loss, "data")(w), opt, w)
        return w + updates, opt

    state, x = (jnp.zeros(()), tx.init(jnp.zeros(()))), jnp.arange(8.0)
    for batch in {"x": x}, {"x": x, "mask": 1.0 * (x < 4)}, {"x": x}:
        state = step(state, batch)
    assert step.loop.average(state)[0] == -(3.5 + 0.75 + 3.5)


def test_bits_per_token_are_those_of_the_global_batch(devices):
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])

    @bagua_jax.data_parallel(mesh, axis="data")
    def step(w, losses):
        return w, losses.sum() / (np.log(2) * losses.size)

    losses = np.arange(24.0, dtype="float32").reshape(12, 2)
    _, bits = step(jnp.zeros(()), losses)
    np.testing.assert_allclose(bits, losses.mean() / np.log(2), rtol=1e-6)


def gather(x, axis="data"):
    return jax.lax.all_gather(x, axis, tiled=True)


def in_layers(w, x):
    layer = jax.checkpoint(lambda h, w: (jnp.tanh(h @ gather(w.astype("f2"))), None))
    return jax.lax.scan(layer, x, jnp.stack([w, w]))[0].mean()


def trace_on_shards(loss_fn, take, tx, spec, check_vma=True):
    mesh = jax.make_mesh((2, 2), ("data", "fsdp"), (jax.sharding.AxisType.Auto,) * 2)
    specs = {"in_specs": (spec, P(("data", "fsdp"))), "out_specs": P(("data", "fsdp"))}

    @jax.shard_map(mesh=mesh, check_vma=check_vma, **specs)
    def step(w, x):
        return tx.update(take(loss_fn)(w, x), tx.init(w), w)[0]

    return jax.eval_shape(step, jnp.ones((8, 8)), jnp.ones((8, 8)))


@pytest.mark.parametrize("check_vma", [True, False])
@pytest.mark.parametrize(
    ("take", "tx"),
    [
        (lambda f: bagua_jax.grad(f, "data"), bagua_jax.accumulate(EXACT, 2)),
        (lambda f: jax.jit(jax.grad(f)), EXACT),
        (jax.grad, optax.chain(optax.adam(0.1), decentralized(axis_name="data"))),
    ],
    ids=["ours", "jitted", "models"],
)
def test_weights_that_are_gathered_by_hand_are_refused(devices, take, tx, check_vma):
    for loss_fn in lambda w, x: (x @ gather(w)).mean(), in_layers:
        with pytest.raises(ValueError, match="would mix different shards"):
            trace_on_shards(loss_fn, take, tx, P("data"), check_vma)


def test_gathered_activations_and_shards_of_another_axis_are_accepted(devices):
    take = lambda f: bagua_jax.grad(f, ("data", "fsdp"))  # noqa: E731
    contrastive = lambda w, x: jnp.sin(x @ w @ gather(x @ w + w[:1]).T).mean()  # noqa: E731
    hybrid = lambda w, x: (x @ gather(w, "fsdp")).mean()  # noqa: E731
    assert trace_on_shards(contrastive, take, EXACT, P()).shape == (32, 8)
    assert trace_on_shards(hybrid, take, EXACT, P("fsdp")).shape == (16, 8)


def test_in_specs_with_the_data_axis_split_the_batch_rows(devices):
    """P("data") splits the rows, as everywhere in JAX, also one row per worker."""
    shapes = []

    def loss_fn(p, x):
        shapes.append(x.shape)
        return jnp.mean((p - x) ** 2) / 2

    value, found = train(loss_fn, jnp.arange(8.0), in_specs=P("data"))
    assert (value, found, shapes[0]) == (3.5, [], (2,))
    value, found = train(loss_fn, jnp.arange(4.0), in_specs=P("data"))
    assert (value, found, shapes[-1]) == (1.5, [], (1,))
    value, found = train(loss_fn, jnp.arange(4.0), in_specs="batch")
    assert (value, found, shapes[-1]) == (1.5, [], (1,))


def test_splitting_a_key_like_a_batch_is_refused(devices):
    with pytest.raises(ValueError, match="looks like a jax.random.PRNGKey"):
        train(noisy, jnp.zeros(32), jax.random.PRNGKey(0), in_specs=P("data"))


def test_a_sum_of_gradients_in_a_scan_may_start_from_any_zeros(
    devices,
):
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])

    def run(start):
        @bagua_jax.data_parallel(mesh, axis="data", in_specs=P(None, "data"))
        def step(params, batches):
            def add(total, x):
                loss_fn = lambda p: jnp.mean((p - x) ** 2) / 2  # noqa: E731
                loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params)
                return total + grads, loss

            total, _ = jax.lax.scan(add, start(params), batches)
            return params + EXACT.update(total, EXACT.init(params))[0]

        return float(step(jnp.zeros(()), jnp.arange(16.0).reshape(2, 8)))

    assert run(jnp.zeros_like) == 15
    own = lambda p: jnp.zeros_like(bagua_jax.worker_local(p, "data"))  # noqa: E731
    assert run(own) == 15


def test_a_summed_metric_is_refused_unless_it_is_declared_as_a_sum(devices):
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])

    def run(**options):
        @bagua_jax.data_parallel(mesh, axis="data", **options)
        def step(state, x):
            return state, {
                "mean": jnp.mean(x),
                "sum": jnp.sum(x),
                "hits": (x > 5).sum(),
            }

        out = step(jnp.zeros(()), jnp.arange(8.0))[1]
        return {name: value.tolist() for name, value in out.items()}

    with pytest.raises(ValueError, match=r"output \[1\]\['sum'\] is a sum .*out='sum'"):
        run()
    assert run(out="mean") == {"mean": 3.5, "sum": 7, "hits": [0, 0, 0, 2]}
    out = ({"mean": "mean", "sum": "sum", "hits": "sum"},)
    assert run(out=out) == {"mean": 3.5, "sum": 28, "hits": 2}
    with pytest.raises(ValueError, match="out must be 'mean' or 'sum', .* got 'max'"):
        run(out="max")


def test_step_init_with_inputs_gives_the_shapes_of_a_trained_state(devices):
    """With gossip, parameters and the preceding optimizer's momentum are per worker."""
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])
    sgd = optax.sgd(0.1, momentum=0.9)
    tx = optax.chain(sgd, decentralized(axis_name="data"))

    def program():
        init = lambda params: (params, tx.init(params))  # noqa: E731

        @bagua_jax.data_parallel(mesh, axis="data", init=init)
        def step(state, x):
            params, opt_state = state
            loss_fn = lambda p: jnp.mean((p - x) ** 2)  # noqa: E731
            loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params)
            updates, opt_state = tx.update(grads, opt_state, params)
            return (params + updates, opt_state), loss

        return step

    shapes = lambda tree: [x.shape for x in jax.tree.leaves(tree)]  # noqa: E731
    x, step = jnp.arange(8.0), program()
    saved, _ = step(step.init(jnp.zeros(())), x)
    restarted = program()
    fresh = restarted.init(jnp.zeros(()), inputs=(x,))
    assert shapes(fresh) == shapes(saved) and (4,) in shapes(fresh)
    assert float(restarted(saved, x)[1]) == float(step(saved, x)[1])


def test_models_mean_averages_the_replicas_that_pmap_returns(devices):
    """Models.of(...).mean() replaces flax's ``unreplicate``."""
    tx = optax.chain(optax.sgd(1.0), decentralized(axis_name="data"))

    def step(params, x):
        grads = jax.grad(lambda p: jnp.mean((p - x) ** 2) / 2)(params)
        return params + tx.update(grads, tx.init(params), params)[0]

    step = jax.pmap(step, axis_name="data", devices=devices[:4])
    models = step(jnp.zeros(4), jnp.arange(8.0).reshape(4, 2))
    assert float(bagua_jax.Models.of(models).mean()) == 3.5 != float(models[0])


def test_a_per_worker_state_among_the_inputs_is_refused(devices):
    """An optimizer state that is passed as an input is refused if it has a residual.

    Such a state would be returned like a batch and would not fit the second step.
    """
    mesh = jax.make_mesh((4,), ("data",), devices=jax.devices()[:4])

    def run(exchange):
        tx = optax.chain(exchange, optax.adam(0.1))

        @bagua_jax.data_parallel(mesh, axis="data", in_specs=(P(), P("data")))
        def step(params, opt_state, x):
            loss_fn = lambda p: jnp.mean((x @ p - 1) ** 2)  # noqa: E731
            loss, grads = bagua_jax.value_and_grad(loss_fn, "data")(params)
            updates, opt_state = tx.update(grads, opt_state, params)
            return params + updates, opt_state, loss

        params = jnp.zeros(3)
        return step(params, tx.init(params), jnp.ones((16, 3)))

    with pytest.raises(ValueError, match=r"argument 1 comes back .*step\(\(params"):
        run(bytegrad(axis_name="data", error_feedback="both"))
    assert float(run(gradient_allreduce(axis_name="data"))[2]) == 1
