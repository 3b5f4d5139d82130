"""The steps of a run whose length is given in ``epochs``."""

from bagua_jax.experiments._config import Conditions
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup.data import inputs
from bagua_jax.experiments._setup.data.feed import feed


def steps_of(config: Conditions) -> int:
    """Return the steps in which all workers together pass over the data so often."""
    assert config.epochs is not None
    sizes = config.workers, config.taking, config.samples
    key = inputs.source_of(config), config.seed, config.sharding, sizes
    known: dict[tuple, float] = caches.command().steps_per_epoch
    if key not in known:
        known[key] = feed(config, inputs.data_of(config)).steps_per_epoch
    return max(1, round(config.epochs * known[key]))
