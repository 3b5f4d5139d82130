"""Find out what transforms do to an update, by tracing them; nothing is computed.

This works for any pure transform, also a user's own. A transform that cannot be
traced a second time counts as harmless.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer
from jax.extend.core import Literal

from bagua_jax._internal import jaxprs
from bagua_jax._internal.in_optax import purity
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.jaxprs.rewriting import only_outputs

# Operations that make an update larger or smaller, and those that lose its sign.
_EVEN = {"abs", "square", "sqrt", "rsqrt", "integer_pow", "pow", "exp"}
_SCALING = {"mul", "div", "neg", "max", "min", "clamp", "sign", "tanh", "dot_general"}
_SCALING |= _EVEN


class Stretch(NamedTuple):
    """Consecutive transforms of a chain, and the arguments that they get.

    Attributes:
        parts: the ``update`` and the state of each.
        leaves: paths of the leaves in question; other leaves are ignored.
    """

    parts: Sequence[tuple[Callable[..., Any], Any]]
    updates: Any
    params: Any
    extra_args: Mapping[str, Any]
    leaves: Collection[Any]


def descends(stretch: Stretch) -> bool:
    """Return whether the transforms reverse the sign, as every optimizer does."""
    inputs = _Sign(True, False), _Sign(False, False), _Sign(False, False)
    results, _ = _follow(
        stretch, inputs, _join_signs, lambda _: _sign_rule, lambda x: not x.has_update
    )
    return any(x.has_update and x.is_negative for x in results) or _has_sam(stretch)


def _has_sam(stretch: Stretch) -> bool:
    """SAM ascends and descends in turns, so its result has no single sign."""

    def is_sam(node):
        return isinstance(node, optax.contrib.SAMState)

    nodes = jax.tree.leaves([state for _, state in stretch.parts], is_leaf=is_sam)
    cached = (jax.tree.leaves_with_path(x.cache) for x in nodes if is_sam(x))
    return any(path in stretch.leaves for pairs in cached for path, _ in pairs)


def only_negates(stretch: Stretch) -> bool:
    """Return whether the transforms multiply by -1 and do nothing else."""
    traced = trace(stretch)
    equations = traced[0].jaxpr.eqns if traced else []
    equations = [eqn for eqn in equations if not kinds.is_identity(eqn)]
    return bool(equations) and all(
        eqn.primitive.name == "neg" or _factor(eqn) == -1 for eqn in equations
    )


def distorts(stretch: Stretch) -> bool:
    """Return whether the transforms rescale a move of the model, or repeat it later.

    Transforms that only observe, cast or mask it do not. Nor do those that work on
    the new model, such as a projection.
    """
    inputs = frozenset({"move"}), frozenset({"state"}), frozenset({"model"})
    results, state = _follow(
        stretch, inputs, _union, _move_rule, lambda x: x == {"state"}
    )
    remembers = any(marks & {"move", "scaled"} for marks in state)
    return any("scaled" in x or (remembers and {"move", "state"} <= x) for x in results)


def is_beyond_sgd(stretch: Stretch) -> bool:
    """Return whether the result has earlier updates in it, or only the sign of this."""

    def rule(eqn: Any, inputs: list[frozenset[str]]) -> list[frozenset[str]]:
        marks = frozenset() if _factor(eqn) == 0 else _union(inputs)
        if eqn.primitive.name == "sign" and "move" in marks:
            marks |= {"sign"}
        if eqn.primitive.name == "add" and {"move", "state"} <= marks:
            marks |= {"sum"}
        return inputs if kinds.is_copy(eqn) else [marks] * len(eqn.outvars)

    inputs = frozenset({"move"}), frozenset({"state"}), frozenset()
    results, state = _follow(stretch, inputs, _union, lambda _: rule)
    return "sign" in _union(results) or "sum" in _union(results) & _union(state)


def is_linear(stretch: Stretch) -> bool:
    """Return whether the transforms only add updates, and multiply them by factors."""
    found = []

    def rule(eqn: Any, marks: list[bool]) -> list[bool]:
        if kinds.is_copy(eqn):
            return marks
        name = eqn.primitive.name
        if name == "mul":
            found.append(not all(marks))
        elif name in ("div", "select_n"):  # the divisor, or the predicate
            found.append(not marks[-1 if name == "div" else 0])
        else:
            found.append(not any(marks) or name in kinds.SIGNED_SUMS | kinds.MOVES)
        return [any(marks)] * len(eqn.outvars)

    _follow(stretch, (True, False, False), any, lambda _: rule)
    return all(found)


def decays(stretch: Stretch) -> bool:
    """Return whether the transforms add a multiple of the parameters to the update."""

    def rule(eqn: Any, inputs: list[frozenset[str]]) -> list[frozenset[str]]:
        marks = frozenset() if _factor(eqn) == 0 else _union(inputs)
        if eqn.primitive.name == "mul" and marks == {"model"}:
            marks |= {"decay"}
        return inputs if kinds.is_copy(eqn) else [marks] * len(eqn.outvars)

    inputs = frozenset({"move"}), frozenset(), frozenset({"model"})
    results, _ = _follow(stretch, inputs, _union, lambda _: rule)
    return "decay" in _union(results)


def has_momentum(stretch: Stretch) -> bool:
    """Return whether the result includes a decaying sum of earlier updates.

    A second moment is no momentum, and neither is a plain sum of micro-batches.
    """
    if (traced := trace(stretch)) is None:
        return False
    updates, states, params = map(jax.tree.leaves, _arguments(stretch))
    inputs = [frozenset({_UPDATE})] * len(updates)
    inputs += [_marks_of_state(k, x) for k, x in enumerate(states)]
    inputs += [frozenset()] * len(params)
    marks = jaxprs.propagate(traced[0], inputs, _union, _momentum_rule)
    results, state = _split(stretch, traced, marks)
    read = _union(results)
    return any(
        {_UPDATE, ("decayed", k)} <= new and ("old", k) in read
        for k, new in enumerate(state)
    )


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


def _follow(
    stretch: Stretch,
    inputs: Sequence[Any],
    join: Any,
    rule: Any,
    is_late: Callable[[Any], bool] = lambda _: False,
):
    """Mark updates, states and parameters; return the marks of updates and states.

    A result whose mark ``is_late`` gets that of the next step. ``optax.rprop`` needs
    this, because it returns what the step before has stored.
    """
    if (traced := trace(stretch)) is None:
        return [], []
    trees = zip(_arguments(stretch), inputs, strict=True)
    marks = [mark for tree, mark in trees for _ in jax.tree.leaves(tree)]

    def step():
        outputs = jaxprs.propagate(traced[0], marks, join, rule(traced[0]))
        return _split(stretch, traced, outputs)

    results, state = step()
    updates, old, _ = map(jax.tree.leaves, _arguments(stretch))
    if any(map(is_late, results)) and len(state) == len(old):
        marks[len(updates) : len(updates) + len(old)] = state
        pairs = zip(results, step()[0], strict=True)
        results = [later if is_late(first) else first for first, later in pairs]
    return results, state


def _split(stretch: Stretch, traced: Any, marks: list[Any]) -> tuple[list, list]:
    """Divide the marks of all results into those of updates in question, and states."""
    updates, _ = traced[1]
    results = [marks[k] for k in in_question(stretch, updates)]
    return results, marks[len(jax.tree.leaves(updates)) :]


def in_question(stretch: Stretch, tree: Any) -> list[int]:
    """Return the indices of the leaves of a tree that the algorithm gets."""
    paths = [path for path, _ in jax.tree.leaves_with_path(tree)]
    own = stretch.leaves if set(stretch.leaves) <= set(paths) else set(paths)
    return [k for k, path in enumerate(paths) if path in own]


def _masking(closed: Any) -> set[int]:
    """Return the ids of the equations that multiply by zeros and ones."""
    values = dict(zip(closed.jaxpr.constvars, closed.consts, strict=True))

    def is_mask(v):
        if v.aval.dtype == bool:
            return True
        x = v.val if isinstance(v, Literal) else values.get(v)
        return x is not None and not isinstance(x, Tracer) and np.isin(x, (0, 1)).all()

    found = set()
    for eqn in closed.jaxpr.eqns:
        name = eqn.primitive.name
        if kinds.is_copy(eqn) or name in kinds.RESHAPES:
            pairs = zip(eqn.invars, eqn.outvars, strict=False)
            values.update({new: 1 for old, new in pairs if is_mask(old)})
        elif name == "mul" and any(map(is_mask, eqn.invars)):
            found.add(id(eqn))
    return found


def _number(variable: Any) -> float | None:
    is_number = isinstance(variable, Literal) and np.ndim(variable.val) == 0
    return float(np.real(variable.val)) if is_number else None


def _factor(eqn: Any) -> float | None:
    """Return the constant with which an equation multiplies, if there is one."""
    numbers = map(_number, eqn.invars) if eqn.primitive.name == "mul" else ()
    return next((x for x in numbers if x is not None), None)


# --- signs ---


class _Sign(NamedTuple):
    has_update: bool  # whether the value is computed from the update
    is_negative: bool  # whether it has the opposite sign, or is a negative number


def _join_signs(signs: Sequence[_Sign]) -> _Sign:
    deciding = [sign for sign in signs if sign.has_update] or signs
    is_negative = bool(deciding) and all(sign.is_negative for sign in deciding)
    return _Sign(any(sign.has_update for sign in signs), is_negative)


def _sign_rule(eqn: Any, signs: list[_Sign]) -> list[_Sign]:
    name = eqn.primitive.name
    signs = [
        sign if (number := _number(v)) is None else _Sign(False, number < 0)
        for v, sign in zip(eqn.invars, signs, strict=True)
    ]
    if kinds.is_copy(eqn):
        return signs
    if name == "is_finite" or name in kinds.COMPARISONS:  # it may choose a branch
        return [_Sign(False, False)]
    if name in ("neg", "sub"):
        signs[-1] = signs[-1]._replace(is_negative=not signs[-1].is_negative)
    sign = _join_signs(signs[1:] if name == "select_n" else signs)
    if name in ("mul", "div", "dot_general"):
        sign = sign._replace(is_negative=signs[0].is_negative != signs[1].is_negative)
    elif name in _EVEN:
        sign = sign._replace(is_negative=False)
    return [sign] * len(eqn.outvars)


# --- moves ---


def _union(marks: Sequence[frozenset[Any]]) -> frozenset[Any]:
    return frozenset().union(*marks)


def _move_rule(jaxpr: Any) -> Callable[..., list[frozenset[str]]]:
    masking = _masking(jaxpr)

    def rule(eqn, inputs):
        if kinds.is_copy(eqn):
            return inputs
        name = eqn.primitive.name
        marks = _union(inputs[1:] if name == "select_n" else inputs)
        if name == "add" and "model" in marks:
            marks -= {"move"}  # the sum is the new model
        elif name in _SCALING and "move" in marks and _factor(eqn) != 1:
            marks |= set() if id(eqn) in masking else {"scaled"}
        return [marks] * len(eqn.outvars)

    return rule


# --- momenta ---

_UPDATE = "update", -1
_FACTOR = "factor", -1  # a number in the state, such as an injected hyperparameter


def _marks_of_state(k: int, x: Any) -> frozenset[tuple[str, int]]:
    if not jnp.issubdtype(jnp.result_type(x), jnp.inexact):
        return frozenset()
    return frozenset({("old", k)} | (set() if jnp.ndim(x) else {_FACTOR}))


def _momentum_rule(eqn: Any, inputs: list[frozenset[Any]]) -> list[frozenset[Any]]:
    """Follow the values that keep their signs, and note which of them decay."""
    if kinds.is_copy(eqn):
        return inputs
    name = eqn.primitive.name
    factor = _factor(eqn)
    is_square = name == "mul" and eqn.invars[0] is eqn.invars[1]
    is_even = name in _EVEN and eqn.params.get("y") != 1
    marks = _union(inputs[:1] if name == "div" else inputs)
    if is_square or is_even or name in kinds.COMPARISONS or factor == 0:
        marks = frozenset()
    elif name == "mul":
        for x, other in zip(inputs, reversed(inputs), strict=True):
            if 0 < (factor or 0) < 1 or (_FACTOR in other and _UPDATE not in other):
                marks |= {("decayed", k) for kind, k in x if kind == "old"}
    return [marks] * len(eqn.outvars)
