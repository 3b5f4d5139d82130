"""Start the programs of each step, and copy arrays between the devices and the host."""

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from bagua_jax.training._local import not_finite
from bagua_jax.training._local.arrays import placing
from bagua_jax.training._local.background import host
from bagua_jax.training._local.background.counting import Counters
from bagua_jax.training._local.background.gate import Gate
from bagua_jax.training._local.background.graph import DEVICE, HOST, Value
from bagua_jax.training._local.background.plan import Plan, Program, Step
from bagua_jax.training._local.background.verdicts import Verdict, Verdicts
from bagua_jax.training._local.background.waiting import Exchanges
from bagua_jax.training._local.state import by_node
from bagua_jax.training._local.state.layout import Arrays, Layout
from bagua_jax.training._per_worker import meshes


class Call(NamedTuple):
    """A call of the step.

    Attributes:
        number: counts the calls.
        train: runs the user's step on a state without the algorithm's arrays. Its
            second argument says that it must not overwrite the parameters.
        wait: calls a function that blocks.
    """

    number: int
    train: Callable[[Arrays, bool], Arrays]
    wait: Callable[[Callable[[], Any]], Any]


class Runner:
    """Runs an algorithm apart from the user's step, on the layout's host.

    Attributes:
        step: the algorithm's step.
        exchanges: the exchanges that are under way.
    """

    def __init__(
        self, layout: Layout, exchanges: Exchanges, donate: bool, guards: bool
    ):
        """With ``guards``, no worker sends while one's parameters are not finite."""
        self._guards = guards
        self._verdicts = Verdicts()
        self._keeps_old: bool | None = None  # whether steps leave the old parameters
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
            self._plans.append(Plan(self.step, now, self._donate, self._guards))
        self._plans.sort(key=lambda plan: len(plan.programs))  # the usual one first
        return self.plan(now)

    def __call__(self, arrays: Arrays, call: Call) -> tuple[Arrays, list[Verdict]]:
        """Take a step, from a state on the layout's ``home``.

        Returns:
            The new state, and the verdicts of the exchanges whose results it has
            needed. All processes get a verdict in the same call.
        """
        self.exchanges.begin_step()
        state = dict(zip(self.step.state, arrays.exchange, strict=True))
        self._gate.begin_step(state)
        now = Counters(state)
        plan = self.plan(now)
        new = {x: self._counter(now[y], state[x]) for x, y in plan.counted.items()}
        new |= {x: state[y] for x, y in plan.renamed.items()}
        if self._keeps_old is None:
            # Gossip sends the old model in every step, and would have to copy it.
            reads_old = plan.sends and not plan.reads().isdisjoint(self.step.old)
            self._keeps_old = reads_old and not self._layout.is_apart
        if plan.programs:
            arrays = self._with_programs(plan, arrays, new, call)
        else:
            trained = call.train(arrays._replace(exchange=[]), self._keeps_old)
            state |= new
            self._gate.end_step(state)
            arrays = trained._replace(exchange=list(state.values()))
        return arrays, self._verdicts.needed(plan, call.number, self._layout.is_apart)

    def forget(self) -> None:
        """Drop the verdicts of a run that has ended."""
        self._verdicts = Verdicts()

    def _with_programs(
        self, plan: Plan, arrays: Arrays, new: dict[Value, Any], call: Call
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
            here[HOST][x] = array if self._keeps_old else self._copy(array, x, HOST)

        trained = call.train(arrays._replace(exchange=[]), bool(self._keeps_old))
        here[DEVICE] = dict(zip(step.own, step.own_arrays(trained), strict=True))
        here[DEVICE] |= self._from_home(here[DEVICE], reads)
        failed = self._failed(trained, call) if plan.is_guarded else None
        if (failed := self._run(plan, here, new, failed, call)) is not None:
            self._verdicts.add(Verdict(call.number, failed))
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

    def _failed(self, trained: Arrays, call: Call) -> jax.Array:
        """Return [n] bool on the host: whose parameters are not finite."""
        layout = self._layout
        failed = not_finite.of_workers(layout, trained.each)
        call.wait(lambda: meshes.finished(failed, layout.workers.mesh))
        if not layout.is_apart:
            return failed
        return layout.to_host(failed, P(layout.workers.axes[0]))

    def _run(
        self, plan: Plan, here: dict, new: dict[Value, Any], failed: Any, call: Call
    ) -> Any:
        """Start the programs, and put their results into ``new``.

        A guarded exchange takes ``failed``, and the result is its replicated copy.
        """
        trained = list(here[DEVICE].values())
        for place, cut in plan.cuts.items():
            parts, _ = self._start(cut, here, call)
            here[place].update(zip(cut.outputs, parts, strict=True))
        # The exchange reads parameters that a merge overwrites.
        merged = plan.merge.targets if plan.merge and plan.merge.place == DEVICE else []
        for program in plan.programs:
            if program.place == HOST:
                for x in set(program.inputs) - set(here[HOST]):
                    array = here[DEVICE][x]
                    here[HOST][x] = self._moved(array, x, HOST, is_shared=x in merged)
        for program in plan.programs:
            if program.place == DEVICE:
                theirs = {
                    x: self._gate.for_merge(x, here[HOST][x])
                    for x in program.inputs
                    if x.reads == HOST
                }
                self._wait([*theirs.values()], after=trained)
                here[DEVICE] |= {
                    x: self._moved(a, x, DEVICE) for x, a in theirs.items()
                }
            elif program is plan.exchange and plan.sends and plan not in self._has_sent:
                self._has_sent.add(plan)
                self._await_others(program, here, failed)
            if program is plan.exchange:
                results, failed = self._start(program, here, call, failed)
            else:
                results, _ = self._start(program, here, call)
            new.update(zip(program.targets, results, strict=True))
            if program.place == DEVICE:
                trained = [new[x] for x in program.targets]
        on_host = [x for p in plan.programs if p.place == HOST for x in p.targets]
        results = [x for x in on_host if x.reads == DEVICE]
        self._wait([new[x] for x in results], after=trained)
        new.update({x: self._moved(new[x], x, DEVICE) for x in results})
        return failed

    def _wait(self, arrays: list[jax.Array], after: list[jax.Array]) -> None:
        if self._layout.is_apart:
            self.exchanges.wait(arrays, after)

    def _await_others(self, program: Program, here: dict, failed: Any) -> None:
        """Let a new exchange begin only when all processes have compiled it."""
        mesh = self._layout.whole_host
        if self._layout.is_apart and mesh.is_multi_process:
            with placing.context(self._layout.host):
                inputs = [here[HOST][x] for x in program.inputs]
                program.jitted.lower(host.ZERO, failed, *inputs).compile()
            self.exchanges.add(host.handshake(mesh))

    def _start(
        self, program: Program, here: dict, call: Call, failed: Any = None
    ) -> tuple[list, Any]:
        mesh = self._mesh(program.place)
        is_apart = self._layout.is_apart
        naming = self.exchanges.naming() if is_apart else contextlib.nullcontext()
        with placing.context(mesh), naming:
            inputs = [here[program.place][x] for x in program.inputs]
            if program.place == DEVICE and self._layout.parts:
                inputs = [placing.reshard(x, mesh, placing.spec_of(x)) for x in inputs]
            results, failed, receipt = program.jitted(host.ZERO, failed, *inputs)
        if program.place == HOST and is_apart:
            self.exchanges.add(receipt)
        elif placing.is_on_cpus(mesh):  # two programs in flight can deadlock on CPUs
            call.wait(receipt.block_until_ready)
        return results, failed

    def _moved(
        self, array: jax.Array, x: Value, place: int, is_shared: bool = False
    ) -> jax.Array:
        """Bring an array from the other place; without a host, both places are one."""
        if self._layout.is_apart or is_shared:
            return self._copy(array, x, place)
        return array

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
