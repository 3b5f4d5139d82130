"""Trees of parameters as flat vectors, and transforms that still see the trees."""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from bagua_jax._internal import arguments, extra_args


@dataclasses.dataclass(frozen=True)
class Layout:
    """The structure of a model, and the shapes of its leaves."""

    structure: jax.tree_util.PyTreeDef  # type: ignore
    shapes: tuple[tuple[int, ...], ...]

    def tree(self, vector: np.ndarray | jax.Array) -> Any:
        """Return the model of a vector [d]."""
        ends = np.cumsum([math.prod(shape) for shape in self.shapes])
        return self.structure.unflatten(
            vector[end - math.prod(shape) : end].reshape(shape)
            for end, shape in zip(ends, self.shapes, strict=True)
        )

    def vectors(self, start: Any, leading: tuple[int, ...], caller: str) -> np.ndarray:
        """Return a number, or a tree like the model, as float64 [*leading, d]."""
        is_number = np.isscalar(start) or getattr(start, "shape", None) == ()
        if is_number:
            start = self.structure.unflatten([start] * len(self.shapes))
        try:
            leaves = zip(self.structure.flatten_up_to(start), self.shapes, strict=True)
            parts = [
                np.broadcast_to(np.asarray(x, float), leading + shape)
                for x, shape in leaves
            ]
        except (TypeError, ValueError):
            parts = []
        arguments.require(
            bool(parts),
            f"{caller}: start must be a number, or have the shapes of the problem's "
            f"params, {self.structure.unflatten(self.shapes)}",
            jax.tree.map(np.shape, start),
            "Leave it out to start from these params.",
        )
        return np.concatenate([x.reshape(*leading, -1) for x in parts], -1)

    def stacked(self, models: Any) -> Any:
        """Return models with any leading axes as [..., d]; float64 unless traced."""
        try:
            leaves = self.structure.flatten_up_to(models)
        except ValueError:
            leaves = []
        is_traced = any(isinstance(x, Tracer) for x in leaves)
        xp = jnp if is_traced else np
        leaves = [xp.asarray(x, None if is_traced else float) for x in leaves]
        found = [x.shape for x in leaves]
        leading = found[0][: len(found[0]) - len(self.shapes[0])] if found else ()
        arguments.require(
            found == [leading + shape for shape in self.shapes],
            "from_loss: models must be like the problem's params, "
            f"{self.structure.unflatten(self.shapes)}",
            found or jax.tree.map(np.shape, models),
            "Put further axes in front of each array.",
        )
        parts = zip(leaves, map(math.prod, self.shapes), strict=True)
        return xp.concatenate([x.reshape(*leading, size) for x, size in parts], -1)

    def on_vectors(
        self, make: Callable[..., optax.GradientTransformation]
    ) -> Callable[..., optax.GradientTransformationExtraArgs]:
        """Return a copy of ``make`` whose transforms take and return vectors."""

        def on_trees(gradient_fn):
            return lambda params: self.tree(gradient_fn(_vector(params)))

        def flat_make(*knobs):
            tx = make(*knobs)

            def update(updates, state, params: Any = None, **extra):
                args = self.tree(updates), state, self.tree(params)
                updates, state = extra_args.with_known_keywords(
                    tx.update, args, extra_args.wrapped(extra, on_trees)
                )
                return _vector(updates), state

            def init(params):
                return extra_args.accepting(tx).init(self.tree(params))

            return optax.GradientTransformationExtraArgs(init, update)

        return flat_make


def _vector(tree: optax.Params) -> jax.Array:
    return jnp.concatenate([jnp.ravel(x) for x in jax.tree.leaves(tree)])
