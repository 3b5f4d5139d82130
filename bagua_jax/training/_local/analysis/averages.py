"""Find the moving averages among the parameters of a traced step.

Only warnings depend on this. An average keeps its own old value, and gets no gradient.
It *follows* a weight, as an EMA or a target network does, or it *decays*, as running
statistics and moments do. An array that the model is made of is neither: a master
weight, the slow weights of Lookahead, or either point of a schedule-free optimizer.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from bagua_jax.training._local.analysis.sources import Sources
from bagua_jax.training._local.analysis.uses import Found


def find(
    new: Sequence[Sources],
    types: Sequence[Any],
    copies: Mapping[int, Sequence[int]],
    used: Found,
    frozen: Collection[int],
) -> list[int]:
    """Return the indices of the parameters that are moving averages.

    Args:
        new: the sources of each new array of the state.
        types: these arrays.
        copies: for each parameter, the other arrays that equal it.
        used: how the step uses the arrays.
        frozen: those that no data reaches.
    """
    groups = {p: {p, *others} for p, others in copies.items() if p not in frozen}
    arrays = {k for group in groups.values() for k in group}
    in_loss = {k for group in groups.values() if group & used.in_loss for k in group}
    in_layers = 0
    for x in new:
        in_layers |= x.mixed

    def reads(k: int, p: int) -> bool:
        return bool(new[k].direct >> p & 1)

    def follows(k: int) -> bool:
        is_passive = k not in in_loss and not in_layers >> k & 1
        return any(
            types[p].shape == types[k].shape and reads(k, p) and not reads(p, k)
            for p in (arrays if is_passive else in_loss) - groups[k]
        )

    def is_made_of(p: int, k: int) -> bool:  # unlike a weight of its momentum
        is_narrower = types[p].dtype.itemsize < types[k].dtype.itemsize
        is_kept = bool(new[p].kept >> k & 1)
        return reads(p, k) and (
            is_kept or is_narrower or reads(k, p) or not reads(p, p)
        )

    def decays(k: int) -> bool:
        if not (new[k].scaled & ~new[k].mixed) >> k & 1:
            return False
        weights = [p for p in in_loss - groups[k] if new[p].has_gradient]
        return bool(weights) and not any(is_made_of(p, k) for p in weights)

    return [
        k
        for k, group in groups.items()
        if not (k in in_loss and group & used.trained)
        and reads(k, k)
        and (follows(k) or decays(k))
    ]
