"""Read the field ``participation``: which workers take part in a round."""

import re
from typing import Any, NamedTuple, NoReturn

from bagua_jax.experiments.config.messages import ConfigError, quote

_TEXT = re.compile(r"(?:(sampled|cyclic)\()?(\d+|\d*\.\d+|[\d.]+e-\d+)(%?)(?(1)\))")
_WITH_EPOCHS = "fedavg, fedadam, fedprox, local_sgd, diloco, slowmo or scaffold"


class Participation(NamedTuple):
    """The workers of each round."""

    taking: int
    is_cyclic: bool  # whether they take turns; otherwise they are drawn


def read(value: Any, workers: int) -> Participation:
    """Read a number of workers or a share, bare or in ``sampled()`` or ``cyclic()``.

    Raises:
        ConfigError: if it is something else, or not from one to all workers.

    Example:
        >>> [read(x, 16).taking for x in (None, 1, 1.0, 0.25, "10%", "cyclic(3)")]
        [16, 1, 16, 4, 2, 3]
    """
    if value is None:
        return Participation(workers, False)
    if found := _TEXT.fullmatch(str(value).replace(" ", "").lower()):
        rule, number, percent = found.groups()
        is_count = number.isdecimal() and not percent
        share = float(number) / (workers if is_count else 100 if percent else 1)
        if 0 < share <= 1:
            return Participation(max(1, round(share * workers)), rule == "cyclic")
    raise ConfigError(
        f"participation: must be a whole number from 1 to the {workers:,} workers, a "
        f"share such as 0.25, or one of these in cyclic(...); got {quote(value)}."
    )


def field_of(config: Any) -> str:
    """Name the field that makes the workers of a config a server's clients."""
    if config.local_epochs:
        return "local_epochs"
    if getattr(config, "_buffer", None):
        return "wait"
    if config.personal:
        return "personal"
    return "weighting" if config.participation is None else "participation"


def require_everyone(config: Any, command: str) -> None:
    """Refuse a config with a server's clients for a command that does not simulate."""
    if config.step_seconds is not None:
        raise ConfigError(
            "step_seconds: works only with `bagua-jax run` and `sweep`; "
            f"`{command}` has no simulated clock. Remove the field."
        )
    # A custom algorithm may have an argument of this name.
    is_personal = any(
        x.arguments.get("personal") and ":" not in x.name for x in config.algorithms
    )
    if config._needs_server or is_personal:
        field = "personal" if is_personal else field_of(config)
        raise ConfigError(
            f"{field}: works only with `bagua-jax run` and `sweep`; "
            f"`{command}` is about fixed workers, which all take part in "
            "every step. Remove the field."
        )


def require_rounds(algorithm: Any, entry: Any, known: Any, given: Any) -> None:
    """Refuse an algorithm for ``local_epochs``, by its known and given arguments."""
    argument = entry._declared.round_steps
    if entry.family == "local steps" and entry.sampling is None:
        _refuse_sampling("local_epochs", algorithm.name, entry)
    if not entry.own_params or argument not in known:
        raise ConfigError(
            f"local_epochs: {algorithm.name} does not exchange models after local "
            "steps, whose number is an argument such as local_steps. Use "
            f"{_WITH_EPOCHS}; or remove local_epochs, and clients may still differ in "
            "size."
        )
    if given.get(argument) not in (None, 1):
        raise ConfigError(
            f"algorithms.{algorithm.label}.{argument}: local_epochs sets the steps of "
            f"each client; got {quote(given[argument])}. Remove one of the two."
        )


def require_suitable(run: Any, entry: Any, period: int) -> None:
    """Refuse a run whose workers cannot be a server's clients.

    Args:
        run: a run with ``participation`` or ``local_epochs``.
        entry: the entry of its algorithm.
        period: the recorded steps of a round.

    Raises:
        ConfigError: with the reason.
    """
    name, arguments = run.algorithm.name, run.algorithm.arguments
    field = field_of(run)
    if entry.sampling is None:
        _refuse_sampling(field, name, entry)
    if run.personal and (entry.is_optimizer or not entry.own_params):
        raise ConfigError(
            f"personal: {name} does not exchange models after the config's optimizer, "
            "so nothing would train a client's own parameters. Write personal only in "
            f"entries such as {_WITH_EPOCHS}."
        )
    has_rounds = period > 1 or run.local_epochs
    reasons = dict.fromkeys(entry.sampling.unless, "needs every worker in every round")
    if has_rounds:
        reasons["warmup_steps"] = "exchanges inside of rounds"
    for argument, why in reasons.items():
        if arguments.get(argument):
            raise ConfigError(
                f"{field}: {name} with {argument} {why}. Remove one of the two."
            )
    if has_rounds and run.on_nan == "skip":
        raise ConfigError(
            f"{field}: with on_nan: skip, a skipped step would move the exchange "
            f"of {name} into the next round. Use on_nan: stop."
        )


def _refuse_sampling(field: str, name: str, entry: Any) -> NoReturn:
    why = "its state and its update assume that every worker is in every exchange"
    if entry.family == "gossip":
        why = "its workers mix with fixed neighbours, and no server samples them"
    cure = f"Use {_WITH_EPOCHS}."
    if field in ("participation", "wait"):
        cure = "Use gradient_allreduce, compressed_mean, diana, local_sgd or diloco."
    if ":" in name:
        cure = "If it is, say so with @algorithm(..., sampling=Sampling(...))."
    raise ConfigError(
        f"{field}: {name} is not defined for a server's clients: {why}. {cure}"
    )
