"""Find the fault of a custom method, if JAX fails only after the method has returned.

Such an error has no line of the user's, so the field at fault is named instead. One of
JAX's own assertions is explained too. Nothing here runs unless a run has failed.
"""

import contextlib
import warnings
from collections.abc import Callable
from typing import Any

import jax
import optax

from bagua_jax._internal import replication, structures
from bagua_jax._internal.extra_args import accepting, extra_args
from bagua_jax._internal.jaxprs import gathered
from bagua_jax._internal.jaxprs.collectives import (
    exchanges_on_own_condition,
    exchanges_over_all,
)
from bagua_jax._internal.system.own_code import last_own_frame
from bagua_jax.experiments._config import names
from bagua_jax.experiments._config.experiment import Run
from bagua_jax.experiments._setup.lookup import entry
from bagua_jax.training.workers import Workers

_AXIS = "workers"


def find(
    run: Run, error: Exception, make: Callable[..., Any], model: Callable[[], Any]
) -> str:
    """Return the method's fault and its cure; ``""`` if none is known.

    Args:
        run: the run that has failed.
        error: its error.
        make: ``(run, axis_name) ->`` its algorithm.
        model: returns the shapes of the task's parameters.
    """
    if isinstance(error, AssertionError) and names.is_own(run.algorithm.name):
        return _of_two_axes(run, error, make, model)
    is_of_types = isinstance(error, TypeError | ValueError)
    if not is_of_types or not names.is_own(run.algorithm.name) or last_own_frame(error):
        return ""
    found: list[str] = []

    def probe(params):
        tx = gathered.with_true_types(accepting(make(run, _AXIS)))
        found.append(_in_one_step(run, tx, params))

    # If this trace fails too, the first error is all that is known.
    with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):
        Workers.simulate(min(run.peers, run.taking), _AXIS).specs(probe, model())
    return next(iter(found), "")


def _of_two_axes(
    run: Run, error: Exception, make: Callable[..., Any], model: Callable[[], Any]
) -> str:
    """Explain that ``vmap`` cannot gather, scatter or permute over two axes at once."""
    line = last_own_frame(error)
    if run.per_node == 1 or line is None:
        return ""
    workers = Workers.simulate(run.shape)

    def step(params):
        tx = accepting(make(run, workers.axis_name))
        return tx.update(params, tx.init(params), params, **extra_args(lambda x: x))

    sizes = [*zip(workers.axes, workers.shape, strict=True)]
    try:
        with warnings.catch_warnings(action="ignore"):
            traced = jax.make_jaxpr(step, axis_env=sizes)(model())
    except Exception:  # the method fails without vmap too
        return ""
    if not exchanges_over_all(traced.jaxpr, workers.axes):
        return ""
    return (
        f"with per_node, axis_name is the pair {workers.axes}. JAX cannot simulate a "
        f"gather, scatter or permutation over both axes at once ({line.filename}, line "
        f"{line.lineno}). Take one axis after the other: `for axis in "
        "jax.tree.leaves(axis_name)[::-1]: rows = lax.all_gather(rows, axis, "
        "tiled=True)`, from rows = x[None]. Or give each worker a device, with where: "
        "devices."
    )


def _in_one_step(
    run: Run, tx: optax.GradientTransformationExtraArgs, params: optax.Params
) -> str:
    def own(tree):
        return replication.worker_local(tree, _AXIS)

    if entry(run.algorithm.name).own_params:
        params = own(params)
    state = tx.init(params)

    def step():
        return tx.update(own(params), state, params, **extra_args(own))

    if exchanges_on_own_condition(jax.make_jaxpr(step)().jaxpr, [_AXIS]):
        return (
            "a branch communicates, and its condition differs between workers. All "
            "workers must take part in a collective. Send jnp.where(send, message, 0) "
            "without a branch, and state the cost with "
            "client.record(uplink_bytes=send * message.nbytes); see "
            "docs/writing_algorithms.md."
        )
    updates, new = step()
    if change := structures.change(state, new):
        return f"{change}. The step must keep the structure and the shapes of init."
    if change := structures.change(params, updates, "updates"):
        return f"{change}. The updates must be like the parameters."
    for (path, old), x in _pairs(state, new):
        before, after = jax.typeof(old), jax.typeof(x)
        if before.dtype != after.dtype and not before.weak_type:
            return (
                f"state{jax.tree_util.keystr(path)} is {before.dtype} before the step, "
                f"and {after.dtype} after it. Give it that dtype in init."
            )
    if run._needs_server:  # it compares the values of its clients
        return ""
    if leaf := _begins_to_differ(params, updates, "updates"):
        return (
            f"{leaf} differs between workers, but they share one model. Return a mean "
            "over the workers, such as jax.lax.pmean(updates, axis_name)."
        )
    if leaf := _begins_to_differ(state, new, "state"):
        return (
            f"{leaf} is equal on all workers in init, and differs after a step. Mark "
            "it in init with bagua_jax.worker_local(..., axis_name)."
        )
    return ""


def _pairs(old: Any, new: Any) -> zip:
    return zip(jax.tree.leaves_with_path(old), jax.tree.leaves(new), strict=True)


def _begins_to_differ(old: Any, new: Any, name: str) -> str:
    for (path, before), after in _pairs(old, new):
        if replication.varying_axes(after) - replication.varying_axes(before):
            return name + jax.tree_util.keystr(path)
    return ""
