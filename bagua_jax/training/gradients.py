"""``value_and_grad`` for losses of the global batch, and of one worker's batch."""

import math
import operator
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import primitives
from bagua_jax._internal import replication
from bagua_jax._internal.jaxprs import scattered
from bagua_jax._internal.system import extras
from bagua_jax.compressors import Compressor, numerics
from bagua_jax.primitives import AxisName
from bagua_jax.training._exchange import door, signatures
from bagua_jax.training._global_batch import separate
from bagua_jax.training._per_worker import any_model, mistakes, sample_weights
from bagua_jax.training.workers import Workers

__all__ = ["grad", "nnx_value_and_grad", "value_and_grad"]


def value_and_grad(
    fun: Callable[..., Any],
    axis_name: AxisName | Workers,
    *,
    argnums: int | Sequence[int] | Any = 0,
    has_aux: bool = False,
    weight: Callable[..., Any] | jax.typing.ArrayLike | None = None,
    batch: Any = None,
    exchange: optax.GradientTransformation | Compressor | None = None,
    state: Any = None,
    batch_spec: Any = None,
    shardings: Any = None,
    gather_weights: Any = None,
    loss_scale: jax.typing.ArrayLike | None = None,
    allow_int: bool = False,
) -> Callable[..., Any]:
    r"""Differentiate a loss, and exchange the workers' gradients with fewer bytes.

    **In your training step** (under ``jax.jit``, ``nnx.jit`` or ``eqx.filter_jit``)
    pass the workers and an ``exchange``. ``fun`` is your loss of the whole batch, with
    masks, dropout, batch statistics or anything else. The gradients are ordinary arrays
    in the shardings of the parameters, so clipping, norms and the optimizer stay as
    they are. With an exact exchange they equal those of ``jax.value_and_grad``.

    **Without an exchange**, each worker's gradient stays separate, for the optimizer
    chain of :func:`bagua_jax.spread`.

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
    but outside of ``shard_map`` it counts the loss n times. And ``fun`` needs to know
    nothing of ``shard_map``'s varying types: it may call kernels, or scan from zeros.

    Args:
        fun: the loss, ``fun(*args, **kwargs)``: a scalar, or ``(scalar, aux)``.
        axis_name: the :class:`bagua_jax.Workers`, in a step on the global batch; or the
            name of the workers' axis, or axes.
        argnums: which positional arguments to differentiate. With workers it may be an
            ``nnx.DiffState``.
        has_aux: whether ``fun`` returns ``(scalar, aux)``.
        weight: this worker's number of samples or tokens, a scalar >= 0, or a function
            of ``fun``'s arguments that returns it. ``fun`` must then return the mean
            over this worker's samples, and means over workers become means over all
            samples. On a worker with weight 0, NaNs and infinities in the loss and the
            gradient are replaced by zero. Do not pass it in a step on the global batch,
            because there the loss itself divides by the right count.
        batch: the arrays of the batch themselves, arguments of ``fun`` or closed over;
            or their number of rows. By default they are the arrays whose types divide
            them among the workers. With automatic axes, they are the arrays whose first
            axis the gradient sums over. Sharding constraints in the loss always count.
            A wrong choice costs bytes, but never changes the exact mean.
        exchange: an algorithm that averages gradients, such as ``bytegrad``; it runs
            once, after the backward pass; for sharded parameters, wrap it in
            :func:`bagua_jax.sharded`. Or a stateless compressor, such as
            ``blockwise(8, 128)``; it follows the shardings of the
            parameters, and sends the layers of a ``lax.scan`` one by one.
        state: the result of :func:`bagua_jax.exchange_state`, if the algorithm keeps
            state. If its values are arrays, the new state is a third result. If they
            are ``jax.Ref`` or ``nnx.Variable``, they are updated in place. If a sum
            over the rows is not finite, the state is the old one. A NaN from a term
            without rows, such as a regularizer, lets it advance, and it stays finite.
        batch_spec: the ``PartitionSpec`` of the batch, or a prefix tree of specs for
            ``batch``. The default is ``workers.spec``: rows come first.
        shardings: the shardings or specs of the differentiated parameters, as a tree or
            a prefix. A compressor needs them if parameters are sharded and the mesh has
            automatic axes.
        gather_weights: a stateless compressor for the gathers of parameters that are
            sharded over the workers (FSDP). Loss and gradient are those at the rounded
            weights. Vectors and lookups in embeddings stay exact. In a tree or a prefix
            of compressors, ``None`` keeps a weight exact, such as a router.
        loss_scale: the factor by which ``fun`` multiplies the loss or its gradient, if
            that changes between steps. An algorithm with state then sees and remembers
            unscaled gradients. The returned gradients stay scaled. Pass 1 if such a
            factor is a part of the loss, and the step does not divide by it.
        allow_int: as in ``jax.value_and_grad``: arrays of integers get gradients of the
            dtype ``float0``. Without it, with workers, their gradients are ``None``.

    Returns:
        A function of ``fun``'s arguments that returns the value, or ``(value, aux)``,
        and the gradient. With workers, the value is that of the global batch; without
        ``exchange`` the gradient is a tree of :class:`bagua_jax.WorkerGradient`. With
        an axis name: this worker's own value and gradient, multiplied by :math:`c_i` if
        there are weights; :func:`bagua_jax.accumulate` in the same function then
        weights micro-batches by :math:`\sum_k w_k`.

    Raises:
        NameError: when called, if the axis is not mapped there.
        ValueError: when called, if ``exchange`` lets the workers' models differ (use
            :func:`bagua_jax.local_training`), is an optimizer, or lacks its state; if
            the workers cannot divide the batch; if an algorithm with state lacks the
            ``loss_scale`` of a scaled loss; or if ``weight`` does not return a scalar.
            With an axis name, also if the loss gathers sharded parameters over it, or
            if an argument to differentiate holds a ``flax.nnx`` module: use
            :func:`nnx_value_and_grad`.

    Warns:
        UserWarning: if XLA has to sum a gradient without compression; if 8 bits would
            send more than 0.35 of the plain step's bytes between the workers; and if
            the batch, the parameters or the state are arguments of the step, and are
            not sharded as the exchange assumed. :func:`bagua_jax.audit` counts what a
            step sends.

    Communication:
        That of ``exchange``. A compressor sends one all-to-all of codes per layer or
        bucket, and gathers the sums of replicated parameters. With the axes
        ``("node", "local")``, only the hop between nodes is compressed. Without
        ``exchange`` nothing is sent; with ``weight``, one all-reduce of a number. The
        gradient of a loss that ends in ``pmean`` or ``psum`` needs one more.

    Differences from the one-device program:
        JAX's types cannot reveal a wrong divisor: dividing this worker's sum by the
        ``psum`` of counts makes all gradients n times too small. Return the mean over
        this worker's samples, and pass ``weight``. If ``fun`` synchronizes statistics,
        a division by zero on an empty worker reaches the others: divide by
        ``max(count, 1)``.

    Example:
        >>> from bagua_jax.algorithms import bytegrad
        >>> loss = lambda p, x: jnp.mean((p - x) ** 2)
        >>> exchange = bytegrad(axis_name="workers")
        >>> take = value_and_grad(loss, Workers.simulate(2), exchange=exchange)
        >>> value, grad = take(jnp.float32(0), jnp.array([1.0, 3.0]))
        >>> float(value), round(float(grad), 5)
        (5.0, -4.0)

        In a program of one worker:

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
    options = {
        "state": state,
        "shardings": shardings,
        "gather_weights": gather_weights,
        "loss_scale": loss_scale,
    }
    given = [name for name, value in options.items() if value is not None]
    if exchange is None and given:
        raise ValueError(
            f"{caller}: {given[0]}= belongs to an exchange, and there is none. Pass "
            "exchange=, too; compressors.identity() is exact."
        )
    if isinstance(axis_name, Workers) or exchange is not None:
        if weight is not None:
            raise ValueError(
                f"{caller}: weight is for per-worker programs. Leave it out here: the "
                "loss of a global batch itself divides by its samples or tokens."
            )
        if isinstance(batch, int | np.integer) and isinstance(axis_name, Workers):
            batch = int(batch)
            if batch < 1 or batch % axis_name.num_workers:
                raise ValueError(
                    f"{caller}: batch must be a multiple of the "
                    f"{axis_name.num_workers} workers, got {batch}."
                )
        if exchange is None:
            assert isinstance(axis_name, Workers)
            take = separate.gradients(axis_name, batch, batch_spec)
        else:
            options |= {"exchange": exchange, "batch": batch, "batch_spec": batch_spec}
            take = door.gradients(axis_name, caller, **options)
        return signatures.like_value_and_grad(take, fun, argnums, has_aux, allow_int)
    differentiated = (argnums,) if isinstance(argnums, int) else tuple(argnums)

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

        grad_fn = jax.value_and_grad(loss_fn, argnums, True, allow_int=allow_int)

        def differentiate(args, kwargs):
            value, grads = grad_fn(*args, **kwargs)
            _refuse_shards(grads, axis_name, caller)
            return value, grads

        ((loss, aux), grads), is_untyped = any_model.call(differentiate, (own, kwargs))
        if is_untyped:
            params = tuple(own[k] for k in differentiated)
            params = params[0] if isinstance(argnums, int) else params
            grads = _as_with_types(grads, params, loss, axis_name)
        elif replication.infers_types():  # as with types, also for constant gradients
            grads = primitives.worker_local(grads, axis_name)
        if share is not None:
            grads = jax.tree.map(lambda g: _drop_not_finite(g, share), grads)
        sample_weights.note(grads, total)
        loss = mistakes.mark_loss(loss, is_weighted=weight is not None)
        return ((loss, aux) if has_aux else loss), grads

    return wrapped


def grad(
    fun: Callable[..., Any],
    axis_name: AxisName | Workers,
    *,
    has_aux: bool = False,
    **options: Any,
) -> Callable[..., Any]:
    """Differentiate a loss as :func:`value_and_grad` does, without returning its value.

    Args:
        fun: the loss: a scalar, or ``(scalar, aux)``.
        axis_name: the :class:`bagua_jax.Workers`, or the name of the workers' axis.
        has_aux: whether ``fun`` returns ``(scalar, aux)``.
        **options: the other keywords of :func:`value_and_grad`.

    Returns:
        A function of ``fun``'s arguments that returns the gradient, or ``(gradient,
        aux)``, as ``jax.grad`` does. If ``state`` holds arrays, the new state follows:
        ``(gradient, state)`` or ``(gradient, aux, state)``.

    Raises:
        ValueError: as :func:`value_and_grad` does.

    Communication:
        That of :func:`value_and_grad`.

    Example:
        >>> from bagua_jax.compressors import identity
        >>> loss = lambda p, x: jnp.mean((p - x) ** 2)
        >>> take = grad(loss, Workers.simulate(2), exchange=identity())
        >>> float(take(jnp.float32(0), jnp.array([1.0, 3.0])))
        -4.0
    """
    take = value_and_grad(fun, axis_name, has_aux=has_aux, **options)

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        value, grads, *others = take(*args, **kwargs)
        others = [value[1], *others] if has_aux else others
        return (grads, *others) if others else grads

    return wrapped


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
    except ImportError as error:
        reason = extras.without_nnx(error) or extras.missing(error, caller)
        raise ImportError(reason or str(error)) from error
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
        objects, (params, keys, rest), others, merge = signatures.split_nnx_objects(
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


def _as_with_types(grads: Any, params: Any, loss: Any, axis_name: AxisName) -> Any:
    """Turn gradients that were taken without types into those that types would give.

    They differ if a ``shard_map`` has further axes, as for tensor parallelism. Without
    types, each copy of the loss along these axes counts, and each copy of a parameter
    gets only its own part of the gradient.
    """
    others = {*replication.manual_axes()} - {*replication.axis_names(axis_name)}
    copies = math.prod(map(jax.lax.axis_size, others - replication.varying_axes(loss)))

    def of_leaf(gradient: Any, param: Any) -> Any:
        if gradient.dtype == jax.dtypes.float0:
            return gradient
        if shared := tuple(sorted(others - replication.varying_axes(param))):
            gradient = primitives.total(
                primitives.worker_local(gradient, shared), shared
            )
        return replication.vary_like(
            gradient / copies if copies > 1 else gradient, param
        )

    return jax.tree.map(of_leaf, grads, params)


def _refuse_shards(grads: Any, axis_name: AxisName, caller: str) -> None:
    """Raise if the loss gathers its parameters over all axes of the workers."""
    for path, axes in scattered.axes_by_leaf(grads):
        if axes >= set(replication.axis_names(axis_name)):
            raise ValueError(
                f"{caller}: the loss gathers the parameter{path} over {axis_name!r}, "
                "so its gradient is a shard of the workers' sum, and an algorithm "
                "would mix different shards. Write the step with jit and shardings, "
                "and pass bagua_jax.value_and_grad(loss_fn, workers, exchange=codec, "
                "shardings=...). Without an algorithm, use jax.value_and_grad."
            )


def _weight_of(weight: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Return the weight: the result of a function, or the value itself."""
    return weight(*args, **kwargs) if callable(weight) else weight


def _fold_worker(key: jax.Array, index: jax.Array) -> jax.Array:
    """Fold a worker's index into its keys; worker 0 keeps the original ones."""
    is_typed = jnp.issubdtype(key.dtype, jax.dtypes.prng_key)
    keys = key if is_typed else jax.random.wrap_key_data(key)
    fold = jax.vmap(lambda k: replication.key_of(k, index))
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
    if gradient.dtype == jax.dtypes.float0:
        return gradient
    keep = (share != 0) | numerics.is_finite(gradient)
    return jnp.where(keep, gradient, jnp.zeros_like(gradient))
