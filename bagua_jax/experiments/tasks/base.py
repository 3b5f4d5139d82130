"""The ``Task`` type, and a function that initializes parameters."""

import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax import stacking
from bagua_jax.experiments.tasks.data import Data

__all__ = ["Task", "normal_init"]


class Task(NamedTuple):
    """A training problem as pure functions.

    Attributes:
        title: shown in plots and tables.
        init: ``key -> params``, a tree of floating arrays.
        loss: ``(params, batch) -> []`` scalar, a mean over the batch; ``batch`` has the
            structure of ``Data.train`` and holds one worker's samples for one step.
        data: ``(seed, workers) -> Data``; most tasks ignore the number of workers.
        evaluate: ``(params, test) -> {name: [] scalar}``, jit-compiled; ``test`` is
            ``Data.test``. Tables show the first metric.
        weight: ``batch -> []``, the number of samples or tokens that ``loss`` averages
            over, if it differs between batches. Means over micro-batches and workers
            are weighted by it. ``None`` if all batches have the same weight. With
            local steps, it weights only the micro-batches of each worker.
        layers: the key, or keys, below which the leaves of all layers are stacked,
            ``[L, ...]``; ``()`` if there are none. If ``None``, the key is ``"layers"``
            if :func:`bagua_jax.stacking.find_layers` finds a stack there.
        takes_key: whether ``loss`` gets the argument ``key``, a PRNG key that differs
            between workers, steps and micro-batches; for dropout.
        init_state: ``key -> state``, a tree of arrays that are not trained, such as
            batch statistics. ``loss`` then gets the argument ``state`` and returns
            ``(loss, new state)``, and ``evaluate`` gets ``state``, too. Each worker
            keeps its own state, and their mean is evaluated. With ``participation`` or
            ``local_epochs`` it is averaged with the model in each round.
        better: ``"higher"`` or ``"lower"``: which values of the first metric are
            better. Without it, runs are ranked only if the name tells, as ``accuracy``
            and ``loss`` do.
        state_names: for a state whose paths do not name its layers, as in Equinox:
            pairs of a leaf's path, and the name by which ``personal`` selects it.
    """

    title: str
    init: Callable[[jax.Array], Any]
    loss: Callable[..., Any]
    data: Callable[[int, int], Data]
    evaluate: Callable[..., dict[str, jax.Array]]
    weight: Callable[[Any], jax.Array] | None = None
    layers: str | tuple[str, ...] | None = None
    takes_key: bool = False
    init_state: Callable[[jax.Array], Any] | None = None
    better: Literal["higher", "lower"] | None = None
    state_names: tuple[tuple[str, str], ...] = ()

    def params_and_state(self, key: jax.Array) -> tuple[Any, Any]:
        """Return the initial parameters, and the initial state or ``None``."""
        return self.init(key), self.init_state(key) if self.init_state else None

    def loss_and_state(
        self, params: Any, batch: Any, state: Any, key: jax.Array | None
    ) -> tuple[jax.Array, Any]:
        """Call ``loss`` with the arguments that it takes; the state may be ``None``.

        Raises:
            TypeError: if the task has a state, and ``loss`` does not return it.
        """
        given = {"key": key} if self.takes_key else {}
        if self.init_state is None:
            return self.loss(params, batch, **given), None
        found = self.loss(params, batch, state=state, **given)
        is_pair = isinstance(found, tuple) and len(found) == 2
        if not is_pair or jax.tree.structure(found[1]) != jax.tree.structure(state):
            raise TypeError(
                "a task with init_state must return (loss, new state), with a state "
                f"like {jax.tree.structure(state)}; got {jax.tree.structure(found)}"
            )
        return found

    def metrics(self, params: Any, test: Any, state: Any) -> dict[str, jax.Array]:
        """Call ``evaluate``, with the state if the task has one."""
        given = {} if self.init_state is None else {"state": state}
        return self.evaluate(params, test, **given)

    def stacks(self) -> tuple[str, ...]:
        """Return the keys below which the leaves of layers are stacked.

        Raises:
            ValueError: if there is no stack below a key that ``layers`` names.
        """
        params = jax.eval_shape(self.init, jax.random.key(0))
        if self.layers is None:
            return stacking.find_layers(params)
        names = (self.layers,) if isinstance(self.layers, str) else tuple(self.layers)
        stacking.layers_of(params, names, f"the task {self.title!r}")
        return names


def normal_init(key: jax.Array, shapes: Any, *, gain: float) -> Any:
    """Draw kernels from N(0, gain / fan-in); biases are zero.

    All kernels come from a single random draw, because each draw takes a second to
    compile.

    Args:
        key: PRNG key.
        shapes: tree of arrays or ``jax.ShapeDtypeStruct``; leaves with two or more
            dimensions are kernels, whose last dimension is the output.
        gain: 2 for layers before a ReLU, else 1.

    Returns:
        A tree like ``shapes``, float32.
    """
    leaves, structure = jax.tree.flatten(shapes)
    sizes = [x.size if x.ndim > 1 else 0 for x in leaves]
    numbers = jnp.split(jax.random.normal(key, (sum(sizes),)), np.cumsum(sizes)[:-1])
    params = [
        part.reshape(x.shape) * math.sqrt(gain / math.prod(x.shape[:-1]))
        if x.ndim > 1
        else jnp.zeros(x.shape)
        for x, part in zip(leaves, numbers, strict=True)
    ]
    return jax.tree.unflatten(structure, params)
