"""Compare one step of a training program before and after adopting this library."""

import warnings
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import keystr

from bagua_jax.training._checking import (
    arrays,
    matching,
    pairing,
    partitioning,
    programs,
    verdicts,
    wording,
    worst_arrays,
)
from bagua_jax.training._checking.comparison import Comparison, Rules
from bagua_jax.training._checking.rows import Rows
from bagua_jax.training._checking.steps import Results, Step
from bagua_jax.training._local.state.layout import is_local_state
from bagua_jax.wire._audit import compare_bytes
from bagua_jax.wire.stablehlo import coarsest_rounding

# The epsilon of matrix products of float32 arrays: TF32 on GPUs, bfloat16 on TPUs.
_PRODUCTS = {"gpu": 2.0**-10, "tpu": 2.0**-7}


def compare(
    plain_step: Callable[..., Any],
    new_step: Callable[..., Any],
    state: Any,
    batch: Any,
    *others: Any,
    rtol: float = 1e-4,
) -> str:
    """Check that a training step still computes the same after an edit.

    It takes steps with ``jax.jit``, ``jax.pmap``, ``jax.shard_map``,
    :func:`bagua_jax.data_parallel` and :func:`bagua_jax.local_training`. Use an exact
    algorithm in the new step: ``gradient_allreduce`` for gradients, and
    ``local_sgd(local_steps=1)`` for models. Both steps must then return the same loss,
    change all floats of the state equally, up to rounding, and return the same
    counters, flags and keys. If a result has a value on each worker, their mean is
    compared, and the parameters must be equal on all workers.

    Each call of a step gets a copy of the arguments, so it may donate them, or update
    NNX objects and ``jax.Ref`` in place. A step of ``local_training`` stays as it was.
    The steps are called again until a parameter moves, and if workers differ, for the
    loss of a second step. If results differ, they also run on inputs that are perturbed
    in their last bits, to measure the effect of rounding; without noise; and with the
    same rows on all workers. In bfloat16, rounding hides errors of up to about a fifth
    of an update. On a mesh of three axes before jax 0.12.2, the steps also run without
    their shardings, because XLA can partition them wrongly. That needs a model that
    fits on one device; a fault that both steps share is only found without noise.

    Args:
        plain_step: ``plain_step(state, batch, *others)``, without this library. A step
            such as ``(params, opt_state, batch)`` gets the parts of a tuple as its
            state. It returns any tree that holds the loss, and the new state or the
            gradients. The loss is the scalar with "loss" in its name, or else the first
            scalar outside of the state. Other metrics are compared, too.
        new_step: the new step, with the same arguments. Results that only this step
            has, such as the state of the exchange, are ignored.
        state: the state for both steps. If their states differ, as after a chain, pass
            a pair: (state of the plain step, state of the new step). For ``pmap``, it
            has its device axis.
        batch: tree of arrays [B, ...], sharded as in training; for ``pmap``,
            [devices, B, ...].
        *others: further arguments, such as a key.
        rtol: a relative difference up to this size always counts as rounding. Programs
            with narrow floats get the larger tolerance of their dtype.

    Returns:
        A text that begins with "equal", "different" or "undecided".

        If the steps differ, it names the cause, such as different initial values, a sum
        instead of a mean, a parameter that is not exchanged, a line that reads one
        worker's gradient, a ``pmean`` that sends the gradients again, or compression.
        Before an exchange of models, a result that is only logged may differ if each
        worker computes it from its own rows; "equal" then names it. If the gradient of
        a plain ``shard_map`` is n times the mean, its moments may differ by that factor
        or its square; the plain step then also runs with the mean.

        It is undecided if even a right edit differs: workers rightly have their own
        noise and batch statistics, and before an exchange of models their own Adam and
        clipping. The steps have then agreed without noise and on equal rows. It is also
        undecided if nothing moved, or if the new step's results lack a part of the
        state. Results that have no match are named.

        If the steps communicate, the report of :func:`bagua_jax.audit` follows.
        If arrays differ, as with a compressor, a table lists those that suffer most:
        the relative error of their change in this step, and the share of its entries
        that became zero. Let both steps return their gradients to see these, too.

    Raises:
        ValueError: if a step returns no loss.

    Communication:
        That of the steps, and all results are gathered. Every process must call it.

    Example:
        >>> import optax, bagua_jax
        >>> from bagua_jax.algorithms import gradient_allreduce
        >>> workers = bagua_jax.Workers.simulate(4, "data")
        >>> exact = optax.chain(gradient_allreduce(axis_name="data"), optax.sgd(0.1))
        >>> def make(take, tx):
        ...     def step(params, batch):
        ...         loss_fn = lambda params, x: jnp.mean((params - x) ** 2)
        ...         loss, grads = take(loss_fn)(params, batch)
        ...         return params + tx.update(grads, tx.init(params))[0], loss
        ...     return step
        >>> plain = make(jax.value_and_grad, optax.sgd(0.1))
        >>> take = lambda loss_fn: bagua_jax.value_and_grad(loss_fn, workers)
        >>> new = make(take, bagua_jax.spread(exact, workers))
        >>> compare(plain, new, jnp.zeros(()), jnp.arange(8.0))
        'equal: the loss is 17.5 in both, and parameters differ by 0 at most.'
    """
    inputs = batch, *others
    states = matching.states_of(state, plain_step, new_step, inputs)
    with jax.transfer_guard("allow"):
        if reason := _describe_unequal_start(*states):
            return f"different: {reason}"
        steps = Step(plain_step, states[0], inputs), Step(new_step, states[1], inputs)
        results = steps[0].run(), steps[1].run()
        with warnings.catch_warnings(action="ignore"):  # they were shown in this run
            return _report(steps, results, rtol)


