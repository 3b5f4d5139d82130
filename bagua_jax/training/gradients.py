"""``value_and_grad`` for losses of the global batch, and of one worker's batch."""

import itertools
import operator
import sys
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from bagua_jax import primitives
from bagua_jax._internal import extras, warning
from bagua_jax.compressors import numerics
from bagua_jax.primitives import AxisName
from bagua_jax.training._global_batch import interpreter
from bagua_jax.training._global_batch.spread import wrap_gradients
from bagua_jax.training._global_batch.worker_gradients import Models, are_arrays
from bagua_jax.training._per_worker import mistakes, sample_weights
from bagua_jax.training.workers import Workers

__all__ = ["nnx_value_and_grad", "value_and_grad"]


def value_and_grad(
    fun: Callable[..., Any],
    axis_name: AxisName | Workers,
    *,
    argnums: int | Sequence[int] = 0,
    has_aux: bool = False,
    weight: Callable[..., Any] | jax.typing.ArrayLike | None = None,
    batch: int | None = None,
) -> Callable[..., tuple[Any, Any]]:
    r"""Differentiate a loss, and keep each worker's gradient separate.

    **In a step on the global batch** (under your own ``jax.jit``, ``nnx.jit`` or
    ``eqx.filter_jit``) pass the workers. ``fun`` is your loss of the whole batch, with
    masks, dropout, batch statistics or anything else. The value and the mean of the
    workers' gradients equal the results of ``jax.value_and_grad``. Pass the gradients
    to the optimizer chain of :func:`bagua_jax.spread`.

    **In a per-worker program** (``data_parallel``, ``jax.shard_map``, ``jax.vmap``,
    ``jax.pmap``) pass the name of the workers' axis. ``fun`` is then the loss of this
    worker's batch, and may contain collectives: *the mean of the workers' gradients is
    the gradient of the mean of the values that* ``fun`` *returns on the workers.*

    .. math::
        \frac1n \sum_i g_i = \nabla_x \frac1n \sum_j c_j f_j(x, \dots, x),\qquad
        c_j = 1,\ \text{or}\ \frac{n w_j}{\sum_k w_k}\ \text{with weights}

    Here x stands for the parameters, and :math:`f_j`, :math:`g_j` and :math:`w_j` are
    the loss, the gradient and the ``weight`` of worker j.

    Because of this rule, ``fun`` may return the loss of this worker's batch, its
    ``lax.pmean``, or a loss with synchronized statistics. ``jax.value_and_grad`` has no
    such rule: under ``shard_map`` it counts a loss that is equal on all workers once,
    but outside of ``shard_map`` it counts the loss n times.

    Args:
        fun: the loss, ``fun(*args, **kwargs)``: a scalar, or ``(scalar, aux)``.
        axis_name: the :class:`bagua_jax.Workers`, in a step on the global batch; or the
            name of the workers' axis, or axes.
        argnums: which positional arguments to differentiate.
        has_aux: whether ``fun`` returns ``(scalar, aux)``.
        weight: this worker's number of samples or tokens, a scalar >= 0, or a function
            of ``fun``'s arguments that returns it. ``fun`` must then return the mean
            over this worker's samples, and means over workers become means over all
            samples. On a worker with weight 0, NaNs and infinities in the loss and the
            gradient are replaced by zero. Do not pass it in a step on the global batch,
            because there the loss itself divides by the right count.
        batch: number of rows B of the global batch, if it cannot be inferred from the
            arguments. Each worker has B / n consecutive rows.

    Returns:
        A function of ``fun``'s arguments that returns the value, or ``(value, aux)``,
        and the gradient. With workers: the value for the global batch, and a tree of
        :class:`bagua_jax.WorkerGradient`. With an axis name: this worker's own value
        and gradient, multiplied by :math:`c_i` if there are weights;
        :func:`bagua_jax.accumulate` in the same function then weights micro-batches by
        :math:`\sum_k w_k`.

    Raises:
        NameError: when called, if the axis is not mapped there.
        ValueError: when called, if ``weight`` does not return a scalar, or if an
            argument to differentiate holds a ``flax.nnx`` module: use
            :func:`nnx_value_and_grad`.

    Warns:
        UserWarning: if an operation mixes the rows of different workers with
            parameters, so that its part of the gradient is equal on all workers; or if
            the batch cannot be split among the workers, so that all have the same
            gradient.

    Communication:
        None; with ``weight``, one all-reduce of a number. The gradient of a loss that
        ends in ``pmean`` or ``psum`` needs one more all-reduce of a number.

    Differences from the one-device program:
        JAX's types cannot reveal a wrong divisor: dividing this worker's sum by the
        ``psum`` of counts makes all gradients n times too small. Return the mean over
        this worker's samples, and pass ``weight``. If ``fun`` synchronizes statistics,
        a division by zero on an empty worker reaches the others: divide by
        ``max(count, 1)``.

    Example:
        >>> loss = lambda p, x: jax.lax.pmean(jnp.mean((p - x) ** 2), "workers")
        >>> step = lambda x: value_and_grad(loss, "workers")(jnp.float32(0), x)
        >>> value, grads = jax.vmap(step, axis_name="workers")(jnp.array([1.0, 3.0]))
        >>> value.tolist(), float(grads.mean())  # mean of (1, 9), mean of (-2, -6)
        ([5.0, 5.0], -4.0)

        One worker has two samples, and the other none:

        >>> loss = lambda p, x, real: jnp.sum((p - x) ** 2 * real) / jnp.sum(real)
        >>> count = lambda p, x, real: jnp.sum(real)
        >>> step = lambda *b: value_and_grad(loss, "workers", weight=count)(0.0, *b)
        >>> real = jnp.array([[1.0, 1.0], [0.0, 0.0]])
        >>> x = jnp.array([[1.0, 3.0], [7.0, 9.0]])
        >>> value, grads = jax.vmap(step, axis_name="workers")(x, real)
        >>> float(value.mean()), float(grads.mean())
        (5.0, -4.0)
    """
    caller = "value_and_grad"
    differentiated = (argnums,) if isinstance(argnums, int) else tuple(argnums)
    if isinstance(axis_name, Workers):
        if weight is not None:
            raise ValueError(
                f"{caller}: weight is for per-worker programs. Leave it out here: the "
                "loss of a global batch itself divides by its samples or tokens."
            )
        if batch is not None and (batch < 1 or batch % axis_name.num_workers):
            raise ValueError(
                f"{caller}: batch must be a multiple of the {axis_name.num_workers} "
                f"workers, got {batch}."
            )
        return _global_value_and_grad(fun, axis_name, argnums, has_aux, batch)

    def wrapped(*args: Any, **kwargs: Any) -> tuple[Any, Any]:
        primitives.axis_size(axis_name, caller)
        own = list(args)
        for k in differentiated:
            primitives.refuse_graphs(own[k], caller)
            arrays = jax.tree.map(_as_array, own[k])
            own[k] = primitives.worker_local(arrays, axis_name)
        share = total = None
        if weight is not None:
            share, total = primitives.sample_weight_and_total(
                jax.lax.stop_gradient(_weight_of(weight, own, kwargs)),
                axis_name,
                caller,
            )

        def loss_fn(*args, **kwargs):
            out = fun(*args, **kwargs)
            loss, aux = out if has_aux else (out, None)
            if share is not None:
                loss = _weighted_loss(loss, share)
            # Type the loss as varying, so that a loss that is equal on all workers
            # counts once per worker, whether or not JAX can see that it is equal.
            return primitives.worker_local(loss, axis_name), aux

        grad_fn = jax.value_and_grad(loss_fn, argnums, has_aux=True)
        (loss, aux), grads = grad_fn(*own, **kwargs)
        if share is not None:
            grads = jax.tree.map(lambda g: _drop_not_finite(g, share), grads)
        sample_weights.note(grads, total)
        loss = mistakes.mark_loss(loss)
        return ((loss, aux) if has_aux else loss), grads

    return wrapped


