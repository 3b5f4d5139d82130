"""Call the user's step, and find the new state in its result."""

import inspect
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from bagua_jax._internal import structures
from bagua_jax.training._local.arrays import trees

AS_ONE_TUPLE = (
    "For a step such as (params, opt_state, batch) -> (params, opt_state, loss), call "
    "state, loss = step((params, opt_state), batch), with params=lambda s: s[0]."
)


class Result(NamedTuple):
    """The result of a step, without the new state."""

    structure: Any  # of the result, if the state and the other parts are leaves
    place: int  # of the state among these leaves
    others: trees.Form

    def rebuild(self, state: Any, arrays: Sequence[Any]) -> Any:
        """Return the result with this state, and with these other arrays."""
        parts = self.others.unflatten(arrays)
        parts.insert(self.place, state)
        return self.structure.unflatten(parts)


def call(step: Callable[..., Any], state: Any, args: tuple, kwargs: dict) -> Any:
    """Call a step. If it takes the parts of a tuple one by one, unpack the state.

    The parts are then put together again in the result, so that it contains the state.
    """
    if not takes_parts(step, state, args, kwargs):
        try:
            return step(state, *args, **kwargs)
        except Exception as error:
            may_take_parts = _fits_parts(step, state, args, kwargs)
            if may_take_parts and succeeds(lambda: step(*state, *args, **kwargs)):
                error.add_note(
                    "local_training: the step got the state as one tuple, because its "
                    "signature allows that. To give it the parts one by one, pass its "
                    "optional inputs by name: step(state, batch, key=key)."
                )
            raise
    try:
        result = step(*state, *args, **kwargs)
    except Exception as error:
        if succeeds(lambda: step(state[0], *args, *state[1:], **kwargs)):
            error.add_note(
                "local_training: the step gets the parts of the state first, and then "
                "its inputs. Put its arguments into that order, as in "
                "step(model, opt_state, x, y)."
            )
        raise
    if type(result) is not tuple or _is_like(result, state):
        return result
    size = len(state)
    places = [k for k in range(len(result)) if _is_like(result[k : k + size], state)]
    _require_one(len(places), state)
    for k in places[:1]:
        return (*result[:k], result[k : k + size], *result[k + size :])
    return result


def takes_parts(step: Any, state: Any, args: tuple, kwargs: dict) -> bool:
    """Return whether a step accepts the state only as several arguments."""
    fits_whole = _fits(step, (state, *args), kwargs)
    return not fits_whole and _fits_parts(step, state, args, kwargs)


def _fits_parts(step: Any, state: Any, args: tuple, kwargs: dict) -> bool:
    return type(state) is tuple and _fits(step, (*state, *args), kwargs)


def succeeds(attempt: Callable[[], Any]) -> bool:
    """Return whether a cure works, so that an error may advise it."""
    try:
        with warnings.catch_warnings(action="ignore"):
            attempt()
    except Exception:
        return False
    return True


def _require_one(count: int, state: Any) -> None:
    if count > 1 and any(map(np.ndim, jax.tree.leaves(state))):
        raise ValueError(
            "local_training: one part of the step's result must be like the state, but "
            f"{count} are. {AS_ONE_TUPLE} If the step also returns gradients, give "
            "the state a structure of its own: take and return dict(params=params)."
        )


def _fits(step: Any, args: tuple, kwargs: dict) -> bool:
    """Return whether the signature of a step accepts these arguments."""
    try:
        inspect.signature(step).bind(*args, **kwargs)
    except (TypeError, ValueError):
        return False
    return True


def _is_like(x: Any, state: Any) -> bool:
    if jax.tree.structure(x) != jax.tree.structure(state):
        return False
    pairs = zip(jax.tree.leaves(x), jax.tree.leaves(state), strict=True)
    return all(np.shape(a) == np.shape(b) for a, b in pairs)


def find(result: Any, state: Any) -> tuple[Any, list, Result] | None:
    """Find the part of a result that has the structure and shapes of the state.

    Returns:
        That part, the other arrays, and the rest of the result; or ``None``.

    Raises:
        ValueError: if there are several such parts. If the state has only scalars, as a
            loss does, the first part is taken.
    """
    parts, structure = jax.tree.flatten(result, is_leaf=lambda x: _is_like(x, state))
    _require_one(sum(_is_like(part, state) for part in parts), state)
    for place, part in enumerate(parts):
        if _is_like(part, state):
            others, form = trees.flatten(parts[:place] + parts[place + 1 :])
            return part, others, Result(structure, place, form)
    return None


def missing_state(result: Any, state: Any) -> ValueError:
    """Describe a result in which :func:`find` finds nothing."""

    def describe(tree):
        text = str(jax.tree.map(np.shape, tree))
        return text if len(text) < 300 else f"{text[:300]}..."

    found = structures.change_in_result(state, result) or (
        f"It gets {describe(state)}, and returns {describe(result)}."
    )
    return ValueError(
        "local_training: the step must return the new state, with the structure and "
        f"shapes of the state that it gets. {found}"
    )
