"""Runs with a server and clients: sampled cohorts, and local epochs.

A *client* has data, a weight and perhaps state. A *worker* is a slot of the compiled
step, which knows only the round's cohort. Shapes use n for the clients, and m for those
of a cohort. The rest of the runner uses only the names below.
"""

from bagua_jax.experiments._step.federated.checks import (
    check,
    describe,
    doubts,
    require_same_rounds,
)
from bagua_jax.experiments._step.federated.population import Population
from bagua_jax.experiments._step.federated.roles import find as roles_of
from bagua_jax.experiments._step.federated.roles import paths_of, split
from bagua_jax.experiments._step.federated.server import Server, server_of
from bagua_jax.experiments._step.federated.tracing import one_round, treatment

__all__ = [
    "Population",
    "Server",
    "check",
    "describe",
    "doubts",
    "one_round",
    "paths_of",
    "require_same_rounds",
    "roles_of",
    "server_of",
    "split",
    "treatment",
]
