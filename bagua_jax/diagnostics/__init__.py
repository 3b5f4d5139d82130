"""Check your devices, and monitor consensus, replicas and compression errors."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from bagua_jax import buckets, primitives
from bagua_jax._internal.workarounds.fusion import stored
from bagua_jax.compressors import Compressor
from bagua_jax.compressors._sending import as_sent
from bagua_jax.compressors.numerics import largest_magnitude
from bagua_jax.primitives import AxisName

__all__ = [
    "averaged_params",
    "check_devices",
    "compression_error",
    "consensus_distance_sq",
    "differing_replicas",
    "replica_checksum",
]
__dir__ = __all__.copy  # tab completion shows public names only


def check_devices() -> None:
    """Check that this library computes correctly on your GPUs, TPUs or CPUs.

    It runs BAGUA's four primitives, the usual codecs, a chain, ``exchange=`` and
    ``local_training`` with a worker on each device. Every element of each result is
    compared with NumPy, and replicas must have equal bits. A single device runs four
    workers, but only one in ``exchange=`` and ``local_training``. With 8, 12 or more
    devices, a step on a mesh of data, fsdp and model must give the loss and gradients
    of the unsharded model; with other numbers, the last two axes have the size 1. The
    check needs no extra and starts no process, so it works in a notebook.

    It prints your versions and a table. ``error`` is the largest difference, divided
    by the largest expected value. The chain and ``exchange=`` send 8 bits and are
    compared with exact gradients, so their limit is wider. ``seconds`` is mostly
    compilation, and says nothing about the speed of training.

    Raises:
        RuntimeError: after the table, in every process, if a check has failed. With
            several processes, an exception inside a check is raised at once.

    Communication:
        Every joined process must call it; the first one prints.

    Example::

        import bagua_jax
        bagua_jax.diagnostics.check_devices()
    """
    from bagua_jax.diagnostics import _devices  # it imports all algorithms

    with jax.set_mesh(None):  # the caller's mesh may have other devices or axes
        _devices.run()


def averaged_params(params: Any, *, axis_name: AxisName) -> Any:
    r"""Average the workers' parameters, to evaluate or export the model.

    Args:
        params: this worker's parameters.
        axis_name: the axis, or axes, of the workers.

    Returns:
        The mean over the workers. It is a tree like params, equal on all workers.

    Communication:
        One all-reduce for each bucket of parameters.
    """
    plan = buckets.plan(params, axis_name=axis_name)
    return primitives.exact_mean(params, plan, axis_name=axis_name)


def consensus_distance_sq(params: Any, *, axis_name: AxisName) -> jax.Array:
    r"""Return the mean squared distance of the workers' models from their average.

    This is :math:`\frac1n \sum_i \|x_i - \bar x\|^2` for the models x_i of n workers.

    Args:
        params: this worker's parameters.
        axis_name: the axis, or axes, of the workers.

    Returns:
        [] float32, equal on all workers; 0 if all models are equal.

    Communication:
        One all-reduce for each bucket of parameters, and one of a scalar.
    """
    wide = optax.tree.cast(params, jnp.float32)  # a narrow dtype would round the mean
    mean = averaged_params(wide, axis_name=axis_name)
    difference = optax.tree.sub(wide, mean)
    own = optax.tree.norm(difference, squared=True)
    own = primitives.worker_local(jnp.asarray(own, jnp.float32), axis_name)
    return primitives.c_fp_s(own[None], axis_name=axis_name)[0]


def differing_replicas(tree: Any) -> tuple[str, ...]:
    """Return the names of "replicated" leaves whose copies differ between devices.

    ``jax.shard_map(..., check_vma=False)`` does not verify ``out_specs=P()``. Values
    that differ between workers (error feedback, parameters in gossip) are then returned
    as one array with different copies. ``print``, checkpoints and resharding silently
    use one of them. To find this, run ``assert not differing_replicas(state)`` after a
    step.

    Args:
        tree: a tree of concrete arrays, outside of ``jax.jit``.

    Returns:
        Names of leaves for which two devices hold the same shard with different bits.
        Each process only checks its own devices.

    Communication:
        None; the copies are read by the host.

    Example:
        >>> differing_replicas({"x": jnp.ones(3), "key": jax.random.key(0)})
        ()
    """
    names = []
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        if not isinstance(leaf, jax.Array):
            continue
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            leaf = jax.random.key_data(leaf)
        copies: dict[str, bytes] = {}
        for shard in leaf.addressable_shards:
            bits = np.asarray(shard.data).tobytes()
            if copies.setdefault(str(shard.index), bits) != bits:
                names.append(jax.tree_util.keystr(path))
                break
    return tuple(names)


def replica_checksum(tree: Any) -> jax.Array:
    """Return a checksum of the bits of this worker's tree.

    Equal bits have equal checksums; different bits almost certainly have different
    ones. NaNs are compared by their bits, and 0.0 differs from -0.0.

    Args:
        tree: any tree of arrays.

    Returns:
        [] uint32, varying if the tree is. Nothing is communicated: compare the workers'
        values outside of the program.

    Example:
        >>> a, b = jnp.array([1.0, 2.0]), jnp.array([2.0, 1.0])
        >>> bool(replica_checksum(a) == replica_checksum(b))
        False
    """
    total = jnp.uint32(2166136261)
    for leaf in jax.tree.leaves(tree):
        if jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key):
            leaf = jax.random.key_data(leaf)
        if jnp.iscomplexobj(leaf):
            leaf = jnp.stack([jnp.real(leaf), jnp.imag(leaf)])
        if leaf.dtype in (jnp.bool_, jnp.int4, jnp.uint4):
            leaf = leaf.astype(jnp.int8)
        raw = jnp.ravel(lax.bitcast_convert_type(leaf, jnp.uint8)).astype(jnp.uint32)
        # Position-dependent odd weights, so that permuted values differ.
        weights = jnp.arange(raw.size, dtype=jnp.uint32) * jnp.uint32(2654435761) | 1
        total = total * jnp.uint32(16777619) + jnp.sum(raw * weights, dtype=jnp.uint32)
    return total


def compression_error(
    compressor: Compressor, x: jax.Array, key: jax.Array | None = None
) -> jax.Array:
    r"""Return the relative error :math:`\|C(x) - x\|^2 / \|x\|^2` for one vector.

    Args:
        compressor: any; it starts from a new state.
        x: [d] floating.
        key: PRNG key; ``None`` for deterministic compressors.

    Returns:
        [] float32; 0 if a zero vector is decoded as zeros.

    Example:
        >>> from bagua_jax.compressors import minmax_uint8
        >>> float(compression_error(minmax_uint8(), jnp.arange(4.0))) < 1e-5
        True
    """
    payload, _ = as_sent(compressor, key, x, compressor.init(x))
    # A CPU, too, drops a cast to 16 bits and back, if only a long sum reads the result.
    payload = jax.tree.map(
        lambda a: stored(a, on="cpu") if getattr(a, "itemsize", 0) == 2 else a, payload
    )
    wide = x.astype(jnp.promote_types(x.dtype, jnp.float32))
    decoded = compressor.decompress(payload, x).astype(wide.dtype)
    largest = largest_magnitude(wide, axis=None)  # scaling keeps the squares in range
    scale = jnp.where(largest > 0, largest, 1.0)
    error = jnp.sum((decoded / scale - wide / scale) ** 2)
    size = jnp.sum((wide / scale) ** 2)
    return jnp.where(error == 0, 0.0, error / size).astype(jnp.float32)
