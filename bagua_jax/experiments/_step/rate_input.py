"""Make the learning rate of a single run an input, so that an edit compiles nothing.

The run must get the bits that it gets with a constant. For a CPU that is so if the rate
only multiplies the finished direction. One exception is known: a constant also moves
into the branches of ``where(c, 0, x)``, and its product is then rounded before the next
sum instead of with it. Optimizers and algorithms state that neither happens to them.
"""

import dataclasses
import warnings
from collections.abc import Sequence
from typing import Any

import jax
import optax

from bagua_jax import processes
from bagua_jax._internal import jaxprs
from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.jaxprs import kinds
from bagua_jax.experiments._config import own_code
from bagua_jax.experiments._jobs import recovery
from bagua_jax.experiments._setup import catalog, optimizers
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step import gradients, scalars, sharing
from bagua_jax.experiments._step.needs import AXIS
from bagua_jax.experiments._step.run_parts import RunParts

_SUMS = kinds.CONTRACTIONS | kinds.PSUMS | {"add", "add_any", "scatter-add", "sub"}
_PASSING = (kinds.COPIES | kinds.RESHAPES | kinds.SLICES).union(
    ["all_gather", "bitcast_convert_type", "div", "mul", "neg", "reduce_sum"]
)
_CONSTANT, _COMPUTED, _SELECTED = range(3)  # the marks of arrays


def places(parts: RunParts, data: Feed) -> list[scalars.Place]:
    """Return the place of a run's rate, or none if it must be a constant."""
    run = parts.run
    # On accelerators, a constant can become part of a matrix product.
    is_alone = processes.count() == 1 and not recovery.current()
    if jax.default_backend() != "cpu" or not is_alone or sharing.obstacle(run):
        return []
    if own_code.has_own_code(run.identity | {"task": ""}):
        return []
    has_optimizer = catalog.uses_optimizer(run.algorithm)
    place = "optimizer" if has_optimizer else "algorithm", "learning_rate"
    if scalars.of(run).get(place, 1) == 1:  # a schedule, or a product that is removed
        return []
    if any(x.dtype.itemsize < 4 for x in jax.tree.leaves(parts.shapes)):
        return []  # an input would be rounded twice

    declared = catalog.entry(run.algorithm.name)._declared
    if not has_optimizer:
        is_exact = declared._rate_is_last
    elif "learning_rate" in declared.takes:  # it computes with the optimizer's rate
        is_exact = False
    elif run.optimizer.name == "sgd" and not run.optimizer.given().get("momentum"):
        is_exact = _gradient_is_a_sum(parts, data)
    else:
        is_exact = run.optimizer.name in optimizers.RATE_IS_LAST
    return [place] if is_exact else []


def _gradient_is_a_sum(parts: RunParts, data: Feed) -> bool:
    """Return whether plain SGD gets multiples of sums, and so no selected values."""
    run = parts.run
    task = parts.task
    workers = min(run.peers, run.taking)
    if run.on_nan == "skip" or workers == 1:
        return False
    chain = parts.chain
    algorithm = parts.algorithm(AXIS) if chain.placement == "gradient" else None

    def before_optimizer(params: Any, batch: Any) -> Any:
        compute = gradients.stateful_gradient(run, task, jax.value_and_grad)
        _, grads, _ = compute(params, batch, gradients.initial_state(task, 0), 0)
        if algorithm is None:
            return chain.prepare(grads)
        tx = dataclasses.replace(chain, optimizer=optax.identity()).around(algorithm)
        return tx.update(grads, tx.init(params), params, **extra_args(lambda x: x))[0]

    batch = jax.tree.map(lambda x: x[0], data.batch(0, [0]))
    trace = jax.make_jaxpr(before_optimizer, axis_env=[(AXIS, workers)])
    try:
        with warnings.catch_warnings(action="ignore"):  # the training shows them
            traced = trace(parts.shapes, batch)
    except Exception:  # the training shows it too, with the user's line
        return False
    inputs = [_COMPUTED] * len(traced.in_avals)
    return _SELECTED not in jaxprs.propagate(traced, inputs, _join, _marks_after)


def _join(marks: Sequence[int]) -> int:
    return max(marks, default=_CONSTANT)


def _marks_after(eqn: Any, marks: list[int]) -> list[int]:
    """Mark the outputs of an operation; those of an unknown one may be selected."""
    name = eqn.primitive.name
    if kinds.is_identity(eqn):
        return marks
    if name in _SUMS or (name == "reduce_sum" and _shrinks(eqn)):
        mark = _COMPUTED
    elif name == "dynamic_slice":
        mark = marks[0]
    elif name in _PASSING or (name == "select_n" and marks[0] == _CONSTANT):
        mark = _join(marks)
    else:
        mark = _CONSTANT if name == "platform_index" else _SELECTED
    return [mark] * len(eqn.outvars)


def _shrinks(eqn: Any) -> bool:
    return eqn.outvars[0].aval.size < eqn.invars[0].aval.size
