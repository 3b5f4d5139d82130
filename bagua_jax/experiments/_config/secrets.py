"""Refuse a password in a config, which would be stored and shared with its runs."""

import dataclasses
from collections.abc import Iterator, Mapping

from bagua_jax._internal.system import redaction
from bagua_jax.experiments._config.conditions import Conditions
from bagua_jax.experiments._config.experiment import ExperimentConfig, Run
from bagua_jax.experiments._config.methods import AlgorithmConfig, OptimizerConfig
from bagua_jax.experiments._config.mistakes import together
from bagua_jax.experiments._config.strict_yaml import read_yaml, write_yaml
from bagua_jax.experiments.config.messages import ConfigError


def refuse(config: ExperimentConfig | Run) -> None:
    """Raise ``ConfigError`` for each field that has a password or a token."""
    with together() as noted:
        for path in dict.fromkeys(_with_passwords(config, "")):
            noted.add(
                ConfigError(
                    f"{path}: has a password or a token, which the run's files and "
                    "reports would show. Put it into an environment variable whose "
                    "name ends in _TOKEN or _PASSWORD, and write ${NAME} in its place. "
                    "In a shell, put that in single quotes."
                )
            )


def _with_passwords(value: object, path: str) -> Iterator[str]:
    """Yield the path of each setting that has a credential, at any depth."""
    if isinstance(value, AlgorithmConfig):
        path = f"algorithms.{value.name}"  # its label may show its arguments
    if isinstance(value, OptimizerConfig):
        path = "optimizer"  # a run has that of its entry twice
    if isinstance(value, Conditions | AlgorithmConfig | OptimizerConfig):
        names = (x.name for x in dataclasses.fields(value))
        value = {x: getattr(value, x) for x in names if not x.startswith("_")}
    if isinstance(value, Mapping):
        for name, x in value.items():
            inner = path if name == "arguments" else f"{path}.{name}"
            yield from _with_passwords(x, inner.lstrip("."))
    elif isinstance(value, list | tuple):
        # In auth: [ada, "${PASSWORD}"] the name of the user is no secret.
        has_variable = any(isinstance(x, str) and "${" in x for x in value)
        for x in value:
            if not (has_variable and isinstance(x, str)) or redaction.has_password(x):
                yield from _with_passwords(x, path)
    elif redaction.without_passwords(value, path.rpartition(".")[2]) is not value:
        yield path


def hidden(text: str) -> str:
    """Return the text of a stored config, without passwords if it has any.

    >>> print(hidden("task: mine:task(password=abc)"), end="")
    task: mine:task(password=***)
    """
    fields = read_yaml(text)  # in the text, a line may end inside a password
    shown = redaction.without_passwords(fields)
    return text if shown == fields else write_yaml(shown)
