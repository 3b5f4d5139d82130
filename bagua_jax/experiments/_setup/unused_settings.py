"""Settings of the experiment's optimizer that a method with its own does not get."""

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import AlgorithmConfig, ExperimentConfig
from bagua_jax.experiments._setup.lookup import parameters, uses_optimizer

FIELDS = "weight_decay", "b1", "b2"
_INNER = "inner_optimizer"  # an argument that takes a whole optimizer


def of(algorithm: AlgorithmConfig, config: ExperimentConfig) -> dict[str, float]:
    """Return the config's values that an algorithm neither states nor has anyway.

    Any method could have a weight decay. ``b1`` and ``b2`` mean nothing to a method
    without such arguments, such as ``demo``.
    """
    if uses_optimizer(algorithm) or algorithm.arguments.get(_INNER):
        return {}
    defaults = {name: x.default for name, x in parameters(algorithm.name).items()}
    for name in FIELDS if _INNER in defaults else ["weight_decay"]:
        defaults.setdefault(name, 0)
    return {
        name: value
        for name, value in config.optimizer.given().items()
        if name in defaults.keys() & FIELDS
        and name not in algorithm.arguments
        and value != (defaults[name] or 0)
    }


def warn_of(algorithm: AlgorithmConfig, config: ExperimentConfig) -> bool:
    """Warn if an algorithm misses such values, and return whether it does."""
    missed = {name: f"{name}: {x:g}" for name, x in of(algorithm, config).items()}
    if not missed:
        return False
    known = parameters(algorithm.name)
    message = (
        f"algorithms.{algorithm.label}: is its own optimizer, so it does not get the "
        f"experiment's {', '.join(missed)}."
    )
    if taken := [text for name, text in missed.items() if name in known]:
        message += f" Write `{', '.join(taken)}` in its entry, or other values."
    if _INNER in known:
        message += f" Write the optimizer in its entry, as `{_INNER}`."
    elif missed.keys() - known.keys():
        message += (
            " It has no weight decay. For equal settings, remove weight_decay from "
            "the optimizer. To keep the difference, write the optimizer in the entries "
            "that use it."
        )
    warn(message)
    return True
