"""Run a weight-side algorithm on clients that take different numbers of steps.

Each client takes all steps but its last one alone. The cohort takes the last steps
together, and the algorithm exchanges as it always does. In place of ``local_steps`` it
gets a :class:`~bagua_jax._internal.local_steps.LocalSteps`.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax._internal.extra_args import extra_args
from bagua_jax._internal.jaxprs.weighting import with_weights
from bagua_jax._internal.local_steps import LocalSteps
from bagua_jax.experiments.config import Run, catalog, names
from bagua_jax.experiments.config.messages import ConfigError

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


def require_fit(run: Run) -> None:
    """Try a custom algorithm on a small vector, and refuse it if it breaks the rules.

    Raises:
        ConfigError: with the rule and the cure.
    """
    name, rng = run.algorithm.name, np.random.default_rng(0)
    x, *moves = jnp.asarray(rng.normal(size=(5, 64)))
    moves, others = jnp.stack(moves[:3]), jnp.stack([*moves[:2], 9 * moves[3]])
    weights = None if run.weighting == "equal" else jnp.array([1.0, 2.0, 0.0])

    def step(is_last, moves):
        def one(move, steps):
            state = catalog.relaxation(run, AXIS).init(x)
            where = LocalSteps(0, steps - 2 + is_last, steps, is_last)
            shares = weights if is_last else None
            return *update(run, None, where, (move, state, x), shares), state

        return jax.vmap(one, axis_name=AXIS)(moves, 2 + jnp.arange(len(moves)))

    @jax.jit
    def probe():
        ends = jax.lax.map(lambda own: step(True, own), jnp.stack([moves, others]))
        return step(False, moves)[0], step(False, moves[:1])[0], ends

    try:
        among, alone, (ends, new, old) = probe()
    except Exception as error:
        raise names.refusal(f"local_epochs: {name} cannot take them", error) from None
    counters = [
        b - a
        for a, b in zip(jax.tree.leaves(old), jax.tree.leaves(new), strict=True)
        if a.ndim == 2 and jnp.issubdtype(a.dtype, jnp.integer)
    ]
    is_close = lambda a, b: np.allclose(a, b, rtol=1e-4, atol=1e-5)  # noqa: E731
    is_local = is_close(among[0], alone[0]) and is_close(ends[0], ends[0][0])
    if not is_local or not any((x == 1).all() for x in counters):
        raise ConfigError(
            f"local_epochs: {name} must count its steps, communicate only in the last "
            "of its local_steps, and leave all models equal there. Write the exchange "
            "with weights.every_h_steps, or use local_steps instead."
        )
    if weights is not None and not is_close(*ends):
        raise ConfigError(
            f"local_epochs: {name} combines the clients by something else than a mean, "
            "so their sizes cannot weight it. Write weighting: equal."
        )
