"""What the server takes from a cohort: means, and values that all clients agree on."""

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import ArrayLike

from bagua_jax.aggregators import Aggregator
from bagua_jax.compressors.numerics import all_finite
from bagua_jax.experiments._step import statistics
from bagua_jax.experiments._step.federated.parts import Part, is_key
from bagua_jax.experiments._step.federated.roles import Role, Roles
from bagua_jax.experiments._step.needs import AXIS
from bagua_jax.experiments.config.messages import RunError
from bagua_jax.primitives.collectives import extrema

_TOLERANCE = 1e-5  # optax passes a model as a difference, which each client rounds


def average(
    rows: jax.Array,
    weights: ArrayLike | None = None,
    aggregator: Aggregator | None = None,
) -> jax.Array:
    """Average a leaf [m, ...] of the model's state; what is equal stays exact."""
    if not jnp.issubdtype(rows.dtype, jnp.number):
        return rows[0]
    if aggregator is None or not rows.size:
        mean = jnp.average(rows, 0, weights)
    elif jnp.iscomplexobj(rows):
        parts = (statistics.combined(aggregator, x) for x in (rows.real, rows.imag))
        mean = jax.lax.complex(*parts)
    else:
        mean = statistics.combined(aggregator, rows)
    mean = jnp.round(mean) if jnp.issubdtype(rows.dtype, jnp.integer) else mean
    return jnp.where((rows == rows[:1]).all(0), rows[0], mean.astype(rows.dtype))


def find_unequal(roles: Roles, state: Part) -> jax.Array:
    """Compare the server's leaves of one client with those of the others on the axis.

    Returns:
        [] int32: 0 if all are equal, else the number of a leaf that is not, from 1.
    """
    unequal = jnp.int32(0)
    if roles.run._buffer and roles.run.taking == 1:
        return unequal
    arrays = jax.tree.structure(roles.tree).flatten_up_to(state)
    for number, (leaf, x) in enumerate(zip(roles.leaves, arrays, strict=True), 1):
        is_taken = leaf.role is Role.SERVER and not (leaf.is_remainder or leaf.mean_of)
        if leaf.path in roles.unread:
            continue
        if leaf.is_param and leaf.like.dtype.itemsize < 4:
            continue  # each client rounds its own move to the same model coarsely
        if is_taken and leaf.is_exchanged and x is not None and x.size:
            unequal = jnp.where(_differs(x, leaf.is_param), jnp.int32(number), unequal)
    return unequal


def _differs(x: jax.Array, is_param: bool) -> jax.Array:
    x = jax.random.key_data(x) if is_key(x) else x.real
    low, high = extrema(x, AXIS)
    if not jnp.issubdtype(x.dtype, jnp.floating):
        return jnp.any(high != low)
    tolerance = max(_TOLERANCE, 2 * float(jnp.finfo(x.dtype).eps))
    scale = jnp.maximum(abs(high), abs(low)).max()
    differs = jnp.any(high - low > tolerance * scale + _TOLERANCE * is_param)
    return differs & all_finite(high) & all_finite(low)  # else the run has diverged


def require_equal(roles: Roles, unequal: ArrayLike) -> None:
    """Raise ``RunError`` if :func:`find_unequal` has found a leaf."""
    if not (number := int(np.max(np.asarray(unequal)))):
        return
    leaf = roles.leaves[number - 1]
    cure = (
        "If it is a client's own, mark it with worker_local in init. Otherwise compute "
        "it only from means and from fields of Sampling(server=...)."
    )
    if leaf.is_param:
        cure = (
            "Exchange the models in the last step of a round, and name each field that "
            "all clients share in Sampling(server=...)."
        )
    raise RunError(
        f"a round of {roles.run.algorithm.name} leaves {leaf.path} different on its "
        f"clients, so the server has none. {cure} Take counts, keys and weights from "
        "the step's argument client; see docs/federated_reference.md."
    )
