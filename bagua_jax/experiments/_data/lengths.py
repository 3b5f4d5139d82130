"""Turn the ``epochs`` of a config into steps."""

from bagua_jax.experiments import tasks
from bagua_jax.experiments._data.feed import feed
from bagua_jax.experiments.config import Conditions


def steps_of(config: Conditions) -> int:
    """Return the steps in which all workers together pass over the data so often."""
    assert config.epochs is not None
    _, data = tasks.with_data(config.task, config.seed, config.workers)
    return max(1, round(config.epochs * feed(config, data).steps_per_epoch))
