"""The compressor ``by_speed`` of configs, which sends less over slow gossip links."""

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import optax

from bagua_jax import network
from bagua_jax.compressors import identity, topk
from bagua_jax.experiments._setup.networks import network_of
from bagua_jax.topologies import Topology

__all__ = ["BySpeed", "by_speed", "gossips"]


class BySpeed(NamedTuple):
    """A top-k ratio for each link; see :func:`by_speed`."""

    ratio: float
    network: str


def by_speed(ratio: float, network: str) -> BySpeed:
    """Use top-k in gossip, with a small k on slow links and a larger k on fast ones.

    ``network.by_speed`` chooses the ratios so that no link takes longer than the
    slowest one. Links with the same ratio share one gossip step. The
    ``consensus_step_size`` of the config applies to the slowest links. For links that
    send r times as much, the step size is sqrt(r) times larger, but at most 1.

    Args:
        ratio: factor by which the slowest link sends fewer bytes; at least 1.
        network: 10gbit to 400gbit, ib100 to ib400, wan, geo, or a YAML file.
    """
    return BySpeed(ratio, network)


def gossips(
    factory: Callable[..., optax.GradientTransformationExtraArgs],
    written: BySpeed,
    places: Sequence[int],
) -> Callable[..., optax.GradientTransformationExtraArgs]:
    """Wrap a gossip algorithm's factory to chain one gossip step per top-k ratio.

    Args:
        factory: factory of an algorithm with a compressor and a topology.
        written: the value of the compressor in the config.
        places: device of each worker; empty if worker i is on device i.

    Returns:
        A factory with the same arguments. Its topology must be symmetric and have
        period 1.
    """

    def chained(*, compressor: Any, topology: Topology, **arguments: Any):
        del compressor  # each group of links gets its own compressor below
        name, n = written.network, topology.n
        loaded = network_of(name, n, places=places, flag="by_speed")

        @functools.cache
        def chain_for_size(elements: int) -> optax.GradientTransformationExtraArgs:
            kinds = network.by_speed(loaded, topology, elements, written.ratio)
            return optax.chain(*(gossip(kind, kinds[0].share) for kind in kinds))

        def gossip(kind: network.LinksAlike, least: float):
            own = dict(arguments)
            if (step := own.get("consensus_step_size")) is not None:
                more = math.sqrt(kind.share / least)
                own["consensus_step_size"] = max(step, min(1.0, step * more))
            sent = topk(kind.share) if kind.share < 1 else identity()
            return factory(compressor=sent, topology=kind.topology, **own)

        def chain_for_tree(tree: Any) -> optax.GradientTransformationExtraArgs:
            return chain_for_size(sum(x.size for x in jax.tree.leaves(tree)))

        def update(updates, state, params=None, **extra):
            return chain_for_tree(updates).update(updates, state, params, **extra)

        def init(params):
            return chain_for_tree(params).init(params)

        return optax.GradientTransformationExtraArgs(init, update)

    return chained
