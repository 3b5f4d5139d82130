"""The step as it is traced for states of one structure, with the same static fields."""

import contextlib
import dataclasses
import itertools
import re
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import optax

from bagua_jax._internal import warning
from bagua_jax._internal.selecting import Selection
from bagua_jax._storage import accepting_zeros
from bagua_jax.training._local import trained
from bagua_jax.training._local.analysis import (
    batches,
    marks,
    noise,
    own_rows,
    ties,
    tracing,
)
from bagua_jax.training._local.arrays import trees
from bagua_jax.training._local.background.runner import Runner
from bagua_jax.training._local.background.waiting import Exchanges
from bagua_jax.training._local.checks import selected
from bagua_jax.training._local.program import Program
from bagua_jax.training._local.state import selection
from bagua_jax.training._local.state.layout import Layout, LocalState
from bagua_jax.training.workers import Workers

_MANY_PROGRAMS = 8  # for the same arrays; a few flags explain fewer
_CURE_OF_STATE = (
    "This state has a row for each device. To convert it, start the "
    "algorithm again from the workers' mean: state = step.average(state)."
)
_CURE_OF_LAYOUT = (
    "Only this library's algorithms are divided, and among several processes only if "
    "the shapes divide. Shard the parameters inside a node, and name only the nodes' "
    "axis, in Workers.on and in axis_name."
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """The arguments of ``local_training``, and what all variants of its step share."""

    train_step: Callable[..., Any]
    algorithm: optax.GradientTransformation
    workers: Workers
    params: Any
    personal: Any
    metrics: str
    noise: str
    batch_axes: Any
    written_for: str | None
    donate: bool
    undoes: bool
    host: Any  # the mesh of the background, or None
    exchanges: Exchanges
    draws: dict[str, set[str]]
    checks: trained.Checks
    # For the name of each array, whether it counts the rows of all workers.
    totals: dict[str, bool] = dataclasses.field(default_factory=dict)
    # Names of arrays, from all traces so far; see `uses`.
    buffers: set[str] = dataclasses.field(default_factory=set)

    def runner(self, layout: Layout) -> Runner:
        """Return a runner for the exchanges of a layout."""
        return Runner(layout, self.exchanges, self.donate, guards=not self.undoes)

    def divide(self, signature: "Signature") -> list[batches.Input]:
        """Say for each input of a call how the workers divide it."""
        form, types = signature
        is_stacked = self.written_for == "pmap"
        return batches.divide([*types], form, self.batch_axes, self.workers, is_stacked)


class Signature(NamedTuple):
    """The inputs of a call, ``(args, kwargs)``, without the values of their arrays."""

    form: trees.Form
    types: tuple


def split_inputs(inputs: tuple, named: dict) -> tuple[list, Signature]:
    """Return the arrays among the inputs of a call, and their signature."""
    arrays, form = trees.flatten((inputs, named), constant=bool)
    return arrays, Signature(form, tuple(map(trees.type_of, arrays)))


class Variant:
    """The layout and the programs for one kind of state.

    Attributes:
        given: the description of the ordinary state.
        differing: its arrays that differ between workers, whatever the step does.
        signature: the inputs that have fixed the layout.
        layout: of the workers' state.
        personal: the arrays that the argument ``personal`` selects.
        advanced: the others that the step may train, even without ``jax.grad``.
        runners: for a layout whose exchanges are programs of their own, its runner.
        programs: by their inputs; see :meth:`for_inputs`.
    """

    layout: Layout
    advanced: set[int]

    def __init__(
        self,
        settings: Settings,
        given: tracing.Ordinary,
        differing: Collection[int],
        signature: Signature,
        earlier_ties: ties.Ties | None = None,
    ):
        """Trace the step; ``earlier_ties`` are those that other inputs have shown."""
        self.given = given
        self.differing = differing
        self.signature = signature
        self.personal = selection.personal(settings.personal, given)
        self.runners: dict[Layout, Runner] = {}
        self._settings = settings
        self._other_layout: Layout | None = None  # see `layout_of`
        self.programs: dict[Signature, Program] = {}
        self._successors: dict[Signature, Variant] = {}
        self._compile(signature, None, earlier_ties)

    def for_inputs(self, signature: Signature) -> "Variant":
        """Return the variant that has a program for inputs of these types.

        It is another one if they need another layout. For example, a flag may start a
        second optimizer, whose moments then differ between workers.
        """
        if signature not in self.programs and signature not in self._successors:
            self._compile(signature, self.layout, self.layout.ties)
            alike = [x for x in self.programs if x.types == signature.types]
            if len(alike) == _MANY_PROGRAMS:
                warning.warn(
                    f"local_training: the step was compiled {len(alike)} times for "
                    "inputs that differ only in leaves that are no arrays, such as the "
                    "names of samples. Take these out of the batch."
                )
        return self._successors.get(signature, self)

    def failure(self, ordinary: tracing.Ordinary, signature: Signature) -> str:
        """Return why the step cannot be traced with another state, or ``""``."""
        settings = self._settings
        form = signature.form
        inputs = settings.divide(signature)
        try:
            step = settings.train_step
            tracing.trace_any_rows(step, ordinary, form, inputs, settings.written_for)
        except (AttributeError, TypeError, ValueError) as error:
            return str(error).partition("\n")[0]
        return ""

    def layout_of(self, state: LocalState) -> Layout:
        """Return the layout of a state, which may be that of the other ``background``.

        Such a state keeps its form, so that its run goes on with the same numbers.
        """
        settings = self._settings
        if self.layout.fits(state):
            return self.layout
        if self._other_layout is None and settings.host is None:
            self._other_layout = self.layout.once_per_node(settings.workers.mesh)
        other = self._other_layout
        if other is None or not other.fits(state):
            return self.layout  # which will refuse it
        if other not in self.runners:
            self.runners[other] = settings.runner(other)
            _warn_if_host_repeats(other, _CURE_OF_STATE)
        return other

    def _compile(
        self,
        signature: Signature,
        layout: Layout | None,
        earlier_ties: ties.Ties | None,
    ) -> None:
        """Trace the step for inputs of these types; add a program or a successor."""
        settings = self._settings
        step = settings.train_step
        form = signature.form
        types = list(signature.types)
        given = layout.ordinary if layout else self.given
        inputs = settings.divide(signature)
        args, _ = form.unflatten(types)
        params = layout.params if layout else self._find_params(given, args)
        if settings.written_for == "pmap":
            n = settings.workers.shape[0]
            own_rows.require_one_copy(step, given, form, inputs, n)
        (traced, whole, find_totals, own_outputs), ordinary = own_rows.find(
            step,
            given,
            form,
            inputs,
            settings.workers,
            written_for=settings.written_for,
            batch_axes=settings.batch_axes,
        )
        names = ordinary.form.names()
        tied, undone = ties.find(traced.jaxpr, ordinary.types, params.indices)
        if earlier_ties:
            tied = ties.of_both(earlier_ties, tied, params.indices)
        weights = {*itertools.chain(params.indices, *tied.copies)}
        if settings.noise == "own":
            traced = traced._replace(jaxpr=noise.made_equal(traced.jaxpr, weights))

        def read(form: trees.Form) -> trained.Reading:
            way = settings.written_for
            other, _ = tracing.trace_any_rows(step, ordinary, form, inputs, way)
            return trained.Reading.of(other.jaxpr, len(names), weights)

        reading = trained.Reading.of(traced.jaxpr, len(names), weights)
        readings = [reading]
        if not reading.frozen.isdisjoint(params.indices):  # they may take turns
            readings += trained.other_turns(form, read)
        averaged = settings.checks.only_averaged(ordinary, params, tied, readings)
        has_gradient = _indices([x.has_gradient for x in reading.made_of])
        asked = tied.changed - weights - has_gradient
        tied = tied._replace(
            averaged=tied.averaged | averaged,
            totals=self._totals(names, lambda: find_totals(asked)),
            personal=ties.of_personal(
                traced.jaxpr,
                ordinary.types,
                params.indices,
                self.personal,
                earlier_ties,
            ),
        )
        differing = _indices(layout.stacked) if layout else self.differing
        known = {*itertools.chain(params.indices, differing, *tied.copies)}
        differs = [k in known for k in range(len(names))]
        flow = marks.Flow(settings.noise)
        found = tracing.follow(flow, traced.jaxpr, differs, inputs)
        stacked = [bool(mark & marks.DIFFERS) for mark in found.inputs[: len(differs)]]
        settings.buffers.update(names[k] for k in reading.used.buffers - weights)
        unselected = _indices(stacked) - weights - self.personal
        if settings.workers.shape[0] > 1:
            selected.require_lasting(ordinary, undone)
            left_out = reading.trained(weights) & unselected
            selected.require_none_left_out(ordinary, left_out)
        has_new_types = ordinary.types != given.types
        if layout is None:
            self.advanced = reading.advanced & unselected
            shared = settings.algorithm, settings.workers, settings.host
            # In the background the algorithm's state is not on the devices.
            with accepting_zeros() if settings.host else contextlib.nullcontext():
                self._adopt(Layout(ordinary, stacked, params, tied, *shared))
        elif (stacked, tied) != (layout.stacked, layout.ties) or has_new_types:
            _require_same_params(layout, ordinary)
            successor = Variant(settings, ordinary, known, signature, tied)
            self._successors[signature] = successor
            return
        settings.checks.require_no_outer_step(self.layout, reading)
        settings.checks.warn_of_frozen(self.layout, readings, form)
        self._report_draws(found.draws)
        self.programs[signature] = Program(
            self.layout,
            traced,
            inputs,
            flow,
            found,
            whole if settings.metrics == "mean" else None,
            own_outputs=own_outputs,
            donate=settings.donate,
            undoes=settings.undoes,
        )

    def _find_params(self, ordinary: tracing.Ordinary, args: tuple) -> Selection:
        params = selection.find(self._settings.params, ordinary, args)
        return selection.without(params, self.personal)

    def _totals(self, names: list[str], find: Callable[[], set[int]]) -> frozenset[int]:
        """Return the counters of rows. For each array, the first trace decides."""
        known = self._settings.totals
        if not known.keys() >= {*names}:
            found = find()
            known |= {name: k in found for k, name in enumerate(names)} | known
        return frozenset(k for k, name in enumerate(names) if known[name])

    def _adopt(self, layout: Layout) -> None:
        """Take a layout, or its smaller form on the host, and warn of its faults."""
        settings = self._settings
        if settings.host and (lean := layout.once_per_node(settings.host)):
            self._other_layout = layout
            layout = lean
        self.layout = layout
        _warn_if_host_repeats(layout, _CURE_OF_LAYOUT)
        # An exchange can be refused only if it is a program of its own.
        if settings.host is not None or not settings.undoes:
            self.runners[layout] = settings.runner(layout)
        layout.exchange.warn_if_repeated()
        names = layout.ordinary.form.names()
        self._warn_if_accumulating(names)

    def _warn_if_accumulating(self, names: list[str]) -> None:
        """Warn if the state has the counter of micro-batches of a known wrapper."""
        for name in [n for n in names if re.search(r"\b(mini|micro)_step\b", n)][:1]:
            warn_that_calls_count(f"state{name} counts micro-batches")

    def _report_draws(self, draws: frozenset[marks.Draw]) -> None:
        marks.require_same_recomputation(draws)
        known = self._settings.draws
        equal = [d for d in draws if not d.is_own and d.line not in known["equal"]]
        known["own"] |= {draw.line for draw in draws if draw.is_own}
        known["equal"] |= {draw.line for draw in equal}
        if self._settings.noise != "equal":
            marks.warn_of_equal(equal)


def _indices(flags: list[bool]) -> set[int]:
    return {k for k, yes in enumerate(flags) if yes}


def _require_same_params(layout: Layout, ordinary: tracing.Ordinary) -> None:
    for k in layout.params.indices:
        old = layout.ordinary.types[k]
        new = ordinary.types[k]
        if old.dtype != new.dtype:
            raise ValueError(
                f"local_training: state{ordinary.form.names()[k]} must keep its dtype "
                f"{old.dtype}, and with these inputs the step returns {new.dtype}. "
                "Cast it at the end of the step."
            )


def _warn_if_host_repeats(layout: Layout, cure: str) -> None:
    if layout.is_apart and layout.exchange.has_rows_of_devices:
        warning.warn(
            "local_training: the host keeps the algorithm's state for each of a node's "
            f"{layout.workers.shape[1]} devices, and not once. {cure}"
        )


def warn_that_calls_count(sign: str) -> None:
    """Warn that a step accumulates gradients over calls; ``sign`` is the evidence."""
    warning.warn(
        f"local_training: {sign}, but the algorithm counts calls, not optimizer steps. "
        "With k micro-batches per update, multiply its local_steps, staleness and "
        "warmup_steps by k; you can then ignore this warning. Or loop over the "
        "micro-batches inside the step; if yours already does, change nothing."
    )
