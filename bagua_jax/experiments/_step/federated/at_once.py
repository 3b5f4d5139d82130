"""Take a whole round of ``local_epochs`` in one call, with the data on the device.

Short steps otherwise wait for Python. ``python -m benchmarks.shared_runs rounds`` shows
where the gain ends.
"""

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from bagua_jax._internal.jaxprs import sizes
from bagua_jax._internal.local_steps import ClientFacts
from bagua_jax.experiments._setup.data.feed import Feed, Padded
from bagua_jax.experiments._step import stepping
from bagua_jax.experiments._step.federated import old_models
from bagua_jax.experiments._step.federated.parts import (
    Part,
    Tree,
    merge,
    pick,
    row,
    size_of,
)
from bagua_jax.experiments._step.federated.population import Population
from bagua_jax.experiments._step.federated.roles import Role, Roles
from bagua_jax.experiments._step.federated.round import Jitted, Outcome, Progress
from bagua_jax.experiments._step.sharing import Grid, Numbers
from bagua_jax.experiments._step.step import Inputs

_MAX_MODEL_BYTES = 2**22
"""For a larger model, the copies in a compiled loop cost nearly what the calls did."""
_MAX_COHORT_BYTES = 2**28
"""Limit on the cohort's train states, which the device gets all at once."""
_MAX_OPERATIONS = 1e10
"""Limit on a round, about a second of one core: a signal cannot cut a call short."""
_OPERATIONS_OF_LOOP = 1e5
"""What an iteration costs besides its arithmetic."""
_MIN_ROOM = 2**16
"""Sample indices that a call has room for, so that most partitions give one shape."""


class _Client(NamedTuple):
    """The inputs of one client; the program gets those of the cohort, [m, ...].

    Attributes:
        facts: its facts.
        stored: the leaves that it keeps between rounds, if any.
        steps: [] int, its steps in the round.
        first: [] int, the steps of the clients before it.
        whole: [S] int, the indices of all its samples, if a step needs them. They are
            :class:`Padded` if clients differ in size.
    """

    facts: ClientFacts
    stored: Part
    steps: Tree
    first: Tree
    whole: Tree


