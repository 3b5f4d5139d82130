"""The check of a chain judges what an optimizer does, however it is written."""

import inspect

import any_optimizer
import jax
import jax.numpy as jnp
import optax
import pytest
from optax import chain, contrib, projections
from table import ONE_EACH, ids

import bagua_jax
from bagua_jax import algorithms as alg

AXIS = "workers"
PARAMS = {"k": jnp.linspace(-1, 1, 48).reshape(8, 6), "b": jnp.linspace(1, 2, 6)}
MEAN = alg.gradient_allreduce(axis_name=AXIS)
LOCAL = alg.local_sgd(local_steps=2, axis_name=AXIS)
QADAM = alg.qadam(0.1, warmup_steps=2, axis_name=AXIS)
DGC = alg.dgc(ratio=0.5, axis_name=AXIS)
SGD, HEAVY = optax.sgd(0.1), optax.sgd(0.1, momentum=0.9)
WARMUP = optax.warmup_cosine_decay_schedule(0.0, 1e-4, 2000, 100_000)

LAST, BEFORE, TWO = "must come last", "has the optimizer before it", "has another one"
SECOND, UNDOES = "momentum=0", "undoes every exchange"


def verdict(*parts, offered=()):
    """Return the reason for which a chain is refused, or None."""
    tx = chain(*parts)

    def step(scale):
        grads = optax.tree.scale(scale, PARAMS)
        norm = optax.tree.norm
        known = {"value": scale, "grad": grads, "value_fn": norm, "obj_fn": norm}
        return tx.update(
            grads, tx.init(PARAMS), PARAMS, **{name: known[name] for name in offered}
        )

    try:
        jax.eval_shape(jax.vmap(step, axis_name=AXIS), jnp.ones(4))
    except ValueError as error:
        reasons = LAST, BEFORE, TWO, SECOND, UNDOES
        return next((x for x in reasons if x in str(error)), error)
    return None


def stateless(function):
    return optax.stateless(lambda u, p: jax.tree.map(function, u, p))


# --- every optimizer ---

OPTIMIZERS = any_optimizer.OPTIMIZERS | {
    "lbfgs": optax.lbfgs,
    "noisy_sgd": lambda rate: optax.noisy_sgd(rate, key=0),
    "polyak_sgd": optax.polyak_sgd,
    "momo": contrib.momo,
    "momo_adam": contrib.momo_adam,
    "sophia": contrib.sophia,
    "heavy": lambda rate: optax.sgd(rate, 0.9),
    "nadam": optax.nadam,
    "nadamw": optax.nadamw,
    "warm-up": lambda _: optax.adam(WARMUP),
    "late start": lambda rate: optax.adam(lambda t: jnp.where(t < 500, 0, rate)),
    "tiny rate": lambda _: optax.adam(1e-9),
    "16 micro-batches": lambda rate: optax.MultiSteps(optax.adam(rate), 16),
    "flattened": lambda rate: optax.flatten(optax.adam(rate)),
    "sign by where": lambda rate: stateless(lambda u, p: jnp.where(u > 0, -rate, rate)),
    "by an inverse": lambda rate: stateless(
        lambda u, p: -rate * jnp.linalg.inv(jnp.diag(1 + u.ravel() ** 2))[0, 0] * u
    ),
}
OFFERED = dict.fromkeys(["polyak_sgd", "momo", "momo_adam"], ["value"]) | {
    "lbfgs": ["value", "grad", "value_fn"],
    "sophia": ["obj_fn"],
}
# From their equations. Of the others, the mean update is not that of the mean gradient.
LINEAR = "sgd heavy noisy_sgd optimistic_gradient_descent schedule_free_sgd".split()
WITHOUT_MOMENTUM = [
    *"acprop adadelta adafactor adagrad cocob dog dowg fromage lbfgs noisy_sgd".split(),
    *"optimistic_gradient_descent polyak_sgd rmsprop rprop sam sgd sign_sgd".split(),
    *("sign by where", "by an inverse"),
]


def test_no_optimizer_of_optax_is_missing():
    public = inspect.getmembers(optax, callable) + inspect.getmembers(contrib, callable)
    with_rate = {
        name
        for name, make in public
        if name.islower()
        and not name.startswith(("_", "scale_by"))
        and "learning_rate" in inspect.signature(make).parameters
    }
    # The first needs the gradients of single examples, and the second is a wrapper.
    assert with_rate - OPTIMIZERS.keys() == {"dpsgd", "schedule_free"}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.release_except("heavy-*", "adamw-*", "lars-plain", "adopt-plain")
