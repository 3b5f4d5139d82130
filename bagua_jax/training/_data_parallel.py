"""A decorator that runs a jitted training step once for each worker."""

import functools
import inspect
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh

from bagua_jax._internal import replication
from bagua_jax._internal.replication import AxisName
from bagua_jax.training import loops
from bagua_jax.training._per_worker.specs import batch_specs
from bagua_jax.training.workers import Workers


def data_parallel(
    mesh: Mesh,
    *,
    axis: AxisName,
    init: Callable[..., Any] | None = None,
    in_specs: Any = None,
    donate: bool = False,
    out: Any = None,
) -> Callable[[Callable[..., Any]], Any]:
    """Run a jitted training step once for each worker along a mesh axis.

    This is for programs that shard parameters and global batches [B, ...] with
    ``NamedSharding``. Under ``jax.jit`` XLA sums the gradients itself, before any optax
    transform sees them. Use this decorator instead of ``@jax.jit``, compute the
    gradient with :func:`bagua_jax.value_and_grad`, and chain a transform: each worker
    runs the step on its part of the batch.

    The first call compiles ``Workers.on(mesh, axis).loop(..., flat=True)``.

    Args:
        mesh: your own mesh; XLA handles its other axes as it does under ``jax.jit``.
        axis: the workers' mesh axis (or two axes), over which batches are sharded.
        init: makes the state, such as ``lambda params: (params, tx.init(params))``. The
            step then has a function ``init``. ``step.init(params, inputs=(x, y))``,
            with examples of the step's other arguments, returns a state with the
            structure that it has after a step, to restore a checkpoint.
        in_specs: specs of the arguments after the state: one spec, or a tuple with a
            spec or a tree of specs (a prefix) for each. ``P(axis)``: a batch [B, ...],
            of which each worker has B / n rows; ``P()``: equal on all workers;
            ``P(None, axis)``: batches [steps, B, ...], for a scan over steps. By
            default all arrays are batches of the same length; numbers and keys are
            equal on all workers.
        donate: whether a step may overwrite the state that it gets.
        out: how scalar outputs are combined over the workers: ``"mean"``, or
            ``"sum"``, for counts. By default they are averaged, and a sum or an extreme
            of rows is refused. Pass one string for all outputs after the state, or a
            tuple with a string or a tree of strings (a prefix) per output.

    Returns:
        A decorator of ``step(state, *inputs)``, which returns the new state, or a tuple
        with the state first. State and outputs keep your mesh and shardings.
        Floating-point scalars, such as the loss, are averaged over the workers; arrays
        are concatenated along their first axis. A leaf of the state that differs
        between workers has a leading worker axis after the first step:
        ``step.loop.promoted`` names these leaves, and ``step.loop.average(state)``
        averages them. The step also has the attributes ``workers`` and ``lower``.

    Raises:
        ValueError: if the axis is not in the mesh; when the step is called, in the same
            cases as ``Workers.loop``; if the step trains and communicates nothing; if
            a loss is divided by the size of the whole batch, or by a worker's own count
            without ``weight``; or if it returns a sum or an extreme of its rows,
            without ``out``.

    Warns:
        UserWarning: in the first call, if all workers compute the same gradient, or
            draw the same noise for different rows.

    Communication:
        That of the step, and an all-reduce for each scalar that it returns.

    Notes:
        Returned integers, such as counts, have one row per worker; add them up.
        Bind static arguments before you decorate the step, with ``functools.partial``.
        ``with_sharding_constraint`` in the step takes a ``PartitionSpec`` without a
        mesh, and without the workers' axis. :func:`bagua_jax.sharded` needs ``init``.

        Inside your own ``jax.jit``, the step needs a mesh with automatic axes. On a
        mesh with explicit axes, ``step.lower(...).compile()`` does not spare the first
        call its own compilation.

    Example:
        >>> import jax, jax.numpy as jnp, optax
        >>> from bagua_jax import value_and_grad
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> mesh = jax.make_mesh((2,), ("data",))
        >>> tx = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(0.5))
        >>> @data_parallel(mesh, axis="data")  # was: jax.jit
        ... def train_step(state, x):
        ...     params, opt_state = state
        ...     loss_fn = lambda p: jnp.mean((p - x) ** 2)
        ...     loss, grads = value_and_grad(loss_fn, "data")(params)
        ...     updates, opt_state = tx.update(grads, opt_state, params)
        ...     return (optax.apply_updates(params, updates), opt_state), loss
        >>> params = jnp.zeros(())
        >>> state, loss = train_step((params, tx.init(params)), jnp.arange(4.0))
        >>> float(state[0]), float(loss)
        (1.5, 3.5)
    """
    workers = Workers.on(mesh, axis)

    def decorate(step: Callable[..., Any]) -> Any:
        name = getattr(step, "__name__", "train_step")
        cached: dict[Any, loops.Loop] = {}  # by the structure of the inputs
        init_shapes: list[tuple] = []  # shapes of the arguments of init
        first_args: list[tuple] = []  # those with which the first loop began
        own_ndims: list[int | None] = []

        def loop_for(state, inputs) -> loops.Loop:
            structure = jax.tree.structure(inputs)
            if structure not in cached:
                begin = (lambda state: state) if init is None else init
                args = init_shapes[0] if init_shapes else (state,)
                if cached:  # the state may have its worker axes already
                    args = first_args[0]
                if init is not None and not init_shapes:
                    raise ValueError(
                        "data_parallel: if init is passed, make the state with "
                        f"{name}.init(...)."
                    )
                try:
                    cached[structure] = _make_loop(workers, begin, step, args, inputs)
                except TypeError as error:
                    if init is not None or not replication.has_unequal_axes(error):
                        raise
                    cure = ValueError(
                        f"{error}\n\n"
                        "data_parallel: a loop or a branch in the step starts with "
                        "values that are equal on all workers, and ends with values "
                        "that differ. If it is in an optimizer before an exchange, "
                        f"write bagua_jax.local(optimizer, {axis!r}) in the chain. "
                        "If it holds a collective, let its condition be equal on all "
                        f"workers, as after jax.lax.pmean(x, {axis!r})."
                    )
                    for note in getattr(error, "__notes__", ()):
                        cure.add_note(note)
                    raise cure from error
                first_args[:] = [jax.tree.map(loops.shape_of, args)]
            if (loop := cached[structure]) is not getattr(run, "loop", None):
                run.loop = loop
                own_ndims[:] = _own_ndims(loop)
            return loop

        def with_worker_axes(state, loop: loops.Loop):
            """Add worker axes to a state from a plain ``tx.init``, which has none."""
            leaves = jax.tree.leaves(state)
            if len(leaves) != len(own_ndims):
                return state  # loop.step will report the mismatch
            pairs = zip(leaves, own_ndims, strict=True)
            lacks = any(np.ndim(x) == ndim for x, ndim in pairs if ndim is not None)
            return loop.stack(state) if lacks else state

        def _make_loop(workers, begin, step, args, inputs):
            return loops.make(
                workers,
                begin,
                step,
                args,
                inputs,
                batch_specs(workers, inputs, in_specs),
                flat=True,
                donate=donate,
                caller="data_parallel",
                out=out,
            )

        def to_positional(state, inputs, named):
            """Accept arguments by name, as jax.jit does."""
            if not named:
                return inputs
            bound = inspect.signature(step).bind(state, *inputs, **named)
            if bound.kwargs:
                raise TypeError(
                    "data_parallel: the step has keyword-only arguments, "
                    f"{', '.join(bound.kwargs)}. Let it accept them by position, too."
                )
            return bound.args[1:]

        def run_step(state, *inputs, **named):
            inputs = to_positional(state, inputs, named)
            loop = loop_for(state, inputs)
            if loop.promoted:
                state = with_worker_axes(state, loop)
            return loop.step(state, *inputs)

        run: Any = run_step  # a function with attributes

        def lower(state, *inputs, **named):
            inputs = to_positional(state, inputs, named)
            loop = loop_for(state, inputs)
            return loop.step.lower(with_worker_axes(state, loop), *inputs)

        if init is not None:
            start = workers.spmd(init)

            def begin(*args, inputs=None):
                init_shapes[:] = [jax.tree.map(loops.shape_of, args)]
                if inputs is None:
                    return start(*args)
                return loop_for(None, tuple(inputs)).init(*args)

            run.init = begin
        run.lower, run.workers = lower, workers
        functools.update_wrapper(run, step)
        return run

    return decorate


def _own_ndims(loop: loops.Loop) -> list[int | None]:
    """Count the dimensions of each leaf on one worker; ``None`` for a shared leaf."""
    pairs = zip(jax.tree.leaves(loop.types), loops.spec_leaves(loop.specs), strict=True)
    return [None if spec == loops.SHARED else t.ndim for t, spec in pairs]
