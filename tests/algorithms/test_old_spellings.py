"""A general algorithm warns if it is not the method that its user will expect."""

import jax
import jax.numpy as jnp
import optax
import pytest

from bagua_jax import algorithms as alg
from bagua_jax import compressors
from bagua_jax.compressors import randk, topk
from bagua_jax.experiments import _config as config
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._setup.plans import chosen_plan
from bagua_jax.experiments.runs.finished import flat

pytestmark = [pytest.mark.quick, pytest.mark.filterwarnings("error::UserWarning")]

ROUNDS = {"axis_name": "w", "local_steps": 2}
DECAY = optax.cosine_decay_schedule(0.1, 10)


def trace(tx):
    step = jax.vmap(lambda x: tx.update(x, tx.init(x), x), axis_name="w")
    jax.eval_shape(step, jnp.ones((2, 3)))


def resolve(algorithm, **fields):
    raw = {"experiment": "a", "task": "quadratic", "algorithms": [algorithm]}
    return catalog.resolve(config.parse_experiment(raw | fields))[0]


@pytest.mark.parametrize(
    ("sparsifier", "method"),
    [
        (topk(0.05), "ef_sgd"),
        (compressors.block_topk(0.1), "ef_sgd"),
        (compressors.chain(topk(0.1), compressors.blockwise(8)), "ef_sgd"),
        (randk(0.1, mask="private"), "compressed_sgd"),
    ],
)
def test_a_sparsifier_warns_if_it_gets_scatter_reduce_unasked(sparsifier, method):
    with pytest.warns(UserWarning, match=f"^compressed_mean: no plan .* {method} "):
        alg.compressed_mean(sparsifier, axis_name="w")
    with pytest.warns(UserWarning, match="^diloco: no plan .* fedavg"):
        alg.diloco(sparsifier, **ROUNDS)
    for plan in "all_gather", "scatter_reduce":
        alg.compressed_mean(sparsifier, axis_name="w", plan=plan)


@pytest.mark.parametrize(
    ("options", "plan"),
    [
        ({"compressor": "topk(0.01)"}, "all_gather"),
        ({"compressor": "randk(0.1)"}, "linear_sum"),
        ({"compressor": {"name": "qsgd", "levels": 7}}, "scatter_reduce"),
        ({"compressor": "topk(0.1)", "aggregator": "median"}, "all_gather"),
        ({"compressor": "topk(0.1)", "plan": "ring"}, None),
        ({"name": "ef_sgd", "compressor": "topk(0.1)"}, None),
        ({"name": "diloco", "local_steps": 2}, None),
    ],
)
def test_other_plans_are_chosen_in_silence_and_known_to_reports(options, plan):
    run = resolve({"name": "compressed_mean"} | options)
    assert chosen_plan(flat(run.identity)) == plan


@pytest.mark.parametrize(
    "optimizer",
    [optax.sgd(0.1, 0.9), optax.adam(0.1), optax.rmsprop(0.1), optax.sign_sgd(0.1)],
)
def test_the_proximal_term_of_slowmo_warns_after_another_optimizer(optimizer):
    with pytest.warns(UserWarning, match="proximal acts after .* Use fedprox"):
        trace(optax.chain(optimizer, alg.slowmo(0.1, proximal=1.0, **ROUNDS)))
    trace(optax.chain(optimizer, alg.slowmo(0.1, **ROUNDS)))


def test_a_config_gets_that_warning_unless_its_sgd_is_plain():
    line = "slowmo(proximal=1, outer_momentum=0)"
    fields = {"local_epochs": 1, "rounds": 2, "clip_before": 1.0}
    plain = {"learning_rate": "cosine(0.1)", "momentum": 0, "weight_decay": 0.1}
    resolve(line, optimizer=plain, **fields)
    for other in "adamw(0.1)", "lion(0.1)", plain | {"momentum": 0.5}:
        with pytest.warns(UserWarning, match="Use fedprox"):
            resolve(line, optimizer=other, **fields)


WITH_OUTER = [
    k
    for k in alg.REGISTRY
    if ":" not in k and "outer_optimizer" in catalog.parameters(k)
]


@pytest.mark.parametrize("name", WITH_OUTER)
@pytest.mark.parametrize("argument", ["outer_learning_rate", "outer_momentum"])
def test_an_outer_optimizer_names_the_number_that_it_replaces(name, argument):
    known = catalog.parameters(name)
    options = ROUNDS | ({"fragments": 1} if "fragments" in known else {})
    make = getattr(alg, name)
    make(**options, **{argument: 0.3})
    make(**options, outer_optimizer=optax.sgd(0.1))
    make(**options, outer_optimizer=optax.sgd(0.3, 0.3), **{argument: 0.3})
    for value in 0.3, known[argument].default:
        with pytest.raises(
            ValueError, match=f"^{name}: would ignore {argument}, because"
        ):
            make(**options, outer_optimizer=optax.sgd(0.1), **{argument: value})


def test_a_config_refuses_the_replaced_numbers_that_it_has_chosen():
    entry = {"name": "diloco", "local_steps": 2, "outer_optimizer": "sgd(1.0)"}
    stored = resolve(entry).algorithm.arguments
    resolve(entry | stored)
    for changed in entry | {"outer_momentum": 0.9}, stored | {"outer_momentum": 0.5}:
        with pytest.raises(
            config.ConfigError, match="would ignore outer_momentum, because"
        ):
            resolve(entry | changed)


def test_acco_refuses_a_rate_that_is_not_that_of_its_optimizer():
    for rate in 0.1, DECAY:
        trace(alg.acco(rate, axis_name="w", inner_optimizer=optax.adam(rate)))
        with pytest.raises(ValueError, match="would ignore learning_rate"):
            trace(alg.acco(0.2, axis_name="w", inner_optimizer=optax.adam(rate)))
    with pytest.raises(config.ConfigError, match="would ignore learning_rate"):
        resolve("acco(learning_rate=0.2, inner_optimizer=sgd(0.1))")


def test_ef_sgd_says_that_a_schedule_changes_it():
    with pytest.warns(UserWarning, match="with a schedule .* fedavg"):
        resolve("ef_sgd(compressor=topk(0.1))", optimizer="sgd(cosine(0.1))")
