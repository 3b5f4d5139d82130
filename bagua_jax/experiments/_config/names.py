"""Look up the names that configs use in a registry, or import ``module:name``."""

import contextlib
import contextvars
import importlib
import inspect
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Literal, NamedTuple, get_args, get_origin

from bagua_jax._internal.system.own_code import is_installed, last_own_frame
from bagua_jax.experiments._config import arithmetic, check_value, given_objects, paths
from bagua_jax.experiments._config.strict_yaml import (
    Call,
    CallArguments,
    read_as,
    read_call_text,
)
from bagua_jax.experiments._digests import code
from bagua_jax.experiments.config.messages import (
    ConfigError,
    describe_exception,
    quote,
    unknown,
)

__all__ = [
    "bind",
    "build",
    "find",
    "is_at_hand",
    "is_own",
    "read_call",
    "refusal",
    "signature",
]


class _Trust(NamedTuple):
    """What :func:`find` may resolve while results are read."""

    names: Collection[str]
    takes_installed: bool


_trust = contextvars.ContextVar[_Trust | None]("trust", default=None)


@contextlib.contextmanager
def _without_imports(
    but_for: Collection[str] = (), *, takes_installed: bool = False
) -> Iterator[None]:
    """Let :func:`find` import nothing, because the names are those of stored runs.

    It still finds names in the user's own modules that this process has imported.

    Args:
        but_for: the ``module:name`` that the user has asked for.
        takes_installed: whether imported libraries count too. By default they do not,
            because a stored config could call any of their functions.
    """
    token = _trust.set(_Trust(but_for, takes_installed))
    try:
        yield
    finally:
        _trust.reset(token)


def is_own(name: str) -> bool:
    """Return whether a name has the form ``module:name``.

    >>> is_own("my_package.my_module:my_task"), is_own("language(text=C:/books)")
    (True, False)
    """
    return ":" in name.partition("(")[0]


def is_at_hand(name: str) -> bool:
    """Return whether :func:`find` has to import nothing for a ``module:name``."""
    return name in given_objects.known() or name.partition(":")[0] in sys.modules


def find(name: str, registry: Mapping[str, Any], what: str, where: str) -> Any:
    """Look a name up among the given objects or in a registry, or import it.

    Args:
        name: a key of the registry, or a custom ``package.module:attribute``. The
            working directory is searched last.
        registry: objects of the library, by name.
        what: kind of object for messages, such as "task".
        where: name of the field, for error messages.

    Raises:
        ConfigError: if there is no such name, it cannot be imported, or it belongs to
            Python's standard library.

    Example:
        >>> find("numpy:pi", {}, "number", "x") > 3
        True
    """
    if name in (given := given_objects.known()):
        return given[name]
    if name in registry:
        return registry[name]
    file, _, function = name.partition(":")
    if file.endswith(".py") and (not function or os.path.isfile(file)):
        folder, module = os.path.split(file.removesuffix(".py"))
        place = f" Run in {quote(folder)}, or add it to PYTHONPATH." * (
            folder not in ("", ".")
        )
        raise ConfigError(
            f"{where}: {quote(name)} names a file. Write its module and the function "
            f"that returns the {what}: {module}:{function or 'FUNCTION'}.{place}"
        )
    if not is_own(name):
        error = unknown(where, name, registry, what)
        raise ConfigError(f"{error} Write your own as package.module:name.")
    module_name, _, attribute = name.partition(":")
    if module_name == given_objects.NO_MODULE:
        raise ConfigError(
            f"{where}: {quote(name)} was an object in a call of experiments.run, and "
            "this process does not have it. Repeat that call, which reads its finished "
            "runs; or put the object into a module, and write module:name."
        )
    if module_name.partition(".")[0] in sys.stdlib_module_names:
        raise ConfigError(  # a config must not call functions such as os:system
            f"{where}: {quote(name)} is in Python's standard library. Name a module "
            "of your own."
        )
    if (trust := _trust.get()) and name not in trust.names:
        return _find_loaded(name, where, takes_installed=trust.takes_installed)
    if os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    was_wide = _is_x64_on()
    try:
        module = importlib.import_module(module_name)
    except (Exception, SystemExit) as error:
        searched = " The working directory and PYTHONPATH are searched."
        raise ConfigError(
            f"{where}: {quote(name)} cannot be imported: {describe_exception(error)}."
            + searched * isinstance(error, ModuleNotFoundError)
        ) from error
    if _is_x64_on() and not was_wide:
        code.with_x64.add(module)
    code.sources_of(module_name)  # now, while its files are those that were imported
    if not hasattr(module, attribute):
        public = [n for n in dir(module) if not n.startswith("_")]
        raise unknown(where, attribute, public, f"name in {module_name}")
    return getattr(module, attribute)


