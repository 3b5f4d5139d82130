"""Run a weight-side algorithm on clients that take different numbers of steps.

Each client takes all steps but its last one alone. The cohort takes the last steps
together, and the algorithm exchanges as it always does. In place of ``local_steps`` it
gets a :class:`~bagua_jax._internal.local_steps.LocalSteps`.
"""

from typing import Any

import optax

from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.jaxprs.weighting import with_weights
from bagua_jax._internal.local_steps import LocalSteps
from bagua_jax.experiments.config import Run, catalog

AXIS = "workers"


def update(
    run: Run,
    layers: Any,
    steps: LocalSteps,
    inputs: tuple[Any, ...],
    weights: Any = None,
) -> tuple[Any, Any]:
    """Apply the algorithm on one worker of the axis; return parameters and state.

    Args:
        run: the run.
        layers: the task's stacks of layers.
        steps: where the client is in its round.
        inputs: the optimizer's updates, the algorithm's state, and the parameters.
        weights: [m] with mean 1, the weights of the cohort; ``None`` for equal ones.
    """
    factory = catalog.entry(run.algorithm.name).factory
    tx = catalog.relaxation(
        run,
        AXIS,
        None,
        layers,
        lambda **given: factory(**given | {"local_steps": steps}),
    )

    def step():
        extra = extra_args(_no_gradient)
        updates, state = optax.with_extra_args_support(tx).update(*inputs, **extra)
        return optax.apply_updates(inputs[2], updates), state

    return step() if weights is None else with_weights(step, weights, AXIS)


def _no_gradient(params: Any) -> Any:
    raise ValueError("it evaluates a second gradient, which needs local_steps instead")
