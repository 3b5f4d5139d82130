"""Gradients and models of each worker, in a training step on the global batch."""

import operator
import sys
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from bagua_jax import processes
from bagua_jax._internal import warning
from bagua_jax._internal.patches import norm_callers
from bagua_jax.training import loops
from bagua_jax.training._exchange.grid import Grid
from bagua_jax.training._exchange.signatures import is_nnx
from bagua_jax.training._global_batch import placing
from bagua_jax.training.workers import Workers


class _HintInRepr(type):
    """Put a hint into JAX's errors, which show the type of an unsupported value."""

    def __repr__(cls) -> str:
        return (
            "bagua_jax.WorkerGradient (`g.value` is the gradient of the loss, an "
            "ordinary array; `g` allows sums and multiples, and cannot leave a jitted "
            "function; to clip gradients or use them in other ways, get ordinary "
            "arrays from bagua_jax.value_and_grad(loss_fn, workers, "
            "exchange=algorithm), and keep your plain optimizer; for a sum in a loop "
            "with bagua_jax.spread, decorate the step with "
            "@bagua_jax.each_worker(workers))"
        )


class _Uses:
    """Warns once if the gradients of one call are both read and exchanged."""

    def __init__(self, message: str):
        self._message, self._seen = message, set()

    def note(self, use: str) -> None:
        self._seen.add(use)
        if len(self._seen) > 1 and self._message:
            message, self._message = self._message, ""
            warning.warn(message)


class WorkerGradient(metaclass=_HintInRepr):
    """The gradient of the loss with respect to one parameter, split by worker.

    It has the shape of the parameter. Sums and multiples of it keep the workers'
    gradients separate. All other operations use ``value``, so
    ``optax.tree.norm(grads)`` is the norm of the gradient, and costs an all-reduce.

    Args:
        workers: [n, ...], the gradient of each worker.

    Attributes:
        workers: [n, ...], the gradient of each worker; float32 for float16 parameters.
        value: the gradient of the loss: the mean over the workers.

    Example:
        >>> g = WorkerGradient(jnp.array([[1.0], [3.0]]))
        >>> (2 * g + 1).workers.ravel().tolist(), float((2 * g).sum())
        ([3.0, 7.0], 4.0)
    """

    __slots__ = ("_dtype", "_uses", "workers")
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, workers: jax.Array):
        self.workers = workers
        self._dtype: Any = None  # that of the parameter, if `workers` is wider
        self._uses: tuple[_Uses, ...] = ()

    def _derived(self, workers: jax.Array, *others: Any) -> "WorkerGradient":
        """Wrap a sum or a multiple of this gradient and of other operands."""
        new, gradients = WorkerGradient(workers), []
        for x in (self, *others):
            gradients += [x] * isinstance(x, WorkerGradient)
        new._uses = tuple({uses for x in gradients for uses in x._uses})
        if others and any(x._dtype is not None for x in gradients):
            types = (x.dtype if isinstance(x, WorkerGradient) else x for x in others)
            new._dtype = jnp.result_type(self.dtype, *types)
        return new

    @property
    def value(self) -> jax.Array:
        """The gradient of the loss; reading it costs an all-reduce."""
        for uses in self._uses:
            uses.note("read")
        return loops.average(self.workers).astype(self.dtype)

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the parameter."""
        return self.workers.shape[1:]

    @property
    def ndim(self) -> int:
        """Number of axes of the parameter."""
        return self.workers.ndim - 1

    @property
    def size(self) -> int:
        """Number of elements of the parameter."""
        return int(np.prod(self.shape))

    @property
    def dtype(self) -> Any:
        """Type of the elements."""
        return self.workers.dtype if self._dtype is None else self._dtype

    def astype(self, dtype: Any) -> "WorkerGradient":
        """Cast the gradient of each worker."""
        if dtype == self.dtype:
            return self
        return self._derived(self.workers.astype(dtype))

    def __neg__(self) -> "WorkerGradient":
        return self._derived(-self.workers, self)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.value, name)

    def __repr__(self) -> str:
        return f"WorkerGradient({self.dtype}{list(self.shape)})"

    def __format__(self, spec: str) -> str:
        # The errors of optax 0.2.6 show the value instead of its type.
        return format(f"{self!r}, a {type(self)!r}", spec)


def watch(stacks: list[Any], dtypes: list[Any], message: str) -> list[WorkerGradient]:
    """Wrap the gradients [n, ...] of one call, for parameters of some dtypes.

    ``message`` is the warning for a step that both reads and exchanges them.
    """
    uses, found = _Uses(message), list(map(WorkerGradient, stacks))
    for gradient, dtype in zip(found, dtypes, strict=True):
        gradient._uses = (uses,)
        gradient._dtype = None if dtype == gradient.dtype else dtype
    return found


def take_for_exchange(gradient: WorkerGradient) -> jax.Array:
    """Return the workers' gradients [n, ...], for an algorithm."""
    for uses in gradient._uses:
        uses.note("exchanged")
    return gradient.workers


