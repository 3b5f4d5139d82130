"""The length of a run's rounds, as its algorithm declares it.

A round is the steps of a worker up to an exchange, with that exchange. With
``local_epochs`` a run records a whole round as one step.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

import jax

from bagua_jax.entries import Entry
from bagua_jax.experiments._config import Run, arguments
from bagua_jax.experiments._config.fields import Default


def argument(entry: Entry) -> str:
    """Name the argument that holds the steps of a round; "" if they are computed."""
    declared = entry._declared.round_steps
    return declared if isinstance(declared, str) else ""


def mean_steps(entry: Entry, options: Mapping[str, Any]) -> float | jax.Array | None:
    """Return the steps of a round, which a sweep may trace; ``None`` if not stated."""
    declared = entry._declared.round_steps
    try:
        return options.get(declared) if isinstance(declared, str) else declared(options)
    except (ArithmeticError, ValueError):  # the factory names the argument at fault
        return None


def with_steps(run: Run, entry: Entry, steps: Any) -> Run:
    """Return a run whose algorithm gets another value for the steps of a round."""
    if argument(entry) not in run.algorithm.arguments:
        return run
    options = arguments.of(run.algorithm.arguments).copy()
    options[argument(entry)] = steps
    algorithm = dataclasses.replace(run.algorithm, arguments=options)
    return dataclasses.replace(run, algorithm=algorithm)


def in_steps(run: Run, steps: float) -> Run:
    """Write the ``rounds`` of a run as steps, unless a round is its ``local_steps``.

    A stored config is read without its algorithm's code, and so without declarations.
    """
    if not run.rounds or run.steps == run.rounds * steps:
        return run

    def converted(rounds: float) -> int:
        return max(1, round(rounds * steps))

    every, saving = converted(run.eval_every), run.checkpoint_every
    return dataclasses.replace(
        run,
        rounds=None,
        steps=converted(run.rounds),
        eval_every=Default(every) if isinstance(run.eval_every, Default) else every,
        checkpoint_every=saving if isinstance(saving, Default) else converted(saving),
    )
