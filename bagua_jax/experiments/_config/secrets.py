"""Refuse a password in a config, which would be stored and shared with its runs."""

import dataclasses

from bagua_jax._internal.system import redaction
from bagua_jax.experiments._config.conditions import Conditions
from bagua_jax.experiments._config.experiment import ExperimentConfig, Run
from bagua_jax.experiments._config.mistakes import together
from bagua_jax.experiments._config.strict_yaml import read_yaml, write_yaml
from bagua_jax.experiments.config.messages import ConfigError


def refuse(config: ExperimentConfig | Run) -> None:
    """Raise ``ConfigError`` for each field that has a password or a token."""
    written = {x.name: getattr(config, x.name) for x in dataclasses.fields(Conditions)}
    for algorithm in config.algorithms:
        for name, value in algorithm.arguments.items():
            written[f"algorithms.{algorithm.label}.{name}"] = f"{name}={value}"
    with together() as noted:
        for path, value in written.items():
            if isinstance(value, str) and redaction.has_password(value):
                noted.add(
                    ConfigError(
                        f"{path}: has a password or a token, which the run's files and "
                        "reports would show. Put it into an environment variable, and "
                        "write ${NAME} in its place. In a shell, put that in single "
                        "quotes."
                    )
                )


def hidden(text: str) -> str:
    """Return the text of a stored config, without passwords if it has any.

    >>> print(hidden("task: mine:task(password=abc)"), end="")
    task: mine:task(password=***)
    """
    fields = read_yaml(text)  # in the text, a line may end inside a password
    shown = redaction.without_passwords(fields)
    return text if shown == fields else write_yaml(shown)
