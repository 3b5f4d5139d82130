"""Set one argument of a config's task, by a flag such as ``--task.path`` or a grid."""

import dataclasses
import inspect
import json
import re
from collections.abc import Mapping, Sequence

from bagua_jax.experiments._config import ExperimentConfig, names
from bagua_jax.experiments._config.strict_yaml import join_call, split_call
from bagua_jax.experiments._setup import overrides
from bagua_jax.experiments.config.messages import ConfigError

_FLAG = re.compile(r"--task\.([\w-]+)(?:=(.*))?")
_PLAIN_PATH = re.compile(r"[\w~./+$-]*[A-Za-z/][\w./+-]*")
_PLAIN_VALUE = re.compile(r"[\w~./:+$-]+|\[.*\]|\{.*\}")


def split(argv: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the other words, and the task's arguments as they are typed.

    >>> split(["run", "a", "--task.path", "my data", "--task.norm=group", "--check"])
    (['run', 'a', '--check'], {'path': 'my data', 'norm': 'group'})
    """
    others, arguments = [], {}
    words = iter(argv)
    for word in words:
        if not (flag := _FLAG.fullmatch(word)):
            others.append(word)
            continue
        value = next(words, "--") if flag[2] is None else flag[2]
        if value.startswith("--"):
            raise ConfigError(f"{word}: needs a value, as in --task.augment true.")
        arguments[flag[1].replace("-", "_")] = value
    return others, arguments


def applied(task: str, arguments: Mapping[str, str]) -> str:
    """Return a task as an edit of the config would write it, so both give one run.

    >>> applied("images(path=a, model=cnn)", {"path": "b, c", "norm": "group"})
    'images(path="b, c", model=cnn, norm=group)'
    """
    if not arguments:
        return task
    if (call := split_call(task)) is None:  # the path of a table
        return applied("table", {"path": task, **arguments})
    name, texts = call
    positions = _parameters(name) if 0 in texts else []
    for key, value in arguments.items():
        is_plain = (_PLAIN_PATH if key == "path" else _PLAIN_VALUE).fullmatch(value)
        is_by_position = key in positions and positions.index(key) in texts
        place = positions.index(key) if is_by_position else key
        texts[place] = value if is_plain else json.dumps(value, ensure_ascii=False)
    return join_call(name, texts)


def as_typed(value: object) -> str:
    """Write the value of a keyword or a grid as that of a flag."""
    return value if isinstance(value, str) else json.dumps(value)


def expand(config: ExperimentConfig, point: Mapping[str, object]) -> ExperimentConfig:
    """Set a point of a grid; an argument of the task gives the run of its flag."""
    of_task = [path for path in point if path.startswith("task.")]
    others = {path: value for path, value in point.items() if path not in of_task}
    config = overrides.expand(config, others)
    for path in of_task:
        name = path.removeprefix("task.")
        if name == "name" and not _parameter(config.task, name):
            raise ConfigError(f"{path}: list whole tasks, as in task=digits,mnist5k.")
        value = point[path]
        if isinstance(value, overrides.Drawn):
            value = overrides._typed(value, _parameter(config.task, name), path)
        task = applied(config.task, {name: as_typed(value)})
        config = dataclasses.replace(config, task=task)
    return config


def _parameter(task: str, name: str) -> inspect.Parameter | None:
    from bagua_jax.experiments import tasks  # imports jax

    _, function, _ = tasks._find(task)
    return names.signature(function).get(name) if callable(function) else None


def _parameters(name: str) -> list[str]:
    """Return those of a built-in task; a user's is imported after devices are made."""
    from bagua_jax.experiments.tasks import TASKS  # imports jax

    return [*names.signature(TASKS[name])] if name in TASKS else []
