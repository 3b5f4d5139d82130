"""Take rounds of ``local_epochs``: each device trains its clients one by one."""

import functools
import threading
from collections.abc import Iterable, Mapping, Sequence

import jax
import numpy as np

from bagua_jax import processes
from bagua_jax._internal import debugging
from bagua_jax._internal.local_steps import ClientFacts
from bagua_jax._internal.system import stopping
from bagua_jax.experiments._jobs.supervise import beat
from bagua_jax.experiments._step import devices, reports
from bagua_jax.experiments._step.federated import old_models
from bagua_jax.experiments._step.federated.at_once import AtOnce
from bagua_jax.experiments._step.federated.dealing import Dealer, Device
from bagua_jax.experiments._step.federated.parts import Tree, merge, pick, row
from bagua_jax.experiments._step.federated.population import Population
from bagua_jax.experiments._step.federated.roles import Role, RoundState
from bagua_jax.experiments._step.federated.round import Handover, Jitted, Outcome, Round
from bagua_jax.experiments._step.sharing import Grid
from bagua_jax.experiments._step.step import Inputs

_with_newest = jax.jit(old_models.with_newest, donate_argnums=0)
_with_lag = jax.jit(old_models.with_lag)


class Epochs:
    """Takes one round in each call. Between rounds, each process has all state."""

    def __init__(
        self, functions: Round, population: Population, state: RoundState, grid: Grid
    ):
        self._round = functions
        self._population = population
        self._source = population.source
        self._run = run = population.roles.run
        # A second gradient in the last step needs a client's whole model.
        divides = not functions.needs_samples
        used = devices.for_cohorts(run)
        self._dealer = grid.once(
            "dealer", lambda: Dealer(used, run.taking, divides=divides)
        )
        jitted = grid.once("jitted round", lambda: Jitted(functions, grid))
        numbers = grid.numbers(run)
        self._begin = functools.partial(jitted.begin, numbers)
        self._local_step = debugging.watched(
            functools.partial(jitted.local_step, numbers),
            lambda x: (x.state, x.updates, reports.loss_in(x.report)),
        )
        self._hand_over = jitted.hand_over
        whole: Tree = self._dealer.whole
        shardings = Outcome(whole, None, whole, whole)
        end = grid.once("end", lambda: jax.jit(jitted.end, out_shardings=shardings))
        self._end = debugging.watched(
            functools.partial(end, numbers), lambda x: (x.server, x.clients)
        )
        self._beating = threading.Lock()
        self._signals = stopping.of_this_thread()
        self._at_once: AtOnce | None = None
        if debugging.is_on():  # the round that compiles is no part of the run
            return
        at_once = AtOnce(jitted, population, grid, state.cohort)
        if len(used) == processes.count() == 1 and at_once.pays(state.cohort):
            self._at_once = at_once
            population.begin(state)
            at_once.take(state.cohort, 0, self._number(0), state.versions)
        else:
            self._compile(state)

    def take(
        self, state: RoundState, step: int, most: int
    ) -> tuple[RoundState, list[np.ndarray]]:
        """Take the round after ``step``; a client reports the means of its steps.

        A round that goes on for long after a signal is abandoned, so that the earlier
        ones can be saved in time. The state then stays, and there is no report.
        """
        who, _ = self._source.cohort(step)
        means = _Means(len(who), self._source.needs.records)
        train = self._in_one_call if self._at_once else self._step_by_step
        if (timeline := self._run._timeline) and timeline.target is not None:
            slot = timeline.target[step]
            kept = _with_newest(state.versions, state.cohort.params, slot)
            state = state._replace(versions=kept)
        outcome = train(state, step, means)
        if outcome is None:
            return state, []
        server = outcome.server
        if store := self._population.store:
            server = merge(server, store.put(who, outcome.clients))
        return RoundState(server, None, outcome.unequal, state.versions), [
            means.with_last(outcome.numbers)
        ]

    def _number(self, step: int) -> np.int32:
        return np.int32(self._source.counter + step)

    def _in_one_call(
        self, state: RoundState, step: int, means: "_Means"
    ) -> Outcome | None:
        assert self._at_once is not None
        outcome, of_clients = self._at_once.take(
            state.cohort, step, self._number(step), state.versions
        )
        for slot, numbers in enumerate(of_clients):
            means.add_client(slot, numbers)
        beat("step", self._run.label, step + 1)
        return None if self._signals.is_overdue else outcome

    def _step_by_step(
        self, state: RoundState, step: int, means: "_Means"
    ) -> Outcome | None:
        who, _ = self._source.cohort(step)
        facts = self._source.facts(step)
        steps = self._source.feed.local_steps(who)
        servers = self._dealer.copies(state.cohort)
        starts = {device: self._for_all(x) for device, x in servers.items()}
        abandoned: dict[Device, Handover] = {}

        def train(device: Device, slot: int) -> Handover:
            if device in abandoned:  # other processes still wait for some result
                return abandoned[device]
            client = int(who[slot])
            batches = self._source.feed.local_batches(step, client)
            start = self._for_client(starts[device], slot, client)
            handover, numbers = self._train(
                device, start, _of_client(state, facts, slot), step, batches
            )
            means.add_client(slot, numbers)
            with self._beating:
                beat("step", self._run.label, step + 1)
            if self._signals.is_overdue:
                abandoned[device] = handover
            return handover

        handovers = self._dealer.collect(train, steps)
        if not means.gather(is_whole=not abandoned):
            return None
        outcome = self._finish(servers, handovers, step, state.versions)
        server = jax.tree.map(lambda x: x.addressable_data(0), outcome.server)
        return outcome._replace(server=server)

    def _for_all(self, server: Tree) -> Tree:
        """Return the part of a round's start that is equal for all clients."""
        is_alike = self._round.begins_alike
        return merge(server, self._begin(server)) if is_alike else server

    def _for_client(self, start: Tree, slot: int, client: int) -> Tree:
        """Complete the result of :meth:`_for_all`."""
        start = merge(
            start, row(self._population.roles.having(Role.PARTS, start), slot)
        )
        store = self._population.store
        start = merge(start, store.get(client)) if store else start
        return start if self._round.begins_alike else merge(start, self._begin(start))

    def _train(
        self,
        device: Device,
        start: Tree,
        facts: ClientFacts,
        step: int,
        batches: Iterable[Tree],
    ) -> tuple[Handover, np.ndarray]:
        """Take a client's steps; also return their reports, [steps, numbers]."""
        feed = self._source.feed
        steps = feed.local_steps(facts.id)
        is_full = self._round.needs_samples and feed.draw is None
        whole = None
        if self._source.has_whole or is_full:
            whole = row(feed.whole([facts.id]), 0)
        start, whole, facts = jax.device_put((start, whole, facts), device)
        changed = pick(self._round.changing, start)
        progress = inputs = None
        numbers = []
        for position, batch in enumerate(batches):
            changed = progress.state if progress else changed
            # Samples that are handed over need one shape for all clients.
            inputs = (
                Inputs(whole, None, facts) if is_full else Inputs(batch, whole, facts)
            )
            place = np.array([self._source.counter + step, position, steps])
            progress = self._local_step(start, changed, inputs, place)
            numbers.append(progress.report)
            jax.block_until_ready(numbers[-2:-1])  # each queued step holds a model
            if self._signals.is_overdue:
                break
        inputs = inputs if self._round.needs_samples else None
        handover = self._hand_over(start, changed, progress, inputs)
        return handover, np.array(jax.device_get(numbers), np.float64)

    def _finish(
        self, servers: Mapping[Device, Tree], handovers: Handover, step: int, kept: Tree
    ) -> Outcome:
        facts = self._source.facts(step)
        steps = self._source.feed.local_steps(facts.id)
        number = self._number(step)
        server = self._dealer.joined(servers.values())
        return jax.block_until_ready(
            self._end(server, handovers, facts, number, steps, kept)
        )

    def _compile(self, state: RoundState) -> None:
        """Run each program once, on each device and for each shape of a batch."""
        feed = self._source.feed
        facts = _of_client(state, self._source.facts(0), 0)
        servers = self._dealer.copies(state.cohort)
        handovers = {}
        for device, copy in servers.items():
            start = self._for_client(self._for_all(copy), 0, 0)
            for client in feed.one_of_each_shape():
                batches = [next(feed.local_batches(0, client))] * 2
                handovers[device], _ = self._train(device, start, facts, 0, batches)
        steps = np.ones(self._run.taking, int)
        collected = self._dealer.collect(lambda device, _: handovers[device], steps)
        self._finish(servers, collected, 0, state.versions)
        _Means(len(steps), self._source.needs.records).gather(is_whole=True)


