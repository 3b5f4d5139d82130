"""Run a command in a process that goes on afterwards, such as a notebook's kernel."""

import contextlib
import os
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence

from bagua_jax.experiments._config import keywords
from bagua_jax.experiments._digests import code
from bagua_jax.experiments.config.messages import ConfigError

_CACHE_FOLDER = "jax_compilation_cache_dir"
_OPTIONS = (
    "jax_enable_x64",
    _CACHE_FOLDER,
    "jax_persistent_cache_min_compile_time_secs",
    "jax_persistent_cache_enable_xla_caches",
)
_VARIABLES = "NPROC", "MLFLOW_HTTP_REQUEST_MAX_RETRIES", "MLFLOW_ALLOW_FILE_STORE"
# The names of objects, the caches and the precision belong to the whole process.
_ONE_AT_A_TIME = threading.RLock()


@contextlib.contextmanager
def borrowed(show: Callable[..., None], words: Sequence[str] = ()) -> Iterator[None]:
    """Run one command, which shows each warning once; a sweep would repeat them.

    Commands of several threads take turns.

    Args:
        show: takes the arguments of ``warnings.showwarning``.
        words: its command line, if it has one.
    """
    shown: set[str] = set()

    def show_once(message, *args, **kwargs):
        if str(message) not in shown:
            shown.add(str(message))
            if (text := keywords.spoken(str(message))) != str(message):
                message = type(message)(text)
            show(message, *args, **kwargs)

    with (
        _ONE_AT_A_TIME,
        warnings.catch_warnings(),
        code.command(words),
    ):
        warnings.showwarning = show_once
        yield


@contextlib.contextmanager
def keeping_settings() -> Iterator[None]:
    """Restore the options of JAX and the environment variables that training sets.

    Raises:
        ConfigError: if a context overrides the precision.
    """
    import jax
    from jax.experimental.compilation_cache import compilation_cache

    if jax.enable_x64.value != jax.enable_x64.get_global():
        raise ConfigError(
            "experiments.run: cannot choose the precision inside `with "
            "jax.enable_x64`. Call it outside; for 64 bits, pass compute='float64'."
        )
    options = {name: jax.config.values[name] for name in _OPTIONS}
    unset = [name for name in _VARIABLES if name not in os.environ]
    try:
        yield
    finally:
        if jax.config.values[_CACHE_FOLDER] != options[_CACHE_FOLDER]:
            compilation_cache.reset_cache()
        for name, value in options.items():
            jax.config.update(name, value)
        for name in unset:
            os.environ.pop(name, None)
