"""Prove a bound for the method of a run, or name a learning rate that has one."""

import contextlib
import functools
import importlib
import inspect
import json
from collections.abc import Callable
from typing import Any

from bagua_jax._internal.system import extras
from bagua_jax._internal.text.slow_loops import counted
from bagua_jax.compressors import Compressor
from bagua_jax.experiments._config import Run, names
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._setup import building, catalog
from bagua_jax.experiments._setup.data.feed import Feed
from bagua_jax.experiments._step import needs, scalars
from bagua_jax.experiments.runs import _theory
from bagua_jax.experiments.runs._proved.losses import Losses
from bagua_jax.experiments.tasks import Task
from bagua_jax.theory._bounds import proof
from bagua_jax.theory._bounds.classes import Replace
from bagua_jax.theory._derived.step import NoPredictionError
from bagua_jax.theory._proofs import clock, coins, period, program

_SHARES = [x / 10**k for k in range(4) for x in (1, 0.5, 0.2)] + [1e-4]  # of 1 / L_max

# These parts of refusals name arguments of `worst_case`.
_FOR_A_RUN = {
    period.SHARED: "Use one that does, such as scaffold, diana or ef21",
    clock.SAME_KEY: clock.SHARED_MASK,
    clock.LAST_PHASE: "Use a constant learning rate, and a short period and warm-up",
    coins.THE_CLASS: "a compressor that is an argument of the algorithm",
    program.ONLY_THE_CLASS: (
        "Only a compressor that is an argument of the algorithm may be nonlinear, and "
        "the optimizer must be sgd, with any momentum"
    ),
    program.PASS_THE_CLASS: "Make c an argument of the algorithm",
}


def require_extra() -> None:
    """Raise a ``ValueError`` that names the extra ``proofs``, if it is missing."""
    try:
        for module in extras.EXTRAS["proofs"]:
            importlib.import_module(module)
    except ImportError as error:
        raise ValueError(extras.missing(error, "a proof") or str(error)) from None


def bound_of(run: Run, task: Task, batches: Feed, losses: Losses) -> proof.Bound:
    """Return the bound of a run's transform.

    Raises:
        ValueError: with the reason, if it has none.
    """
    identity = run.identity
    # Our algorithms make only keys of their seed, but a graph may be drawn with it.
    is_custom = names.is_own(run.algorithm.name) or names.is_own(run.optimizer.name)
    if not (is_custom or "topology" in run.algorithm.arguments):
        algorithm = identity["algorithm"] | {"seed": None}
        identity = identity | {"seed": None, "algorithm": algorithm}
    numbers = building.evaluate(run)[1], losses.problems, losses.start
    key = json.dumps([identity, numbers], default=repr)
    known: dict[str, proof.Bound] = caches.command().proved_bounds
    if key not in known:
        known[key] = _search(building.evaluate(run)[0], task, batches, losses)
    return known[key]


def _search(run: Run, task: Task, batches: Feed, losses: Losses) -> proof.Bound:
    prove = functools.partial(_prove, task=task, batches=batches, losses=losses)
    try:
        bound = prove(run)
    except NoPredictionError as error:
        reason = str(error)
        for general, own in _FOR_A_RUN.items():
            reason = reason.replace(general, own)
        raise ValueError(reason) from error.__cause__
    if bound is None:
        raise ValueError(_without_proof(run, prove, losses.problems.smoothness))
    return bound


def _prove(run: Run, task: Task, batches: Feed, losses: Losses) -> proof.Bound | None:
    build = _theory.builder(run, task, batches.sizes)
    factory = catalog.entry(run.algorithm.name).factory
    rate = building.learning_rate(run)
    return proof.prove(
        lambda replace: build(functools.partial(_with_others, factory, replace)),
        needs.model_shapes(run, task),
        rate if isinstance(rate, int | float) else 1.0,
        losses.problems,
        losses.start,
    )


def _with_others(
    factory: _theory.Factory, replace: Replace, /, **arguments: Any
) -> Any:
    """Call a factory with other compressors, also in lists and instead of defaults."""

    def other(name: str, value: Any) -> Any:
        if isinstance(value, Compressor):
            return replace(name, value)
        if type(value) in (list, tuple):
            return type(value)(other(f"{name}[{k}]", x) for k, x in enumerate(value))
        return value

    for name, parameter in inspect.signature(factory).parameters.items():
        if isinstance(parameter.default, Compressor):
            arguments.setdefault(name, parameter.default)
    return factory(**{name: other(name, x) for name, x in arguments.items()})


def _without_proof(
    run: Run, prove: Callable[[Run], proof.Bound | None], smoothness: float
) -> str:
    """Try smaller learning rates, and say what was found."""
    rate = building.learning_rate(run)
    places = _places_of(rate, run)
    fault = "its schedule has no proof"
    shares = _SHARES if places else []
    if isinstance(rate, int | float):
        now = rate * smoothness
        fault = (
            f"its learning rate {rate:.3g} = {now:.3g}/L_max is too large for a proof"
        )
        shares = [share for share in shares if share < 0.99 * now]
    for share in counted(shares, "theory: smaller learning rate {} of at most {}"):
        smaller = scalars.with_inputs(run, dict.fromkeys(places, share / smoothness))
        with contextlib.suppress(NoPredictionError):
            if prove(smaller):
                return f"{fault}. Use learning_rate: {share:g}/L_max, which has one"
    tried = f", also with learning_rate down to {_SHARES[-1]:g}/L_max" * bool(shares)
    return f"no proof was found{tried}. This does not mean that it diverges"


def _places_of(rate: Any, run: Run) -> list[scalars.Place]:
    """Return where a config states its learning rate; a method may need it again."""
    places: list[scalars.Place] = [
        place
        for place, value in scalars.fields_of(run)
        if place[0] == "algorithm" and place[-1] == "learning_rate" and value == rate
    ]
    if "learning_rate" in run.algorithm.arguments:  # also a schedule
        places.append(("algorithm", "learning_rate"))
    if catalog.uses_optimizer(run.algorithm) and run.optimizer.learning_rate == rate:
        places.append(("optimizer", "learning_rate"))
    return [place for place in places if "outer_optimizer" not in place]
