"""Find networks by the names that flags and configs use."""

import dataclasses
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from bagua_jax import network
from bagua_jax.experiments._config import Conditions, paths
from bagua_jax.experiments.config.messages import ConfigError, quote, unknown
from bagua_jax.network import _rates
from bagua_jax.network.presets import _is_preset

__all__ = ["network_between", "network_of"]

_UNCLEAR_AMOUNT = re.compile(r"(?i)[\d.]+\s*[kmgt]?b?|\d+,\d.*")


def network_of(
    name: str,
    workers: int,
    *,
    per_node: int | None = None,
    ports: int | None = None,
    places: Sequence[int] = (),
    flag: str = "--network",
    gpu: str = "h100",
) -> network.Network:
    """Return a network as :func:`bagua_jax.network.load` does.

    Args:
        name: a preset, a bandwidth such as ``100mbit``, or a YAML file.
        workers: number of workers.
        per_node: workers per node, by default as in the file, or 1.
        ports: network cards per node, by default as in the file, or 1.
        places: device of each worker; by default worker i is on device i.
        flag: name of the flag for messages.
        gpu: GPU whose NVLink connects the workers of a node, unless the file has links.

    Raises:
        ConfigError: if there is no such network, or the file is not valid for this
            number of workers.
    """
    name = paths.expand(name)
    if not _is_preset(name) and not Path(name).is_file():
        what = "network (and no file of this name)"
        # A similar preset may be 1,000 times as fast, unless it completes the unit.
        if _UNCLEAR_AMOUNT.fullmatch(name) and f"{name}it" not in network.PRESETS:
            raise ConfigError(
                f"{flag}: unknown {what} {quote(name)}. Write {_rates.FORMS}. The unit "
                "may also be MB/s, and decimals follow a point, as in 2.5gbit."
            )
        error = unknown(flag, name, network.PRESETS, what)
        raise ConfigError(f"{error} It may also be {_rates.FORMS}.{paths.unset(name)}")
    try:
        found = network.load(name, workers, per_node=per_node, ports=ports, gpu=gpu)
    except ValueError as error:
        blamed = "--cluster" if str(error).startswith("network: gpu") else flag
        raise ConfigError(f"{blamed}: {error}") from None
    if not places:
        return found
    if len(places) != workers:
        raise ConfigError(f"placement: has {len(places)} workers, not {workers}.")
    at = np.ix_(places, places)
    return dataclasses.replace(
        found,
        latency=found.latency[at],
        bandwidth=found.bandwidth[at],
        nodes=found.nodes[list(places)],
    )


def network_between(
    name: str, run: Conditions, per_node: int | None = None, **options: Any
) -> network.Network:
    """Return the network between the workers of a run, in their placement.

    Args:
        name: as in :func:`network_of`, which also describes errors.
        run: provides the number of workers, the nodes and the placement.
        per_node: workers per node, by default as in the run or the network.
        options: ``ports`` and ``gpu`` of :func:`network_of`.
    """
    per_node = per_node or (run.per_node if run.per_node > 1 else None)
    options |= {"per_node": per_node, "places": run.places}
    # A preset's links are all alike, so absent clients need none.
    is_flat = _is_preset(name) and per_node is None
    return network_of(name, run.taking if is_flat else run.workers, **options)
