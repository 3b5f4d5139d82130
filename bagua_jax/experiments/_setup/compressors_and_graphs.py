"""Build the compressors and topologies that a config names."""

import os
from pathlib import Path
from typing import Any

from bagua_jax import compressors, topologies
from bagua_jax.compressors import Compressor
from bagua_jax.experiments._config import AlgorithmConfig, ConfigError, names, paths
from bagua_jax.experiments._setup import by_speed
from bagua_jax.topologies import Topology

_MAX_ROUNDS = 256  # per step; each round of messages adds an operation to the program


def compressor(value: Any, where: str = "compressor") -> Compressor:
    """Build a compressor from its name and arguments.

    Args:
        value: ``minmax_uint8``, ``topk(0.1)``, ``topk(ratio=0.1)``, or
            ``{name: topk, ratio: 0.1}``. An argument that is itself a compressor is
            written in the same way.
        where: name of the field, for error messages.

    Raises:
        ConfigError: if the name or an argument is not valid.

    Example:
        >>> compressor("cast(bfloat16)").facts.name
        'cast(bfloat16)'
    """
    return names.build(value, compressors.REGISTRY, "compressor", where, Compressor)


def topology(value: Any, workers: int, where: str = "topology") -> Topology:
    """Build a topology from its name and arguments, written as in :func:`compressor`.

    A file such as ``graph.csv`` is read by ``topologies.load``.

    Raises:
        ConfigError: if the name or an argument is not valid for this number of workers.

    Example:
        >>> topology("ring(self_weight=0.5)", 4).mixing_matrix(0)[0].tolist()
        [0.5, 0.25, 0.0, 0.25]
    """
    value = paths.expand(value)
    if isinstance(value, str) and Path(value).suffix and os.path.isfile(value):
        try:
            return topologies.resolve(topologies.load(value), workers, where)
        except (ImportError, ValueError) as error:
            raise ConfigError(f"{where}: {error}") from None
    return names.build(value, topologies.REGISTRY, "topology", where, Topology, workers)


def check_round_limit(graph: Topology, where: str) -> None:
    rounds = max(len(step.sends) for step in graph.steps)
    if rounds > _MAX_ROUNDS:
        raise ConfigError(
            f"{where}: a step may have at most {_MAX_ROUNDS} rounds of messages, "
            f"because each is an operation of the program; {graph.name} of "
            f"{graph.n:,} workers has {rounds:,}. Use fewer workers, or a topology "
            "with fewer neighbours, such as one_peer_exponential."
        )


def build_by_speed(
    written: Any, where: str, algorithm: AlgorithmConfig
) -> by_speed.BySpeed:
    if "topology" not in algorithm.arguments:
        raise ConfigError(
            f"{where}: by_speed needs links between neighbours, and {algorithm.name} "
            "has no topology. Use one ratio, such as topk(0.01)."
        )
    known = {"by_speed": by_speed.by_speed}
    return names.build(written, known, "compressor", where, by_speed.BySpeed)
