"""Give the experiment's decay and moments to a method that is its own optimizer."""

from bagua_jax.experiments._config import (
    AlgorithmConfig,
    ConfigError,
    ExperimentConfig,
    Run,
)
from bagua_jax.experiments._setup.lookup import parameters, uses_optimizer

FIELDS = "weight_decay", "b1", "b2", "eps"
_INNER = "inner_optimizer"  # an argument that takes a whole optimizer
_KEEP = "To keep the difference, write the optimizer in the entries that use it."


def taken(algorithm: AlgorithmConfig) -> set[str]:
    """Return the arguments that an entry leaves to the experiment's optimizer.

    An ``eps`` is Adam's only next to a ``b2``; ``dion`` has another one.
    """
    known = {} if uses_optimizer(algorithm) else parameters(algorithm.name)
    names = {*FIELDS} if "b2" in known else {*FIELDS} - {"eps"}
    return names.intersection(known).difference(algorithm.arguments)


def inherited(
    algorithm: AlgorithmConfig, config: ExperimentConfig | Run
) -> dict[str, float]:
    """Return the optimizer's values that replace defaults of an algorithm."""
    if not (names := taken(algorithm)):
        return {}
    known = parameters(algorithm.name)
    return {
        name: value
        for name, value in config.optimizer.given().items()
        if name in names and value != (known[name].default or 0)
    }


def require_equal(algorithm: AlgorithmConfig, config: ExperimentConfig) -> None:
    """Refuse a comparison in which an algorithm would lack a setting of the others.

    Any method could have a weight decay. ``b1`` and ``b2`` mean nothing to a method
    without such arguments, such as ``demo``.
    """
    if uses_optimizer(algorithm) or algorithm.arguments.get(_INNER):
        return
    known = parameters(algorithm.name)
    given = config.optimizer.given()
    where = f"algorithms.{algorithm.label}: is its own optimizer"
    needed = FIELDS if _INNER in known else ["weight_decay"]
    lacking = [name for name in needed if given.get(name) and name not in known]
    if lacking and _INNER in known:
        raise ConfigError(
            f"{where}, so it would lack the experiment's {', '.join(lacking)}. Write "
            f"the optimizer in its entry, as `{_INNER}`."
        )
    if lacking:
        raise ConfigError(
            f"{where}, and has no weight decay. For equal settings, remove "
            f"weight_decay from the optimizer. {_KEEP}"
        )
    masks = [name for name in given if name.endswith("mask")]
    if (
        masks
        and given.get("weight_decay")
        and "weight_decay" not in algorithm.arguments
    ):
        raise ConfigError(
            f"{where}, and does not get the experiment's {masks[0]}. To let all its "
            f"parameters decay, write `weight_decay: {given['weight_decay']:g}` in its "
            "entry; or write 0."
        )
