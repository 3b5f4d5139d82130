"""Run an algorithm on each device's shards, and lay out the state that it keeps there.

An array that is like a parameter's shard is stored in the parameter's shape and
sharding. Any other one gets a leading dimension, with a row for each shard.
``local_training`` and ``sharded`` share this.
"""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
from jax.sharding import PartitionSpec as P

from bagua_jax._internal import mesh_axes


class Slot(NamedTuple):
    """The layout of an array of all devices that run the algorithm."""

    spec: P
    leading: int  # number of added dimensions: one for workers, one for shards
    is_of_node: bool = False  # whether the devices of a node share one row outside

    @property
    def outside(self) -> P:
        """The spec of the array in the workers' state."""
        return P(self.spec[0][0], *self.spec[1:]) if self.is_of_node else self.spec


class Shard(NamedTuple):
    """A device's part of a parameter."""

    shape: tuple[int, ...]
    spec: P  # of the parameter, over the devices of a worker


def slot_of(
    shape: tuple[int, ...],
    axes: tuple[str, ...],
    params: Iterable[Shard],
    workers: Any = None,
) -> Slot:
    """Lay out an array of an algorithm's state.

    Args:
        shape: its shape on a device.
        axes: the axes inside a worker along which it differs.
        params: the parameters that it may be like; the first that fits is taken.
        workers: the workers' axis, if it needs a row for each of them.
    """
    leading: list[Any] = [] if workers is None else [workers]
    for p in params if axes else ():
        if shape == p.shape and set(sum(mesh_axes.to_layout(p.spec), ())) == set(axes):
            return Slot(P(*leading, *p.spec), len(leading))  # such as error feedback
    leading += [axes] if axes else []  # such as the state of a compressor
    return Slot(P(*leading), len(leading))


def each(fn: Callable[..., Any], slots: Any, *arrays: Any) -> Any:
    """Map ``fn(slot, *arrays)`` over a tree of slots."""
    return jax.tree.map(fn, slots, *arrays, is_leaf=lambda x: isinstance(x, Slot))


def without_leading(fn: Callable[..., Any], inputs: tuple, outputs: Any) -> Callable:
    """Let a function of one device's arrays take and return its blocks of slots."""

    def on_blocks(*args):
        args = each(lambda s, x: x.reshape(x.shape[s.leading :]), inputs, args)
        return each(
            lambda s, x: x.reshape((1,) * s.leading + x.shape), outputs, fn(*args)
        )

    return on_blocks


def on_devices(
    fn: Callable[..., Any], inputs: tuple, outputs: Any, **options: Any
) -> Callable[..., Any]:
    """Map a function over devices, given its slots and options of ``jax.shard_map``."""
    in_specs, out_specs = each(lambda slot: slot.spec, (inputs, outputs))
    on_blocks = without_leading(fn, inputs, outputs)
    return jax.shard_map(on_blocks, in_specs=in_specs, out_specs=out_specs, **options)
