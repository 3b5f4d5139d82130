"""Find the user's code that settings name as ``module:name``."""

import re
from collections.abc import Iterator
from typing import Any

from bagua_jax.experiments._config.strict_yaml import read_call_text
from bagua_jax.experiments._digests import code
from bagua_jax.experiments.config.messages import ConfigError


def has_own_code(settings: Any) -> bool:
    """Return whether settings name any code of the user."""
    return bool(code.digests(own_names(settings)))


def own_names(settings: Any) -> list[str]:
    """List the texts of the form ``module:name`` in settings."""
    texts = dict.fromkeys(texts_in(settings))
    return [text for text in texts if re.fullmatch(r"[\w.]+:\w+", text)]


def texts_in(value: Any) -> Iterator[str]:
    """Yield the names and the text arguments in a config, at any depth."""
    if isinstance(value, dict | list | tuple):
        for part in value.values() if isinstance(value, dict) else value:
            yield from texts_in(part)
    elif isinstance(value, str):
        try:
            call = read_call_text(value) if value.endswith(")") else None
        except ConfigError:
            call = None
        yield from texts_in(call) if call else [value]


# --- stored digests ---
