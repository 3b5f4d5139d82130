"""Give a config the workers, the split and the batch size of its problem."""

import dataclasses
import os
from collections.abc import Mapping

from bagua_jax._internal.warning import warn
from bagua_jax.experiments import config as configs
from bagua_jax.experiments.config import ExperimentConfig
from bagua_jax.experiments.tasks import _from_loss


def applied(config: object, keywords: Mapping[str, object]) -> object:
    """Return the first argument of ``experiments.run``; changed only for a problem."""
    written = config if isinstance(config, Mapping) else {}
    problem = keywords.get("task", written.get("task"))
    if not _from_loss.is_problem(problem):
        return config
    fields = _from_loss.fields_of(problem)
    if isinstance(config, str | os.PathLike):
        config = configs.load(os.fspath(config))
    if isinstance(config, ExperimentConfig):
        values = {name: getattr(config, name) for name in fields}
        written = {k: x for k, x in values.items() if x != getattr(ExperimentConfig, k)}
        config = dataclasses.replace(config, **fields)
    for name, value in fields.items():
        if name not in keywords and written.get(name, value) != value:
            warn(
                f"experiments.run: {name} is {value}, as in the problem; the config's "
                f"{written[name]} has no effect."
            )
    return {**config, **fields} if isinstance(config, Mapping) else config