def _report(
    steps: tuple[Step, Step], results: tuple[Results, Results], rtol: float
) -> str:
    """Return the verdict, the bytes, and the arrays that differ most."""
    plain, new = map(programs.read, steps)
    # Inside of another function, a pmap would be counted without the other processes.
    lowered = [step.lower(may_trace=not plain.is_per_process) for step in steps]
    state = steps[0].state
    rows = Rows.of(steps[0], results[0], new.cuts)
    matched = matching.Matching.of(results, (plain, new), state, rows)
    epsilon = _epsilon(lowered[0], (state, steps[0].inputs[0]))
    has_copies = bool(matched.copies or matched.workers)
    may_average = new.exchanges_models if new.is_known else has_copies
    rules = Rules(
        rtol=max(rtol, 4 * epsilon),
        epsilon=epsilon,
        local_workers=new.local_workers,
        models=rows.shards if may_average else 0,
        allows_own_keys=new.has_own_noise,
    )
    first = Comparison(steps, matched, rules, results)
    found = verdicts.until_parameters_move(first, plain)
    judge = verdicts.Judge(plain, new, rows, partitioning.is_at_risk(steps[0], lowered))
    verdict = judge.verdict(found) + wording.notes(found)
    table = _table(found) if verdict.startswith("different") else ""
    return "\n".join(filter(None, [verdict, _describe_bytes(*lowered), table]))


def _table(found: Comparison) -> str:
    if wording.not_finite(found):
        return ""
    wrong = filter(set(found.arrays).__contains__, found.wrong)
    return worst_arrays.table(
        {keystr(k): (found.limits[k].plain, found.moved[k]) for k in wrong}
    )


def _epsilon(lowered: Any, inputs: Any) -> float:
    """Return the relative size of the plain step's rounding errors."""
    floats = [x for x in jax.tree.leaves(inputs) if arrays.is_float(x) and np.ndim(x)]
    found = [min(float(jnp.finfo(x.dtype).eps), 2.0**-7) for x in floats]
    found += [] if lowered is None else [coarsest_rounding(lowered)]
    return max([_PRODUCTS.get(jax.default_backend(), 0.0), *found])


def _describe_bytes(plain: Any, new: Any) -> str:
    """Return the audit of two lowered steps; "" if neither communicates."""
    if plain is None or new is None:
        return (
            "Bytes were not counted, because a step cannot be traced. Pass the jitted "
            "steps, or use bagua_jax.audit."
        )
    try:
        report = compare_bytes(plain, new)
    except ValueError as error:
        return f"Bytes were not counted: {error}"
    return str(report) if report.plain_bytes or report.new_bytes else ""


def _describe_unequal_start(plain: Any, new: Any) -> str:
    """Name an array whose initial value differs between programs or workers."""
    states = plain, new["each"] if is_local_state(new) else new
    floats = [arrays.values(x) for x in states]
    others = [arrays.values(x, arrays.is_discrete) for x in states]
    containers = [*map(arrays.containers, states)]
    pairs = pairing.pair_up(*map(_shapes, floats))
    pairs |= pairing.pair_discrete(*map(_shapes, others), containers=containers)
    before, after = floats[0] | others[0], floats[1] | others[1]
    for path, other in pairs.items():
        if pairing.names(path) != pairing.names(other):
            continue
        x, y = before[path], after[other]
        if y.shape != x.shape and not arrays.has_equal_rows(y):
            if path in others[0]:  # such as a key for each worker
                continue
            return (
                f"the workers start with different values of {keystr(path)}. Draw the "
                "parameters with the same key on all workers."
            )
        if np.any((x != y) & (x == x)):
            return f"the programs start with different values of {keystr(path)}."
    return ""


def _shapes(found: arrays.Floats) -> pairing.Shapes:
    return {k: x.shape for k, x in found.items()}
