"""Local steps and gossip around a whole, unchanged training step."""

from typing import Any, Literal

import optax

from bagua_jax._internal import checks
from bagua_jax.training._local import keras_fit
from bagua_jax.training._local.step import LocalStep
from bagua_jax.training._per_worker import meshes
from bagua_jax.training.workers import Workers


def local_training(
    train_step: Any,
    algorithm: optax.GradientTransformation,
    workers: Workers,
    *,
    params: Any = None,
    personal: Any = None,
    metrics: Literal["each", "mean"] = "each",
    noise: Literal["own", "all", "equal"] = "own",
    batch_axes: Any = None,
    written_for: Literal["batch", "worker", "pmap"] | None = None,
    donate: bool = True,
    background: bool = False,
    not_finite: Literal["report", "undo"] = "report",
) -> LocalStep:
    r"""Let each worker run a training step on its own state and its own rows.

    .. math::
        s_i \leftarrow \mathrm{train\_step}(s_i, b_i),\qquad
        x_i \leftarrow \mathrm{algorithm}(x_1, \dots, x_n)

    s_i is the state of worker i, x_i its parameters, and b_i its 1/n of the batch.
    A worker computes what the plain step would compute if all workers had its rows. So
    each sum over rows counts n times, and the step keeps the constants that it has for
    the whole batch. Masks, statistics, clipping and the optimizer are local to a
    worker. On the way to the state, rows may meet only in sums, means and extremes; see
    ``written_for``.

    Adam and Lion normalize each worker's noisier gradient, and so move the model up to
    sqrt(n) times more slowly than in the plain step. Tune their learning rate again.

    Args:
        train_step: ``(state, *inputs)``, jitted or not. The part of its result
            that is like the state is the new state. A step that takes the state as
            several arguments, such as ``(model, optimizer, batch)``, gets them from one
            tuple. It may change NNX objects in place; the new step then returns
            ``(state, result)``, or only the state if the result is ``None``. Or a Keras
            model: its ``fit`` then takes local steps.
        algorithm: a weight-side transform alone, such as ``diloco(...)``, without the
            optimizer. Its ``local_steps`` count calls.
        workers: ``Workers.on(mesh, axis)`` or ``Workers.simulate(n)``. Other mesh axes
            stay inside each worker, with their shardings. In a hierarchy, a node is one
            worker.
        params: state -> the trained weights, such as ``lambda s: s.params``. For
            ``(model, optimizer, ...)`` of NNX that is ``lambda s: nnx.state(s[0],
            s[1].wrt)``. A filter of NNX, such as ``nnx.Param``, selects in the whole
            state, and so also in an ``nnx.EMA``. Only a Keras model has a default: its
            trainable variables. Of a whole NNX module, the keys of dropout are left
            out. Selected statistics and moving averages get no outer step.
        personal: selects in the same way the weights that each worker trains alone,
            such as its own head. They are not exchanged, even if ``params`` has them.
        metrics: with ``"each"``, other outputs that differ between workers are [n,
            ...], and nothing is sent. Their mean estimates the plain step's number,
            also for a sum or a count. ``"mean"`` averages them in every step, and joins
            those that have the rows of the batch, such as predictions. An output that
            the loop passes in again needs ``"mean"``. One in which rows meet in another
            way, such as a median, is the worker's own, and always stays [n, ...].
        noise: with ``"own"``, each worker has its own random draws if their key changes
            from step to step, except for noise that the step adds to a gradient or an
            update, as in DP-SGD. With ``"all"`` it always has, and with ``"equal"``
            never.
        batch_axes: the dimension along which inputs are divided. An integer applies to
            all inputs except scalars and keys. A tuple has an integer, ``None`` (not
            divided) or a tree of them for each input. By default, an input is divided
            along the dimension that is sharded over the workers' axis.
        written_for: by default, the step is one for the whole batch. ``"worker"`` says
            that it is right for one worker's rows, and runs it as written, even if its
            rows meet, as in mixup, experts or a contrastive loss. ``"pmap"`` does the
            same for inputs [workers, ...], of which each worker gets one entry.
            ``"batch"`` is the default, but does not ask whether a batch with one row
            for each device is one of ``pmap``.
        donate: whether a step may overwrite the workers' state that it gets. After
            Ctrl-C that state is valid in both cases.
        background: whether the algorithm's state and its exchanges are on the host,
            next to training. A step then waits only if it needs a result, so an
            algorithm with a delay, such as ``streaming_diloco``, hides the link. The
            numbers are the same. Every process must then make this call.
            For simulated workers it changes nothing.
        not_finite: what happens if a step makes a worker's parameters infinite or NaN,
            also personal ones. With ``"report"``, all workers stop before they are
            sent; in the background, when the result of that exchange is needed. A step
            that guards itself, as with ``optax.apply_if_finite``, goes on. With
            ``"undo"``, the worker keeps the old values of these elements, in its
            moments too. That costs a pass over the state in every step.

    Returns:
        The step. ``step(state, *inputs)`` accepts an ordinary state at first, and
        returns the state of all workers in its place. ``step.average(state)`` is an
        ordinary state again. It also has ``init``, ``replace``, ``abstract``,
        ``resize``, ``lower``, ``trace``, ``draws`` and ``waited``. For a Keras model,
        ``step.state`` is the workers' state.

    Raises:
        TypeError: if an argument has the wrong type, or ``params`` is missing.
        ValueError: if ``background=True`` finds no address for gloo. In the first call,
            if the algorithm needs gradients, if no input is divided, if the step does
            not return the state, or if the result would be wrong: its rows meet, it
            trains weights that are not selected, or it undoes an exchange; processes
            pass different weights or global batches. Later, if the loop drops the new
            state, or passes in an output that has a worker axis.
        RuntimeError: in a later call, if an exchange has failed in the background, or
            if an earlier call has overwritten the state.
        FloatingPointError: see ``not_finite``.

    Warns:
        UserWarning: if a random draw is equal on all workers, if the state is sharded
            over the workers' axis, if steps wait for the background in more than a
            tenth of the time, if ``params`` selects large frozen weights, or if a part
            of the step must run on copies of a worker's rows.
        RuntimeWarning: if a worker computes parameters that are not finite.

    Communication:
        The same as ``algorithm``; each device exchanges its own shard. With
        ``not_finite="report"``, each exchange begins with one flag from each worker.

    Notes:
        The algorithm sees a complex leaf as a real one, [..., 2]. If the step accepts
        only one worker's examples, ``metrics="mean"`` cannot join values per example,
        and refuses them.

        **Master weights** need no change. A leaf that equals a parameter after every
        step, except for rounding, follows the exchange, and the most precise copy is
        sent. If the step overwrites a parameter in another way, such as from one flat
        vector, an error tells you to select those leaves too. So it does for optimizers
        that compute the model from their own copy, and would undo an exchange:
        ``cocob``, ``sam``, ``madgrad`` and ``mechanize``.

        **The law** needs only that the step can be traced with the whole batch. One
        that accepts only a worker's rows runs as written. Micro-batches are made of a
        worker's own rows, so the law holds for them up to the order of the batch: if
        each one stands for a domain, give the domains an axis of their own. A group
        whose statistic flows back into its rows, such as the answers to a prompt, stays
        whole on one worker, or is refused; in a loop, that concerns only statistics of
        one number for each row. ``arange(B) / B``, as for stratified times, covers its
        whole range on each worker. An extreme over rows is that of the worker's rows.

        **Kernels and callbacks** are assumed to treat each row alone, and to add up the
        gradient of a weight. One that reduces the rows in the forward pass gets n
        copies of a worker's rows, at n times its cost. So does one that has the size of
        the whole batch built in, and a loop over chunks whose number n does not divide.

        **A shard_map over the workers' axis** runs each worker's own shard once. Its
        rows may meet in any way. A ``psum`` over that axis counts n times, and other
        collectives over it may move weights, but no rows. With
        ``written_for="worker"``, a worker divides its rows into all shards again, if
        they are enough. For experts that exchange tokens, put the workers on a mesh
        axis that the step does not name, and pass ``written_for="worker"``.

        **Statistics** among ``params`` are averaged without the outer optimizer and
        without compression: each ``nnx.BatchStat``, and all arrays that the traced step
        shows to be running statistics, an EMA or moments. ``eager_diloco`` leaves them
        to each worker.

    Example:
        >>> import jax, jax.numpy as jnp
        >>> from bagua_jax.algorithms import local_sgd
        >>> def train_step(w, batch):
        ...     loss, grad = jax.value_and_grad(lambda w: jnp.mean((w - batch) ** 2))(w)
        ...     return w - 0.25 * grad, loss
        >>> algorithm = local_sgd(axis_name="workers", local_steps=2)
        >>> step = local_training(train_step, algorithm, Workers.simulate(2),
        ...                       params=lambda w: w, batch_axes=0)
        >>> state, loss = step(jnp.zeros(()), jnp.array([2.0, 2.0, 6.0, 6.0]))
        >>> state["each"].tolist(), loss.tolist(), float(step.average(state))
        ([1.0, 3.0], [4.0, 36.0], 2.0)
    """
    caller = "local_training"
    checks.require_choice(caller, "metrics", metrics, ("each", "mean"))
    checks.require_choice(caller, "noise", noise, ("own", "all", "equal"))
    checks.require_choice(caller, "not_finite", not_finite, ("report", "undo"))
    if written_for is not None:
        choices = "batch", "worker", "pmap"
        checks.require_choice(caller, "written_for", written_for, choices)
    if not isinstance(background, bool):
        raise _wrong_type("background", "True or False", background)
    is_keras = keras_fit.is_model(train_step)
    if not callable(train_step):
        raise _wrong_type("train_step", "a function (state, *inputs)", train_step)
    if not isinstance(algorithm, optax.GradientTransformation):
        example = "a transform such as diloco(axis_name='data', local_steps=30)"
        raise _wrong_type("algorithm", example, algorithm)
    if not isinstance(workers, Workers):
        raise _wrong_type("workers", "like bagua_jax.Workers.on(mesh, 'data')", workers)
    meshes.require_own_devices(workers, "local_training")
    if not callable(params) and not (is_keras and params is None):
        raise _wrong_type("params", "a function such as lambda s: s.params", params)
    if not callable(personal) and personal is not None:
        raise _wrong_type("personal", "a function such as lambda s: s.head", personal)
    return (keras_fit.LocalFit if is_keras else LocalStep)(
        train_step,
        algorithm,
        workers,
        params=params,
        personal=personal,
        metrics=metrics,
        noise=noise,
        batch_axes=batch_axes,
        written_for=written_for,
        donate=donate,
        background=background,
        not_finite=not_finite,
    )


def _wrong_type(name: str, wanted: str, value: Any) -> TypeError:
    return TypeError(
        f"local_training: {name} must be {wanted}, got {type(value).__name__}."
    )
