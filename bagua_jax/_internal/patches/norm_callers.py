"""Find out whether the function that walks a tree takes its norm.

That function gets ordinary arrays, so only its code shows what it does with them.
"""

import sys
from types import CodeType

_SUMS = {"sum", "vdot", "reduce"}  # also with "tree_" in front


def find() -> str | None:
    """Return the name of such a function; for a node's method that flattens it."""
    is_walked = False
    is_optax = False
    frame = sys._getframe(1).f_back
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        name = frame.f_code.co_name
        is_optax |= module.startswith("optax.")
        if module.startswith("jax._src.tree"):
            is_walked |= name.startswith("tree_")  # jax.jit only flattens its arguments
        elif not is_walked or (is_optax and not module.startswith("optax.")):
            return None
        elif _takes_a_norm(frame.f_code):
            return name
        elif not is_optax and not name.startswith("<"):
            return None
        frame = frame.f_back
    return None


def _takes_a_norm(code: CodeType) -> bool:
    """Return whether a function calls ``linalg.norm``, or takes a sum and a root.

    A whole step, which differentiates, may do so with other arrays.
    """
    codes = [code]
    for each in codes:  # also its lambdas and comprehensions
        inner = [x for x in each.co_consts if isinstance(x, CodeType)]
        codes += [x for x in inner if x.co_name.startswith("<")]
    calls = {name.removeprefix("tree_") for x in codes for name in x.co_names}
    has_root = "sqrt" in calls or any(0.5 in x.co_consts for x in codes)
    is_norm = {"linalg", "norm"} <= calls or (has_root and calls & _SUMS)
    return bool(is_norm) and not calls & {"grad", "value_and_grad"}