def _of_client(state: RoundState, cohort: ClientFacts, slot: int) -> ClientFacts:
    facts = row(cohort, slot)
    if state.versions is None:
        return facts
    return facts._replace(job=_with_lag(state.versions, state.cohort.params, facts).job)


class _Means:
    """The mean of each number over the steps of a client that report it.

    Recorded bytes are added up instead.
    """

    def __init__(self, cohort: int, recorded: Sequence[str]):
        self._names = reports.names(recorded)
        self._of_method = np.char.startswith(self._names, reports.OF_METHOD)
        self._sums_and_counts = np.zeros((2, cohort, len(self._names)))

    def add_client(self, slot: int, numbers: np.ndarray) -> None:
        """Add reports [steps, numbers]; the algorithm's last ones are still to come."""
        counts = ~(np.isnan(numbers) & self._of_method)
        counts[-1] &= ~self._of_method
        with np.errstate(invalid="ignore"):
            self._sums_and_counts[:, slot] = numbers.sum(0, where=counts), counts.sum(0)

    def gather(self, *, is_whole: bool) -> bool:
        """Get the clients of all processes; return whether all have a whole round."""
        # As integers, because JAX would round float64. One process has each entry.
        own = self._sums_and_counts.view(np.uint32)
        bits = processes.fetch(np.append(own, np.uint32(not is_whole))[None]).max(0)
        own[...] = bits[:-1].reshape(own.shape)
        return not bits[-1]

    def with_last(self, recorded: Mapping[str, jax.Array]) -> np.ndarray:
        """Return the means after :meth:`gather`, [m, numbers]."""
        sums, counts = self._sums_and_counts
        with np.errstate(invalid="ignore"):
            for name, last in jax.device_get(recorded).items():
                column = self._names.index(reports.OF_METHOD + name)
                sums[:, column] += np.where(np.isnan(last), 0, last)
                counts[:, column] += ~np.isnan(last)
            is_sum = [name in reports.LINKS for name in self._names]
            return sums / np.where(is_sum, 1, counts)
