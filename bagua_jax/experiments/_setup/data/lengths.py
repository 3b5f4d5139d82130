"""The steps of a run whose length is given in ``epochs`` or in ``tokens``."""

from bagua_jax.experiments._config import Conditions, ConfigError
from bagua_jax.experiments._config.fields import MAX_COUNT
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup.data import inputs, split_seed
from bagua_jax.experiments._setup.data.feed import feed


def steps_of(config: Conditions) -> int:
    """Return the steps in which all workers together read so much of the data.

    Raises:
        ConfigError: for ``tokens`` of a task that has none, or for too many.
    """
    epochs = config.epochs or (config.tokens or 0) / of_epoch(config, "tokens")
    steps = max(1, round(epochs * _epoch(config)[0]))
    if config.tokens and steps > MAX_COUNT:
        raise ConfigError(
            f"tokens: {config.tokens:g} need {steps:,} steps, and a run may have at "
            f"most {MAX_COUNT:,}. Use fewer tokens, or a larger batch_size."
        )
    return steps


def of_epoch(config: Conditions, unit: str) -> float:
    """Return a pass over all workers' data in ``"epochs"`` or in ``"tokens"``."""
    if unit == "epochs":
        return 1
    if (tokens := _epoch(config)[1]) is None:
        raise ConfigError(
            f"tokens: is the length of a run of a language task, and {config.task} "
            "counts no tokens. Use steps or epochs."
        )
    return tokens


def _epoch(config: Conditions) -> tuple[float, int | None]:
    """Return the steps of an epoch, and its tokens if the task counts them."""
    sizes = config.workers, config.taking, config.samples
    key = (
        inputs.source_of(config),
        split_seed.of_partition(config),
        config.sharding,
        sizes,
    )
    known: dict[tuple, tuple[float, int | None]] = caches.command().epoch_lengths
    if key not in known:
        own = feed(config, inputs.data_of(config))
        tokens = None if own.tokens is None else int(own.of_clients().sum())
        known[key] = own.steps_per_epoch, tokens
    return known[key]
