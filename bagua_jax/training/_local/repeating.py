"""Recognize a state that is like that of the last call, so that it needs no checks."""

import itertools
import operator

from bagua_jax.training._local.arrays import trees
from bagua_jax.training._local.state.layout import Arrays, Layout, LocalState
from bagua_jax.training._local.variant import Variant
from bagua_jax.training._per_worker import donation


class FlatState:
    """A state of all workers, flattened once for a call.

    Attributes:
        state: the state.
        arrays: its arrays, first those of :class:`.layout.Arrays`, in that order.
        kind: its structure, types and shardings; ``None`` unless all arrays are JAX's.
    """

    def __init__(self, state: LocalState):
        self.state = state
        self.arrays, form = trees.flatten(state)
        self.kind: tuple | None
        try:
            types = [x.aval for x in self.arrays]
            self.kind = form, types, [x.sharding for x in self.arrays]
        except AttributeError:
            self.kind = None

    def require_unused(self) -> None:
        """Raise ``RuntimeError`` if a step has overwritten an array."""
        is_deleted = operator.methodcaller("is_deleted")
        if self.kind is None or any(map(is_deleted, self.arrays)):
            donation.require_unused("local_training", self.arrays)


class LastCall:
    """The kind of state that a variant has taken unchanged. It holds no arrays."""

    def __init__(self) -> None:
        self._kind: tuple | None = None
        self._taken_by: tuple[Variant, Layout] | None = None

    def note(
        self, flat: FlatState, variant: Variant, layout: Layout, arrays: Arrays
    ) -> None:
        """Take a checked state, and the arrays that the program gets for it."""
        pairs = zip(flat.arrays, itertools.chain(*arrays), strict=False)
        is_unchanged = all(itertools.starmap(operator.is_, pairs))
        self._kind = flat.kind
        self._taken_by = (variant, layout) if is_unchanged and flat.kind else None

    def match(self, flat: FlatState, variant: Variant) -> tuple[Layout, Arrays] | None:
        """Return the layout and the arrays of a state, if it is of the noted kind."""
        if self._taken_by is None:
            return None
        noted, layout = self._taken_by
        if variant is not noted or flat.kind != self._kind:
            return None
        self._kind = flat.kind  # the next state has the same objects, which is faster
        arrays = iter(flat.arrays)
        parts = (list(itertools.islice(arrays, len(part))) for part in layout.types)
        return layout, Arrays(*parts)
