"""Keep ``optax.inject_hyperparams`` from tracing arguments that old programs lack.

It traces every number among a factory's arguments and defaults, unless ``static_args``
names it. A program cannot name an argument that was added after it was written. So the
signature leaves these defaults to the factory itself.

A new number that defaults to ``None`` needs none of this.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

_ADDED_TO = {
    "bucket_bytes": "demo",
    "probability": "scaffnew",
    "proximal": "slowmo",
    "seed": "scaffnew",
    "warmup_steps": "des_loc diloco eager_diloco edit hierarchical_averaging noloco "
    "scaffnew slowmo sparse_loco streaming_diloco",
}


class _Added(inspect.Parameter):
    """A static argument that a released version of its algorithm did not have."""


class _Bound(inspect.BoundArguments):
    def apply_defaults(self) -> None:
        given = set(self.arguments)
        # A program that names probability is of 0.6 or later, and its state has the
        # seed of scaffnew. Only optax's own variable shows which names are static.
        static = sys._getframe(1).f_locals.get("static_args")
        if "probability" in given.union(static if isinstance(static, set) else ()):
            given.add("seed")
        super().apply_defaults()
        for name, parameter in self.signature.parameters.items():
            if isinstance(parameter, _Added) and name not in given:
                del self.arguments[name]


class _Signature(inspect.Signature):
    def bind(self, /, *args: Any, **kwargs: Any) -> inspect.BoundArguments:
        return _Bound(self, super().bind(*args, **kwargs).arguments)


def hide_added_defaults(factory: Callable[..., Any]) -> None:
    """Give one of this library's algorithms such a signature, if it needs one."""
    added = [k for k, names in _ADDED_TO.items() if factory.__name__ in names.split()]
    if not added or not factory.__module__.startswith("bagua_jax.algorithms."):
        return
    own = inspect.signature(factory)
    parameters = [
        _Added(name, x.kind, default=x.default, annotation=x.annotation)
        if name in added
        else x
        for name, x in own.parameters.items()
    ]
    vars(factory)["__signature__"] = _Signature(
        parameters, return_annotation=own.return_annotation
    )
