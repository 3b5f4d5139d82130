"""What a server sends to all workers."""

import jax

from bagua_jax._internal import link_notes
from bagua_jax._internal.replication import AxisName, axis_size, num_peers
from bagua_jax.compressors import Compressor
from bagua_jax.primitives._encoding import encoded
from bagua_jax.primitives.payloads import narrow, wide_dtype


def from_server(
    v: jax.Array,
    compressor: Compressor,
    *,
    axis_name: AxisName,
    key: jax.Array | None = None,
) -> jax.Array:
    """Return C(v) for a vector of the server, and count its payload as the downlink.

    Every worker computes what the server would. So ``v`` must be equal on all workers:
    made of means, and of state that is made of means. A run warns if it is not.

    Args:
        v: [N] floating; another shape is compressed as one vector. For a tree, call
            this function inside ``buckets.plan(tree).map``.
        compressor: C, stateless.
        axis_name: a name, or ``("node", "local")``.
        key: PRNG key, equal on all workers and used unchanged, so it should not be the
            uplink's. ``None`` for deterministic compressors.

    Returns:
        C(v), equal on all workers, with the shape, dtype and varying type of ``v``.

    Communication:
        None between devices, so ``wire.count`` does not change. In a run's downlink the
        payload replaces the means that ``v`` was computed from, in this step or an
        earlier one. A mean that the workers also use uncompressed still counts. The
        devices of a node share one payload.

    Raises:
        NameError: if the axis is not mapped here.
        ValueError: if ``v`` is a tree, or the compressor keeps state.

    References:
        Fatkhullin et al., `EF21 with Bells & Whistles`, 2021 (arXiv 2110.03294).

    Example:
        >>> import jax.numpy as jnp
        >>> from bagua_jax import compressors, primitives
        >>> def step(g):
        ...     mean = primitives.c_fp_s(g, axis_name="w")
        ...     return from_server(mean, compressors.topk(0.5), axis_name="w")
        >>> jax.vmap(step, axis_name="w")(jnp.array([[3.0, 2.0], [-1.0, 4.0]])).tolist()
        [[0.0, 3.0], [0.0, 3.0]]
    """
    nodes = num_peers(axis_name, "from_server")
    per_node = axis_size(axis_name, "from_server") // nodes
    if not hasattr(v, "dtype"):
        raise ValueError(
            f"from_server: v must be an array, got a {type(v).__name__}. For a tree, "
            "call it inside bagua_jax.buckets.plan(tree).map(...)."
        )
    if v.size == 0:
        return v
    vector = v.reshape(-1).astype(wide_dtype(v))
    if jax.tree.leaves(jax.eval_shape(compressor.init, vector)):
        raise ValueError(
            f"from_server: {compressor.facts.name} keeps state between steps. Use a "
            "compressor without one, such as topk or randk."
        )
    payload, _ = encoded(compressor, key, vector)
    size = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(payload))
    received = narrow(compressor.decompress(payload, vector), v.dtype).reshape(v.shape)
    return link_notes.on_value(received, server=size, elements=v.size, devices=per_node)
