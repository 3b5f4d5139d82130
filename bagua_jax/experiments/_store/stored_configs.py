"""Read a stored config, and find out which config of today has asked for that run.

A stored run has all its arguments, also those whose defaults have changed since
(``_internal/old_versions/runs/old_defaults.py``).
"""

import contextlib
import dataclasses
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bagua_jax._internal.old_versions.runs import old_defaults
from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._config import Run, waiting
from bagua_jax.experiments._config import arguments as _arguments
from bagua_jax.experiments._config.methods import WaitingAlgorithm
from bagua_jax.experiments._config.strict_yaml import Call, read_call_text
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments.config.messages import ConfigError

_FIELDS = "task", "participation"  # of the config, those that an old meaning may change


def read(path: Path) -> Run:
    """Read the config of a run, with all arguments.

    New arguments get their defaults. If this version does not have the algorithm, or
    the algorithm does not accept the arguments, the run is returned as written.

    Raises:
        ConfigError: if the file is not the config of a single run.
    """
    config = configs.load(path)
    written = configs.only_run(config, path)
    try:
        own = written.optimizer if catalog.uses_optimizer(written.algorithm) else None
        algorithm = dataclasses.replace(written.algorithm, optimizer=own)
        return catalog.as_stored(algorithm, config)
    except ConfigError:
        return _with_its_wait(written)


def _with_its_wait(run: Run) -> Run:
    """Tell the clock's ``wait`` from an own argument, without the algorithm's code."""
    arguments = dict(run.algorithm.arguments)
    with contextlib.suppress(ConfigError):
        wait = waiting.read(arguments.pop("wait", None), None, "wait")
        if wait and run.step_seconds is not None:
            fields = vars(run.algorithm) | {"arguments": arguments, "_wait": wait}
            return dataclasses.replace(run, algorithm=WaitingAlgorithm(**fields))
    return run


def key_as_written(path: Path) -> str:
    """Return the key of a run whose config does not state it."""
    config = configs.parse_experiment(configs.read_yaml(path.read_text("utf-8")))
    return configs.key_of(configs.only_run(config, path).identity)


def are_same(a: Run, b: Run) -> bool:
    """Return whether two runs have equal settings, however their calls are spelled."""
    if a.taking != b.taking:  # participation 1 and 1.0 are equal numbers
        return False
    return _is_equal(a.identity, b.identity)


def _is_equal(a: Any, b: Any) -> bool:
    if a == b:
        return True
    if isinstance(a, dict) and isinstance(b, dict):
        return a.keys() == b.keys() and all(_is_equal(a[k], b[k]) for k in a)
    if isinstance(a, str) and isinstance(b, str) and a[-1:] == b[-1:] == ")":
        with contextlib.suppress(ConfigError):
            first, second = read_call_text(a), read_call_text(b)
            if first and second and _truth_words(a) == _truth_words(b):
                return _is_equal(first.as_mapping(), second.as_mapping())
    return False


def _truth_words(call: str) -> list[str]:
    """List the words that YAML reads as truth values, although they may be names."""
    return sorted(re.findall(r"\b(?:on|off|yes|no)\b", call.lower()))


def earlier(run: Run, folder: Path) -> list[Run]:
    """List what a run's config meant when the run in a folder began, if it differs."""
    arguments = _arguments.of(run.algorithm.arguments)
    entry = Call(run.algorithm.name, arguments).as_mapping()
    config = {**run.identity, "algorithms": [entry]}
    unset = arguments.keys() - arguments.given
    found = []
    for version in old_defaults.earlier_versions(folder):
        then = old_defaults.as_in(version, config, unset)
        then = old_defaults.with_its_ids(version, then, folder)
        then = old_defaults.without_inheritance(version, then, arguments.replaced)
        (old,) = then["algorithms"]
        fields = {k: then.get(k) for k in _FIELDS if then.get(k) != config.get(k)}
        others = {k: x for k, x in old.items() if x != entry.get(k)}
        if fields or others:
            found.append(keeping(fields | {"arguments": others}, run))
    return found


def kept(run: Run) -> dict[str, Any]:
    """Return the settings that a stored run has instead of its config's, as JSON."""
    if (asked := run._asked) is None:
        return {}
    then, now = run.algorithm.arguments, asked.algorithm.arguments
    fields = {k: x for k in _FIELDS if (x := getattr(run, k)) != getattr(asked, k)}
    return fields | {"arguments": {k: x for k, x in then.items() if x != now.get(k)}}


def keeping(settings: Mapping[str, Any], run: Run) -> Run:
    """Give a run the settings that :func:`kept` has returned."""
    if not settings:
        return run
    arguments = _arguments.of(run.algorithm.arguments).copy()
    arguments.update(settings["arguments"])
    algorithm = dataclasses.replace(run.algorithm, arguments=arguments)
    fields = {k: settings[k] for k in _FIELDS if k in settings}
    return dataclasses.replace(run, **fields, algorithm=algorithm, _asked=as_new(run))


def as_new(run: Run) -> Run:
    """Return the run that the same config starts today, with its own folder."""
    return dataclasses.replace(run._asked) if run._asked else run


def kept_in_words(run: Run) -> str:
    """Write the settings of :func:`kept` as in a config; empty if there are none."""
    settings = kept(run)
    settings |= settings.pop("arguments", {})
    return ", ".join(
        f"{name}: {x if isinstance(x, str) else json.dumps(x)}"
        for name, x in settings.items()
    )