def _global_value_and_grad(
    fun: Callable[..., Any],
    workers: Workers,
    argnums: int | Sequence[int],
    has_aux: bool,
    batch: int | None,
) -> Callable[..., tuple[Any, Any]]:
    """Differentiate a loss of the global batch, and keep each worker's part."""
    n = workers.num_workers

    def wrapped(*args, **kwargs):
        if any(map(_is_nnx, jax.tree.leaves((args, kwargs), is_leaf=_is_nnx))):
            return _differentiate_nnx(
                differentiate, fun, args, kwargs, argnums, has_aux
            )
        chosen = (argnums,) if isinstance(argnums, int) else argnums
        rest = [x for k, x in enumerate(args) if k not in chosen]
        value, grads = differentiate(fun, args, kwargs, tuple(chosen), has_aux, rest)
        return value, grads[0] if isinstance(argnums, int) else grads

    def differentiate(fun, args, kwargs, argnums, has_aux, rest):
        """Differentiate a function of arrays; ``rest`` holds arrays of the batch."""
        params = tuple(args[k] for k in argnums)
        per_worker = isinstance(params[0], Models)
        if per_worker:
            params = tuple(models.each for models in params)
        leaves, structure = jax.tree.flatten(params)
        is_array = are_arrays(params)
        is_trained = [
            a and jnp.issubdtype(jnp.result_type(x), jnp.inexact)
            for x, a in zip(leaves, is_array, strict=True)
        ]
        # Arrays that are not trained are equal on all workers, so use worker 0's.
        if per_worker:
            kinds = zip(leaves, is_array, is_trained, strict=True)
            leaves = [x[0] if a and not t else x for x, a, t in kinds]

        def loss_fn(trained):
            own = iter(trained)
            pairs = zip(leaves, is_trained, strict=True)
            new = structure.unflatten([next(own) if t else x for x, t in pairs])
            new_args = list(args)
            for k, x in zip(argnums, new, strict=True):
                new_args[k] = x
            out = fun(*new_args, **kwargs)
            return out if has_aux else (out, None)

        trained = [x for x, t in zip(leaves, is_trained, strict=True) if t]
        rest = jax.tree.leaves((rest, kwargs))
        held = {id(x) for x in rest}
        others = [x for x in jax.tree.leaves(args) if id(x) not in held]
        parts_of = interpreter.parts_of_models if per_worker else interpreter.parts
        loss, aux, parts, message = parts_of(
            loss_fn, trained, n, batch, others, workers.place
        )
        if message:
            warning.warn(f"value_and_grad: {message}")
        own = iter(wrap_gradients([n * x for x in parts]))
        grads = structure.unflatten([next(own) if t else None for t in is_trained])
        if per_worker:
            grads = tuple(map(Models.of, grads))
        return ((loss, aux) if has_aux else loss), grads

    return wrapped


