"""Start the programs of each step, and copy arrays between the devices and the host."""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh

from bagua_jax.training._local.arrays import placing
from bagua_jax.training._local.background import host
from bagua_jax.training._local.background.counting import Counters
from bagua_jax.training._local.background.gate import Gate
from bagua_jax.training._local.background.graph import DEVICE, HOST, Value
from bagua_jax.training._local.background.plan import Plan, Program, Step
from bagua_jax.training._local.background.waiting import Exchanges
from bagua_jax.training._local.state import by_node
from bagua_jax.training._local.state.layout import Arrays, Layout
from bagua_jax.training._per_worker import meshes


class Runner:
    """Runs an algorithm apart from the user's step, on the layout's host.

    Attributes:
        step: the algorithm's step.
        exchanges: the exchanges that are under way.
    """

    def __init__(self, layout: Layout, exchanges: Exchanges, donate: bool):
        self._layout, self._donate, self.exchanges = layout, donate, exchanges
        self.step = Step(layout)
        self._plans: list[Plan] = []
        self._has_sent: set[Plan] = set()
        self._gate = Gate(layout.host, donate)

    def plan(self, now: Counters) -> Plan:
        """Return the plan for these counters; a schedule needs only a few."""
        for plan in self._plans:
            if plan.graph.fits(now):
                return plan
        with placing.context(None):
            self._plans.append(Plan(self.step, now, self._donate))
        self._plans.sort(key=lambda plan: len(plan.programs))  # the usual one first
        return self.plan(now)

    def __call__(
        self,
        arrays: Arrays,
        train: Callable[[Arrays], Arrays],
        before_sending: Callable[[], None] | None,
    ) -> Arrays:
        """Take a step.

        Args:
            arrays: the state of all workers, on the layout's ``home`` like the result.
            train: runs the user's step on a state without the algorithm's arrays.
            before_sending: may raise, to keep the new parameters from other workers.
        """
        self.exchanges.begin_step()
        state = dict(zip(self.step.state, arrays.exchange, strict=True))
        self._gate.begin_step(state)
        now = Counters(state)
        plan = self.plan(now)
        new = {x: self._counter(now[y], state[x]) for x, y in plan.counted.items()}
        new |= {x: state[y] for x, y in plan.renamed.items()}
        if plan.programs:
            return self._with_programs(plan, arrays, new, train, before_sending)
        trained = train(arrays._replace(exchange=[]))
        state |= new
        self._gate.end_step(state)
        return trained._replace(exchange=list(state.values()))

    def _with_programs(
        self,
        plan: Plan,
        arrays: Arrays,
        new: dict[Value, Any],
        train: Callable[[Arrays], Arrays],
        before_sending: Callable[[], None] | None,
    ) -> Arrays:
        """Take a step that sends or merges; ``new`` has the results that are known."""
        step = self.step
        layout = self._layout
        reads = plan.reads()
        here = {HOST: dict(zip(step.state, arrays.exchange, strict=True))}
        if not layout.is_apart:
            here[HOST] |= self._from_home(here[HOST], reads)
        old = dict(zip(step.old, step.own_arrays(arrays), strict=False))
        for x, array in self._from_home(old, reads).items():
            here[HOST][x] = self._copy(array, x, HOST)

        trained = train(arrays._replace(exchange=[]))
        here[DEVICE] = dict(zip(step.own, step.own_arrays(trained), strict=True))
        here[DEVICE] |= self._from_home(here[DEVICE], reads)
        if plan.sends and before_sending:
            before_sending()
        self._run(plan, here, new)
        own = [new.get(x, here[DEVICE][x]) for x in step.own]
        changed = dict(zip(step.tied, own, strict=False))
        state: dict = {x: new.get(x, here[HOST][x]) for x in step.state}
        receipt = self.exchanges.newest()
        if plan.exchange and receipt is not None and jax.process_count() > 1:
            merges = [
                p.merge for p in self._plans if p.merge and p.merge.place == DEVICE
            ]
            merged = {x for merge in merges for x in merge.inputs}
            self._gate.close(state, {*plan.exchange.targets}, merged, receipt)
        each = [changed.get(k, x) for k, x in enumerate(trained.each)]
        arrays = Arrays(each, [*state.values()], own[len(step.tied) :])
        arrays = layout.put(arrays, layout.at_home)
        self._gate.end_step(dict(zip(step.state, arrays.exchange, strict=True)))
        return arrays

    def _from_home(self, arrays: dict[Value, Any], reads: set[Value]) -> dict:
        """Return the arrays that programs read, on the workers' mesh."""
        mesh: Any = self._layout.workers.mesh
        read = {x: array for x, array in arrays.items() if x in reads}
        if self._layout.home is mesh:
            return read
        return dict(zip(read, meshes.moved([*read.values()], mesh), strict=True))

    def _run(self, plan: Plan, here: dict[int, dict], new: dict[Value, Any]) -> None:
        """Start the programs, and put their results into ``new``."""
        trained = list(here[DEVICE].values())
        for place, cut in plan.cuts.items():
            here[place].update(zip(cut.outputs, self._start(cut, here), strict=True))
        for program in plan.programs:  # before a merge overwrites the parameters
            if program.place == HOST:
                for x in set(program.inputs) - set(here[HOST]):
                    here[HOST][x] = self._copy(here[DEVICE][x], x, HOST)
        for program in plan.programs:
            if program.place == DEVICE:
                theirs = {
                    x: self._gate.for_merge(x, here[HOST][x])
                    for x in program.inputs
                    if x.reads == HOST
                }
                self.exchanges.wait([*theirs.values()], after=trained)
                here[DEVICE] |= {x: self._copy(a, x, DEVICE) for x, a in theirs.items()}
            elif program is plan.exchange and plan.sends and plan not in self._has_sent:
                self._has_sent.add(plan)
                self._await_others(program, here)
            new.update(zip(program.targets, self._start(program, here), strict=True))
            if program.place == DEVICE:
                trained = [new[x] for x in program.targets]
        on_host = [x for p in plan.programs if p.place == HOST for x in p.targets]
        results = [x for x in on_host if x.reads == DEVICE]
        self.exchanges.wait([new[x] for x in results], after=trained)
        new.update({x: self._copy(new[x], x, DEVICE) for x in results})

    def _await_others(self, program: Program, here: dict[int, dict]) -> None:
        """Let a new exchange begin only when all processes have compiled it."""
        mesh = self._layout.whole_host
        if self._layout.is_apart and mesh.is_multi_process:
            with placing.context(self._layout.host):
                inputs = [here[HOST][x] for x in program.inputs]
                program.jitted.lower(host.ZERO, *inputs).compile()
            self.exchanges.add(host.handshake(mesh))

    def _start(self, program: Program, here: dict[int, dict]) -> list:
        mesh = self._mesh(program.place)
        with placing.context(mesh), self.exchanges.naming():
            inputs = [here[program.place][x] for x in program.inputs]
            if program.place == DEVICE and self._layout.parts:
                inputs = [placing.reshard(x, mesh, placing.spec_of(x)) for x in inputs]
            results, receipt = program.jitted(host.ZERO, *inputs)
        if program.place == HOST:
            self.exchanges.add(receipt)
        elif placing.is_on_cpus(mesh):  # two programs in flight can deadlock (jax 0.10)
            receipt.block_until_ready()
        return results

    def _mesh(self, place: int) -> Any:
        return self._layout.host if place == HOST else self._layout.devices

    def _copy(self, array: jax.Array, x: Value, place: int) -> jax.Array:
        """Copy an array from the other place, shard by shard."""
        mesh = self._mesh(place)
        if mesh is None:
            return jax.device_put(array, may_alias=False)
        slot, spec = self.step.slots.get(x), placing.spec_of(array)
        if place == HOST:  # a copy of a parameter may be sharded differently
            return self._layout.to_host(array, slot.outside if slot else spec)
        array = placing.copy(array, mesh)
        is_result = x.reads == DEVICE  # parameters, of which a device has all parts
        return placing.reshard(array, mesh, by_node.whole(spec)) if is_result else array

    def _counter(self, value: np.ndarray, old: jax.Array) -> jax.Array:
        if not isinstance(self._layout.host, Mesh):
            return jax.device_put(value)
        return jax.make_array_from_callback(value.shape, old.sharding, lambda _: value)
