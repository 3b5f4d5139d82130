r"""Predict communication times on a network, from latencies and bandwidths.

A :class:`Network` has a latency and a bandwidth for every pair of devices, and the
number of ports of a node. The alpha-beta model turns them into:

- the time of each collective, such as :func:`all_reduce`, and of all collectives in a
  compiled program (:func:`communication_time`);
- a good placement of workers on devices (:func:`embed`);
- a compression ratio for each link (:func:`topk_per_edge`, :func:`by_speed`);
- the time lost to stragglers (:class:`ShiftedExponential`).

:func:`load` returns a network by name or from a file, and :func:`save` writes one.
:func:`calibrate` fits single links to measurements, and :func:`fit_network` a whole
network; ``bagua-jax calibrate`` takes the measurements.

All results are predictions. Presets of data centers model NCCL's algorithms and
protocols, and docs/planning.md compares them with published times.
``Network.origin`` records the source of a network's constants.
"""

from bagua_jax.network.base import GBIT, Link, Network
from bagua_jax.network.calibration import (
    LinkFit,
    Residual,
    Timing,
    calibrate,
    fit_network,
    residuals,
)
from bagua_jax.network.collectives import (
    Cost,
    all_gather,
    all_reduce,
    all_to_all,
    broadcast,
    gossip,
    hierarchical_all_reduce,
    permute,
    reduce_scatter,
)
from bagua_jax.network.files import load, save
from bagua_jax.network.placement import Placement, embed
from bagua_jax.network.presets import NVLINKS, PRESETS, preset
from bagua_jax.network.ratios import LinksAlike, by_speed, topk_per_edge
from bagua_jax.network.stragglers import ShiftedExponential
from bagua_jax.network.timing import (
    CollectiveTime,
    CommunicationTime,
    communication_time,
    step_time,
)

__all__ = [
    "GBIT",
    "NVLINKS",
    "PRESETS",
    "CollectiveTime",
    "CommunicationTime",
    "Cost",
    "Link",
    "LinkFit",
    "LinksAlike",
    "Network",
    "Placement",
    "Residual",
    "ShiftedExponential",
    "Timing",
    "all_gather",
    "all_reduce",
    "all_to_all",
    "broadcast",
    "by_speed",
    "calibrate",
    "communication_time",
    "embed",
    "fit_network",
    "gossip",
    "hierarchical_all_reduce",
    "load",
    "permute",
    "preset",
    "reduce_scatter",
    "residuals",
    "save",
    "step_time",
    "topk_per_edge",
]
__dir__ = __all__.copy  # tab completion shows public names only
