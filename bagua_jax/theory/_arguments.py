"""Read the arguments that predictions, proofs and simulations share."""

import inspect
from typing import Any

import numpy as np
import optax
from numpy.typing import ArrayLike

from bagua_jax._internal import arguments
from bagua_jax.theory import _derived, _names
from bagua_jax.theory._losses.problem import LossProblem
from bagua_jax.theory.problems import Quadratic


class _DefaultStart(float):
    """0 for a quadratic, and its ``params`` for a problem from a loss."""


START = _DefaultStart()


def read_options(
    algorithm: Any,
    options: dict[str, Any],
    pairs: list[tuple[float, float]],
    caller: str = "predict",
) -> dict[str, Any]:
    """Check the options of a name or a function, for pairs of rate and momentum."""
    if isinstance(algorithm, str):
        return _names.read(algorithm, options, pairs, caller)
    arguments.require(
        callable(algorithm),
        f"{caller}: the algorithm must be a name, or a function of the learning rate",
        type(algorithm).__name__,
        "Pass lambda learning_rate: optax.chain(...), which returns the transform.",
    )
    try:
        inspect.signature(algorithm).bind(0.0, **options)
    except TypeError as error:
        raise ValueError(
            f"{caller}: the function must take a learning rate and the options "
            f"{list(options)}, but {error}. Write it as make(learning_rate), or pass "
            "its other arguments as keywords."
        ) from None
    arguments.require(
        not any(beta for _, beta in pairs),
        f"{caller}: momentum must be 0 for a function, which makes its own optimizer",
        max(beta for _, beta in pairs),
        "Use optax.sgd(learning_rate, momentum) in the function.",
    )
    return options


def read_start(
    start: Any, problem: Quadratic | LossProblem, caller: str = "predict"
) -> ArrayLike:
    """Return a start that broadcasts to [n, d]."""
    if isinstance(problem, LossProblem):
        start = problem.params if start is START else start
        return problem._layout.vectors(start, (problem.n,), caller)
    sizes = zip(np.shape(start)[::-1], (problem.d, problem.n), strict=False)
    arguments.require(
        np.ndim(start) <= 2 and all(size in (1, due) for size, due in sizes),
        f"{caller}: start must be a number or have the shape [d] with d={problem.d}, "
        f"or [n, d] with n={problem.n}",
        np.shape(start),
        "Pass one value for each dimension, or such a row for each worker.",
    )
    return start


def maker(
    algorithm: Any, options: dict[str, Any], momentum: float, caller: str = "predict"
) -> _derived.Make:
    """Return the function of a learning rate that makes the whole update."""
    if isinstance(algorithm, str):
        return _names.make(algorithm, options, momentum)

    def make(learning_rate):
        tx = algorithm(learning_rate, **options)
        arguments.require(
            hasattr(tx, "init") and hasattr(tx, "update"),
            f"{caller}: the function must return an optax transform",
            type(tx).__name__,
            "Return the whole update, such as optax.chain(optax.sgd(rate), gossip).",
        )
        return tx

    return make


def scheduled(make: _derived.Make, learning_rate: Any) -> _derived.Make:
    """If the learning rate is a schedule, return a ``make`` that always uses it."""
    return (lambda _: make(learning_rate)) if callable(learning_rate) else make


def first_rate(learning_rate: ArrayLike | optax.Schedule) -> Any:
    """Return learning rates as they are, and of a schedule its first one."""
    return learning_rate(np.int32(0)) if callable(learning_rate) else learning_rate


def broadcast_pairs(
    learning_rate: Any, momentum: Any, caller: str = "predict"
) -> tuple[tuple[int, ...], list[tuple[float, float]]]:
    """Broadcast learning rates against momenta; return the shape and all pairs."""
    try:
        rates = np.asarray(learning_rate, float)
        grid = np.broadcast(rates, np.asarray(momentum, float))
    except (TypeError, ValueError):
        raise ValueError(
            f"{caller}: learning_rate and momentum must be numbers, or arrays that "
            f"broadcast; got {learning_rate!r} and {momentum!r}. Schedules have no "
            "limit; theory.trajectory and theory.simulate take one. "
            "For all pairs pass learning_rate=rates[:, None]."
        ) from None
    arguments.require(
        grid.size > 0 and np.all((rates >= 0) & np.isfinite(rates)),
        f"{caller}: learning_rate must be one or more finite numbers >= 0",
        learning_rate,
        "Pass the rate that optax.sgd takes.",
    )
    return grid.shape, [(float(gamma), float(beta)) for gamma, beta in grid]
