"""Put the numbers of a comparison into sentences."""

import numpy as np
from jax.tree_util import keystr

from bagua_jax.training._checking.arrays import Path
from bagua_jax.training._checking.comparison import Comparison
from bagua_jax.training._checking.differences import Tolerance


def mistake(found: Comparison, cause: str, k: Path | None = None) -> str:
    """Return the verdict on a wrong edit."""
    return f"different: {difference(found, k)}: {cause}"


def on_equal_rows(alike: Comparison, cause: str) -> str:
    """Return the verdict on a mistake that shows if all workers get the same rows."""
    return f"different: with the same rows on all workers, {difference(alike)}: {cause}"


def expected(found: Comparison, reason: str) -> str:
    """Return the verdict on a difference that even a right edit has."""
    telling = {found.matching.loss, *found.matching.parameters}
    text = difference(found, next(filter(telling.__contains__, found.wrong), None))
    return f"undecided: {text}. Even a right edit differs, because {reason}"


def same_loss(found: Comparison) -> str:
    """Say that the losses are equal."""
    loss = found.matching.loss
    text = f"the loss is {float(found.moved[loss]):.6g} in both"
    return text + " (as a sum over the workers)" * (loss in found.sums)


def _values(found: Comparison, k: Path, digits: int = 6) -> str:
    plain, new = float(found.plain[k]), float(found.new[k])
    return f"is {plain:.{digits}g} in the plain step, {new:.{digits}g} here"


def difference(found: Comparison, k: Path | None = None) -> str:
    """Describe a result that differs; by default, the first."""
    k = found.wrong[0] if k is None else k
    if k == found.matching.loss:
        return f"the loss {_values(found, k)}"
    if k in found.matching.metrics:
        return f"the result {keystr(k)} {_values(found, k)}"
    if k not in found.matching.discrete:
        text = f"{keystr(k)} differs {_distance(found.limits[k], found.moved[k])}"
    elif found.plain[k].ndim:
        text = f"{keystr(k)} differs"
    else:
        text = f"{keystr(k)} {_values(found, k, digits=15)}"
    if found.matching.loss in found.wrong:
        return text
    return f"{same_loss(found)}, but {text}"


def _distance(limit: Tolerance, new: np.ndarray) -> str:
    """Say how far two changes of an array are apart, or by which factor."""
    text = f"by {np.abs(new - limit.plain).max():.2g} after the step"
    if not limit.plain.any():
        return f"{text} (the plain step does not change it)"
    if (factor := limit.factor(new)) is not None:
        return f"{text} (its change is {factor:.4g} times the plain one)"
    share = np.linalg.norm(new - limit.plain) / np.linalg.norm(limit.plain)
    return f"{text} ({share:.2%} of its change)"


def not_finite(found: Comparison) -> str:
    """Return a verdict if a result has NaN, or an infinity in one step only."""
    loss = found.matching.loss
    for k in (*found.matching.metrics, *found.arrays):
        name = "the loss" if k == loss else f"the result {keystr(k)}"
        a, b = (np.asarray(x[k], np.float64) for x in (found.plain, found.new))
        if np.isnan(a).any() or (k == loss and np.isinf(a)):
            return f"undecided: {name} is not finite in the plain step."
        if np.any((a != b) & ~(np.isfinite(a) & np.isfinite(b))):
            which = "new" if np.any(np.isfinite(a) & ~np.isfinite(b)) else "plain"
            return f"different: {name} is not finite in the {which} step."
    return ""


def agreement(found: Comparison) -> str:
    """Say that the steps are equal, and which mistakes would not have shown."""
    limits = {k: found.limits[k] for k in found.arrays}
    decisive = {k: x for k, x in limits.items() if x.is_decisive}
    both = same_loss(found)
    if doubt := _doubt(found, list(decisive)):
        return f"undecided: {both}, but {doubt}"
    largest = max(np.abs(found.moved[k] - x.plain).max() for k, x in decisive.items())
    text = f"equal: {both}, and parameters differ by {largest:.2g} at most."
    if hidden := [k for k in limits if k not in decisive and found.moved[k].ndim]:
        text += (
            f" {len(hidden)} of {len(limits)} arrays did not move by more than "
            "rounding, and so were not checked; the largest is "
            f"{keystr(max(hidden, key=lambda k: found.moved[k].size))}."
        )
    large = [x for x in decisive.values() if x.plain.size > 8]
    if large and all(x.is_sign_like for x in large):
        text += (
            " All elements moved equally far, as in Adam's first step, so the size of "
            "the gradients was not checked. Also return the optimizer's state."
        )
    return text