@pytest.mark.parametrize("decay", [0, 5e-4], ids=["plain", "decayed"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_every_optimizer_before_and_after_each_kind_of_algorithm(name, decay):
    tx = OPTIMIZERS[name](0.05)
    if decay:
        tx = chain(optax.add_decayed_weights(decay), tx)
    expected = {
        "mean first": ((MEAN, tx), None),
        "mean last": ((tx, MEAN), None if name in LINEAR else BEFORE),
        "models first": ((LOCAL, tx), LAST),
        "models last": (
            (tx, LOCAL),
            UNDOES if name in any_optimizer.TAKING_BACK else None,
        ),
        "optimizer first": ((QADAM, tx), TWO),
        "optimizer last": ((tx, QADAM), TWO),
        "momentum first": ((DGC, tx), None if name in WITHOUT_MOMENTUM else SECOND),
    }
    offered = OFFERED.get(name, ())
    found = {k: verdict(*parts, offered=offered) for k, (parts, _) in expected.items()}
    assert found == {k: reason for k, (_, reason) in expected.items()}


# --- every way to write a decay ---

DECAYS = {
    "by hand": stateless(lambda u, p: u + 1e-4 * p),
    "a quotient": stateless(lambda u, p: u + p / 10_000),
    "a difference": stateless(lambda u, p: u + p - 0.9999 * p),
    "of 1": stateless(lambda u, p: u + p),
    "lasso": stateless(lambda u, p: u + 1e-4 * jnp.sign(p)),
    "masked": optax.add_decayed_weights(1e-4, {"k": True, "b": False}),
    "injected": optax.inject_hyperparams(optax.add_decayed_weights)(1e-4),
    "scheduled": optax.inject_hyperparams(optax.add_decayed_weights)(WARMUP),
}


@pytest.mark.release
@pytest.mark.parametrize("name", DECAYS)
def test_a_decay_changes_no_verdict(name):
    decay = DECAYS[name]
    for parts in (decay, HEAVY), (chain(decay, SGD),), (optax.trace(0.9), decay, SGD):
        assert verdict(LOCAL, *parts) == LAST
        assert verdict(*parts, LOCAL) is None
    assert verdict(SGD, LOCAL, decay) is None
    assert verdict(decay, DGC, SGD) is None
    assert verdict(DGC, decay, HEAVY) == SECOND


# --- what is no optimizer ---


def on_the_new_model(project):
    return optax.stateless(
        lambda u, p: optax.tree.sub(project(optax.apply_updates(p, u)), p)
    )


def soft_threshold(u, p):
    return jnp.sign(p + u) * jnp.maximum(abs(p + u) - 0.01, 0) - p


HARMLESS = {
    **{
        name: on_the_new_model(getattr(projections, f"projection_{name}"))
        for name in "l1_ball l2_ball l2_sphere linf_ball non_negative simplex".split()
    },
    "shrunk": stateless(lambda u, p: 0.99 * (p + u) - p),
    "on a grid": stateless(lambda u, p: jnp.round((p + u) * 64) / 64 - p),
    "elastic net": chain(optax.add_decayed_weights(-1e-4), stateless(soft_threshold)),
    "orthogonal": stateless(
        lambda u, p: jnp.linalg.qr(p + u)[0] - p if u.ndim > 1 else u
    ),
    "pruned": stateless(lambda u, p: u * (p != 0)),
    "a fixed row": stateless(lambda u, p: u.at[0].set(0)),
    "a mask in the state": optax.GradientTransformation(
        lambda p: jax.tree.map(lambda x: jnp.float32(x > 0), p),
        lambda u, masks, p: (jax.tree.map(jnp.multiply, u, masks), masks),
    ),
    "cast": stateless(lambda u, p: u.astype(jnp.bfloat16).astype(u.dtype)),
    "guarded": optax.apply_if_finite(optax.identity(), 3),
}
RESCALING = {
    "trust ratio": optax.scale_by_trust_ratio(),
    "centralized": optax.centralize(),
    "every third": optax.apply_every(3),
    "negative after its end": optax.scale_by_schedule(lambda t: 1 - t / 1000),
    "adaptive clipping": optax.adaptive_grad_clip(0.01),
    **{
        name: getattr(optax, f"scale_by_{name}")()
        for name in "adam adan belief lbfgs lion novograd rms stddev yogi".split()
    },
}


@pytest.mark.release_except("simplex", "elastic net", "trust ratio", "negative*")
@pytest.mark.parametrize("name", HARMLESS | RESCALING)
def test_a_transform_that_does_not_descend_is_no_optimizer(name):
    tx = (HARMLESS | RESCALING)[name]
    assert verdict(SGD, LOCAL, tx) == (None if name in HARMLESS else LAST)
    assert verdict(tx, MEAN) is None
    assert verdict(tx, QADAM, tx) is None


def test_brackets_around_a_declared_optimizer_change_nothing():
    local = bagua_jax.local(optax.adam(0.1), AXIS)
    assert verdict(chain(optax.clip(1.0), chain(local)), MEAN) is None
    assert verdict(chain(local, optax.adam(0.1)), MEAN) == BEFORE


@pytest.mark.filterwarnings("ignore")
@pytest.mark.release_except("bytegrad*", "diloco*", "signum*")
@pytest.mark.parametrize("row", ONE_EACH, ids=ids(ONE_EACH))
def test_a_second_algorithm_is_judged_by_its_placement(row):
    other = row.make(AXIS)
    if row.placement == "gradient":
        assert verdict(SGD, LOCAL, other) == LAST
        assert verdict(other, MEAN, SGD) is None
    elif row.placement == "weight":
        assert verdict(SGD, LOCAL, other) is None
        assert verdict(SGD, LOCAL, optax.masked(other, True)) is None
    else:
        assert verdict(LOCAL, other) == LAST
        assert verdict(QADAM, other) == TWO