def _is_nnx(x: Any) -> bool:
    """Return whether x is a ``flax.nnx`` object that is updated in place."""
    nnx = sys.modules.get("flax.nnx")
    kinds = (
        getattr(nnx, name, ()) for name in ("Pytree", "Module", "Rngs", "Optimizer")
    )
    return nnx is not None and isinstance(x, tuple(k for k in kinds if k))


def _split_nnx_objects(args: tuple, kwargs: dict[str, Any], *kinds: Any) -> tuple:
    """Split the ``flax.nnx`` objects in the arguments of a call from their state.

    Args:
        args: positional arguments.
        kwargs: keyword arguments.
        *kinds: filters of ``flax.nnx``; the last one must be the catch-all ``...``.

    Returns:
        The objects; a state for each filter; all other leaves; and a function of such
        states and leaves that returns copies of the objects, and the arguments with
        these copies.
    """
    from flax import nnx

    leaves, structure = jax.tree.flatten((args, kwargs), is_leaf=_is_nnx)
    is_object = list(map(_is_nnx, leaves))
    objects = tuple(itertools.compress(leaves, is_object))
    others = [x for x, found in zip(leaves, is_object, strict=True) if not found]
    graph, *states = nnx.split(objects, *kinds)

    def merged(states, others):
        copies = nnx.merge(graph, *states, copy=True)
        new, rest = iter(copies), iter(others)
        call = structure.unflatten(
            [next(new if found else rest) for found in is_object]
        )
        return copies, *call

    return objects, states, others, merged


