"""States that hold objects of ``flax.nnx``, which a step changes in place."""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jax


class View(NamedTuple):
    """Converts between a state as the user has it, and a tree of arrays."""

    graph: Any  # of `nnx.split`; None if the state holds no objects

    def tree(self, state: Any) -> Any:
        """Return the tree of a state."""
        return state if self.graph is None else _nnx().state(state)

    def state(self, tree: Any) -> Any:
        """Return the state of a tree, with new objects."""
        return tree if self.graph is None else _nnx().merge(self.graph, tree, copy=True)


def view_of(state: Any) -> View:
    """Return the view for states like this one."""
    return View(_nnx().graphdef(state) if has_objects(state) else None)


def has_objects(tree: Any) -> bool:
    """Return whether a tree holds a module, an optimizer or another object of NNX."""
    kind = getattr(_nnx(), "Pytree", ())
    parts = jax.tree.leaves(tree, is_leaf=lambda x: isinstance(x, kind))
    return any(isinstance(part, kind) for part in parts)


def selector(params: Any) -> Callable[[Any], Any]:
    """Turn ``params=`` into a function that selects arrays, and no objects."""
    if _is_filter(params):
        return lambda state: _nnx().state(state, params)

    def select(state):
        selected = params(state)
        return _without_rngs(view_of(selected).tree(selected))

    return select


def _without_rngs(tree: Any) -> Any:
    """Leave the keys and counters of dropout out of each ``nnx.State`` in a tree."""
    nnx = _nnx()
    if nnx is None:
        return tree

    def is_a(kind):
        return lambda x: isinstance(x, kind)

    def without(part):
        variables = jax.tree.leaves(part, is_leaf=is_a(nnx.RngState))
        has_rngs = any(map(is_a(nnx.RngState), variables))
        return nnx.filter_state(part, nnx.Not(nnx.RngState)) if has_rngs else part

    return jax.tree.map(without, tree, is_leaf=is_a(nnx.State))


def _is_filter(x: Any) -> bool:
    """Return whether x is like ``nnx.Param`` or ``nnx.All(...)``."""
    if _nnx() is None:
        return False
    if isinstance(x, type):
        return issubclass(x, _nnx().Variable)
    return type(x).__module__ == _nnx().filterlib.__name__


def _nnx() -> Any:
    """Return ``flax.nnx`` if it is imported; otherwise no state has its objects."""
    return sys.modules.get("flax.nnx")
