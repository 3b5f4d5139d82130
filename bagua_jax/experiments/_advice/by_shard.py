"""An algorithm in :func:`bagua_jax.sharded`, with a node as one worker."""

import math
from typing import Any, NamedTuple

import jax
import optax

import bagua_jax
from bagua_jax import Workers
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax.experiments._setup import catalog

_WIDTH_PER_LAYER = 128  # of a transformer; Llama 3 has 4,096 for 32 layers
_CHUNK = 64  # the sides of real matrices are multiples of it
# Their leaves only shape the compression. Others, such as dion, need whole matrices.
_COMPRESS_BY_LEAF = ("demo", "powersgd")


class SecondGradientError(Exception):
    """An algorithm asks for a gradient at other parameters, which a shard has not."""


def allows(algorithm: str) -> bool:
    """Return whether an algorithm on gradients is the same method on shards."""
    entry = catalog.entry(algorithm)
    needs_whole_leaves = entry.by_leaf and algorithm not in _COMPRESS_BY_LEAF
    return not (entry.own_params or needs_whole_leaves)


class Layout(NamedTuple):
    """Arrays that each node shards over its GPUs, as the printed lines do.

    Attributes:
        shapes: a tree of ``jax.ShapeDtypeStruct``.
        nodes: number of nodes.
        gpus: GPUs per node.
        is_stacked: whether the algorithm gets each of the ``"layers"`` by itself.
    """

    shapes: Any
    nodes: int
    gpus: int
    is_stacked: bool = False

    @property
    def workers(self) -> Workers:
        """The nodes, on an abstract mesh of all GPUs."""
        mesh: Any = Workers.abstract((self.nodes, self.gpus)).mesh
        return Workers.on(mesh, "node")

    @property
    def on_a_gpu(self) -> Any:
        """The shapes of one GPU's shards."""

        def shard(x):
            return jax.ShapeDtypeStruct(self._sharding(x).shard_shape(x.shape), x.dtype)

        return jax.tree.map(shard, self.shapes)

    def inner(self, tx: optax.GradientTransformation) -> optax.GradientTransformation:
        """Return the transform that a GPU runs on its shards."""
        return bagua_jax.stacked(tx, "layers") if self.is_stacked else tx

    def wrap(self, tx: optax.GradientTransformation, _axis_name: Any) -> Any:
        """Return a node's transform, which may raise :class:`SecondGradientError`."""

        def refuse(params):
            raise SecondGradientError

        def update(updates, state, params=None, **_):
            return accepting(tx).update(updates, state, params, **extra_args(refuse))

        probed = optax.GradientTransformationExtraArgs(tx.init, update)
        shardings = jax.tree.map(self._sharding, self.shapes)
        return bagua_jax.sharded(self.inner(probed), shardings)

    def _sharding(self, x: jax.ShapeDtypeStruct) -> jax.NamedSharding:
        even = [d for d, size in enumerate(x.shape) if size % self.gpus == 0]
        spec = [None] * even[-1] + ["local"] if even else []
        mesh: Any = self.workers.mesh
        return jax.NamedSharding(mesh, jax.P(*spec))


def as_layers(size: int, parameters: int, gpus: int, by_leaf: bool) -> dict[str, Any]:
    """Return about ``size`` elements of a transformer, as a stack of its matrices.

    A layer of the width d has four matrices, of d x 3d on average. PowerSGD's bytes
    depend on this shape, and DeMo's on shards whose sides its chunks divide.

    Args:
        size: elements of the stack.
        parameters: of the whole model, which give its width.
        gpus: they divide the last dimension.
        by_leaf: whether round sides matter more than the exact size.

    >>> as_layers(10**9, 8 * 10**9, 8, by_leaf=True)["layers"].shape
    (17, 4416, 13312)
    """
    width = (parameters * _WIDTH_PER_LAYER / 12) ** (1 / 3)
    count = max(1, round(size / (3 * width**2)))
    unit = _CHUNK if by_leaf and width > 16 * _CHUNK else 1

    def multiple(x: float, of: int) -> int:
        return of * max(1, round(x / of))

    heights = (multiple(width + k * unit, unit) for k in range(-4, 5))
    shapes = [(count, x, multiple(size / count / x, unit * gpus)) for x in heights]
    shape = min(shapes, key=lambda shape: abs(math.prod(shape) - size))
    return {"layers": jax.ShapeDtypeStruct(shape, "float32")}
