"""The oracles again, with arguments that differ from their defaults and each other."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from oracles import Oracle, topologies
from oracles.exchanges import topk
from stepping import AXIS, assert_runs_as, claims_unbiased, exact_problem, half, halve
from table import ORACLES

from bagua_jax import algorithms, compressors
from bagua_jax.algorithms import REGISTRY
from bagua_jax.topologies import from_matrix

p = exact_problem(6)
_links = np.triu(np.random.default_rng(0).uniform(-0.05, 0.15, (6, 6)).clip(0), 1)
W = _links + _links.T + np.diag(1 - (_links + _links.T).sum(1))  # unequal degrees
SMALL = {"bucket_bytes": 400}
GRAPH = {"topology": from_matrix(W)} | SMALL
HALF, EXACT = {"compressor": half()}, {"compressor": compressors.identity()}
BETAS = 0.8, 0.95, 0.02
ADAM = dict(zip(("b1", "b2", "eps"), BETAS, strict=True), learning_rate=0.03) | SMALL
ROUNDS = {"local_steps": 3, "warmup_steps": 4} | SMALL
OUTER = ROUNDS | {"outer_learning_rate": 0.55, "outer_momentum": 0.35}
GIVEN = ROUNDS | {"outer_optimizer": optax.sgd(0.55, 0.35, nesterov=True)}
LIMITS = {"max_coeff": 2.5, "min_coeff": 1.2, "coeff_beta": 0.7}
LIMITS |= {"factor_max": 1.5, "factor_min": 0.99, "factor_threshold": 0.02}
DION = {"learning_rate": 0.1, "momentum": 0.6, "weight_decay": 0.05, "seed": 3}
DION |= {"rank_fraction": 0.5, "eps": 0.02, "others": optax.sgd(0.1)}


def mixing(n):
    return W


def warmed(oracle, steps=4):
    """Average in the first steps, and start the oracle from their result."""

    def step(state, grads, t, rounding):
        if t >= steps:
            return oracle.step(state, grads, t - steps, rounding)
        return oracle.init(state["x"] - p.lr * grads.mean(0))

    return Oracle(oracle.init, step)


def edit(module):
    return warmed(module.oracle(p.lr, 3, p.leaves, 0.8, 2, 0.55, 0.35))


def streaming(module):
    return warmed(
        module.oracle(p.sgd, 3, module.parts(p, 2), 1, 0.5, 0.55, 0.35, np.copy)
    )


def pairs(k):
    return topologies.shift_one_peers(p.n, k)


ROWS = [
    (
        "choco_sgd",
        GRAPH | HALF | {"consensus_step_size": 0.4},
        lambda module: module.oracle(p.sgd, mixing, 0.4, halve),
    ),
    (
        "delayed_choco",
        GRAPH | HALF | {"consensus_step_size": 0.2, "staleness": 3},
        lambda module: module.oracle(p.sgd, mixing, 0.2, halve, 3),
    ),
    (
        "deep_squeeze",
        GRAPH | HALF | {"consensus_step_size": 0.3},
        lambda module: module.oracle(p.sgd, mixing, 0.3, halve),
    ),
    (
        "ecd_psgd",
        GRAPH | {"compressor": claims_unbiased(half(), 0.25)},
        lambda module: module.oracle(p.sgd, mixing, halve),
    ),
    ("exact_diffusion", GRAPH, lambda module: module.oracle(p.sgd, mixing)),
    (
        "diana",
        {"compressor": claims_unbiased(compressors.topk(0.2)), "alpha": 0.3},
        lambda module: module.oracle(p.lr, p.buckets(), topk(0.2), 0.3),
    ),
    (
        "cocktail_sgd",
        {"compressor": compressors.topk(0.4), "ratio": 0.6, "seed": 3},
        lambda module: module.oracle(
            p.lr, p.buckets(), module.masks(0.6, p, seed=3), topk(0.4), 0
        ),
    ),
    (
        "des_loc",
        ADAM | {"local_steps": 2, "mu_steps": 3, "nu_steps": 5},
        lambda module: module.oracle(0.03, (2, 3, 5), *BETAS, 0),
    ),
    (
        "qadam",
        ADAM | EXACT | {"warmup_steps": 9, "weight_decay": 0.05},
        lambda module: module.oracle(
            0.03, None, 9, *BETAS, 0.05, compressed=False, bound=10
        ),
    ),
    (
        "one_bit_adam",
        ADAM | HALF | {"warmup_steps": 9},
        lambda module: module.oracle(0.03, p.buckets(400), 9, *BETAS, halve, 10),
    ),
    (
        "one_bit_lamb",
        ADAM | HALF | LIMITS | {"warmup_steps": 9},
        lambda module: module.oracle(
            0.03, p.buckets(400), p.leaves, 9, *BETAS, 0, LIMITS.values(), halve, 10
        ),
    ),
    (
        "zero_one_adam",
        ADAM
        | HALF
        | {
            "var_freeze_step": 17,
            "var_update_scaler": 2,
            "local_step_scaler": 7,
            "local_step_clipper": 5,
        },
        lambda module: module.oracle(
            lambda t: 0.03,
            p.buckets(400),
            module.variance_steps(2, 17),
            module.sync_steps(17, 7, 5, p.steps),
            *BETAS,
            halve,
            10,
        ),
    ),
    (
        "dion",
        DION,
        lambda module: module.oracle(0.1, p.matrices("dion", DION), 0.6, 0.05, 0.02),
    ),
    (
        "diloco",
        OUTER | {"warmup_steps": 0},
        lambda module: module.oracle(p.sgd, 3, 0.55, 0.35),
    ),
    ("eager_diloco", GIVEN, lambda module: warmed(module.oracle(p.lr, 3, 0.55, 0.35))),
    ("edit", OUTER | {"threshold": 0.8, "watch_rounds": 2}, edit),
    ("edit", GIVEN | {"threshold": 0.8, "watch_rounds": 2}, edit),
    ("streaming_diloco", OUTER | {"fragments": 2}, streaming),
    ("streaming_diloco", GIVEN | {"fragments": 2}, streaming),
    (
        "noloco",
        OUTER | {"topology": "shift_one"},
        lambda module: warmed(module.oracle(p.lr, 3, pairs, 0.35, 0.55)),
    ),
    (
        "scaffold",
        ROUNDS | {"schedule": optax.constant_schedule(0.1)},
        lambda module: warmed(module.oracle(p.lr, 3)),
    ),
    (
        "slowmo",
        OUTER | {"learning_rate": 0.1},
        lambda module: warmed(module.oracle(p.sgd, 3, 0.35, 0.55, 0.1)),
    ),
    (
        "sparse_loco",
        ROUNDS
        | {
            "compressor": compressors.topk(0.3),
            "bucket_bytes": 1,
            "sparse_vectors": True,
        },
        lambda module: warmed(module.oracle(p.lr, 3, p.leaves, topk(0.3), 0.95, 1.0)),
    ),
]


@pytest.mark.release_except(
    "choco_sgd", "diana", "qadam", "one_bit_adam", "zero_one_adam", "slowmo"
)
@pytest.mark.parametrize(("name", "options", "oracle"), ROWS, ids=[r[0] for r in ROWS])
def test_unusual_values_follow_the_oracle(name, options, oracle):
    entry, sgd = REGISTRY[name], optax.sgd(p.lr)
    with jax.enable_x64(True):
        tx = entry.factory(**options, axis_name=AXIS)
        if not entry.is_optimizer:
            tx = optax.chain(*[tx, sgd] if entry.placement == "gradient" else [sgd, tx])
        assert_runs_as(oracle(ORACLES[name]), tx, p, ["vmap"], own=entry.own_params)


@pytest.mark.release_except("16")
@pytest.mark.parametrize("leaves", [1, 16])
def test_a_compressor_needs_no_rule_for_vmap(leaves, devices):
    def decode(sent, like):
        like = jax.ShapeDtypeStruct(like.shape, like.dtype)
        return jax.pure_callback(lambda x: np.asarray(x, np.float32), like, sent)

    facts = compressors.CompressorFacts(
        name="half",
        unbiased=False,
        payload_bytes=lambda like: 2 * like.size,
        source="float16",
        delta=lambda d: 0.99,
    )
    half = compressors.Compressor(
        lambda x: (), lambda _, x, s: (jnp.float16(x), s), decode, facts
    )
    tx = algorithms.ef21(half, axis_name="w", bucket_bytes=8)
    grads = [jnp.arange(8.0).reshape(4, 2) + k for k in range(leaves)]
    with pytest.warns(UserWarning, match="jax.vmap refuses"):
        means = jax.pmap(lambda g: tx.update(g, tx.init(g), g)[0], "w")(grads)
    np.testing.assert_array_equal(np.array(means)[:, 0], np.mean(grads, 1))
