"""``optax.inject_hyperparams`` works with the ``static_args`` of every release."""

import inspect

import jax
import jax.numpy as jnp
import optax
import pytest
from compatibility.test_names import RECORDED, arguments
from table import ONE_EACH

from bagua_jax._internal import renamed
from bagua_jax.algorithms import REGISTRY, scaffnew, slowmo

pytestmark = pytest.mark.quick

# These have been in the injected state since 0.2.0, and work when they are traced.
SEEDS = ("demo", "one_bit_adam", "one_bit_lamb", "zero_one_adam")


def injected_names(tx) -> set[str]:
    """Trace a step, and return the hyperparameters in the state."""
    step = jax.vmap(lambda x: tx.update(x, tx.init(x), x)[1], axis_name="workers")
    return set(jax.eval_shape(step, jnp.ones((8, 5))).hyperparams)


@pytest.mark.parametrize("row", ONE_EACH, ids=lambda row: row.algorithm)
def test_no_later_argument_is_injected(row):
    """A new number must default to None: it would be traced, and change the state."""
    name, factory = row.algorithm, REGISTRY[row.algorithm].factory
    today, former = (
        inspect.signature(factory).parameters,
        renamed.ARGUMENTS.get(name, {}),
    )
    releases = [x["modules"]["bagua_jax.algorithms"] for x in RECORDED.values()]
    # The arguments that all its releases had.
    static = set(today).intersection(
        *({former.get(k, k) for k in arguments(x[name])} for x in releases if name in x)
    )
    options = {k: x for k, x in row.options.items() if k in static}
    tx = optax.inject_hyperparams(factory, static)(axis_name="workers", **options)
    assert injected_names(tx) == ({"seed"} if name in SEEDS else set())


def test_a_later_argument_can_be_passed_and_named():
    options = {"axis_name": "workers", "local_steps": 2, "proximal": 0.5}
    static = "local_steps", "bucket_bytes", "warmup_steps", "proximal"
    tx = optax.inject_hyperparams(slowmo, static)(0.1, **options)
    step = jax.vmap(
        lambda x: tx.update(0 * x, tx.init(0 * x), x)[0], axis_name="workers"
    )
    apart = jnp.array([1.0, 2.0])  # equal weights would count as loaded
    assert jax.jit(step)(apart).tolist() == pytest.approx([-0.05, -0.1])


@pytest.mark.parametrize("options", [{}, {"probability": 0.5}])
def test_scaffnew_keeps_the_injected_seed_in_programs_that_name_probability(options):
    """This is the state of 0.6.0; that of 0.5.0 had no seed."""
    static = "local_steps", "bucket_bytes", "warmup_steps", "probability"
    make = optax.inject_hyperparams(scaffnew, static)
    tx = make(axis_name="workers", local_steps=2, **options)
    assert injected_names(tx) == {"seed"}
