"""Give a config the workers, the split and the batch size of its problem."""

import dataclasses
import os
from collections.abc import Mapping

from bagua_jax._internal.warning import warn
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._config import ConfigError, ExperimentConfig
from bagua_jax.experiments.tasks import _from_loss, _from_quadratic


def applied(config: object, keywords: Mapping[str, object]) -> object:
    """Return the first argument of ``experiments.run``; changed only for a problem."""
    written = config if isinstance(config, Mapping) else {}
    tasks = _swept_tasks(keywords)
    if "task" not in keywords and keywords.get("sweep", True):
        tasks = tasks or _swept_tasks(written)
    tasks = tasks or [keywords.get("task", written.get("task"))]
    stated = [_from_loss.fields_of(x) for x in tasks if _from_loss.is_problem(x)]
    stated += map(_from_quadratic.fields_of, filter(_from_quadratic.is_problem, tasks))
    if not stated:
        return config
    fields = stated[0]
    if other := next((x for x in stated if x != fields), None):
        raise ConfigError(
            "sweep.task: the problems must have equal workers and batches; got "
            f"{fields} and {other}. Call experiments.run for each."
        )
    if isinstance(config, str | os.PathLike):
        config = configs.load(os.fspath(config))
    if written.get("global_batch_size") or getattr(config, "global_batch_size", None):
        raise ConfigError(
            f"global_batch_size: the problem has batch_size {fields['batch_size']}. "
            "Remove it from the config, or pass it as a keyword to replace that."
        )
    if isinstance(config, ExperimentConfig):
        values = {name: getattr(config, name) for name in fields}
        written = {k: x for k, x in values.items() if x != getattr(ExperimentConfig, k)}
        config = dataclasses.replace(config, **fields)
    for name, value in fields.items():
        if name not in keywords and written.get(name, value) != value:
            if isinstance(config, Mapping):  # a file may be meant for another task
                raise ConfigError(
                    f"{name}: is {written[name]} in the config, but {value} in the "
                    "problem. Remove it from the config, or change the problem."
                )
            warn(
                f"experiments.run: {name} is {value}, as in the problem; the config's "
                f"{written[name]} has no effect."
            )
    if not isinstance(config, Mapping):
        return config
    return {"task": tasks[0], **config, **fields}


def _swept_tasks(fields: Mapping[str, object]) -> list[object]:
    grid = fields.get("sweep")
    tasks = grid.get("task") if isinstance(grid, Mapping) else None
    return [*tasks] if isinstance(tasks, list | tuple) else []
