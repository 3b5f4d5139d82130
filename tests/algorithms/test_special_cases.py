"""A paper's name is the very program of a general algorithm, and has its contracts."""

import re
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from table import SPECIAL_CASES

from bagua_jax import aggregators, testing
from bagua_jax import algorithms as alg
from bagua_jax._internal.jaxprs import exchanges
from bagua_jax.algorithms.fedavg import _adaptive
from bagua_jax.compressors import minmax_uint8, qsgd, randk, topk

pytestmark = pytest.mark.quick

GATHER = {"plan": "all_gather"}
BUCKETS = {"bucket_bytes": 64, "seed": 3}
ROUNDS = {"local_steps": 3}
RATE = {"outer_learning_rate": 0.5}
ADAPTIVE = {"outer_learning_rate": 0.1, "b1": 0.5, "b2": 0.75, "eps": 0.1}


def adaptive(second_moment):
    """test_papers.py compares these servers with NumPy."""
    return {"outer_optimizer": _adaptive("", second_moment, *ADAPTIVE.values())}


# The name, the general algorithm, the arguments of both, and those of each.
EQUAL = [
    (
        "compressed_sgd",
        "compressed_mean",
        BUCKETS | {"compressor": randk(0.5)},
        {},
        GATHER | {"error_feedback": "none"},
    ),
    ("ef_sgd", "compressed_mean", BUCKETS | {"compressor": topk(0.3)}, {}, GATHER),
    ("fedavg", "local_sgd", ROUNDS, {}, {}),
    (
        "fedavg",
        "diloco",
        ROUNDS | {"compressor": qsgd(7), "seed": 3},
        RATE,
        GATHER | {"outer_optimizer": optax.sgd(0.5)},
    ),
    (
        "fedavgm",
        "diloco",
        ROUNDS,
        RATE | {"outer_momentum": 0.3},
        {"outer_optimizer": optax.sgd(0.5, 0.3)},
    ),
    ("fedbuff", "diloco", ROUNDS, RATE, {"outer_optimizer": optax.sgd(0.5)}),
    (
        "fedasync",
        "fedprox",
        ROUNDS | {"optimizer": optax.sgd(0.1, 0.5), "proximal": 0.5},
        {"mixing": 1.0},
        {},
    ),
    ("fedadam", "diloco", ROUNDS, ADAPTIVE, adaptive(lambda v, s: 0.75 * v + 0.25 * s)),
    (
        "fedyogi",
        "diloco",
        ROUNDS | {"compressor": minmax_uint8()},
        ADAPTIVE,
        GATHER | adaptive(lambda v, s: v - 0.25 * s * jnp.sign(v - s)),
    ),
]
every_name = pytest.mark.parametrize("row", EQUAL, ids=lambda row: "-".join(row[:2]))


def program(name, options):
    tx = getattr(alg, name)(axis_name="w", **options)
    trace = jax.make_jaxpr(lambda u, x: tx.update(u, tx.init(x), x), (), [("w", 3)])
    params = {"a": jnp.ones((700, 7)), "b": jnp.ones(5, jnp.bfloat16)}
    return re.sub("0x[0-9a-f]+", "", str(trace(params, params)))


def test_every_special_case_has_a_row():
    rows = {row[:2] for row in EQUAL} | {("local_only", "local_sgd")}  # see below
    assert SPECIAL_CASES.items() <= rows


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("fedavg", {}),
        ("fedavgm", RATE),
        ("fedadam", ADAPTIVE),
        ("fedyogi", ADAPTIVE),
        ("fedprox", {"optimizer": optax.sgd(0.1), "proximal": 0.5}),
    ],
)
def test_with_a_median_the_server_follows_the_middle_client(name, options):
    gradients = jnp.array([[1.0, -2.0], [3.0, 50.0], [-50.0, 5.0]])
    middle = jnp.broadcast_to(jnp.array([1.0, 5.0]), gradients.shape)

    def trained(aggregator, gradient):
        given = ROUNDS | options | {"aggregator": aggregator}
        tx = getattr(alg, name)(axis_name="w", **given)
        if name != "fedprox":
            tx = optax.chain(optax.sgd(0.1), tx)

        def step(_, carry):
            updates, state = tx.update(gradient, carry[1], carry[0])
            return carry[0] + updates, state

        return jax.lax.fori_loop(0, 6, step, (jnp.ones(2), tx.init(jnp.ones(2))))[0]

    found = jax.vmap(partial(trained, aggregators.median()), axis_name="w")(gradients)
    due = jax.vmap(partial(trained, None), axis_name="w")(middle)
    np.testing.assert_allclose(found, due, atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("n", [1, 3])
def test_local_only_is_local_sgd_before_its_first_exchange_and_sends_nothing(n):
    keys = jax.random.split(jax.random.key(0))
    gradients = {
        "a": jax.random.normal(keys[0], (n, 7, 700, 7)),
        "b": jax.random.normal(keys[1], (n, 7, 5), jnp.bfloat16),
    }

    def trained(algorithm, gradients):
        tx = optax.chain(optax.sgd(0.01, 0.9), algorithm)

        def step(carry, gradient):
            updates, state = tx.update(gradient, carry[1], carry[0])
            return (optax.apply_updates(carry[0], updates), state), None

        x = jax.tree.map(lambda x: jnp.ones_like(x[0]), gradients)
        return jax.lax.scan(step, (x, tx.init(x)), gradients)[0][0]

    alone = partial(trained, alg.local_only(axis_name="w", local_steps=2))
    never = partial(trained, alg.local_sgd(axis_name="w", local_steps=8))
    models = (jax.jit(jax.vmap(f, axis_name="w"))(gradients) for f in (alone, never))
    jax.tree.map(np.testing.assert_array_equal, *models)
    one = jax.tree.map(lambda x: x[0], gradients)
    assert not exchanges(jax.make_jaxpr(alone, (), [("w", n)])(one).jaxpr, ["w"])


@every_name
def test_a_name_has_the_program_of_its_general_algorithm(row):
    name, general, shared, of_name, of_general = row
    assert program(name, shared | of_name) == program(general, shared | of_general)


@pytest.mark.release
@every_name
def test_a_name_passes_check_algorithm(row):
    name, _, shared, of_name, _ = row
    floor = 2.0 if row[1] in ("local_sgd", "fedprox") else 0.99
    testing.check_algorithm(name, options=shared | of_name, floor=floor, workers=[3])


def test_a_refusal_names_the_method_that_takes_the_compressor():
    with pytest.raises(ValueError, match="^compressed_sgd: .* Use ef_sgd.* unsafe"):
        alg.compressed_sgd(topk(0.1), axis_name="w")
    with pytest.raises(ValueError, match="^ef_sgd: .* Use compressed_sgd.* unsafe"):
        alg.ef_sgd(randk(0.1), axis_name="w")
    alg.compressed_sgd(topk(0.1), axis_name="w", unsafe=True)
    alg.ef_sgd(randk(0.1), axis_name="w", unsafe=True)
