"""Read the field ``participation``: which workers take part in a round."""

import re
from typing import Any, NamedTuple

from bagua_jax.experiments.config.messages import ConfigError, quote

_TEXT = re.compile(r"(?:(sampled|cyclic)\()?(\d+|\d*\.\d+|[\d.]+e-\d+)(%?)(?(1)\))")
_WITH_EPOCHS = "local_sgd, diloco, slowmo or scaffold"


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
    return "local_epochs" if config.local_epochs else "participation"


def require_everyone(config: Any, command: str) -> None:
    """Refuse a config with a server's clients for a command that does not simulate."""
    if config._has_server:
        raise ConfigError(
            f"{field_of(config)}: works only with `bagua-jax run` and `sweep`, in a "
            f"simulation; `{command}` is about real workers, which all take part in "
            "every step. Remove the field."
        )


def require_rounds(algorithm: Any, entry: Any, known: Any, given: Any) -> None:
    """Refuse an algorithm for ``local_epochs``, by its known and given arguments."""
    if entry.placement != "weight" or "local_steps" not in known:
        raise ConfigError(
            f"local_epochs: {algorithm.name} does not exchange models after local "
            f"steps of an optimizer. Use {_WITH_EPOCHS}; or remove local_epochs, and "
            "clients may still differ in size."
        )
    if given.get("local_steps", 1) != 1:
        raise ConfigError(
            f"algorithms.{algorithm.label}.local_steps: local_epochs sets the steps of "
            f"each client; got {quote(given['local_steps'])}. Remove one of the two."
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
        why = "its state and its update assume that every worker is in every exchange"
        if entry.family == "gossip":
            why = "its workers mix with fixed neighbours, and no server samples them"
        cure = "Use gradient_allreduce, compressed_mean, diana, local_sgd or diloco."
        cure = f"Use {_WITH_EPOCHS}." if run.local_epochs else cure
        if ":" in name:
            cure = "If it is, say so with @algorithm(..., sampling=Sampling(...))."
        raise ConfigError(
            f"{field}: {name} is not defined for a server's clients: {why}. {cure}"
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
    is_robust = arguments.get("aggregator") or name == "sparse_loco"
    if run.local_epochs and run.weighting != "equal" and is_robust:
        raise ConfigError(
            f"local_epochs: {name} combines the clients by an aggregator, which their "
            "sizes cannot weight. Write weighting: equal."
        )
    if has_rounds and run.on_nan == "skip":
        raise ConfigError(
            f"{field}: with on_nan: skip, a skipped step would move the exchange "
            f"of {name} into the next round. Use on_nan: stop."
        )