_NUMERIC_TYPES = (jax.Array, np.ndarray, np.generic, int, float, complex)


def _linear_op(operation: Callable[[Any, Any], Any], is_sum: bool, is_swapped: bool):
    """Make an operator that keeps workers separate if it is linear in the gradient."""

    def apply(self: WorkerGradient, other: Any) -> Any:
        array = other
        if isinstance(other, WorkerGradient):
            if not is_sum:
                return operation(self.value, other.value)
            array = other.workers
        elif not isinstance(other, _NUMERIC_TYPES) or np.ndim(other) > self.ndim:
            return NotImplemented
        pair = (array, self.workers) if is_swapped else (self.workers, array)
        return self._derived(operation(*pair), other)

    return apply


def _value_op(operation: Callable[..., Any], is_swapped: bool):
    """Make a method, such as ``__add__``, that computes with ``value``."""

    def apply(self: WorkerGradient, *others: Any) -> Any:
        values = [x.value if isinstance(x, WorkerGradient) else x for x in others]
        pair = (*values, self.value) if is_swapped else (self.value, *values)
        return operation(*pair)

    return apply


def _define_operators() -> None:
    for name in ("add", "sub", "mul", "truediv"):
        operation, is_sum = getattr(operator, name), name in ("add", "sub")
        setattr(WorkerGradient, f"__{name}__", _linear_op(operation, is_sum, False))
        if name != "truediv":
            setattr(WorkerGradient, f"__r{name}__", _linear_op(operation, is_sum, True))
    for name in ("lt", "le", "gt", "ge", "eq", "ne", "pow", "matmul", "abs", "getitem"):
        operation = getattr(operator, name)
        setattr(WorkerGradient, f"__{name}__", _value_op(operation, False))
    for name in ("truediv", "pow", "matmul"):
        operation = getattr(operator, name)
        setattr(WorkerGradient, f"__r{name}__", _value_op(operation, True))


_define_operators()


def are_arrays(params: Any) -> list[bool]:
    """Return for each leaf of a model whether it is an array.

    Python floats count as arrays, except in modules of Equinox, where they are settings
    such as a dropout rate.
    """
    module = getattr(sys.modules.get("equinox"), "Module", ())
    is_module = lambda x: isinstance(x, module)  # noqa: E731
    kinds: Any = jax.Array | np.ndarray | np.generic
    if not any(map(is_module, jax.tree.leaves(params, is_leaf=is_module))):
        kinds |= float
    return [isinstance(x, kinds) for x in jax.tree.leaves(params)]


