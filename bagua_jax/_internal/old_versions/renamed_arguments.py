"""The arguments of algorithms that stored configs write under other names."""

from collections.abc import Mapping
from typing import Any

ARGUMENTS: Mapping[str, Mapping[str, str]] = {
    "async_model_average": {"period": "local_steps"},
    "cocktail_sgd": {"mask_ratio": "ratio"},
    "decentralized": {"communication_interval": "local_steps"},
    "deep_squeeze": {"mixing_rate": "consensus_step_size"},
    "dgc": {"density": "ratio"},
    "local_sgd": {"start_step": "warmup_steps"},
    "low_precision_decentralized": {"communication_interval": "local_steps"},
    "powersgd": {"start_step": "warmup_steps"},
    "slowmo": {
        "slow_learning_rate": "outer_learning_rate",
        "slow_momentum": "outer_momentum",
    },
}
"""For each algorithm, the stored and today's names of its arguments."""

NULLS: Mapping[tuple[str, str], Any] = {("compressed_mean", "error_feedback"): "auto"}
"""For each (algorithm, argument), the value that a stored ``null`` stands for."""


def translate(algorithm: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored arguments with today's names and values, in the same order.

    An old name stays if today's is given too, so that it is refused as unknown.
    """
    names = ARGUMENTS.get(algorithm, {})
    translated = {}
    for stored, value in arguments.items():
        name = names.get(stored, stored)
        if name in arguments:
            name = stored
        translated[name] = NULLS.get((algorithm, name)) if value is None else value
    return translated
