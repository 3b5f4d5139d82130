"""The limit of the tasks that draw a group of samples for each worker."""

from bagua_jax.experiments.config.messages import ConfigError

_MOST_WORKERS = 20_000  # each takes up to 50 kB while the data are made


def require_room(task: str, workers: int) -> None:
    """Raise ``ConfigError`` before the samples of too many workers fill the memory."""
    if workers > _MOST_WORKERS:
        raise ConfigError(
            f"workers: {task} draws samples for each worker, and takes at most "
            f"{_MOST_WORKERS:,}; got {workers:,}. Use fewer, or a task with fixed "
            "data, such as a table."
        )
