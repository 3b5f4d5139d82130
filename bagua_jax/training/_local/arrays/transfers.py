"""Move the shards of an array to another backend, each distinct one only once."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding, Sharding
from jax.sharding import PartitionSpec as P

from bagua_jax.processes import shard_files
from bagua_jax.training._local.arrays import arrivals


def copy(x: jax.Array, sharding: NamedSharding) -> jax.Array:
    """Copy an array to devices whose shards this process has.

    Between two backends, this waits until the array is ready.
    """
    shards, places = _shards(x), _places(x, sharding)
    firsts = {place: device for device, place in reversed(places.items())}
    sources = [_readable(shards[place], device) for place, device in firsts.items()]
    copies = jax.device_put(sources, list(firsts.values()), may_alias=_is_new(sources))
    arrived = dict(zip(firsts, copies, strict=True))
    parts = [
        arrived[place]
        if device == firsts[place]
        else jax.device_put(arrived[place], device, may_alias=False)
        for device, place in places.items()
    ]
    return jax.make_array_from_single_device_arrays(x.shape, sharding, parts)


def download(x: jax.Array, sharding: NamedSharding) -> jax.Array:
    """Copy an array from accelerators to CPUs, and wait for nothing.

    The accelerators copy it to pinned memory, all at once and before they may overwrite
    it. A program on the CPUs then waits for these copies, in a thread of XLA.
    """
    shards, places = _shards(x), _places(x, sharding)
    nearby = list(map(_pinned, shards.values()))
    copies = jax.device_put(list(shards.values()), nearby, may_alias=False)
    pinned, mesh = dict(zip(shards, copies, strict=True)), sharding.mesh
    own = [arrivals.announce(pinned[place]) for place in places.values()]
    own = jax.device_put(own, list(places))
    one_each = NamedSharding(mesh, P(mesh.axis_names))
    tickets = jax.make_array_from_single_device_arrays((mesh.size,), one_each, own)
    return _receiver(sharding, x.shape, x.dtype)(tickets)[0]


def _shards(x: jax.Array) -> dict[tuple, jax.Array]:
    """Return one shard for each place in an array."""
    return {_place(s.index, x.shape): s.data for s in reversed(x.addressable_shards)}


def _places(x: jax.Array, sharding: NamedSharding) -> dict[Any, tuple]:
    indices = sharding.addressable_devices_indices_map(x.shape)
    return {device: _place(index, x.shape) for device, index in indices.items()}


def _place(index: Any, shape: tuple[int, ...]) -> tuple:
    return tuple(part.indices(size) for part, size in zip(index, shape, strict=True))


def _readable(shard: jax.Array, device: Any) -> Any:
    """Return a shard in a form from which a device gets a copy of its own."""
    (source,) = shard.devices()
    if source.client is device.client:
        return shard
    if source.platform != device.platform:
        return np.asarray(shard)
    copied = shard_files.aligned_zeros(
        shard.shape, shard.dtype
    )  # CPUs take it as it is
    copied[...] = np.asarray(shard)
    return copied


def _is_new(sources: list) -> bool:
    return all(isinstance(x, np.ndarray) and x.flags.writeable for x in sources)


def _pinned(shard: jax.Array) -> Sharding:
    """Return the pinned memory of a shard's device, or else its own memory."""
    (device,) = shard.devices()
    kinds = {memory.kind for memory in device.addressable_memories()}
    sharding: Any = shard.sharding
    return (
        sharding.with_memory_kind("pinned_host") if "pinned_host" in kinds else sharding
    )


@functools.cache
def _receiver(sharding: NamedSharding, shape: tuple[int, ...], dtype: Any) -> Any:
    part = jax.ShapeDtypeStruct(sharding.shard_shape(shape), dtype)

    def receive(ticket):
        zero = 0.0 * ticket[0]
        return arrivals.take(ticket, part), receipt(zero)

    mesh = sharding.mesh
    specs = {"in_specs": P(mesh.axis_names), "out_specs": (sharding.spec, P())}
    return jax.jit(jax.shard_map(receive, mesh=mesh, check_vma=False, **specs))


def receipt(zero: jax.Array) -> jax.Array:
    """Return a scalar that makes its program asynchronous, given a zero as an input.

    XLA:CPU runs a program of less than 1,000 operations in the caller's thread, even if
    it waits for a message.
    """
    return jnp.sum(jnp.arange(1.0, 2048.0) * zero)
