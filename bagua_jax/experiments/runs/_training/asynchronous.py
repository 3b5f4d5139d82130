"""The names of asynchronous runs that commands and released programs use."""

from bagua_jax.experiments.config.messages import Diverged
from bagua_jax.experiments.runs._asynchronous.records import (
    Left,
    Recorder,
    has_finished,
    left,
    require_whole,
)
from bagua_jax.experiments.runs._asynchronous.replay import replay, why_not_replayed
from bagua_jax.experiments.runs._asynchronous.results import averaged, staleness, waited
from bagua_jax.experiments.runs._asynchronous.setting import Setting, require_suitable
from bagua_jax.experiments.runs._asynchronous.worker import Trainer, paced, work

__all__ = [
    "Diverged",
    "Left",
    "Recorder",
    "Setting",
    "Trainer",
    "averaged",
    "has_finished",
    "left",
    "paced",
    "replay",
    "require_suitable",
    "require_whole",
    "staleness",
    "waited",
    "why_not_replayed",
    "work",
]
