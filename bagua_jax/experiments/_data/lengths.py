"""What a config needs of its task: the steps of ``epochs``, and the model's shapes."""

import jax
import optax

from bagua_jax.experiments import tasks
from bagua_jax.experiments._data.constants import source_of
from bagua_jax.experiments._data.feed import feed
from bagua_jax.experiments.config import Conditions, _caches

_known: dict[tuple, float] = _caches.new()  # a sweep asks for each of its runs


def steps_of(config: Conditions) -> int:
    """Return the steps in which all workers together pass over the data so often."""
    assert config.epochs is not None
    sizes = config.workers, config.taking, config.samples
    key = source_of(config), config.seed, config.sharding, sizes
    if key not in _known:
        _, data = tasks.with_data(config.task, config.seed, config.workers)
        _known[key] = feed(config, data).steps_per_epoch
    return max(1, round(config.epochs * _known[key]))


def model_of(config: Conditions) -> optax.Params:
    """Return the shapes and dtypes of the task's parameters."""
    return jax.eval_shape(tasks.load(config.task).init, jax.random.key(0))
