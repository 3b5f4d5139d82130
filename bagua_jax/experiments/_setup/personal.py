"""The leaves of a model that stay with their client.

The field ``personal`` selects some by their paths, and hides them from the algorithm.
An algorithm with ``Sampling(personal=True)`` leaves all of them with the client.
"""

import re
from collections.abc import Callable, Collection
from typing import Any

import jax
import optax
from jax.tree_util import KeyPath, keystr

from bagua_jax._internal.extra_args import accepting, wrapped
from bagua_jax.algorithms._around import Correct
from bagua_jax.experiments._config import (
    AlgorithmConfig,
    Conditions,
    ConfigError,
    ExperimentConfig,
    Run,
    quote,
)
from bagua_jax.experiments._setup import round_length
from bagua_jax.experiments._setup.lookup import entry
from bagua_jax.experiments.tasks import Task

type Tree = Any
_MAX_LISTED = 12


def leaves_whole_models(algorithm: str) -> bool:
    """Return whether an algorithm leaves each client its whole model."""
    sampling = entry(algorithm).sampling
    return bool(sampling and sampling.personal)


def has_own_models(run: Run) -> bool:
    """Return whether a run's results are those of its clients' own models."""
    return bool(run.personal) or leaves_whole_models(run.algorithm.name)


def require_one_model(config: ExperimentConfig | Run, command: str) -> None:
    """Refuse own models for a command that ranks or scores ways to train one."""
    for algorithm in config.algorithms:
        if config.personal or leaves_whole_models(algorithm.name):
            raise ConfigError(
                f"algorithms.{algorithm.label}: its workers have their own models, and "
                f"`{command}` is about one model of all. Remove this entry, or use "
                "`bagua-jax run`."
            )


def require_round_length(
    algorithm: AlgorithmConfig, config: Conditions, unset: Collection[str]
) -> None:
    """Refuse to guess the length of a round, which no exchange shows.

    With rounds of one step, such a baseline would train far less than the others.
    """
    argument = round_length.argument(entry(algorithm.name))
    if argument in unset and (config.rounds or config._resets_in_steps):
        field = "rounds" if config.rounds else "client_optimizer: reset"
        raise ConfigError(
            f"algorithms.{algorithm.label}.{argument}: is missing, and {field} needs "
            "the steps of a round. Give it those of the other entries, as in "
            f"{{name: {algorithm.name}, {argument}: 10}}."
        )


def is_in(part: str, path: str) -> bool:
    """Return whether a path has a part; a number in the part must be whole.

    >>> [is_in(x, "lm_head/Dense_10") for x in ("head", "/head", "Dense", "Dense_1")]
    [True, False, True, False]
    """
    before = r"(?<!\d)" * part[0].isdigit()
    after = r"(?!\d)" * part[-1].isdigit()
    return bool(re.search(before + re.escape(part) + after, f"/{path}/"))


def _name(path: KeyPath) -> str:
    return keystr(path, simple=True, separator="/")


def _is_selected(run: Run, name: str) -> bool:
    return any(is_in(part, name) for part in run._personal_parts)


# --- what the algorithm sees ---


def exchanged(run: Run, params: Tree) -> Tree:
    """Return a tree like the parameters with ``None`` for those of ``personal``."""
    if not run.personal:
        return params
    return jax.tree.map_with_path(
        lambda path, x: None if _is_selected(run, _name(path)) else x, params
    )


def _completed(part: Tree, whole: Tree) -> Tree:
    return jax.tree.map(lambda old, new: old if new is None else new, whole, part)


def hidden_from(
    algorithm: optax.GradientTransformationExtraArgs, run: Run
) -> optax.GradientTransformationExtraArgs:
    """Run an algorithm on the other leaves; personal ones keep the optimizer's updates.

    A second gradient is computed at the client's present personal leaves.
    """
    if not run.personal:
        return algorithm

    def init(params):
        return algorithm.init(exchanged(run, params))

    def update(updates, state, params=None, **extra):
        def of_part(gradient: Callable[[Tree], Tree]) -> Callable[[Tree], Tree]:
            return lambda x: exchanged(run, gradient(_completed(x, params)))

        moves, state = accepting(algorithm).update(
            exchanged(run, updates),
            state,
            exchanged(run, params),
            **wrapped(extra, of_part),
        )
        return _completed(moves, updates), state

    return optax.GradientTransformationExtraArgs(init, update)


def hidden_from_correction(correct: Correct, run: Run) -> Correct:
    """Keep a correction of the gradient, such as FedProx's, off personal leaves."""

    def corrected(grads, state, params):
        part = correct(exchanged(run, grads), state, exchanged(run, params))
        return _completed(part, grads)

    return corrected


# --- what the client keeps ---


def kept(run: Run, task: Task) -> tuple[Tree, Tree]:
    """Return a bool for each parameter and each leaf of the model's state.

    Raises:
        ConfigError: if ``personal`` selects everything, or one of its parts nothing.
    """
    names = _names(task)
    if run.personal:
        _require_a_part(run, *map(jax.tree.leaves, names))
    is_whole = leaves_whole_models(run.algorithm.name)
    return jax.tree.map(lambda name: is_whole or _is_selected(run, name), names)


def describe(run: Run, task: Task) -> str:
    """Name the leaves of ``personal``, and count its parameters."""
    names = jax.tree.leaves(_names(task))
    params = jax.eval_shape(task.init, jax.random.key(0))
    total = sum(x.size for x in jax.tree.leaves(params))
    sent = sum(x.size for x in jax.tree.leaves(exchanged(run, params)))
    selected = [name for name in names if _is_selected(run, name)]
    return (
        f"each client keeps {_listed(selected)} ({total - sent:,} of {total:,} "
        "parameters)."
    )


def _names(task: Task) -> tuple[Tree, Tree]:
    params, state = jax.eval_shape(task.params_and_state, jax.random.key(0))
    layers = dict(task.state_names)
    return (
        jax.tree.map_with_path(lambda path, _: _name(path), params),
        jax.tree.map_with_path(lambda at, _: layers.get(_name(at), _name(at)), state),
    )


def _require_a_part(run: Run, params: list[str], state: list[str]) -> None:
    where = f"algorithms.{run.label}.personal"
    if params == [""]:
        raise ConfigError(
            f"{where}: the task's model is one array, so it has no part to select. "
            "Remove personal, or use local_only."
        )
    for part in run._personal_parts:
        if not any(is_in(part, name) for name in (*params, *state)):
            raise ConfigError(
                f"{where}: {quote(part)} selects nothing. Write a part of one of the "
                f"model's paths: {_listed([*params, *state])}."
            )
    if all(_is_selected(run, name) for name in params):
        raise ConfigError(
            f"{where}: {quote(run.personal)} selects every parameter, so nothing is "
            f"left to send. Use local_only, or select some of {_listed(params)}."
        )


def _listed(names: list[str]) -> str:
    """Join the first and the last names, because a head is at one of the ends."""
    names = [*dict.fromkeys(names)]
    if (more := len(names) - _MAX_LISTED) > 0:
        half = _MAX_LISTED // 2
        names = [*names[:half], f"({more:,} more)", *names[-half:]]
    return ", ".join(names)
