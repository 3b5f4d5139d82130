"""A server's compression, gradients and rounds, against counts made by hand."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

from bagua_jax import Workers, branches, buckets, compressors, primitives, traffic
from bagua_jax.algorithms import gradients
from bagua_jax.entries import Entry
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._costs.links import link_facts, work_facts
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step.run_parts import RunParts

D = 5000
DENSE, TOP = 4 * D, compressors.topk(0.01)
SPARSE = traffic.payload(TOP, D)
ON = {"axis_name": "workers"}
TREE = dict.fromkeys("abc", np.zeros((50, 100), np.float32))


def facts(count, algorithm, params=None, **fields):
    raw = {"experiment": "e", "task": "quadratic", "algorithms": [algorithm]} | fields
    parsed = config.parse_experiment(raw)
    run = catalog.written_out(parsed.algorithms[0], parsed)
    return count(RunParts(run, tasks.quadratic(), params or jnp.zeros(D)))


@pytest.fixture
def own(monkeypatch):
    """Return a function that counts a step whose state is like the parameters."""

    def count(which, step, params=None, **fields):
        def factory(*, axis_name):
            return gradients.transform("m", optax.tree.zeros_like, step, axis_name)

        monkeypatch.setitem(catalog.ALGORITHMS, "m:m", Entry(factory, "gradient"))
        return facts(which, "m:m", params, **fields)

    return count


def mean(x):
    return primitives.c_fp_s(x, **ON)


def serve(v, codec=TOP):
    return primitives.from_server(v, codec, **ON)


def coin(often, rarely, x):
    return branches.switch(jnp.int32(0), [often, rarely], x, shares=(0.75, 0.25))


@pytest.mark.release_except("simulate-3")
@pytest.mark.parametrize(
    ("place", "shape"),
    [("simulate", 1), ("simulate", 3), ("pmap", 2), ("devices", (2, 4))],
)
def test_all_workers_get_the_compressed_vector(place, shape):
    n = int(np.prod(shape))
    x = np.random.default_rng(0).normal(size=(n, D)).astype(np.float32)
    due = x.mean(0)
    due[np.argsort(abs(due))[:-50]] = 0

    def step(x, **on):
        return primitives.from_server(primitives.c_fp_s(x, **on), TOP, **on)

    if place == "pmap":
        got = jax.pmap(lambda x: step(x, **ON), "workers")(x)
    else:
        workers = getattr(Workers, place)(shape)
        on = {"axis_name": workers.axis_name}
        got = workers.spmd(lambda x: step(x, **on), in_specs=workers.spec)(x)
        assert got.shape == (D,)  # JAX's types say that all workers have the same
    np.testing.assert_allclose(got, np.broadcast_to(due, got.shape), atol=1e-6)


def test_the_key_is_shared_and_misuse_is_refused():
    codec, key = compressors.randk(0.5, mask="private"), jax.random.key(1)
    x = jnp.ones((3, 4, 16), jnp.bfloat16)
    got = jax.vmap(lambda v: primitives.from_server(v, codec, key=key, **ON), **ON)(x)
    assert (got.shape, got.dtype, got[0].sum()) == (x.shape, x.dtype, 64)
    assert (got == got[:1]).all()
    with pytest.raises(NameError, match="from_server"):
        serve(x)
    with pytest.raises(ValueError, match=r"buckets\.plan"):
        jax.vmap(lambda v: serve({"a": v}), **ON)(x)
    with pytest.raises(ValueError, match="keeps state"):
        jax.vmap(lambda v: serve(v, compressors.powersgd()), **ON)(jnp.ones((2, D)))


EXACT = compressors.identity()
DOWNLINKS = {  # (gradient, state) -> (estimate, state)
    "after a mean": (lambda g, s: (serve(mean(g)), s), SPARSE),
    "after payloads": (
        lambda g, s: (serve(primitives.gather_mean(g, TOP, **ON)[0]), s),
        SPARSE,
    ),
    "after owners": (
        lambda g, s: (serve(primitives.c_lp_s(g, TOP, **ON)[0]), s),
        SPARSE,
    ),
    "a step later": (lambda g, s: (serve(s), mean(g)), SPARSE),
    "twice": (lambda g, s: (serve(s) + serve(s * s), mean(g)), 2 * SPARSE),
    "under vmap": (
        lambda g, s: (jax.vmap(serve)(jnp.stack([s, s])).sum(0), mean(g)),
        2 * SPARSE,
    ),
    "with another mean": (lambda g, s: (serve(mean(g)) * mean(g[:1]), s), SPARSE + 4),
    "and directly later": (lambda g, s: (serve(m := mean(g)) + s, m), SPARSE + DENSE),
    "in a branch": (
        lambda g, s: (coin(lambda g: s + serve(mean(g) - s), mean, g),) * 2,
        0.75 * SPARSE + 0.25 * DENSE,
    ),
    "in two branches": (
        lambda g, s: (coin(serve, lambda v: serve(v, EXACT), mean(g)), s),
        0.75 * SPARSE + 0.25 * DENSE,
    ),
    "in a period": (
        lambda g, s: (
            branches.update_every(jnp.bool(1), 5, lambda _: serve(mean(g)), s),
            s,
        ),
        SPARSE / 5,
    ),
}


@pytest.mark.release_except("in a period")
@pytest.mark.parametrize("case", DOWNLINKS)
def test_the_payload_replaces_the_means_that_only_the_server_needs(own, case):
    step, due = DOWNLINKS[case]
    found = own(link_facts, lambda g, s, x, plan: step(g, s))
    assert found["downlink_bytes_per_worker"] == pytest.approx(due)


def test_ef21_p_sends_the_model_at_which_the_workers_compute(own):
    def step(unused, w, x, plan, gradient_fn):
        w = w + serve(x - w)
        return mean(gradient_fn(w)), w

    assert own(link_facts, step)["downlink_bytes_per_worker"] == SPARSE
    assert own(work_facts, step) == (1, 0, 1)


def test_buckets_add_up_and_the_devices_of_a_node_share(own):
    on = {"axis_name": ("node", "local")}

    def exchange(g):
        return (primitives.from_server(primitives.c_fp_s(g, **on), TOP, **on),)

    def step(g, s, x, plan):
        return buckets.plan(g, DENSE).map(exchange, g)[0], s

    found = own(link_facts, step, TREE, per_node=4)
    assert found["uplink_bytes_per_worker"] == 3 * DENSE / 4
    assert found["downlink_bytes_per_worker"] == 3 * SPARSE / 4


@pytest.mark.parametrize(
    ("step", "cure"),
    [
        (serve, "differs between workers"),
        (lambda g: coin(serve, abs, mean(g)), "identity"),
    ],
)
def test_a_doubtful_downlink_is_unknown(own, step, cure):
    with pytest.warns(UserWarning, match=cure):
        found = own(link_facts, lambda g, s, x, plan: (step(g), s))
    assert found["downlink_bytes_per_worker"] is None


WORK = {  # (gradient, parameters, batch gradient, full gradient) -> estimate
    "extragradient": (lambda g, x, f, _: mean(f(x - mean(g))), (2, 0, 2)),
    "unused": (lambda g, x, f, full: (f(x), full(x), mean(g))[2], (1, 0, 1)),
    "page": (
        lambda g, x, f, full: mean(coin(lambda x: g - f(x), full, x)),
        (1.75, 0.25, 1),
    ),
    "loop": (
        lambda g, x, f, _: mean(lax.fori_loop(0, 3, lambda _, y: f(y), g)),
        (4, 0, 1),
    ),
    "vmap": (
        lambda g, x, f, _: mean(jax.vmap(f)(jnp.stack([x] * 3)).sum(0)),
        (3, 0, 1),
    ),
}


@pytest.mark.parametrize("case", WORK)
def test_the_gradients_that_are_used_count(own, case):
    def step(g, s, x, plan, gradient_fn, full_gradient_fn):
        return WORK[case][0](g, x, gradient_fn, full_gradient_fn), s

    assert own(work_facts, step) == WORK[case][1]


def test_a_gradient_behind_a_coin_without_shares_is_unknown(own):
    def step(g, s, x, plan, gradient_fn):
        return mean(lax.cond(jnp.bool(1), gradient_fn, abs, g)), s

    with pytest.warns(UserWarning, match=r"epochs are unknown.*branches\.switch"):
        assert own(work_facts, step) == (None, None, 1)


@pytest.mark.release_except("local_sgd(local_steps=4, warmup_steps=40)-1-0.4")
@pytest.mark.parametrize(
    ("algorithm", "batches", "rounds"),
    [
        ("bytegrad(bucket_bytes=20000)", 1, 1),
        ("decentralized(topology=ring, bucket_bytes=20000)", 1, 1),
        ("decentralized(topology=one_peer_exponential)", 1, 1),
        ("scaffold(local_steps=4)", 1, 0.25),
        ("local_sgd(local_steps=4, warmup_steps=40)", 1, (40 + 160 / 4) / 200),
        ("marina(compressor=randk(0.1), probability=0.25)", 1.75, 1),
    ],
)
def test_the_work_of_known_algorithms(algorithm, batches, rounds):
    assert facts(work_facts, algorithm, TREE) == pytest.approx((batches, 0, rounds))
