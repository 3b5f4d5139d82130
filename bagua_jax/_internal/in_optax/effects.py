"""Find out what transforms do to an update, by running them on test values.

Each question is a law about their results, so it does not matter how they are written.
This works for any pure transform, also a user's own. A transform that cannot be traced
a second time counts as harmless.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from jax.extend.core import Literal

from bagua_jax._internal.in_optax import probing, purity
from bagua_jax._internal.in_optax.probing import SIZES, Run
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.jaxprs.rewriting import only_outputs
from bagua_jax._internal.patches.optax_frames import Part

_ONCE = Run((1, 0, 0))
_ALWAYS = Run((1, 1, 1))
_ROUNDING = 1e-6  # relative
_CANCELLATION = 1e-13 * np.maximum(abs(SIZES), 1)  # absolute, as in (p + u) - p
_SMALL_DECAY = 1e-3  # per step


class Stretch(NamedTuple):
    """Consecutive transforms of a chain, and the arguments that they get.

    Attributes:
        parts: the ``update`` and the state of each.
        leaves: paths of the leaves in question; other leaves are ignored.
    """

    parts: Sequence[Part]
    updates: Any
    params: Any
    extra_args: Mapping[str, Any]
    leaves: Collection[Any]


def descends(stretch: Stretch) -> bool:
    """Return whether the transforms reverse the sign, as every optimizer does.

    The earliest case with a result decides, because a schedule may be negative after
    its end. Two steps are added, because ``optax.rprop`` acts one step late.
    """
    (results,) = _results(stretch, _ALWAYS)
    for leaf in _odd(results)[:2].sum(0):
        first = next((case for case in leaf if case.any()), None)
        if first is not None and (first <= 0).all():
            return True
    return _has_sam(stretch)


def _has_sam(stretch: Stretch) -> bool:
    """SAM ascends and descends in turns, so its result has no single sign."""

    def is_sam(node):
        return isinstance(node, optax.contrib.SAMState)

    nodes = jax.tree.leaves([state for _, state in stretch.parts], is_leaf=is_sam)
    cached = (jax.tree.leaves_with_path(x.cache) for x in nodes if is_sam(x))
    return any(path in stretch.leaves for pairs in cached for path, _ in pairs)


def only_negates(stretch: Stretch) -> bool:
    """Return whether the transforms multiply by -1 and do nothing else."""
    (results,) = _results(stretch, _ALWAYS._replace(start=1))
    return bool(results.size and (results == -SIZES).all())


def distorts(stretch: Stretch) -> bool:
    """Return whether the transforms rescale a move of the model, or repeat it later.

    They are harmless if they pass the move on, or drop it as a mask does, whatever they
    add to it. They are also harmless if they work on the new model, as a projection
    does: a worker that moves to a model then ends next to one that is already there.
    """
    forward = Run((2, 1, 1), start=3)
    back = Run((-1, 1, 1), start=3)
    from_zero = forward._replace(start=0, applies=True)
    from_three = back._replace(applies=True)  # both arrive at 2
    results = _results(stretch, forward, back, from_zero, from_three)
    with np.errstate(all="ignore"):  # NaN shows nothing, and fails each comparison
        first, *later = (results[0] - results[1]) / (3 * SIZES)
        gaps = np.cumsum(results[2] - results[3], 0) / (3 * SIZES) - 1
    rescales = (abs(first - 1) > _ROUNDING) & (first != 0)
    repeats = (np.abs(later) > _ROUNDING).any(0)
    stay_apart = (abs(gaps) > _SMALL_DECAY).any(0)
    return bool(((rescales | repeats) & stay_apart).any())


def is_beyond_sgd(stretch: Stretch) -> bool:
    """Return whether the result depends on earlier updates, or only on this sign."""
    always, late = _results(stretch, _ALWAYS, Run((0, 1, 1)))
    remembers = _differ(always[1], late[1]).any()
    first = _odd(always[0])
    is_sign = np.isclose(first, first[..., :1], atol=0).all(-1) & first.all(-1)
    return bool(remembers or is_sign.any())


def is_linear(stretch: Stretch) -> bool:
    """Return whether the result for a mean of updates is the mean of the results."""
    runs = (Run((x, x, x), start=1) for x in (3, -1, 1))
    (high, low, mean), is_complete = _probe(stretch, *runs)
    with np.errstate(all="ignore"):
        return is_complete and not _differ(high - mean, mean - low).any()


def decays(stretch: Stretch) -> bool:
    """Return whether the transforms move all parameters, even without an update."""
    away, at_zero = _results(stretch, Run((0, 0, 0), start=1), Run((0, 0, 0)))
    return bool(_differ(away[0], at_zero[0]).all(-1).any())


def has_momentum(stretch: Stretch) -> bool:
    """Return whether one update still moves the model its way two steps later.

    A weight decay does so only if the results are applied, and an optimizer that
    computes the model from its state only if they are not. The largest update with a
    result decides, because a decay matters least next to it.
    """
    results = np.sign(_odd(_results(stretch, _ONCE, _ONCE._replace(applies=True))))
    first, last = results[:, 0], results[:, -1]
    is_largest = np.cumsum(abs(first[..., ::-1]), -1)[..., ::-1] == 1
    return bool((is_largest & (first * last > 0)).all(0).any())


def multiplies_by(
    optimizer: optax.GradientTransformation, number: float
) -> bool | None:
    """Return whether an optimizer has this constant factor; ``None`` if unknown."""
    if not all(map(purity.is_pure, (optimizer.init, optimizer.update))):
        return None
    step = jax.make_jaxpr(lambda x: optimizer.update(x, optimizer.init(x), x))
    try:
        traced = step(np.ones((2, 2), np.float32))
    except Exception:  # it needs the real parameters, as with a mask
        return None
    outer = traced.jaxpr.eqns
    eqns = [*outer, *(inner for eqn in outer for inner in forms.equations_in(eqn))]
    factors = [x for x in map(_factor, eqns) if x is not None]
    if not any(x < 0 and x != -1 for x in factors):  # its rate gets the sign later
        numbers = [_number(x) for eqn in eqns for x in eqn.invars]
        factors += [-x for x in numbers if x is not None]
        if any(np.ndim(x) == 0 for x in traced.consts):
            return None
    return bool(np.isclose(factors, number, atol=0).any())


def discarded(stretch: Stretch) -> set[Any]:
    """Return the paths of the updates that a mask keeps from being read at all."""

    def is_mask(node):
        return isinstance(node, optax.MaskedState)

    # Most chains have no mask, and are not traced again.
    nodes = jax.tree.leaves([state for _, state in stretch.parts], is_leaf=is_mask)
    if not any(map(is_mask, nodes)) or (traced := trace(stretch)) is None:
        return set()
    _, reads = only_outputs(traced[0], [True] * len(traced[0].out_avals))
    pairs = zip(jax.tree.leaves_with_path(stretch.updates), reads, strict=False)
    return {path for (path, _), is_read in pairs if not is_read}


def trace(stretch: Stretch) -> tuple[Any, Any] | None:
    """Return the jaxpr of updates, states and parameters, and its results' types."""

    def run(updates, states, params):
        new = []
        for (update, _), state in zip(stretch.parts, states, strict=True):
            updates, state = update(updates, state, params, **stretch.extra_args)
            new.append(state)
        return updates, new

    if not stretch.parts:
        return None
    try:
        return jax.make_jaxpr(run, return_shape=True)(*_arguments(stretch))
    except Exception:  # the chain itself raises it, if it matters
        return None


