"""Train a model according to a schedule, in one compiled program."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from bagua_jax import primitives
from bagua_jax.compressors import Compressor
from bagua_jax.compressors._sending import as_sent
from bagua_jax.training._per_worker import simulating
from bagua_jax.virtual.turns import Turns

__all__ = ["Local", "Trained", "compressed", "simulate"]

Local = Callable[[Any, Any, jax.Array, jax.Array], tuple[Any, Any]]
"""One job of a worker: ``(model, own, worker, count) -> (message, own)``.

``own`` is the worker's state, ``worker`` its index, and ``count`` the index of the job.
"""


class Trained(NamedTuple):
    """The result of a simulation.

    Attributes:
        params: the server's final model.
        state: state of the server's transform.
        own: state of the workers, with a leading axis [n].
        losses: [R, ...] results of ``evaluate`` after the updates in ``report``.
    """

    params: Any
    state: Any
    own: Any
    losses: Any


def simulate(
    table: Turns,
    local: Local,
    *,
    params: Any,
    server: optax.GradientTransformation | None,
    own: Any = None,
    evaluate: Callable[[Any], Any] | None = None,
) -> Trained:
    r"""Train a server's model according to a schedule.

    Update k merges the messages :math:`m_i` of a set of workers :math:`S_k`, with the
    schedule's weights :math:`w_{k,i}`. Each message was computed from version r(k, i)
    of the model x, which the worker had read:

    .. math:: m_i = \mathrm{local}_i(x_{r(k, i)}),\qquad
              x_{k+1} = x_k + \mathrm{server}\Big(\sum_{i \in S_k} w_{k,i}\, m_i\Big)

    This is a pure function: wrap it in ``jax.jit`` with the table as an argument.

    Args:
        table: a result of :func:`~bagua_jax.virtual.turns`.
        local: ``(model, own, worker, count) -> (message, own)``: one gradient, or the
            change of several local steps as a pseudo-gradient. Choose batches by
            ``(worker, count)``, so that all schemes see the same data.
        params: the initial model.
        server: any optax transform of the weighted messages; it gets ``staleness`` and
            ``weight`` [W] as extra arguments. ``None``: messages are models, and their
            mean is the new model.
        own: state of each worker, leaves [n, ...], such as an optimizer's state.
        evaluate: params -> loss, or a tree of numbers.

    Returns:
        :class:`Trained`.

    Communication:
        None: it is one program on one device. In reality each job sends a model down
        and a message up; the schedule contains their transfer times.

    Example (x converges to the mean of 0 and 4):
        >>> import numpy as np
        >>> from bagua_jax import virtual
        >>> s = virtual.asynchronous(np.random.default_rng(0).uniform(1, 2, (2, 500)))
        >>> target = jnp.array([0.0, 4.0])
        >>> found = virtual.simulate(
        ...     virtual.turns(s),
        ...     lambda x, own, worker, count: (x - target[worker], own),
        ...     params=jnp.zeros(()), server=optax.sgd(0.01))
        >>> round(float(found.params), 1)
        2.0
    """
    if server is not None:
        server = optax.with_extra_args_support(server)
    state = () if server is None else server.init(params)
    versions = jax.tree.map(
        lambda x: jnp.broadcast_to(x, (table.slots, *jnp.shape(x))), params
    )
    measure = evaluate or (lambda params: None)
    losses = jax.tree.map(
        lambda x: jnp.broadcast_to(x, (*table.report.shape, *jnp.shape(x))),
        measure(params),
    )
    passes = 1 if own is None else table.passes

    def compute_messages(versions, own, row):
        """Compute all messages of one scan iteration, stacked on the first axis."""
        worker, again = row.worker.reshape(-1), row.again.reshape(-1)
        models = jax.tree.map(lambda v: v[row.source.reshape(-1)], versions)
        index, count = jnp.maximum(worker, 0), row.count.reshape(-1)
        messages = None
        all_local = simulating.vmap(local, (0, 0, 0, 0), 0, {None: len(index)})
        for number in range(passes):  # several messages of one worker run in order
            before = jax.tree.map(lambda x: x[index], own)
            found, after = all_local(models, before, index, count)
            now = (worker >= 0) & (again == number)
            own = jax.tree.map(
                lambda x, a: x.at[jnp.where(now, index, len(x))].set(a, mode="drop"),  # noqa: B023
                own,
                after,
            )
            messages = found if number == 0 else _select_rows(now, found, messages)
        return messages, own

    def run_turn(carry, row):
        params, versions, state, own, losses = carry
        group, width = row.worker.shape
        messages, own = compute_messages(versions, own, row)
        messages = jax.tree.map(
            lambda m: m.reshape(group, width, *m.shape[1:]), messages
        )

        def update(k, carry):
            params, versions, state = carry
            message = jax.tree.map(lambda m: m[k], messages)
            merged = _merge_messages(message, row.weight[k], table.uniform)
            if server is None:
                params = merged
            else:
                updates, state = server.update(
                    merged,
                    state,
                    params,
                    staleness=row.staleness[k],
                    weight=row.weight[k],
                )
                params = optax.apply_updates(params, updates)
            versions = jax.tree.map(
                lambda v, x: v.at[row.target[k]].set(x, mode="drop"), versions, params
            )
            return params, versions, state

        carry = params, versions, state
        if group == 1:
            carry = update(0, carry)
        else:
            carry = jax.lax.fori_loop(0, row.updates, update, carry)
        if evaluate is not None:
            now = table.report == row.done
            losses = jax.lax.cond(
                now.any(),
                lambda params, losses: _select_rows(now, measure(params), losses),
                lambda params, losses: losses,
                carry[0],
                losses,
            )
        return (*carry, own, losses), None

    rows = _Turn(*(getattr(table, name) for name in _Turn._fields))
    carry = (params, versions, state, own, losses)
    (params, _, state, own, losses), _ = jax.lax.scan(run_turn, carry, rows)
    return Trained(params, state, own, losses)


class _Turn(NamedTuple):
    """One row of a ``Turns`` table: the inputs of one iteration of the scan."""

    worker: Any
    count: Any
    source: Any
    weight: Any
    staleness: Any
    again: Any
    target: Any
    updates: Any
    done: Any


def _select_rows(mask: jax.Array, new: Any, old: Any) -> Any:
    """Take the rows of ``new`` where ``mask`` is true, and of ``old`` elsewhere."""

    def select(new, old):
        return jnp.where(mask.reshape(-1, *[1] * (old.ndim - 1)), new, old)

    return jax.tree.map(select, new, old)


def _merge_messages(messages: Any, weight: jax.Array, uniform: bool) -> Any:
    """Sum the messages [W, ...] of one update by their weights."""
    if len(weight) == 1 and uniform:
        return jax.tree.map(lambda m: m[0], messages)

    def merge(m):
        if uniform:  # the same mean as in the library's synchronous algorithms
            return jax.vmap(
                lambda x: primitives.c_fp_s(x, axis_name="there"),
                axis_name="there",
                out_axes=None,
            )(m.reshape(len(m), -1)).reshape(m.shape[1:])
        each = weight.reshape(-1, *[1] * (m.ndim - 1))
        # Mask the padding instead of multiplying by its weight 0, because it may be
        # NaN.
        return jnp.where(each != 0, each * m, 0).sum(0).astype(m.dtype)

    return jax.tree.map(merge, messages)


def compressed(local: Local, compressor: Compressor, seed: int = 0) -> Local:
    r"""Compress the messages of a worker, with error feedback.

    .. math:: c = C(m + e),\qquad e \leftarrow m + e - c

    Here m is the message, C the compressor, e the error, and c the value that is sent.

    Args:
        local: as for :func:`simulate`.
        compressor: a stateless compressor of this library.
        seed: the seed of compressors that draw random numbers.

    Returns:
        A ``local`` whose ``own`` is a pair: the ``own`` of the given function, and the
        error. The error starts as zeros, one message per worker: ``own=(None,
        jax.tree.map(lambda x: jnp.zeros((n, *x.shape)), params))``.

    Communication:
        Each job sends ``compressor.facts.payload_bytes`` of the whole message,
        flattened into one vector. Pass this size as ``up`` to
        :func:`~bagua_jax.virtual.round_trips`.

    Raises:
        ValueError: if the compressor has state.
    """

    def send(model, own, worker, count):
        own, error = own
        message, own = local(model, own, worker, count)
        target, unravel = ravel_pytree(jax.tree.map(jnp.add, message, error))
        state = compressor.init(target)
        if jax.tree.leaves(state):
            raise ValueError(
                f"virtual.compressed: {compressor.facts.name} has state, which is not "
                "supported here. Use a compressor without state, such as "
                "compressors.minmax_uint8()."
            )
        key = jax.random.fold_in(jax.random.key(seed), worker)
        payload, _ = as_sent(compressor, jax.random.fold_in(key, count), target, state)
        sent = compressor.decompress(payload, target)
        return unravel(sent), (own, unravel(target - sent))

    return send
