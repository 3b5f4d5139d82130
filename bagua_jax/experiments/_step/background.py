"""Run the weight-side algorithm of a run on the host, as ``local_training`` does."""

import operator
from collections.abc import Callable
from typing import Any

import jax
import optax

from bagua_jax import Workers
from bagua_jax._internal import selecting
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._jobs import recovery
from bagua_jax.experiments._setup import catalog
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.training._local.analysis import ties, tracing
from bagua_jax.training._local.background import host
from bagua_jax.training._local.background.runner import Call, Runner
from bagua_jax.training._local.background.waiting import Exchanges
from bagua_jax.training._local.state import exchange
from bagua_jax.training._local.state.layout import Arrays, Layout


def applies_to(run: Run) -> bool:
    """Return whether a run's exchanges are in the background.

    Raises:
        ConfigError: if another setting needs the exchange inside the step.
    """
    if not run.background or run.where == "simulate":
        return False
    if catalog.entry(run.algorithm.name).placement != "weight":
        return False
    is_elastic = bool((copies := recovery.current()) and copies.line)
    for name, is_set, why in (
        ("launch --elastic", is_elastic, "replaces the devices when a process dies"),
        ("on_nan: skip", run.on_nan == "skip", "undoes a step after its exchange"),
        ("overlap", run.overlap, "splits the step that has the exchange"),
        ("per_node", run.per_node > 1, "averages inside a node on its devices"),
    ):
        if is_set:
            raise ConfigError(
                f"background: cannot be combined with {name}, which {why}. Remove one."
            )
    return True


class Background:
    """The steps of a run. Their state has the same form as without the background."""

    def __init__(
        self, algorithm: optax.GradientTransformation, workers: Workers, initial: Any
    ):
        """Prepare the algorithm for parameters like those of one worker."""
        _, ordinary = tracing.describe(initial)
        params = selecting.select(ordinary.unflatten, ordinary.types, "background")
        none: list[list[int]] = [[] for _ in params.indices]
        untied = ties.Ties(none, list(params.indices), none, none)
        try:
            mesh = host.mesh_for(workers)
        except ValueError as error:
            raise ConfigError(f"background: {error}") from error
        stacked = [True] * len(ordinary.types)
        self._layout = Layout(
            ordinary, stacked, params, untied, algorithm, workers, mesh
        )
        if self._layout.narrow:
            raise ConfigError(
                "background: the task's parameters must be float32. Use compute: "
                "bfloat16 to compute in fewer bits."
            )
        exchanges = Exchanges(overlap=True)
        # A run's on_nan decides about NaN, so the exchange needs no guard.
        self._runner = Runner(self._layout, exchanges, donate=False, guards=False)

    def place(self, state: Any) -> Any:
        """Move the algorithm's part of a run's state to the host."""
        return self._join(self.alone(state), self._layout.put(self._arrays(state)))

    def alone(self, state: Any) -> Any:
        """Return a state without the algorithm, which is last in the chain."""
        return state._replace(opt_state=(state.opt_state[0], optax.EmptyState()))

    def step(
        self, train: Callable[..., Any], state: Any, batch: Any
    ) -> tuple[Any, Any]:
        """Take a step; ``train`` is the run's step without its algorithm."""
        results = []

        def train_arrays(arrays, keeps_params):  # nothing is donated
            results[:] = train(self.alone(state), batch)
            return arrays._replace(each=jax.tree.leaves(results[0].params))

        call = Call(0, train_arrays, operator.call)
        arrays, _ = self._runner(self._layout.put(self._arrays(state)), call)
        return self._join(results[0], arrays), results[1]

    def _arrays(self, state: Any) -> Arrays:
        leaves = jax.tree.leaves(state.params)
        return Arrays(leaves, exchange.stored(state.opt_state[1]), [])

    def _join(self, state: Any, arrays: Arrays) -> Any:
        params = jax.tree.structure(state.params).unflatten(arrays.each)
        chained = state.opt_state[0], self._layout.exchange.state(arrays.exchange)
        return state._replace(params=params, opt_state=chained)
