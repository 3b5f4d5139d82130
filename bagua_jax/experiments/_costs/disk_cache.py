"""Keep the counted costs of built-in algorithms next to the compiled programs.

Counting traces an algorithm twice more, and its learning rate does not change the
result. So a run with another rate reads it from a file. Like JAX's cache, the folder
can be deleted at any time, and ``JAX_ENABLE_COMPILATION_CACHE=false`` turns it off.
"""

import contextlib
import functools
import hashlib
import json
import os
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import optax

from bagua_jax import _version
from bagua_jax._internal import warning
from bagua_jax._internal.patches import loaded_programs
from bagua_jax._internal.system import durable, local_folders
from bagua_jax.experiments._config import own_code, paths
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments._step import counting, scalars
from bagua_jax.experiments._step.run_parts import RunParts
from bagua_jax.processes import facts

_PACKAGE = Path(_version.__file__).parent
_software = functools.cache(facts.environment)  # versions, and a hash of our source


def once(parts: RunParts, arguments: object, count: Callable[[], Any]) -> Any:
    """Return the JSON value that ``count`` returns, or has returned in another command.

    Args:
        parts: of the run.
        arguments: all else that ``count`` depends on; its ``repr`` is compared.
        count: counts. If it warns, its result is not kept, so it warns again.
    """
    if not (_is_only_ours(parts) and (folder := _folder())):
        return count()
    path = folder / f"{_key(parts, arguments)}.json"
    with contextlib.suppress(OSError, ValueError):  # it is missing, or damaged
        checksum, text = path.read_text("utf-8").split("\n")
        if checksum == _digest(text):
            return json.loads(text)
    with warnings.catch_warnings(record=True, action="always") as doubts:
        text = json.dumps(count())
    for doubt in doubts:
        warning.warn(str(doubt.message), doubt.category)
    if not doubts and not _is_edited():
        with contextlib.suppress(OSError):  # the folder may be full, or read-only
            folder.mkdir(parents=True, exist_ok=True)
            with durable.replacing(path) as file:
                file.write(f"{_digest(text)}\n{text}".encode())
    return json.loads(text)


def _is_only_ours(parts: RunParts) -> bool:
    """Return whether no code, file or variable of the user's can change the costs."""
    settings = parts.run.identity | {"task": ""}
    factory = catalog.entry(parts.run.algorithm.name).factory
    texts = [*own_code.texts_in(settings["algorithm"])]
    return (
        getattr(factory, "__module__", "").startswith("bagua_jax.")
        and not own_code.own_names(settings)
        and not any(map(paths.variables_in, texts))
        and not any(map(os.path.isfile, paths.expand(texts)))
    )


def _folder() -> Path | None:
    if not loaded_programs.uses_own_folder() or _is_edited():
        return None
    home = local_folders.cache()
    return home and home / "costs"


def _is_edited() -> bool:
    """Return whether our source on disk may differ from the code that is loaded."""
    return any(x.stat().st_mtime > _version.IMPORTED_AT for x in _PACKAGE.rglob("*.py"))


def _key(parts: RunParts, arguments: object) -> str:
    run = counting.at_any_rate(parts).run
    task = parts.task
    state = task.init_state and jax.eval_shape(task.init_state, jax.random.key(0))
    leaves = jax.tree.leaves_with_path((parts.shapes, state))
    of_task = leaves, task.stacks(), task.weight is None
    of_run = scalars.kind(run), scalars.of(run), run.steps
    devices = jax.device_count(), jax.process_count(), jax.devices()[0].device_kind
    of_jax = jax.config.values, os.environ.get("XLA_FLAGS"), devices
    software = _software(), optax.__version__
    return _digest(repr((of_run, of_task, arguments, of_jax, software)))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()