def _arguments(stretch: Stretch) -> tuple[Any, Any, Any]:
    return stretch.updates, [state for _, state in stretch.parts], stretch.params


def _probe(stretch: Stretch, *runs: Run) -> probing.Results:
    """Run the transforms, and keep the leaves in question; none if they fail."""
    if (traced := trace(stretch)) is None:
        return probing.Results(np.zeros((len(runs), 3, 0, 1, len(SIZES))), True)
    jaxpr, (updates, _) = traced
    leaves = len(jax.tree.leaves(updates))
    results = probing.run(jaxpr, _arguments(stretch), leaves, runs)
    return results._replace(
        updates=results.updates[:, :, in_question(stretch, updates)]
    )


def _results(stretch: Stretch, *runs: Run) -> np.ndarray:
    return _probe(stretch, *runs).updates


def _differ(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Return where two results differ by more than rounding; NaN shows nothing."""
    with np.errstate(all="ignore"):
        return abs(a - b) > _ROUNDING * np.minimum(abs(a), abs(b)) + _CANCELLATION


def _odd(results: np.ndarray) -> np.ndarray:
    """Return the result for each positive size, minus that for the negative one."""
    mirrored = results[..., ::-1]
    with np.errstate(all="ignore"):
        return np.where(_differ(results, mirrored), results - mirrored, 0)[
            ..., SIZES > 0
        ]


def in_question(stretch: Stretch, tree: Any) -> list[int]:
    """Return the indices of the leaves of a tree that the algorithm gets."""
    paths = [path for path, _ in jax.tree.leaves_with_path(tree)]
    own = stretch.leaves if set(stretch.leaves) <= set(paths) else set(paths)
    return [k for k, path in enumerate(paths) if path in own]


def _number(variable: Any) -> float | None:
    is_number = isinstance(variable, Literal) and np.ndim(variable.val) == 0
    return float(np.real(variable.val)) if is_number else None


def _factor(eqn: Any) -> float | None:
    """Return the constant with which an equation multiplies, if there is one."""
    numbers = map(_number, eqn.invars) if eqn.primitive.name == "mul" else ()
    return next((x for x in numbers if x is not None), None)
