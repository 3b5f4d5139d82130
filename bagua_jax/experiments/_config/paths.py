"""Read ``~`` and ``${NAME}`` in the paths of a config.

A run's identity has its paths as they are written, so it is the same on every machine.
They are expanded when they are opened. :mod:`.variables` has the other variables.
"""

import os
import re
from typing import Any

from bagua_jax._internal.system import redaction
from bagua_jax._internal.warning import warn
from bagua_jax.experiments.config.messages import ConfigError, quote

_VARIABLE = re.compile(r"\$(?:\{(\w+)\}|(?<![^/]\$)([A-Za-z_]\w*)(?=/|$))")


def expand(value: Any, name: str = "") -> Any:
    """Replace a leading ``~``, and the environment variables that are set.

    Other values than text, lists and mappings stay as they are. So does the path of a
    file that really has such a name. ``name`` is that of the argument that has the
    value: if it stands for a credential, messages hide what its variables fill in.

    >>> expand(["~/a"]) == [os.path.expanduser("~/a")], expand("${NOT_SET_}/a")
    (True, '${NOT_SET_}/a')
    """
    if type(value) in (list, tuple):
        return type(value)(expand(x, name) for x in value)
    if type(value) is dict:
        return {key: expand(x, str(key)) for key, x in value.items()}
    if not isinstance(value, str) or os.path.lexists(value):
        return value
    for variable in variables_in(value):
        redaction.remember(name, with_values(value), os.environ.get(variable, ""))
    return _expand_text(value)


def _expand_text(text: str) -> str:
    return os.path.expanduser(with_values(text))


def variables_in(text: str) -> list[str]:
    """List the names of the variables in a text.

    >>> variables_in("$DATA/${SET}.csv")
    ['DATA', 'SET']
    """
    return [x[1] or x[2] for x in _VARIABLE.finditer(text)]


def with_values(text: str) -> str:
    """Replace the environment variables that are set."""
    return _VARIABLE.sub(lambda x: os.environ.get(x[1] or x[2]) or x[0], text)


def unset(text: str) -> str:
    """Return a sentence about the first variable without a value, after a blank.

    >>> unset("${NOT_SET_}/a"), unset("a")
    (' The environment variable NOT_SET_ is not set.', '')
    """
    name = next((x for x in variables_in(text) if not os.environ.get(x)), "")
    return f" The environment variable {name} is not set." if name else ""


def output_folder(output: str, experiment: str) -> str:
    """Expand ``output``, unless an earlier version stored the experiment under it."""
    wanted = _expand_text(output)
    if wanted == output or not os.path.isdir(os.path.join(output, experiment)):
        return wanted
    literal = os.path.join(os.curdir, output)
    if not os.path.isdir(os.path.join(wanted, experiment)):
        warn(
            f"output: {experiment} continues in the folder {quote(literal)}, where it "
            f"began. Move its folder to {wanted} to continue there."
        )
        return literal
    return wanted


def require_set(output: str) -> None:
    """Refuse to create a folder whose name has a variable without a value."""
    if (problem := unset(output)) and not os.path.isdir(output):
        raise ConfigError(f"output: got {quote(output)}.{problem}")
