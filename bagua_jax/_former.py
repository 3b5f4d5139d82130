"""Functions of earlier versions whose replacements take other arguments.

Old programs find them through :data:`bagua_jax._internal.renamed.NAMES`.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import branches, primitives
from bagua_jax._internal import arguments
from bagua_jax._internal.renamed import replaced_by
from bagua_jax._internal.replication import AxisName
from bagua_jax.compressors import Compressor
from bagua_jax.topologies import MixingStep


@replaced_by("bagua_jax.branches.update_every or bagua_jax.branches.switch")
def every(
    due: jax.Array,
    period: int,
    act: Callable[..., Any],
    rest: Any,
    *operands: Any,
    has_warmup: bool = False,
) -> Any:
    """Run ``act`` on one step of every ``period``, and ``rest`` on the others.

    Args:
        due: [] bool, equal on all workers; true once every ``period`` steps.
        period: at least 1; with 1 the program has no branch.
        act: function of ``operands`` that runs when due.
        rest: function of ``operands`` that runs otherwise. It may also be a tree of
            arrays, which is then the only operand and is returned unchanged if ``due``
            is false.
        *operands: arguments of ``act`` and ``rest``.
        has_warmup: as for :func:`bagua_jax.branches.update_every`.

    Returns:
        The result of the function.
    """
    is_function = callable(rest) and jax.tree_util.all_leaves([rest])
    if not is_function:
        return branches.update_every(due, period, act, rest, has_warmup=has_warmup)
    if period == 1:
        return act(*operands)
    shares = (1 - 1 / period, 1 / period)
    index = jnp.asarray(due, jnp.int32)
    return branches.switch(index, [rest, act], *operands, shares=shares)


@replaced_by("bagua_jax.experimental.programs.Program")
class Part(NamedTuple):
    """One program of a step, as ``Split.parts`` returns it."""

    kind: Literal["compute", "exchange"]
    program: Any  # a jitted function of global arrays
    reads: tuple[int, ...]  # indices of its arguments among all values
    makes: tuple[int, ...]  # indices of its results
    frees: tuple[int, ...]  # indices of values that no later program reads
    arguments: tuple[jax.ShapeDtypeStruct, ...]


@replaced_by("bagua_jax.primitives.exchange_compressed")
def compressed_neighbours(
    x: jax.Array,
    compressor: Compressor,
    mixing: MixingStep,
    *,
    axis_name: str,
    key: jax.Array | None = None,
    onto: Sequence[jax.Array] | None = None,
) -> jax.Array:
    """Stack the vectors that ``exchange_compressed`` returns.

    The result has one row for this worker, and one for each send of ``mixing``.
    """
    vectors = primitives.exchange_compressed(
        x, compressor, mixing, axis_name=axis_name, key=key, onto=onto
    )
    return jnp.stack(vectors)


@replaced_by("bagua_jax.primitives.gather_messages")
def gather_payloads(payload: Any, *, axis_name: AxisName) -> Any:
    """Gather the payloads of all n workers.

    Each leaf gets a leading axis of length n. The result is equal on all workers.
    """
    messages, unpack = primitives.gather_messages(payload, axis_name=axis_name)
    return jax.vmap(lambda sender: unpack(messages, sender))(jnp.arange(len(messages)))


@replaced_by("bagua_jax._internal.arguments.require_within")
def require_number(caller: str, name: str, value: Any, high: float, cure: str) -> None:
    """Raise if an argument is not a number in (0, high]."""
    ends = {"open_below": True, "closed_above": math.isfinite(high)}
    arguments.require_within(caller, name, value, 0, high, **ends, cure=cure)


@replaced_by("bagua_jax._internal.arguments.require_within")
def require_at_least(caller: str, name: str, value: float, least: float) -> None:
    """Raise if an argument is not a finite number of at least ``least``."""
    arguments.require_within(caller, name, value, least)


@replaced_by("networkx.is_strongly_connected")
def is_connected(weights: np.ndarray) -> bool:
    """Return whether a directed graph [n, n] is strongly connected."""
    n = len(weights)
    reached = (weights != 0) | np.eye(n, dtype=bool)
    for _ in range(n.bit_length()):  # paths of length 2, 4, 8, ...
        reached = reached.astype(np.float32) @ reached > 0
    return bool(reached.all())