def agreement_but_for_logs(found: Comparison) -> str:
    """Say that the steps are equal, although results that are only logged differ."""
    names = ", ".join(map(keystr, found.wrong))
    if found.wrong[1:]:
        remark = f"The results {names} differ, because each worker computes them"
    else:
        remark = f"The result {names} differs, because each worker computes it"
    return f"{agreement(found.without(found.wrong))} {remark} from its own rows."


def agreement_but_for_moments(found: Comparison, cause: str) -> str:
    """Say that the steps are equal, although their gradients have another scale."""
    if doubt := _unchecked_state(found):
        return f"undecided: {same_loss(found)}, but {doubt}"
    logs = ", ".join(keystr(k) for k in found.wrong if k in found.matching.logs)
    return (
        f"equal: {same_loss(found)}, and so are the parameters. The optimizer's state "
        f"is smaller here{logs and f', and so is {logs}'}: {cause}."
    )


def _unchecked_state(found: Comparison) -> str:
    """Name a part of the state that the new step may have lost; or return ""."""
    for k in found.matching.lost:
        return (
            f"the new step lacks {keystr(k)}. Return it with the name and shape that "
            "it has in the plain step."
        )
    for k in found.matching.dropped:
        return (
            f"only the plain step updates {keystr(k)}, which did not move by more than "
            "rounding here. Return its new value, or compare in a step that changes it."
        )
    return ""


def _doubt(found: Comparison, decisive: list[Path]) -> str:
    """Say why equal results do not show that the edit is right; or return ""."""
    parameters, unmatched = found.matching.parameters, found.matching.unmatched
    floats = [k for k in unmatched if k not in found.matching.discrete]
    if not found.arrays:
        return (
            "the steps have no array in common, so wrong gradients would not show. "
            "Also return the new state or the gradients."
        )
    if parameters.intersection(unmatched) or (floats and not decisive):
        return (
            "the new step lacks arrays that would show wrong gradients. Return them "
            "with the names and shapes that they have in the plain step."
        )
    later = (
        "Compare after the warm-up or with a larger learning rate, or also return the "
        "gradients."
    )
    if not decisive:
        return (
            "nothing moved by more than rounding, so wrong gradients would not show. "
            f"{later}"
        )
    if parameters and parameters.isdisjoint(decisive):
        # A moment shows the gradients, and has the shape of a parameter. Batch
        # statistics do not, and have the shape of a bias.
        ndim = min(2, max(found.plain[k].ndim for k in parameters))
        shapes = {found.plain[k].shape for k in parameters}
        moments = [found.plain[k] for k in decisive if k not in found.apart]
        if not any(x.shape in shapes and x.ndim >= ndim for x in moments):
            return f"no parameter moved, so a wrong exchange would not show. {later}"
    return _unchecked_state(found)


def notes(found: Comparison) -> str:
    """Name the results that were not compared, and the call if it is a later one."""
    text = ""
    if (calls := found.steps[0].calls) > 1:
        text += f" This is step {calls}, because no parameter moves before it."
    outputs = {*found.matching.metrics, *found.matching.logs}
    if sums := ", ".join(keystr(k) for k in found.sums if k not in outputs):
        text += f" Each worker holds only its own part of these sums: {sums}."
    if unmatched := found.matching.unmatched:
        by_size = sorted(unmatched, key=lambda k: -found.plain[k].size)
        by_size.sort(key=lambda k: k not in found.matching.parameters)
        names = ", ".join(map(keystr, by_size[:5]))
        names += f" and {len(by_size) - 5} more" * (len(by_size) > 5)
        text += f" The new step has no match for these results: {names}."
    return text