class AtOnce:
    """The program of a run's rounds on the device of its first state."""

    def __init__(
        self, functions: Jitted, population: Population, grid: Grid, server: Tree
    ):
        self._functions = functions
        self._population = population
        self._source = source = population.source
        self._sharding = jax.tree.leaves(server)[0].sharding
        self._grid = grid
        self._numbers = grid.numbers(source.run)
        feed = source.feed
        steps = np.sort(feed.local_steps(slice(None)))
        self._most_steps = int(steps[-source.run.taking :].sum())
        self._lengths: tuple[int, ...] = ()  # of full batches, if each has its own
        if feed.draw is None and not functions.round.needs_samples:
            self._lengths = tuple(sorted({*map(feed.full_length, feed.sizes.tolist())}))
        take = functools.partial(_round, functions, population.roles, self._lengths)
        # With a stated sharding, arrays of the host and of the device share a program.
        jitted = jax.jit(take, in_shardings=self._sharding)
        self._round = grid.once(("at once", self._lengths), lambda: jitted)

    def pays(self, server: Tree) -> bool:
        """Return whether the data fit on the device, and a round is surely short."""
        roles = self._population.roles
        return (
            stepping.is_small(self._source.feed.train)
            and size_of(roles.shapes.params) <= _MAX_MODEL_BYTES
            and size_of(roles.shapes) * roles.run.taking <= _MAX_COHORT_BYTES
            and self._most_steps * self._cost_of_step(server) <= _MAX_OPERATIONS
        )

    def _cost_of_step(self, server: Tree) -> float:
        """Count the operations of a step; infinite if it does not suit a loop."""
        functions, roles = self._functions, self._population.roles

        def first_step(numbers, server, data, clients, indices):
            start = merge(server, functions.begin(numbers, server))
            start = merge(start, row(roles.having(Role.PARTS, start), 0))
            changed = pick(functions.round.changing, start)
            inputs = _inputs(data, row(clients, 0), indices, 0)
            place = jnp.ones(3, int)
            return changed, functions.local_step(numbers, start, changed, inputs, place)

        def count() -> float:
            args = self._numbers, server, self._source.feed.train, *self._plan(0)
            traced, (old, new) = jax.make_jaxpr(first_step, return_shape=True)(*args)
            if _types(old) != _types(new.state):
                return np.inf
            return _OPERATIONS_OF_LOOP + sizes.operations_in_loop(traced)

        largest = self._source.is_shared and int(self._source.feed.sizes.max())
        return self._grid.once(("cost of a step", largest), count)

    def take(
        self, server: Tree, step: int, number: np.int32, kept: Tree = None
    ) -> tuple[Outcome, list[np.ndarray]]:
        """Take the round after ``step``; return each client's reports, [steps, ...]."""
        clients, indices = self._plan(step)
        outcome, table = self._round(
            self._numbers, server, self._data, number, clients, indices, kept
        )
        ends = np.cumsum(clients.steps)
        reports = np.asarray(table)[: ends[-1]].astype(np.float64)
        return outcome, np.split(reports, ends[:-1])

    @functools.cached_property
    def _data(self) -> Tree:
        return jax.device_put(self._source.feed.train, self._sharding)

    @functools.cached_property
    def _order(self) -> Feed:
        """The run's feed, with the index of each sample in its place."""
        feed = self._source.feed
        count = len(jax.tree.leaves(feed.train)[0])
        return feed._replace(train=np.arange(count, dtype=np.int32))

    def _plan(self, step: int) -> tuple[_Client, np.ndarray]:
        """Return the cohort, and its batches in a row: [room, B]; B is 0 if full."""
        feed, store = self._order, self._population.store
        facts = self._source.facts(step)
        who = np.asarray(facts.id)
        steps = feed.local_steps(who)
        room = max(_MIN_ROOM // max(64, feed.batch_size), self._most_steps)
        width = feed.batch_size if feed.draw else 0
        indices = np.zeros((1 << (room - 1).bit_length(), width), np.int32)
        if feed.draw:
            batches = [x for i in who.tolist() for x in feed.local_batches(step, i)]
            indices[: len(batches)] = batches
        whole = feed.whole(who) if self._source.is_shared else None
        stored = store and store.get(who)
        return _Client(facts, stored, steps, np.cumsum(steps) - steps, whole), indices


def _types(tree: Tree) -> list[tuple]:
    return [(x.shape, x.dtype) for x in jax.tree.leaves(tree)]


def _inputs(data: Tree, client: _Client, indices: jax.Array, position: Tree) -> Inputs:
    def samples(at: Tree) -> Tree:
        if isinstance(at, Padded):
            return at._replace(rows=samples(at.rows))
        return None if at is None else jax.tree.map(lambda x: x[at], data)

    if not indices.size:
        return Inputs(samples(client.whole), None, client.facts)
    batch = samples(indices[client.first + position])
    return Inputs(batch, samples(client.whole), client.facts)


def _apart(is_true: jax.Array, function: Callable[..., Tree], *args: Tree) -> Tree:
    """Call a function in a branch, where it rounds as in a program of its own.

    XLA would otherwise fuse it with its neighbours, and move parts out of loops.
    """
    shapes = jax.eval_shape(function, *args)
    return lax.cond(is_true, function, lambda *_: _zeros(shapes), *args)


def _zeros(shapes: Tree) -> Tree:
    return jax.tree.map(jnp.zeros_like, shapes)


def _round(
    functions: Jitted,
    roles: Roles,
    lengths: Sequence[int],
    numbers: Numbers,
    server: Tree,
    data: Tree,
    number: jax.Array,
    clients: _Client,
    indices: jax.Array,
    kept: Tree,
) -> tuple[Outcome, jax.Array]:
    """Train the clients one by one; also return the reports of all steps in a row."""

    def begun(state: Tree) -> Tree:
        return merge(state, _apart(number >= 0, functions.begin, numbers, state))

    is_alike = functions.round.begins_alike
    fresh = begun(server) if is_alike else server
    cohort = clients, roles.having(Role.PARTS, fresh)

    def start_of(client: _Client, parts: Part) -> Tree:
        start = merge(fresh, parts)
        start = start if client.stored is None else merge(start, client.stored)
        return start if is_alike else begun(start)

    def local_step(start, client, changed, position) -> Progress:
        inputs = _inputs(data, client, indices, position)
        place = jnp.stack([number, position, client.steps])
        # XLA:CPU turns a small loop into one kernel, which rounds differently, unless
        # the loop has a sort.
        is_true = lax.sort(place)[0] >= 0

        def on_first(length: int | None) -> Progress:
            batch = jax.tree.map(lambda x: x[:length], inputs.batch)
            args = numbers, start, changed, inputs._replace(batch=batch), place
            if kept is not None:  # on one device only, so nothing must round alike
                return functions.local_step(*args)
            return _apart(is_true, functions.local_step, *args)

        if len(lengths) < 2:
            return on_first(None)
        which = jnp.sum(np.array(lengths) < client.facts.size)
        return lax.switch(which, [functools.partial(on_first, x) for x in lengths])

    def first_step(client: _Client, parts: Part) -> Progress:
        start = start_of(client, parts)
        return local_step(start, client, pick(functions.round.changing, start), 0)

    blank = _zeros(jax.eval_shape(first_step, *row(cohort, 0)))

    def train(table: jax.Array, own: tuple[_Client, Part]) -> tuple[jax.Array, Tree]:
        client, _ = own
        facts = old_models.with_lag(kept, server.params, client.facts)
        client = client._replace(facts=facts)
        start = start_of(*own)

        def step(position, carry):
            _, last, table = carry
            progress = local_step(start, client, last.state, position)
            table = table.at[client.first + position].set(progress.report)
            return last.state, progress, table

        changed = pick(functions.round.changing, start)
        carry = changed, blank._replace(state=changed), table
        if kept is None:
            changed, last, table = lax.fori_loop(0, client.steps, step, carry)
        else:  # with the last step outside, the loop carries one model instead of three
            carry = lax.fori_loop(0, client.steps - 1, step, carry)
            changed, last, table = step(client.steps - 1, carry)
        inputs = None
        if functions.round.needs_samples:
            inputs = _inputs(data, client, indices, client.steps - 1)
        return table, row(functions.hand_over(start, changed, last, inputs), 0)

    table = jnp.tile(blank.report, (len(indices), 1))
    table, handovers = lax.scan(train, table, cohort)
    ending = server, handovers, clients.facts, number, clients.steps, kept
    return _apart(number >= 0, functions.end, numbers, *ending), table
