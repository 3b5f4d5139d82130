"""Name the flags of a command line that have no effect.

A flag is refused if the command's numbers would be taken for those of its value. Others
cause a warning, because hosts and commands may share one line of flags.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._config.mistakes import together
from bagua_jax.experiments._setup import own_fields

_Rules = Iterator[tuple[str, str]]
"""Flags without their dashes, separated by spaces, and why they have no effect."""


class _Misleading(str):
    """The reason and the cure for a flag that is refused."""


_RESTARTS = "restarts give-up-after backoff stuck-after start-within"
_ON_A_CLUSTER = _Misleading(
    "with a cluster, which has a worker on each device. Change the cluster instead"
)
_TRAINING = (
    "where overlap sharding eval-every checkpoint-every check-replicas-every "
    "keep-checkpoints track resume-from start-from background heartbeat-seconds "
    "eval-workers"
)


def describe(argv: Sequence[str], command: Any) -> list[str]:
    """Return a sentence for each flag that was given and has no effect.

    Args:
        argv: the name of a subcommand, and its arguments.
        command: the parsed flags.

    Raises:
        ConfigError: if the results would be taken for those of such a flag.
    """
    left = given(argv)
    rules = _RULES.get(argv[0].replace("_", "-"))
    found = [*(rules(command) if rules else ()), *_own_optimizers(command, left)]
    found += _fields_of_entries(command, left)
    sentences = []
    with together() as noted:
        for flags, why in found:
            for flag in filter(left.__contains__, flags.split()):
                sentence = f"{left.pop(flag)} has no effect {why}."
                if isinstance(why, _Misleading):
                    noted.add(ConfigError(sentence))
                sentences.append(sentence)
    return sentences


def _on_entries(why: str, own: Sequence[str], config: Any) -> str:
    """Complete the reason for a flag that some entries replace; refuse it if all do."""
    why = f"{why} of {', '.join(own)}"
    if len(own) < len(config.algorithms):
        return why
    return _Misleading(f"{why}. Write its value in the entry, or remove it")


def given(argv: Sequence[str]) -> dict[str, str]:
    """Return the flags of a command line as written, by their names without dashes."""
    flags = {}
    for word in argv[1 : argv.index("--") if "--" in argv else None]:
        if found := re.match(r"-n(?=\d|=|$)|--(?:no-)?([\w.-]+)", word):
            flags[(found[1] or "processes").replace("_", "-")] = found[0]
    return flags


def _own_optimizers(command: Any, flags: Iterable[str]) -> _Rules:
    config = getattr(command, "experiment", None)
    swept = config.sweep if config and hasattr(command, "grid") else None
    for flag in flags:
        if config and flag.startswith("optimizer."):
            own = [
                algorithm.label
                for algorithm in config.algorithms
                if _has_own(algorithm, flag)
            ]
            if own and flag.replace("-", "_") not in (swept or ()):
                yield flag, _on_entries("on the own optimizer or rate", own, config)


def _fields_of_entries(command: Any, flags: Iterable[str]) -> _Rules:
    config = getattr(command, "experiment", None)
    for flag in flags:
        name = flag.replace("-", "_")
        if config and name in own_fields.ALLOWED:
            value = getattr(config, name)
            own = [
                algorithm.label
                for algorithm in config.algorithms
                if own_fields.without_imports(algorithm).get(name, value) != value
            ]
            if own:
                yield flag, _on_entries(f"on the own {name}", own, config)


def _has_own(algorithm: Any, flag: str) -> bool:
    """Return whether an entry replaces a flag of the optimizer."""
    name = flag.removeprefix("optimizer.").replace("-", "_")
    if algorithm.optimizer and not algorithm.optimizer._inherits(name):
        return True
    if "learning_rate" not in algorithm.arguments:
        return False
    from bagua_jax.experiments._setup import catalog, own_optimizers  # imports jax

    if name in own_optimizers.FIELDS and name not in algorithm.arguments:
        return False  # it gets the value, as it gets the config's
    # A user's module is imported only after the devices are made.
    is_chained = ":" not in algorithm.name and catalog.uses_optimizer(algorithm)
    return flag == "optimizer.learning-rate" or not is_chained


def _launch(command: Any) -> _Rules:
    if not command.elastic:
        yield "silent-after leave-within", "without --elastic; see --stuck-after"
        if not command.policy.restarts:
            yield "give-up-after backoff", "without --restarts"
    elif command.join:
        yield (
            "give-up-after backoff stuck-after leave-within",
            "with --join; give it to the first host",
        )
    elif not command.listen and not command.elastic.endswith(f":{command.processes}"):
        yield "processes", "on a single host, which starts the maximum of --elastic"


def _async(command: Any) -> _Rules:
    yield (
        "where placement overlap background check-replicas-every keep-checkpoints "
        "track heartbeat-seconds eval-workers",
        "on asynchronous workers; it is for `bagua-jax run`",
    )
    if command.worker is not None:
        yield f"replay overwrite {_RESTARTS}", "with --worker, which only trains"
    elif not command.policy.restarts:
        yield "give-up-after backoff", "with --restarts 0"
    if command.exchange == "islands":
        yield "interval", _Misleading("on islands; set local_steps of the algorithm")
    if command.exchange == "pairs" and len(command.experiment.algorithms) > 1:
        yield "algorithms", "on pairs, which make one run and average their models"
    if command.exchange == "rounds" and command.timeout < 60:
        yield "timeout", "on rounds, which wait for at least 60 s; see --stuck-after"


def _sweep(command: Any) -> _Rules:
    if command.part:
        yield "launcher processes", "with --part, which runs in this process"
    elif command.launcher == "here":
        yield "processes", "without --launcher processes or slurm"
    varied = (word.partition("=")[0].replace("_", "-") for word in command.grid)
    yield " ".join(varied), "next to the same field in --grid"
    is_random = re.search(
        r"(uniform|log)\s*\(", f"{command.grid}{command.experiment.sweep}"
    )
    if not is_random and command.draws != type(command).draws:
        yield "draws", "without uniform(...) or log(...) in the grid"


def _wire(command: Any) -> _Rules:
    yield _TRAINING, "on a step that is only compiled"
    yield "output", "here; --json names the file to write"
    if command.target != "cpu":
        yield "workers per-node", _ON_A_CLUSTER


def _plan(command: Any) -> _Rules:
    yield _TRAINING, "on a step that is only compiled"
    yield "workers per-node", _ON_A_CLUSTER
    if re.match(r"1x|\D", command.cluster):
        yield "network ports", "on one node or a TPU slice, which have their own links"


def _tune(command: Any) -> _Rules:
    yield "track", "on trials, which are not tracked"
    if command.target is None:
        yield "seeds better", "without --target"
    if command.measure:
        alias = " compute" * bool(command.gradient_seconds)
        yield f"gradient-seconds ports{alias}", "with --measure"
    if command.cluster:
        yield "workers", _ON_A_CLUSTER


def _what_if(command: Any) -> _Rules:
    if command.config or command.parameters:
        yield "overlap output docs", "with a model; --json names a file to write"
    else:
        yield "synchronous gpu_memory activations", "without CONFIG or --parameters"


def _compare(command: Any) -> _Rules:
    from bagua_jax.experiments._cli.comparisons.compare_axes import Panel
    from bagua_jax.experiments._reports.results import effects
    from bagua_jax.experiments._reports.time_and_bytes import costs

    panel = Panel.read(command.panel)
    if panel.axis in effects.OF_NETWORK:
        yield "against", f"with --panel {command.panel}"
    elif not command.network:
        yield "compute", "without --network"
    if panel.result in costs.PACES:
        yield "against", f"on --panel {command.panel}, which shows predicted times"
        if command.until in ("end", "epoch", "round"):
            cure = f"for a time, use --panel {panel.axis}"
            if panel.axis not in effects.OF_NETWORK:
                cure += " --against predicted"
            yield "until", f"on --panel {command.panel}; {cure}"


def _doctor(command: Any) -> _Rules:
    if not (command.listen or command.connect):
        yield "port wait", "without --listen or --connect"


def _notebooks(command: Any) -> _Rules:
    if not command.name:
        yield "open", "without the name of a notebook"


_RULES: dict[str, Callable[[Any], _Rules]] = {
    rules.__name__[1:].replace("_", "-"): rules
    for rules in (
        _launch,
        _async,
        _sweep,
        _wire,
        _plan,
        _tune,
        _what_if,
        _compare,
        _doctor,
        _notebooks,
    )
}