@jax.tree_util.register_pytree_with_keys_class
class Models:
    """One model per worker, for algorithms that let the workers' models differ.

    With :func:`bagua_jax.spread`, gossip and local steps need it: each worker's rows go
    through its own model. The loss stays that of the global batch, so masked means and
    batch statistics tie the workers together; :func:`bagua_jax.local_training` does
    not. It is a pytree, so ``optax.apply_updates``, ``jax.jit`` and checkpoints accept
    it. A norm would count all n models, and is refused: take that of ``mean()``.

    Args:
        params: the initial model of all workers.
        workers: the workers.

    Attributes:
        each: a tree like ``params`` of arrays [n, ...], row k on worker k. Leaves that
            are not arrays stay as they are.

    Example:
        >>> models = Models({"w": jnp.ones(3)}, Workers.simulate(2))
        >>> models.each["w"].shape, models.mean()["w"].tolist()
        ((2, 3), [1.0, 1.0, 1.0])
    """

    each: Any

    def __init__(self, params: Any, workers: Workers):
        grid, (leaves, structure) = Grid.of(workers), jax.tree.flatten(params)
        self.each = structure.unflatten(
            placing.copies(grid, p) if is_array else p
            for p, is_array in zip(leaves, are_arrays(params), strict=True)
        )

    @classmethod
    def of(cls, each: Any) -> "Models":
        """Make an instance from a tree of arrays [n, ...]."""
        models = object.__new__(cls)
        models.each = each
        return models

    def mean(self) -> Any:
        """Average the models, to evaluate or export the result.

        Raises:
            ValueError: if the rows are only those of one process, as ``jax.pmap``
                returns them. :func:`bagua_jax.unreplicate` averages all processes.
        """
        if any(map(_is_of_one_process, jax.tree.leaves(self.each))):
            raise ValueError(
                "Models.mean: these arrays hold only this process's models, so the "
                f"mean would omit the other {processes.count() - 1} of "
                f"{processes.count()} processes. For a state of jax.pmap, call "
                "bagua_jax.unreplicate(params) in every process. For this process's "
                "mean, average the arrays of models.each yourself."
            )
        return reduce_models(self, loops.average)

    def __contains__(self, key: Any) -> bool:
        # flax's TrainState asks whether the parameters have a certain collection.
        return isinstance(self.each, Mapping) and key in self.each

    def tree_flatten_with_keys(self) -> tuple[tuple[Any, ...], None]:
        """Return the children with their keys, for ``jax.tree``."""
        if name := norm_callers.find():
            _refuse_norm(self, name)
        return ((jax.tree_util.GetAttrKey("each"), self.each),), None

    @classmethod
    def tree_unflatten(cls, _: None, children: tuple[Any, ...]) -> "Models":
        """Undo ``tree_flatten_with_keys``."""
        return cls.of(*children)


def _is_of_one_process(x: Any) -> bool:
    """Return whether an array has rows for the devices of one of several processes."""
    if processes.count() == 1 or np.shape(x)[:1] != (jax.local_device_count(),):
        return False
    if isinstance(x, Tracer):
        return jax.typeof(x).sharding.mesh.size <= jax.local_device_count()
    return getattr(x, "is_fully_addressable", True)


def _refuse_norm(models: Models, name: str) -> None:
    """Raise if there are several models; ``name`` is the function that takes a norm."""
    shapes = [getattr(x, "shape", ()) for x in jax.tree.leaves(models.each)]
    if (n := max((shape[0] for shape in shapes if shape), default=1)) > 1:
        raise ValueError(
            f"Models: {name} reads the models of all {n} workers, so a "
            f"norm is about {n**0.5:.3g} times that of one model. Pass it "
            "models.mean(), or models.each if it expects a row for each worker. Or "
            "keep your plain parameters, and wrap the step: "
            "bagua_jax.local_training(train_step, algorithm, workers, params=...)."
        )


def refuse_objects(models: Any, caller: str) -> None:
    """Raise if ``Models`` hold objects of ``flax.nnx``, whose changes would be lost."""
    if any(map(is_nnx, jax.tree.leaves(models, is_leaf=is_nnx))):
        raise ValueError(
            f"{caller}: Models cannot hold a module of flax.nnx, which is updated in "
            "place. Keep your plain module and optimizer, and wrap the step: "
            "bagua_jax.local_training(train_step, algorithm, workers, params=...)."
        )


def reduce_models(models: Models, reduce: Callable[[jax.Array], jax.Array]) -> Any:
    """Make one model, by a function of each array [n, ...]."""
    leaves, structure = jax.tree.flatten(models.each)
    return structure.unflatten(
        reduce(x) if is_array else x
        for x, is_array in zip(leaves, are_arrays(models.each), strict=True)
    )
