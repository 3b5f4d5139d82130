"""Read the Python frames of optax, which alone show what surrounds a transform.

If optax renames a function or a variable, a check finds nothing and stays silent.
"""

import inspect
import sys
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any, NamedTuple

import optax

Part = tuple[Any, Any]
"""The ``update`` of a transform, and its state."""


class Chain(NamedTuple):
    """A running ``optax.chain``, and the arguments of the transform that it is in."""

    before: list[Part]
    after: list[Part]
    updates: Any
    params: Any
    extra_args: Mapping[str, Any]


class MultiSteps(NamedTuple):
    """A running ``optax.MultiSteps``.

    Attributes:
        skip: its ``should_skip_update_fn``; None for the default.
        sums: its accumulated gradients.
    """

    skip: Any
    sums: Any


class MapParams(NamedTuple):
    """The arguments of a running ``optax.tree.map_params``."""

    state: Any = None
    rest: tuple[Any, ...] = ()
    is_leaf: Any = None
    transform_non_params: Any = None


class Caller:
    """A running function. Its methods return None if it is of another kind.

    Attributes:
        name: its package and outermost function or class, such as ``optax:chain``.
        function: the name of the innermost function.
    """

    def __init__(self, frame: FrameType):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        self.name = f"{package}:{frame.f_code.co_qualname.partition('.')[0]}"
        self.function = frame.f_code.co_name
        self._frame = frame

    def as_chain(self) -> Chain | None:
        """Read the ``update`` of ``chain`` or ``named_chain``."""
        if self.name not in ("optax:chain", "optax:named_chain"):
            return None
        scope = self._frame.f_locals
        if "new_state" not in scope:
            return None
        if "update_fns" in scope:
            parts = list(zip(scope["update_fns"], scope["state"], strict=True))
        else:
            parts = [(tx.update, scope["state"][k]) for k, tx in scope["transforms"]]
        at = len(scope["new_state"])
        arguments = scope["updates"], scope["params"], scope["extra_args"]
        return Chain(parts[:at], parts[at + 1 :], *arguments)

    def as_multi_steps(self) -> MultiSteps | None:
        """Read the ``update`` of ``MultiSteps``."""
        if (self.name, self.function) != ("optax:MultiSteps", "update"):
            return None
        scope = self._frame.f_locals
        skip, default = (
            getattr(x, "_should_skip_update_fn", None)
            for x in (scope.get("self"), optax.MultiSteps(optax.identity(), 1))
        )
        if _code(skip) == _code(default):
            skip = None
        return MultiSteps(skip, getattr(scope.get("state"), "acc_grads", None))

    def as_map_params(self) -> MapParams | None:
        """Read ``tree.map_params``."""
        if self.name != "optax:tree_map_params":
            return None
        scope = self._frame.f_locals
        return MapParams(**{k: scope[k] for k in MapParams._fields if k in scope})


def callers() -> Iterator[Caller]:
    """Yield the functions that led here, innermost first."""
    frame = sys._getframe(2)  # not the caller's own, which would then refer to itself
    while frame is not None:
        yield Caller(frame)
        frame = frame.f_back


def parts_of_chain(update: Any, state: Any) -> list[Part]:
    """Return the transforms inside a ``chain`` that is not running, else none."""
    package = str(getattr(update, "__module__", "")).partition(".")[0]
    name = getattr(update, "__qualname__", "")
    if (package, name) != ("optax", "chain.<locals>.update_fn"):
        return []
    inner = inspect.getclosurevars(update).nonlocals["update_fns"]
    return list(zip(inner, state, strict=True))


def _code(function: Any) -> Any:
    return getattr(function, "__code__", type(function))
