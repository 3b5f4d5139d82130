"""Cut the operations of a step into programs for the devices and for the host.

A step has at most these programs, each of which computes all that it needs itself:

``merge``
    computes the parameters that need no message of this step. It runs on the devices,
    unless they would need more of the algorithm's state than one copy of these
    parameters.
``exchange``
    computes the rest on the host: the algorithm's state, and the parameters that need
    a message. If there are none, the step does not wait for it. With a guard, the
    workers first tell each other whether their parameters are finite, and all skip the
    exchange if one's are not.
``cuts``
    take some layers out of a stacked array, so that only these are copied.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax import branches
from bagua_jax._internal import replication
from bagua_jax._internal.jaxprs import kinds
from bagua_jax._internal.workarounds import fusion
from bagua_jax.training._local.arrays import placing, transfers
from bagua_jax.training._local.background import graph
from bagua_jax.training._local.background.counting import Counters, is_countable
from bagua_jax.training._local.background.graph import DEVICE, HOST, MESSAGE, Value
from bagua_jax.training._local.state import by_node
from bagua_jax.training._local.state.layout import Arrays, Layout
from bagua_jax.training._per_worker.slots import Slot

_OTHER = {DEVICE: HOST, HOST: DEVICE}
_SPARE_BYTES = 2**10  # for scalars of the state that a merge reads


class Step:
    """An algorithm's step, traced as a function of the arrays of the workers' state.

    Attributes:
        tied: the indices of the parameters and their copies in the trainer's state.
        old: these arrays before the user's step.
        own: the same after it, and then the remainders.
        state: the arrays of the algorithm's state.
        slots: the layout of each of these inputs.
    """

    def __init__(self, layout: Layout):
        self.layout, exchange = layout, layout.exchange
        groups = zip(layout.params.indices, layout.ties.copies, strict=True)
        slot_of = {
            k: slot
            for (p, copies), slot in zip(groups, exchange.param_slots, strict=True)
            for k in (p, *copies)
        }
        self.tied = list(slot_of)
        slots = list(slot_of.values())
        self._slots = slots, slots + [slot_of[k] for k in layout.narrow], exchange.slots
        self._jaxprs = [self._trace()]
        places = HOST, DEVICE, HOST  # old arrays are copied before they are overwritten
        avals, self.slots, groups = iter(self._jaxprs[0].in_avals), {}, []
        for place, slots in zip(places, self._slots, strict=True):
            groups.append([_input(next(avals), place, slot) for slot in slots])
            self.slots.update(zip(groups[-1], slots, strict=True))
        self.old, self.own, self.state = groups

    def specialize(self, now: Counters) -> graph.Graph:
        """Return the operations that give ``own`` and ``state`` for these counters."""
        inputs, axes = [*self.old, *self.own, *self.state], self.layout.workers.axes
        found = graph.Graph(self._jaxprs[0], inputs, now, axes)
        if any(x.reads & MESSAGE for x in found.outputs[: len(self.own)]):
            # To save memory, a bucket waits for earlier messages. That alone may be why
            # parameters depend on them.
            if len(self._jaxprs) == 1:
                with fusion.unordered_buckets():
                    self._jaxprs.append(self._trace())
            other = graph.Graph(self._jaxprs[1], inputs, now, axes)
            if not any(x.reads & MESSAGE for x in other.outputs[: len(self.own)]):
                return other
        return found

    def own_arrays(self, arrays: Arrays) -> list:
        """Return the items of a state that belong to :attr:`own`."""
        return [*(arrays.each[k] for k in self.tied), *arrays.remainder]

    def _trace(self) -> Any:
        layout, size, found = self.layout, len(self.tied), []

        def in_state(arrays):
            at = dict(zip(self.tied, arrays, strict=False))
            return [at.get(k) for k in range(len(layout.stacked))]

        def on_peer(old, own, state):
            before, after, remainder = in_state(old), in_state(own), own[size:]
            exact, state = layout.exchange.on_peer(
                layout.exact(before, remainder), layout.exact(after, remainder), state
            )
            each, remainder = layout.with_exact(after, exact, remainder)
            return self.own_arrays(Arrays(each, [], remainder)), state

        def record(*args):
            found.append(jax.make_jaxpr(on_peer)(*args))
            return []

        own = self.own_arrays(layout.types)
        args = own[:size], own, layout.types.exchange
        args = jax.tree.map(lambda t: jax.ShapeDtypeStruct(t.shape, t.dtype), args)
        with placing.context(layout.host):
            jax.eval_shape(layout.exchange.mapped(record, self._slots, []), *args)
        return found[0]


class Program(NamedTuple):
    """A compiled part of a step.

    Attributes:
        place: ``DEVICE`` or ``HOST``.
        inputs: the values that it takes.
        outputs: the values that it returns.
        targets: the input of the step that each output replaces; empty for cuts.
        jitted: ``(zero, failed, *inputs) -> (outputs, failed, receipt)``. The receipt
            is a scalar that is ready when the program has ended, and that is never
            donated. With a guard, ``failed`` is [n] bool, and comes back replicated;
            otherwise it is ``None``.
        sources: the inputs of the step that its outputs depend on.
    """

    place: int
    inputs: list[Value]
    outputs: list[Value]
    targets: list[Value]
    jitted: Any
    sources: list[Value]


class Plan:
    """What a step does besides training, for all counters that its graph fits.

    Attributes:
        graph: the operations.
        cuts: see the module; by place.
        merge: see the module; or ``None``.
        exchange: see the module; or ``None``.
        sends: whether the exchange communicates.
        is_guarded: whether it does so only if all workers' parameters are finite.
        renamed: inputs of the step that are replaced by another input.
        counted: inputs of the step that are replaced by a known value.
    """

    def __init__(self, step: Step, now: Counters, donate: bool, guards: bool):
        self._step, self._donate, self.graph = step, donate, step.specialize(now)
        self.renamed: dict[Value, Value] = {}
        self.counted: dict[Value, Value] = {}
        early: dict[Value, Value] = {}
        late: dict[Value, Value] = {}
        own, state = set(step.own), set(step.state)
        pairs = dict(zip([*step.own, *step.state], self.graph.outputs, strict=True))
        self._kept = {x for x, new in pairs.items() if new is x}
        for x, new in pairs.items():
            is_free = {x, new} <= state and new not in self._kept
            if new is x:
                continue
            if is_free and step.slots[x] == step.slots[new]:  # such as in a queue
                self.renamed[x] = new
                self._kept.add(new)
            elif x.is_known and new.is_known:
                self.counted[x] = new
            else:
                (early if x in own and not new.reads & MESSAGE else late)[x] = new
        self.sends = any(new.reads & MESSAGE for new in late.values())
        self.is_guarded = guards and self.sends
        place = self._place_of(early)
        # On the host, the exchange reads the same parameters after the merge.
        self.merge = self._replacing(place, early, donates=place == DEVICE)
        self.exchange = self._replacing(HOST, late, True, self.is_guarded)
        crossing = [x for p in self.programs for x in p.inputs if x.op is not None]
        self.cuts = {
            place: self._compile(place, values, [], [])
            for place in (DEVICE, HOST)
            if (values := [x for x in dict.fromkeys(crossing) if x.reads == place])
        }

    @property
    def programs(self) -> list[Program]:
        """The merge and the exchange, if the step has them."""
        return [p for p in (self.merge, self.exchange) if p is not None]

    def reads(self) -> set[Value]:
        """Return the values that any program takes."""
        return {x for p in (*self.programs, *self.cuts.values()) for x in p.inputs}

    def _place_of(self, merged: Mapping[Value, Value]) -> int:
        inputs, ops = graph.needed(list(merged.values()), lambda x: _is_cut(x, HOST))
        fetched = sum(_bytes(x) for x in inputs if x.reads == HOST)
        largest = sum(max(_bytes(x), 4 * math.prod(x.shape)) for x in merged)
        is_simple = not any(op.is_nested for op in ops)  # these are typed for the host
        return DEVICE if is_simple and fetched <= largest + _SPARE_BYTES else HOST

    def _replacing(
        self,
        place: int,
        new: Mapping[Value, Value],
        donates: bool,
        is_guarded: bool = False,
    ) -> Program | None:
        if not new:
            return None
        # JAX pairs donated arrays with outputs of their shape in order. Other pairs
        # would need copies.
        reads, _ = graph.needed(list(new.values()), lambda x: _is_cut(x, _OTHER[place]))
        usable = {*reads, *self._step.state} - self._kept if donates else set()
        donated = [x for x in new if x in usable]
        targets = [*donated, *(x for x in new if x not in usable)]
        outputs = [new[x] for x in targets]
        return self._compile(place, outputs, targets, donated, is_guarded)

    def _compile(
        self,
        place: int,
        outputs: list[Value],
        targets: list[Value],
        donated: list[Value],
        is_guarded: bool = False,
    ) -> Program:
        layout = self._step.layout
        inputs, _ = graph.needed(outputs, lambda x: _is_cut(x, _OTHER[place]))
        inputs = list(dict.fromkeys([*donated, *inputs, *targets * is_guarded]))
        slots = [list(map(self._slot, xs)) for xs in (inputs, targets or outputs)]

        def on_peer(arrays, may_send):
            pairs = zip(inputs, arrays, strict=True)
            given = {x: replication.worker_local(a, tuple(x.axes)) for x, a in pairs}
            if not is_guarded:
                return graph.compute(outputs, given)

            def exchange(old):
                new = graph.compute(
                    outputs, given | dict(zip(targets, old, strict=True))
                )
                return [x.astype(y.dtype) for x, y in zip(new, old, strict=True)]

            old = [given[x] for x in targets]
            return branches.update_if(may_send[0], exchange, old, shares=(0, 1))

        def background(zero, failed, *arrays):  # the name of the program in profiles
            if is_guarded and layout.host is not None:
                failed = jax.lax.with_sharding_constraint(failed, P())
            may_send = [~failed.any()] if is_guarded else []
            mapped = layout.exchange.mapped(
                on_peer, (slots[0], [Slot(P(), 0)] * is_guarded), slots[1]
            )
            return mapped(list(arrays), may_send), failed, transfers.receipt(zero)

        mesh = layout.host if place == HOST else layout.devices
        specs = [slot.outside for slot in slots[1]]
        if place == DEVICE and targets:  # the devices gather their parts
            specs = list(map(by_node.whole, specs))
        shardings = [placing.named(mesh, spec) for spec in specs]
        everywhere = placing.named(mesh, P())
        jitted = jax.jit(
            background,
            donate_argnums=range(2, 2 + len(donated) * self._donate),
            keep_unused=True,
            out_shardings=(shardings, everywhere, everywhere) if mesh else None,
        )
        sources = graph.needed(outputs)[0]
        return Program(place, inputs, outputs, targets, jitted, sources)

    def _slot(self, x: Value) -> Slot:
        """Return the layout of an input, or of a value between two programs."""
        if x in self._step.slots:
            return self._step.slots[x]
        peers = self._step.layout.exchange.peers
        if peers.mesh is None:
            return Slot(peers.spec, 1)
        return Slot(
            P(tuple(a for a in peers.mesh.axis_names if a in x.axes) or None), 1
        )


def _input(aval: Any, place: int, slot: Slot) -> Value:
    is_counter = slot.spec == P() and is_countable(aval.dtype)
    axes = replication.varying_axes(aval)
    return Value(aval.shape, aval.dtype, axes, place, is_counter)


def _is_cut(x: Value, place: int) -> bool:
    """Return whether a value is a part of arrays in one place, and cheap there."""
    if x.op is None or x.op.name != "slice" or x.reads != place or x.is_known:
        return False
    return all(op.name in kinds.ARITHMETIC for op in graph.needed(x.op.inputs)[1])


def _bytes(x: Value) -> int:
    return math.prod(x.shape) * np.dtype(x.dtype).itemsize