def _find_loaded(name: str, where: str, *, takes_installed: bool) -> Any:
    module_name, _, attribute = name.partition(":")
    known = getattr(sys.modules.get(module_name), "__dict__", {})
    is_library = bool(known.get("__file__")) and is_installed(known["__file__"])
    if attribute not in known or (is_library and not takes_installed):
        raise ConfigError(
            f"{where}: {quote(name)} is not imported, because reading results runs no "
            "code that they name. For tables, name the runs' folder. In Python, "
            f"`import {module_name}` first if you trust it."
        )
    return known[attribute]


def _is_x64_on() -> bool:
    return "jax" in sys.modules and sys.modules["jax"].enable_x64.get_global()


def refusal(where: str, error: Exception) -> ConfigError:
    """Make a ConfigError from an error that a factory or a traced step raised."""
    if isinstance(error, Warning):  # from python -W error
        raise error
    kind = "" if isinstance(error, ValueError) else f"{type(error).__name__}: "
    own = last_own_frame(error)
    at = f" ({own.filename}, line {own.lineno})" if own else ""
    return ConfigError(f"{where}: {kind}{error}{at}")


def signature(factory: Callable[..., Any]) -> dict[str, inspect.Parameter]:
    """Return the named parameters of a function, with evaluated types if possible."""
    try:
        signature = inspect.signature(factory, eval_str=True)
    except NameError:  # a type that is imported only for type checkers
        signature = inspect.signature(factory)
    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return {k: p for k, p in signature.parameters.items() if p.kind not in variadic}


def read_call(value: Any, registry: Mapping[str, Any], where: str) -> Call:
    """Read a name and its arguments; positional arguments have integer keys.

    Raises:
        ConfigError: if there is no name.
    """
    if isinstance(value, str) and (call := read_call_text(value)):
        return call
    if isinstance(value, dict) and not all(isinstance(key, str) for key in value):
        raise ConfigError(f"{where}: parameters need names, got {quote(value)}.")
    if not isinstance(value, dict) or not isinstance(value.get("name"), str):
        example = next(iter(registry))
        raise ConfigError(
            f"{where}: must be a name or a mapping with a name, such as {example} or "
            f"{{name: {example}}}; got {quote(value)}.{paths.unset(str(value))}"
        )
    return Call.of_mapping(value)


def _plain_types(hint: Any) -> set[Any]:
    """Return the types that a hint allows for a value, or for each value of a list."""
    if get_origin(hint) is Literal:
        return {*map(type, get_args(hint))}
    parts = [part for part in get_args(hint) if part is not ...]
    return set().union(*map(_plain_types, parts)) if parts else {hint}


def _as_declared(parameter: inspect.Parameter, value: Any, text: str) -> Any:
    """Keep a word such as ``No`` or ``1.10`` as text, if its parameter takes that."""
    try:
        types = _plain_types(parameter.annotation)
    except TypeError:  # an annotation can be any object
        return value
    if value is None or not {str} <= types <= {str, int, float, bool, type(None)}:
        return value
    return read_as(text, (*types, int) if float in types else (*types,))


