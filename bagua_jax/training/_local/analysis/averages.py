"""Find the statistics among the parameters of a step: moving averages and sums.

An algorithm only averages them. A statistic reads its old value, and is not trained.
It *follows* a weight, as an EMA or a target network does; or it *decays*, as running
statistics and moments do; or it is *idle*: no loss and no layer reads it. An array that
the model is made of is none of these: a master weight, the slow weights of Lookahead,
or either point of a schedule-free optimizer.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from bagua_jax._internal.jaxprs.sums import members
from bagua_jax.training._local.analysis.sources import Sources
from bagua_jax.training._local.analysis.uses import Found


def find(
    new: Sequence[Sources],
    types: Sequence[Any],
    copies: Mapping[int, Sequence[int]],
    used: Found,
    frozen: Collection[int],
) -> list[int]:
    """Return the indices of the parameters that are statistics.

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

    weights = {p for p in in_loss if new[p].has_gradient}
    readers: dict[int, list[int]] = {}  # the weights that read each array
    for p in weights:
        for k in members(new[p].direct):
            readers.setdefault(k, []).append(p)

    def reads(k: int, p: int) -> bool:
        return bool(new[k].direct >> p & 1)

    def keeps(k: int, p: int) -> bool:
        return bool(new[k].kept >> p & 1)

    def is_idle(k: int) -> bool:
        return k not in in_loss and not in_layers >> k & 1

    def follows(k: int) -> bool:
        leaders = arrays if is_idle(k) else in_loss
        return any(
            types[p].shape == types[k].shape and not reads(p, k)
            for p in members(new[k].direct)
            if p in leaders and p not in groups[k]
        )

    def is_made_of(p: int, k: int) -> bool:  # unlike a weight of its momentum
        is_narrower = types[p].dtype.itemsize < types[k].dtype.itemsize
        # Such a point is linear in the weight. It decays only towards the weight.
        is_point = keeps(k, k) and not new[p].bent >> k & 1
        is_point = is_point and (reads(k, p) or not decays(k))
        return keeps(p, k) or is_narrower or is_point or not reads(p, p)

    def decays(k: int) -> bool:
        # The loss may read a statistic of gradients, which then reaches itself again.
        # Unlike a schedule-free optimizer's model, it is made of no trained array.
        is_trained = not used.trained.isdisjoint({k, *members(new[k].direct)})
        is_of_gradients = k in weights and not is_trained
        mixed = 0 if is_of_gradients else new[k].mixed
        return bool((new[k].scaled & ~mixed) >> k & 1)

    def is_beside_model(k: int) -> bool:
        others = [p for p in readers.get(k, ()) if p not in groups[k]]
        has_model = not weights <= groups[k]
        return has_model and not any(is_made_of(p, k) for p in others)

    return [
        k
        for k, group in groups.items()
        if not (k in in_loss and group & used.trained)
        and reads(k, k)
        and (follows(k) or ((decays(k) or is_idle(k)) and is_beside_model(k)))
    ]


def overwritten(new: Sequence[Sources], params: Collection[int]) -> set[int]:
    """Return the parameters that are computed again, next to ones that get gradients.

    The vector of a spectral norm is one. No proof shows that they are statistics.
    """
    if not any(new[k].has_gradient for k in params):
        return set()
    return {k for k in params if not (new[k].has_gradient or new[k].direct >> k & 1)}
