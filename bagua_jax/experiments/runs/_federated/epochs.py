"""Rounds of ``local_epochs``: clients train one after the other, each for its size."""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal.local_steps import LocalSteps
from bagua_jax.experiments.config import catalog
from bagua_jax.experiments.runs._federated import rounds, trials, unequal_steps
from bagua_jax.experiments.runs._federated.population import Population
from bagua_jax.experiments.runs._federated.roles import Role, RoundState
from bagua_jax.experiments.runs._federated.unequal_steps import AXIS
from bagua_jax.experiments.runs._processes.supervise import beat
from bagua_jax.experiments.runs._training import gradients
from bagua_jax.experiments.tasks import Task
from bagua_jax.training._per_worker import convolutions

_Leaves = dict[int, Any]
"""Leaves of the train state, by their index."""


class Epochs:
    """Takes one round in each call. The server's counters advance once in a round."""

    def __init__(self, population: Population, task: Task, state: RoundState):
        self._population, self._roles = population, population.roles
        self._run, self._layers = self._roles.run, task.stacks()
        run, roles = self._run, self._roles
        self._gradient = gradients.stateful_gradient(run, task, jax.value_and_grad)
        optimizer = catalog.optimizer(run, self._layers)
        self._optimizer = catalog.clipped(optimizer, run.clip_before)
        self._index = index = roles.structure.unflatten(range(len(roles.leaves)))
        self._exchanged = jax.tree.leaves((index.params, index.opt_state[1]))
        running = trials.require_fit(run)
        self._counters = {
            i
            for i, leaf in enumerate(roles.leaves)
            if leaf.is_counter and leaf.path not in running
        }
        step = self._local_step  # convolutions are slow in a loop over micro-batches
        is_loop = run.accumulate > 1
        self._step = jax.jit(convolutions.looped(step, 1) if is_loop else step)
        self._begin, self._end = jax.jit(self._begin_round), jax.jit(self._end_round)

        # One step compiles the program, and shows which leaves clients change.
        batch = next(population.source.feed.local_batches(0, 0))
        own = self._of_client(dict(enumerate(jax.tree.leaves(state.cohort))), 0, 0)
        changed, _, _ = self._step(own, batch, np.array([0, 0, 2, 0], np.int32))
        self._stacked = [
            i
            for i, leaf in enumerate(roles.leaves)
            if leaf.role in (Role.CLIENT, Role.PARTS, Role.AVERAGED)
            or (i in self._exchanged and i in changed and i not in self._counters)
        ]

    def take(
        self, state: RoundState, step: int, most: int
    ) -> tuple[RoundState, Sequence[Any]]:
        """Take the round after ``step``; a report has a client's mean loss."""
        population, source = self._population, self._population.source
        (who, _), count = source.cohort(step), source.counter + step
        steps = source.feed.local_steps(who).astype(np.int32)
        server = dict(enumerate(jax.tree.leaves(state.cohort)))
        start, after = self._begin(server)
        stack, reports = None, np.tile([0.0, 1.0, 0.0], (len(who), 1))
        for slot, client in enumerate(who.tolist()):
            own, new, losses = self._of_client(server | start, slot, client), {}, []
            updates = None
            for position, batch in enumerate(source.feed.local_batches(step, client)):
                own |= {i: x for i, x in new.items() if i not in self._counters}
                place = np.array([count, position, steps[slot], client], np.int32)
                new, updates, loss = self._step(own, batch, place)
                losses.append(loss)
                jax.block_until_ready(losses[-2:-1])  # each queued step holds a model
            # The algorithm's part of the last step is left to the whole cohort.
            new = {i: x for i, x in new.items() if i not in self._exchanged}
            own |= new
            row = {i: own[i] for i in self._stacked}, updates
            stack = _put(stack or _repeat(row, len(who)), row, slot)
            reports[slot, 0] = np.mean(jax.device_get(losses), dtype=np.float64)
            after = {
                i: new[i] for i in self._roles.having(Role.SERVER) if i in new
            } | after
            beat("step", self._run.label, step + 1)
        weights = population.weights[who] / population.weights[who].mean()
        new, of_clients = self._end(server, stack, np.int32(count), steps, weights)
        if population.store:
            new |= jax.device_put(population.store.put(who, of_clients))
        leaves = jax.block_until_ready([*(server | after | new).values()])
        return self._roles.between_rounds(leaves), [reports]

    def _of_client(self, server: _Leaves, slot: int, client: int) -> _Leaves:
        store = self._population.store
        parts = {i: server[i][slot] for i in self._roles.having(Role.PARTS)}
        return server | parts | (store.get(client) if store else {})

    def _tree(self, leaves: _Leaves) -> Any:
        return jax.tree.map(leaves.__getitem__, self._index)

    def _begin_round(self, server: _Leaves) -> tuple[_Leaves, _Leaves]:
        """Return the leaves that are new in this round, and in the next one."""
        state, index = self._tree(server), self._index
        fresh = _indexed(index.opt_state[0], self._optimizer.init(state.params))
        start, after = {i: fresh[i] for i in self._roles.having(Role.RESET)}, {}
        if hasattr(state, "task"):
            keys = jax.random.split(jax.random.wrap_key_data(state.task.key))
            start[index.task.key], after[index.task.key] = jax.random.key_data(keys)
        return start, after

    def _local_step(self, own: _Leaves, batch: Any, place: jax.Array) -> Any:
        """Return the changed leaves, the optimizer's updates, and the loss."""
        state, index = self._tree(own), self._index
        count, position, steps, client = place
        task, (optimizer, algorithm) = getattr(state, "task", None), state.opt_state
        loss, grads, task = self._gradient(state.params, batch, task, client)
        updates, optimizer = self._optimizer.update(grads, optimizer, state.params)

        def alone(_):
            where = LocalSteps(count, position, steps, is_last=False)
            inputs = updates, algorithm, state.params
            params, new = unequal_steps.update(self._run, self._layers, where, inputs)
            new = _indexed(index, (params, optimizer, new, task))
            return {i: x for i, x in new.items() if x is not own[i]}

        new = jax.vmap(alone, axis_name=AXIS)(jnp.zeros(1))
        return {i: x[0] for i, x in new.items()}, updates, loss

    def _end_round(
        self, server: _Leaves, stack: Any, count: Any, steps: Any, weights: Any
    ) -> tuple[_Leaves, _Leaves]:
        """Take the last step of all clients; return the server's leaves, and theirs."""
        shares = None if self._run.weighting == "equal" else weights

        def last_step(own, updates, steps):
            state = self._tree(server | own)
            where = LocalSteps(count, steps - 1, steps, is_last=True)
            inputs = updates, state.opt_state[1], state.params
            new = unequal_steps.update(self._run, self._layers, where, inputs, shares)
            return own | _indexed(self._exchanged, new)

        rows = jax.vmap(last_step, axis_name=AXIS)(stack[0], stack[1], steps)
        having = self._roles.having
        new = {i: rows[i][0] for i in having(Role.SERVER) if i in rows}
        new |= {i: rounds.average(rows[i], weights) for i in having(Role.AVERAGED)}
        new |= {i: rows[i] for i in having(Role.PARTS)}
        return new, {i: rows[i] for i in having(Role.CLIENT)}


def _indexed(index: Any, tree: Any) -> _Leaves:
    return dict(zip(jax.tree.leaves(index), jax.tree.leaves(tree), strict=True))


@functools.partial(jax.jit, static_argnums=1)
def _repeat(row: Any, rows: int) -> Any:
    return jax.tree.map(lambda x: jnp.broadcast_to(x, (rows, *x.shape)), row)


@functools.partial(jax.jit, donate_argnums=0)
def _put(stack: Any, row: Any, slot: int) -> Any:
    return jax.tree.map(lambda rows, x: rows.at[slot].set(x), stack, row)