def _checked(parameter: inspect.Parameter, value: Any, where: str) -> Any:
    value = tuple(value) if isinstance(value, list) else value
    value = paths.expand(_computed(parameter, value), parameter.name)
    try:
        return check_value(value, parameter.annotation, where)
    except ConfigError as error:
        error.args = (f"{error}{paths.unset(str(value))}",)
        raise


def _computed(parameter: inspect.Parameter, value: Any) -> Any:
    """Compute a fraction such as 1/64, if the parameter takes numbers and no text."""
    hint = parameter.annotation
    types = (type(parameter.default),) if hint is parameter.empty else get_args(hint)
    if str not in types and any(x in (int, float) for x in (hint, *types)):
        return arithmetic.constant(value)
    return value


def bind(
    name: str,
    parameters: Mapping[str, inspect.Parameter],
    given: Mapping[Any, Any],
    where: str,
    read: Callable[[inspect.Parameter, Any, str], Any] = _checked,
) -> dict[str, Any]:
    """Check arguments against a signature, and return them by name.

    Args:
        name: name of the function, for messages.
        parameters: parameters of the function.
        given: arguments by name or position.
        where: name of the field, for error messages.
        read: converts the value of an argument in the config to the value to pass.

    Raises:
        ConfigError: if an argument is unknown or has the wrong type.
    """
    bound: dict[str, Any] = {}
    texts = given.texts if isinstance(given, CallArguments) else {}
    for key, argument in given.items():
        text = texts.get(key)
        if isinstance(key, int):
            if key >= len(parameters):
                raise ConfigError(
                    f"{where}: {name} takes {len(parameters)} parameters, got "
                    f"{quote([*given.values()])}."
                )
            key = list(parameters)[key]
        if key not in parameters:
            what = f"parameter of {name}"
            raise unknown(f"{where}.{key} = {quote(argument)}", key, parameters, what)
        if key in bound:
            raise ConfigError(f"{where}.{key}: is given by position and by name.")
        if text:
            argument = _as_declared(parameters[key], argument, text)
        bound[key] = read(parameters[key], argument, f"{where}.{key}")
    return bound


def build(
    value: Any,
    registry: Mapping[str, Any],
    what: str,
    where: str,
    kind: type,
    *supplied: int,
) -> Any:
    """Build an object from its name and arguments in a config.

    Args:
        value: ``name``, ``name(0.1, other=2)``, or ``{name: name, other: 2}``.
        registry: factories of the library, or ready-made objects, by name.
        what: kind of object for messages.
        where: name of the field, for error messages.
        kind: required type of the result.
        *supplied: first arguments of the factory, which are not part of the config.

    Raises:
        ConfigError: if the name or an argument is not valid.
    """
    if isinstance(value, kind):  # an algorithm builds what the config has built
        return value
    name, given = read_call(value, registry, where)
    factory = find(name, registry, what, where)
    if isinstance(factory, kind) and not given:
        return factory
    if not callable(factory):
        raise ConfigError(
            f"{where}: {quote(name)} must be a function that returns a "
            f"{kind.__name__}, got {type(factory).__name__}."
        )
    parameters = dict(list(signature(factory).items())[len(supplied) :])

    def read(parameter: inspect.Parameter, argument: Any, path: str) -> Any:
        """Convert an argument; build it by name if its default has type ``kind``."""
        if isinstance(parameter.default, kind):
            return build(argument, registry, what, path, kind)
        return _checked(parameter, argument, path)

    given = bind(name, parameters, given, where, read)
    try:
        made = factory(*supplied, **given)
    except Exception as error:
        raise refusal(where, error) from error
    if not isinstance(made, kind):
        raise ConfigError(
            f"{where}: {quote(name)} must return a {kind.__name__}, got "
            f"{type(made).__name__}."
        )
    return made
