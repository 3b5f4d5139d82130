"""Name keywords instead of flags in the messages of a call from Python.

Messages are written for the command line, and translated where they leave the runner.
"""

import contextvars
import dataclasses
import functools
import re
from collections.abc import Callable, Collection

from bagua_jax._internal.system import own_code
from bagua_jax.experiments._config.experiment import ExperimentConfig
from bagua_jax.experiments.config.messages import ConfigError, RunError

_IS_PYTHON = contextvars.ContextVar("is_python", default=False)
_FURTHER = contextvars.ContextVar[Collection[str]]("further_keywords", default=())
_SWITCHES = {
    "overwrite": "overwrite=True",
    "reuse": "reuse=True",
    "outdated": "outdated=True",
    "no_figures": "figures=False",
}
# Quoted text and whole commands stay as they are. Only these values follow our flags.
_FLAG = re.compile(
    r"""`[^`]*`|(?<!\w)'[^']*'|"[^"]*"|"""
    r"(?<![^\s(])--(?P<name>[a-z][a-z-]*(?:\.[a-z-]+)?)"
    r"(?: (?P<number>\d+(?:\.\d+)?|SECONDS)| (?P<word>simulate|devices|FOLDER"
    r"|higher|lower|uplink|linear))?(?![\w/-])"
)


def spoken(message: str) -> str:
    """Return a message as its reader needs it.

    >>> text = "Use --steps 40, --start-from or `bagua-jax run --reuse`."
    >>> print(in_python(spoken)(text))
    Use steps=40, start_from= or `bagua-jax run --reuse`.
    """
    return _FLAG.sub(_keyword, message) if _IS_PYTHON.get() else message


def _keyword(found: re.Match[str]) -> str:
    name = (found["name"] or "").replace("-", "_")
    fields = {field.name for field in dataclasses.fields(ExperimentConfig)}
    if name in _SWITCHES or name.partition(".")[0] not in {*fields, *_FURTHER.get()}:
        return _SWITCHES.get(name, found[0])
    value = repr(found["word"]) if found["word"] else found["number"] or ""
    if "." in name:
        return f"**{{{name!r}: {value}}}" if value else name
    is_subject = name in _FURTHER.get() and found.string.startswith(":", found.end())
    return name if is_subject and not value else f"{name}={value}"


def in_python[**P, T](
    function: Callable[P, T], further: Collection[str] = ()
) -> Callable[P, T]:
    """Decorate a function that users call from Python.

    Its errors are translated, and their tracebacks end in the user's code that has
    caused them. During the call, :func:`spoken` translates other messages. ``further``
    are its keywords that are no fields of a config.
    """

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        token = _IS_PYTHON.set(True)
        of_further = _FURTHER.set(further)
        try:
            return function(*args, **kwargs)
        except (ConfigError, RunError) as error:
            error.args = (spoken(str(error)),)
            own_code.end_at_cause(error)
            raise
        finally:
            _IS_PYTHON.reset(token)
            _FURTHER.reset(of_further)

    return call
