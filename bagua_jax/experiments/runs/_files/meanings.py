"""A stored run keeps the meaning that its config had in the version that trained it.

Comments in the config keep that knowledge once this version has written to the folder.
"""

import contextlib
import dataclasses
import re
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from bagua_jax.averaging import choose_plan
from bagua_jax.compressors.compatibility import has_no_scale
from bagua_jax.experiments import config as configs
from bagua_jax.experiments.config import AlgorithmConfig, Run, _arguments, catalog
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.experiments.runs._files import checkpoint, integrity

_DEFAULTS = "# defaults of an earlier version: "
_VERSION = "# has the meaning of version: "
_FROZEN_VARIANCE = "qadam", "one_bit_adam", "one_bit_lamb", "zero_one_adam"


def comments(run: Run) -> str:
    """Return the lines that :func:`today` needs below the config of a run."""
    arguments = _arguments.of(run.algorithm.arguments)
    facts = {_DEFAULTS: " ".join(arguments.earlier), _VERSION: arguments.version}
    return "".join(f"{start}{fact}\n" for start, fact in facts.items() if fact)


def _comment(text: str, start: str) -> str:
    line = re.search(f"^{start}(.*)$", text, re.MULTILINE)
    return line[1] if line else ""


def _trained_before_0_8(folder: Path) -> str:
    """Return the version that took a run's last saved step, if that is before 0.8.

    The config does not tell: version 0.8 wrote it again whenever it opened the folder.
    """
    steps = checkpoint.complete_steps(folder / "checkpoints")
    seals = (folder / "checkpoints" / str(step) / "seal.json" for step in steps)
    for path in (*seals, folder / integrity.SUMMARY):
        with contextlib.suppress(RunError, OSError):  # reported where it is needed
            if (stamp := integrity.read_stamp(path)) is not None:
                is_older = stamp.get("format", 2) <= 4
                return stamp.get("version", "0.2.0") if is_older else ""
    return ""


def today(path: Path) -> tuple[Run, Run, Run]:
    """Read the config of a run of any version.

    New arguments get their defaults. If this version does not have the algorithm, or
    the algorithm no longer accepts the arguments, the run is returned as written.

    Returns:
        Three runs: the run with all arguments, named as in this version; the run that
        the same config describes in this version, which differs if a default has
        changed; and the run as written.

    Raises:
        ConfigError: if the file is not the config of a single run.
    """
    config = configs.load(path)
    raw = configs.only_run(config, path)

    def read(arguments: Mapping[str, Any]) -> Run:
        try:
            algorithm = dataclasses.replace(raw.algorithm, arguments=arguments)
            own = None if not catalog.uses_optimizer(algorithm) else raw.optimizer
            algorithm = dataclasses.replace(algorithm, optimizer=own)
            return catalog.written_out(algorithm, config)
        except ConfigError:
            return raw

    text = path.read_text("utf-8")
    folder = path.parent.parent if path.parent.name == integrity.COPIES else path.parent
    version = _comment(text, _VERSION) or _trained_before_0_8(folder)
    written = dict(raw.algorithm.arguments)
    if version and raw.algorithm.name in _FROZEN_VARIANCE:
        written.pop("revise_variance", None)  # 0.8 wrote its own default there
    with warnings.catch_warnings():  # old files may use old names
        warnings.simplefilter("ignore", DeprecationWarning)
        legacy = _legacy_defaults(raw.algorithm)
        earlier = {*legacy} - {*written} | {*_comment(text, _DEFAULTS).split()}
        run = read({**legacy, **written})
        if run is raw:
            return run, run, raw
        given = {k: v for k, v in written.items() if k not in earlier}
        asked = read(given) if earlier else run
    defaults = {name: run.algorithm.arguments[name] for name in earlier}
    return as_in(version, defaults, run if asked is raw else asked), asked, raw


def of(run: Run) -> tuple[str, dict[str, Any]]:
    """Return the version whose meaning a run keeps, and its earlier defaults."""
    arguments = _arguments.of(run.algorithm.arguments)
    return arguments.version, {name: arguments[name] for name in arguments.earlier}


def as_in(version: str, defaults: Mapping[str, Any], run: Run) -> Run:
    """Give a run the meaning that :func:`of` has returned."""
    if not (version or defaults):
        return run
    now = _arguments.of(run.algorithm.arguments)
    then = _arguments.Arguments({**now, **defaults}, now.given, defaults, now.computed)
    then.version = version
    then.asked = now if now.asked is None else now.asked
    return _with_arguments(run, then)


def as_new(run: Run) -> Run:
    """Return the run that the same config starts today, with its own folder and key."""
    own = _arguments.of(run.algorithm.arguments)
    return _with_arguments(run, own if own.asked is None else own.asked)


def _with_arguments(run: Run, arguments: Mapping[str, Any]) -> Run:
    algorithm = dataclasses.replace(run.algorithm, arguments=arguments)
    return dataclasses.replace(run, algorithm=algorithm)


def _legacy_defaults(algorithm: AlgorithmConfig) -> Mapping[str, Any]:
    """Return values for new arguments whose defaults differ from the old behavior.

    In earlier versions, DiLoCo with a compressor always used a ScatterReduce with error
    feedback at both ends, SparseLoCo treated vectors like matrices, tied votes were
    always +1, and a frozen variance was never revised.
    """
    own = algorithm.arguments
    if algorithm.name in _FROZEN_VARIANCE:
        return {"revise_variance": False}
    if algorithm.name == "sparse_loco":
        return {"sparse_vectors": True}
    if algorithm.name in ("signum", "distributed_lion"):
        return {"ties": "positive"}
    is_diloco = algorithm.name in ("diloco", "streaming_diloco")
    if not is_diloco or not own.get("compressor") or "error_feedback" in own:
        return {}
    codec = catalog.compressor(own["compressor"])
    may_lack_feedback = codec.facts.unbiased or has_no_scale(codec)
    if choose_plan(codec) == "scatter_reduce" and not may_lack_feedback:
        return {}
    return {"plan": "scatter_reduce", "error_feedback": "both"}