def _differentiate_nnx(differentiate, fun, args, kwargs, argnums, has_aux):
    """Differentiate a loss that mutates ``flax.nnx`` objects; keep its changes."""
    from flax import nnx

    if not isinstance(argnums, int):
        raise ValueError(
            "value_and_grad: argnums must be one number if an argument is a flax.nnx "
            f"object, got {argnums}. Combine the modules into one."
        )
    model = args[argnums]
    objects = filter(_is_nnx, jax.tree.leaves((args, kwargs), is_leaf=_is_nnx))
    at = next((k for k, x in enumerate(objects) if x is model), None)
    kinds = (lambda path, x: path[0] == at and isinstance(x, nnx.Param), ...)
    objects, (own, rest), others, merged = _split_nnx_objects(args, kwargs, *kinds)

    def pure(params, rest, others):
        states = (own if at is None else params, rest)
        copies, args, kwargs = merged(states, others)
        if at is None:  # the parameters are a tree; the objects are e.g. nnx.Rngs
            args = (*args[:argnums], params, *args[argnums + 1 :])
        out = fun(*args, **kwargs)
        out, aux = out if has_aux else (out, None)
        return out, (aux, nnx.split(copies, *kinds)[2])

    params = model if at is None else own
    call = (params, rest, others)
    (loss, (aux, rest)), (grads,) = differentiate(pure, call, {}, (0,), True, others)
    nnx.update(objects, rest)
    return ((loss, aux) if has_aux else loss), grads if at is None else grads[at]


