"""Repair curves of other programs: a placeholder is no value, and an epoch no step."""

import bisect
import itertools
import math

from bagua_jax._internal.warning import warn

Points = dict[int, float]

_PLACEHOLDERS = (0.0, -1.0)
_CLEARLY_POSITIVE = 0.01  # a real loss does not jump between this and exactly 0
_EARLY = 0.05  # share of a run; evaluations that all lie in it count something else


def with_hidden_nans(
    series: dict[str, Points], gradients: dict[int, bool], is_trainer: bool, where: str
) -> dict[str, Points]:
    """Restore the NaNs of a training loss that Hugging Face's Trainer has filtered.

    It logs 0 for steps that were all NaN, and the mean of the others if some were.

    Args:
        series: curves by our names.
        gradients: by step, whether the gradient is finite; may be empty.
        is_trainer: whether the Trainer is known to have written the log.
        where: names the run in warnings.
    """
    if not (loss := series.get("train/loss")):
        return series
    tests = {k: math.isfinite(x) for k, x in series.get("eval/loss", {}).items()}
    steps = sorted(loss)
    zeros = [*itertools.takewhile(lambda k: loss[k] == 0, steps[::-1])]
    since = min(zeros, default=steps[-1])
    signs = [own[max(own)] for own in (gradients, tests) if own and max(own) >= since]
    before = [loss[k] for k in steps if k < since]
    before = before[-1:] if len(zeros) > 1 else before
    jumps = bool(zeros) and min(before, default=0) > _CLEARLY_POSITIVE

    hidden = {
        k for k, is_finite in gradients.items() if not is_finite and loss.get(k) == 0
    }
    why = "a gradient or an evaluation is not finite"
    if zeros and not all(signs):
        hidden |= {*zeros}
    elif signs == [False, False] and math.isfinite(loss[since]):
        hidden.add(since)
    elif jumps and is_trainer and not signs:
        hidden, why = hidden | {*zeros}, "Hugging Face's Trainer logs NaN as 0"
    elif jumps:
        warn(
            f"{where}: its loss jumps to exactly 0 at step {since:,}. Hugging Face's "
            "Trainer logs NaN as 0: if the run diverged, write nan."
        )
    if not hidden:
        return series
    warn(
        f"{where}: its training loss of {loss[min(hidden)]:g} at step {min(hidden):,} "
        f"is read as NaN, because {why}."
    )
    return series | {"train/loss": loss | dict.fromkeys(hidden, math.nan)}


def without_missing_evaluations(
    series: dict[str, Points], where: str
) -> dict[str, Points]:
    """Drop the 0 or -1 that a program writes in the steps without an evaluation."""
    evaluations = {name: x for name, x in series.items() if name.startswith("eval/")}
    accuracy = evaluations.get("eval/accuracy", {})
    holes = {k for k, x in accuracy.items() if x == -1}
    main = evaluations.get("eval/loss", accuracy)
    real = {k: x for k, x in main.items() if x not in _PLACEHOLDERS}
    others = main.keys() - real.keys()
    if real and others and not any(x <= _CLEARLY_POSITIVE for x in real.values()):
        first, last = min(real), max(real)
        between = [k for k in others if first < k < last]
        if main is accuracy:  # a real accuracy may be 0, but not at every other step
            holes |= others if len(between) >= max(2, len(real) - 1) else set()
        elif min(others) < last:
            holes |= others
    if not holes:
        return series
    warn(
        f"{where}: evaluations of exactly 0 or -1 are left out as placeholders, in "
        f"{len(holes):,} steps from step {min(holes):,}."
    )
    return series | {
        name: {k: x for k, x in own.items() if k not in holes or x not in _PLACEHOLDERS}
        for name, own in evaluations.items()
    }


def steps_of_epochs(evaluated: Points, trained: Points) -> dict[int, int] | None:
    """Find the steps of evaluations that are numbered by epochs.

    Both arguments say when each step was logged: by a time, or by a line's number.

    Returns:
        For each evaluation, the last step that was logged before it. It is empty if the
        evaluations count steps, and ``None`` if they seem not to but the order of the
        log does not tell their steps.
    """
    if not any(evaluated) or len(trained) < 2:
        return {}
    order = sorted(trained, key=trained.__getitem__)
    moments = [trained[step] for step in order]
    found = {
        epoch: order[at - 1] if (at := bisect.bisect_right(moments, moment)) else 0
        for epoch, moment in sorted(evaluated.items())
    }
    is_interleaved = all(a < b for a, b in itertools.pairwise(found.values()))
    is_behind = all(2 * epoch <= step for epoch, step in found.items())
    if len(found) > 1 and is_interleaved and is_behind:
        return found
    is_in_order = all(abs(step - k) <= k / 2 for k, step in found.items())
    return None if max(evaluated) <= _EARLY * max(trained) and not is_in_order else {}
