"""Make the whole update of a registered algorithm: the algorithm with SGD."""

import inspect
from collections.abc import Mapping
from typing import Any

import optax

from bagua_jax import algorithms
from bagua_jax._internal.extra_args import starts_from_init, with_known_keywords

AXIS = "workers"
"""The axis on which studies and predictions run a transform."""

REGISTRY = algorithms.REGISTRY


def with_sgd(
    name: str, options: Mapping[str, Any], learning_rate: Any, momentum: Any = None
) -> optax.GradientTransformationExtraArgs:
    """Put SGD before or after an algorithm, or give the rate to one that optimizes.

    An algorithm that needs to know the rate of SGD gets it, unless the options have it.
    """
    entry = REGISTRY[name]
    options = {"axis_name": AXIS, **options}
    if entry.is_optimizer:
        if "learning_rate" in options:
            return entry.factory(**options)
        return entry.factory(learning_rate, **options)
    if "learning_rate" in inspect.signature(entry.factory).parameters:
        options.setdefault("learning_rate", learning_rate)
    sgd, tx = optax.sgd(learning_rate, momentum), entry.factory(**options)
    return optax.chain(*((tx, sgd) if entry.placement == "gradient" else (sgd, tx)))


def update(tx: Any, grads: Any, state: Any, params: Any, extra: dict[str, Any]) -> Any:
    """Call ``tx.update`` with those of the extra arguments that it accepts."""
    with starts_from_init(True):
        return with_known_keywords(tx.update, (grads, state, params), extra)