def nnx_value_and_grad(
    fun: Callable[..., Any],
    axis_name: AxisName,
    *,
    wrt: Any = None,
    has_aux: bool = False,
    weight: Callable[..., Any] | jax.typing.ArrayLike | None = None,
) -> Callable[..., tuple[Any, Any]]:
    """Differentiate the loss of a ``flax.nnx`` module with respect to its parameters.

    This is :func:`value_and_grad` for modules that are updated in place. Updates of the
    forward pass (running means, counts of random draws) are written to the module.

    Args:
        fun: the loss, ``fun(model, *args, **kwargs)``: a scalar, or ``(scalar, aux)``.
            Other arguments may be ``flax.nnx`` objects, too, such as ``nnx.Rngs``.
        axis_name: the axis, or axes, of the workers.
        wrt: the parameters to differentiate, a filter of ``flax.nnx``; ``None`` means
            ``nnx.Param``.
        has_aux: whether ``fun`` returns ``(scalar, aux)``.
        weight: a number or a function, as in :func:`value_and_grad`.

    Returns:
        A function of ``fun``'s arguments that returns this worker's value, or
        ``(value, aux)``, and its gradient, an ``nnx.State``.

    Randomness:
        The keys in the objects stay equal on all workers. During the call each worker
        folds its index into copies of them, so dropout differs between workers. Worker
        0 draws the same numbers as a single device.

    State:
        State that ``fun`` computes from the worker's batch differs between workers,
        such as the running means of a ``BatchNorm`` without ``axis_name``. It is typed
        as varying, so ``out_specs=P()`` of your own ``shard_map`` rejects it.
        ``Workers.loop`` finds such leaves, if the module's state is part of the loop's
        state.

    Raises:
        ImportError: if flax is not installed.
        ValueError: when called, if the first argument is not a module, or if ``fun``
            replaces the module's random key.

    Communication:
        That of :func:`value_and_grad`.

    Example:
        >>> from flax import nnx
        >>> class Scale(nnx.Module):
        ...     def __init__(self):
        ...         self.by = nnx.Param(jnp.ones(()))
        ...         self.calls = nnx.Variable(jnp.zeros((), int))
        ...     def __call__(self, x):
        ...         self.calls[...] += 1
        ...         return self.by[...] * x
        >>> def step(x):
        ...     model = Scale()
        ...     loss_fn = lambda model, x: model(x) ** 2
        ...     loss, grads = nnx_value_and_grad(loss_fn, "workers")(model, x)
        ...     return loss, grads["by"][...], model.calls[...]
        >>> loss, grads, calls = jax.vmap(step, axis_name="workers")(jnp.arange(1.0, 3))
        >>> loss.tolist(), grads.tolist(), calls.tolist()
        ([1.0, 4.0], [2.0, 8.0], [1, 1])
    """
    caller = "nnx_value_and_grad"
    try:
        from flax import nnx
    except ModuleNotFoundError as error:
        raise ImportError(extras.missing(error, caller)) from None
    chosen = nnx.filterlib.to_predicate(nnx.Param if wrt is None else wrt)
    kinds = (
        lambda path, x: path[0] == 0 and chosen(path[1:], x),  # only in argument 0
        nnx.RngKey,
        ...,
    )

    def wrapped(model: Any, *args: Any, **kwargs: Any) -> tuple[Any, Any]:
        if not isinstance(model, nnx.Module):
            raise ValueError(
                f"{caller}: the first argument must be a flax.nnx.Module, got "
                f"{type(model).__name__}. For trees use bagua_jax.value_and_grad."
            )
        objects, (params, keys, rest), others, merge = _split_nnx_objects(
            (model, *args), kwargs, *kinds
        )
        index = primitives.axis_index(axis_name, caller)
        own_keys = jax.tree.map(lambda key: _fold_worker(key, index), keys)

        def merged(params, rest, others):
            """Return a worker's copies of the objects, and arguments that use them."""
            return merge((params, own_keys, rest), others)

        def pure(params, rest, others):
            copies, args, kwargs = merged(params, rest, others)
            out = fun(*args, **kwargs)
            loss, aux = out if has_aux else (out, None)
            _, _, after, rest = nnx.split(copies, *kinds)
            if any(map(operator.is_not, *map(jax.tree.leaves, (after, own_keys)))):
                raise ValueError(
                    f"{caller}: {getattr(fun, '__name__', 'fun')} replaces the "
                    "module's key (nnx.reseed, or a fork). Inside the loss function "
                    "the module is a worker's copy, so the new key would be lost. Do "
                    "it outside of the loss."
                )
            return loss, (aux, rest)

        def weight_of_copies(params, rest, others):
            return _weight_of(weight, *merged(params, rest, others)[1:])

        pure_weight = None if weight is None else weight_of_copies
        grad_fn = value_and_grad(pure, axis_name, has_aux=True, weight=pure_weight)
        (loss, (aux, rest)), grads = grad_fn(params, rest, others)
        nnx.update(objects, rest)
        return ((loss, aux) if has_aux else loss), grads.get(0, grads)

    return wrapped


def _weight_of(weight: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Return the weight: the result of a function, or the value itself."""
    return weight(*args, **kwargs) if callable(weight) else weight


def _fold_worker(key: jax.Array, index: jax.Array) -> jax.Array:
    """Fold a worker's index into its keys; worker 0 keeps the original ones."""
    is_typed = jnp.issubdtype(key.dtype, jax.dtypes.prng_key)
    keys = key if is_typed else jax.random.wrap_key_data(key)
    fold = jax.vmap(lambda k: jax.random.fold_in(k, index))
    own = jnp.where(index == 0, keys, fold(keys.reshape(-1)).reshape(keys.shape))
    return own if is_typed else jax.random.key_data(own)


def _as_array(x: Any) -> Any:
    """Convert Python numbers to arrays, which have a type to mark as varying."""
    return jnp.asarray(x) if isinstance(x, float | complex) else x


def _weighted_loss(loss: jax.Array, share: jax.Array) -> jax.Array:
    weighted = loss.astype(jnp.promote_types(loss.dtype, share.dtype)) * share
    return jnp.where(share == 0, 0, weighted).astype(loss.dtype)


def _drop_not_finite(gradient: jax.Array, share: jax.Array) -> jax.Array:
    """Replace NaNs and infinities by zero if this worker has no samples."""
    keep = (share != 0) | numerics.is_finite(gradient)
    return jnp.where(keep, gradient, jnp.zeros_like(gradient))
