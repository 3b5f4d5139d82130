"""Shared by algorithms that exchange models: local steps, averages, mixing, topologies.

Such an algorithm is called *weight-side*. It consists of an ``init`` and a ``step`` for
:func:`transform`, or for :func:`transform_updates` if it needs the model before the
optimizer's step. If parameters are narrower than float32, these functions add a field
``remainder`` to a named tuple, which keeps their rounding errors; ``step`` sees the
sum. With any other state, or if that name is taken, the model is rounded with a dither.
"""

from bagua_jax._internal.state_fields import SharedCopy
from bagua_jax.algorithms._client import Client
from bagua_jax.algorithms._one_copy import Restart
from bagua_jax.algorithms.weights._averages import (
    average,
    average_every_h_steps,
    every_h_steps,
    num_models,
    outer_optimizer,
    whole_norms,
    with_exact_statistics,
    with_statistics,
)
from bagua_jax.algorithms.weights._gossip import (
    compressed_gossip,
    correct,
    exchange,
    exchange_with_numbers,
    graph_of,
    mix,
    mix_as_stored,
    send,
)
from bagua_jax.algorithms.weights._transforms import (
    adapt,
    drift,
    transform,
    transform_around,
    transform_before_updates,
    transform_updates,
    updates_to,
    worker_copy,
)
from bagua_jax.topologies.needs import (
    require_column_stochastic,
    require_doubly_stochastic,
    static,
)

__all__ = [
    "Client",
    "Restart",
    "SharedCopy",
    "drift",
    "mix_as_stored",
    "num_models",
    "transform_around",
    "transform_before_updates",
    "whole_norms",
    "with_exact_statistics",
    "with_statistics",
    "adapt",
    "average",
    "average_every_h_steps",
    "compressed_gossip",
    "correct",
    "every_h_steps",
    "exchange",
    "exchange_with_numbers",
    "graph_of",
    "mix",
    "outer_optimizer",
    "require_column_stochastic",
    "require_doubly_stochastic",
    "send",
    "static",
    "transform",
    "transform_updates",
    "updates_to",
    "worker_copy",
]
