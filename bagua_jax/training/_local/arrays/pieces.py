"""Compile a function with thousands of results as several programs.

The time and the memory of XLA's partitioner grow with the square of their number.
"""

import functools
import itertools
from collections.abc import Callable
from typing import Any

import jax

from bagua_jax._internal import jaxprs
from bagua_jax._internal.jaxprs import rewriting

_RESULTS = 512  # of one program


class InPieces:
    """Like ``jax.jit``, for a function without collectives whose results share little.

    Args:
        function: takes a list of arrays.
        out_shardings: one for each result, in the same tree; None for no mesh.
    """

    def __init__(self, function: Callable[[list], Any], out_shardings: Any):
        self._whole = jax.jit(function, out_shardings=out_shardings)
        self._shardings = jax.tree.leaves(out_shardings)
        self._pieces = functools.lru_cache(1)(self._split)
        self.eval_shape = self._whole.eval_shape

    def __call__(self, arrays: list) -> Any:
        if len(self._shardings) <= _RESULTS:
            return self._whole(arrays)
        traced = self._whole.trace(arrays)
        results = [x for piece in self._pieces(traced.jaxpr) for x in piece(arrays)]
        return jax.tree.structure(traced.out_info).unflatten(results)

    def _split(self, closed: Any) -> list[Callable[[list], list]]:
        starts = range(0, len(self._shardings), _RESULTS)
        return [self._piece(closed, start, start + _RESULTS) for start in starts]

    def _piece(self, closed: Any, start: int, stop: int) -> Callable[[list], list]:
        wanted = [start <= k < stop for k in range(len(self._shardings))]
        body, is_read = rewriting.only_outputs(closed, wanted)

        @jax.jit(out_shardings=self._shardings[start:stop])
        def piece(read):
            read = iter(read)
            args = [next(read) if yes else None for yes in is_read]
            return jaxprs.evaluate(*body, args, lambda e, xs: jaxprs.apply(e, *xs))

        return lambda arrays: piece(list(itertools.compress(arrays, is_read)))
