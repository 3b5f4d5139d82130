"""The step that :func:`bagua_jax.local_training` returns."""

import functools
import itertools
import re
import weakref
from collections.abc import Callable
from typing import Any, TypeVar, cast

import jax
import optax
from jax.core import Tracer

from bagua_jax._internal import checks, selecting, warning
from bagua_jax._internal.complex_pairs import is_complex
from bagua_jax.training._local import (
    batch_size,
    batches,
    changing,
    forks,
    marks,
    not_finite,
    objects,
    placing,
    shard_rows,
    ties,
    tracing,
    trees,
)
from bagua_jax.training._local.background import host
from bagua_jax.training._local.background.runner import Runner
from bagua_jax.training._local.background.waiting import Exchanges
from bagua_jax.training._local.layout import (
    Layout,
    LocalState,
    check_placement,
    is_local_state,
)
from bagua_jax.training._local.not_finite import Watch
from bagua_jax.training._local.program import Program
from bagua_jax.training.workers import Workers

_Method = TypeVar("_Method", bound=Callable[..., Any])
_CURE_OF_STATE = (
    "This state is of version 0.5, or of background=False. To convert it, start the "
    "algorithm again from the workers' mean: state = step.average(state)."
)
_CURE_OF_LAYOUT = (
    "Only this library's algorithms are divided, and among several processes only if "
    "the shapes divide. Shard the parameters inside a node, and name only the nodes' "
    "axis, in Workers.on and in axis_name."
)


def _with_transfers(method: _Method) -> _Method:
    """Let a method move its counters and flags under ``jax_transfer_guard``."""

    @functools.wraps(method)
    def allowed(*args, **kwargs):
        with jax.transfer_guard("allow"):
            return method(*args, **kwargs)

    return cast(_Method, allowed)


class LocalStep:
    """A training step of all workers; see :func:`bagua_jax.local_training`.

    Its state is a ``dict``. ``"each"`` has the structure of the trainer's state, and
    its leaves that can differ between workers are [n, ...]. ``"exchange"`` is the state
    of the algorithm. ``"remainder"`` holds the rounding errors of parameters that are
    narrower than float32.

    Attributes:
        workers: the workers.
        draws: after ``init``, the source lines of random draws: under ``"own"`` those
            that differ between workers, and under ``"equal"`` the others.
    """

    def __init__(
        self,
        train_step: Callable[..., Any],
        algorithm: optax.GradientTransformation,
        workers: Workers,
        *,
        params: Any,
        metrics: str,
        noise: str,
        batch_axes: Any,
        donate: bool,
        background: bool,
        not_finite: str,
    ):
        self.workers = workers
        self.draws: dict[str, set[str]] = {"own": set(), "equal": set()}
        self._train_step, self._algorithm, self._params = train_step, algorithm, params
        self._metrics, self._batch_axes, self._donate = metrics, batch_axes, donate
        self._noise = noise if workers.shape[0] > 1 else "equal"
        self._given: tracing.Ordinary | None = None  # the last state that `init` got
        self._known_layout: Layout | None = None
        self._programs: dict[Any, Program] = {}
        self._undoes = not_finite == "undo"
        self._watch = Watch(self._undoes)
        self._host = host.mesh_for(workers) if background else None
        # An exchange can be refused only if it is a program of its own.
        self._is_split = self._host is not None or not self._undoes
        self._exchanges = Exchanges(overlap=self._host is not None)
        self._runner: Runner | None = None
        self._other_layout: Layout | None = None  # see `_layout_of`
        self._other_runner: Runner | None = None
        self._restarts = 0  # consecutive calls with an ordinary state
        self._last_others: list[weakref.ref] | None = None  # of the last call

    @_with_transfers
    def init(self, state: Any, /, *inputs: Any, **named: Any) -> LocalState:
        """Give each worker a copy of an ordinary state. Nothing is communicated.

        Args:
            state: the trainer's state; it stays valid. If it holds a
                ``jax.ShapeDtypeStruct``, the result is that of :meth:`abstract`.
            *inputs: the step's other arguments; only their types and shardings are
                read.
            **named: those that are passed by name.

        Returns:
            The state of all workers. Each device gets only its shard of it.
        """
        if is_local_state(state):
            raise ValueError(
                "local_training: init needs the trainer's ordinary state, got the "
                "state of all workers. Pass step.average(state)."
            )
        _require_outside_jit((state, inputs, named))
        arrays, ordinary = tracing.describe(state)
        if ordinary != self._given:
            check_placement(ordinary, self.workers)
            self._given, self._known_layout, self._programs = ordinary, None, {}
        self._program(inputs, named)
        if any(isinstance(x, jax.ShapeDtypeStruct) for x in arrays):
            return self.abstract()
        self._exchanges.finish()  # see `background.gate`
        return self._layout.wrap(self._layout.start(arrays))

    @_with_transfers
    def __call__(self, state: Any, /, *inputs: Any, **named: Any) -> Any:
        """Run a step. An ordinary state is first converted by :meth:`init`.

        Returns:
            The result of the training step, with the workers' state in the place of the
            new state.
        """
        self._restarts = 0 if is_local_state(state) else self._restarts + 1
        if self._restarts == 3:
            warning.warn(
                "local_training: the step gets an ordinary state in every call, so the "
                "workers always start again. Pass on the state that it returns, also "
                "for NNX objects: state, loss = step(state, batch)."
            )
        program, layout, (arrays, given) = self._prepare(state, inputs, named)
        mesh, others = self.workers.mesh, []
        runner = self._runner if layout is self._layout else self._other_runner

        def train(arrays):
            jitted = program.alone if runner else program.jitted
            with placing.context(mesh):
                if program.forks and placing.is_on_cpus(mesh):
                    lines, program.forks = program.forks, set()
                    lowered = functools.partial(jitted.lower, arrays, given)
                    forks.warn_if_stuck(lines, mesh, self.workers.axes[0], lowered)
                arrays, others[:], failed = jitted(arrays, given)
            if placing.is_on_cpus(mesh):  # two steps in flight can deadlock (jax 0.10)
                jax.block_until_ready(arrays)
            self._watch.add(failed)
            return arrays

        if runner is None:
            arrays = train(arrays)
        else:
            check = None if self._undoes else self._watch.require_finite
            arrays = runner(arrays, train, check)
        others = layout.to_home(others)
        self._last_others = list(map(weakref.ref, others))
        return program.result.rebuild(layout.wrap(arrays), others)

    @property
    def waited(self) -> float:
        """The seconds that steps have waited for exchanges in the background."""
        return self._exchanges.waited if self._host else 0.0

    def lower(self, state: Any, /, *inputs: Any, **named: Any) -> jax.stages.Lowered:
        """Lower a step as ``jax.jit(...).lower`` does, for ``wire.count``.

        With ``background=True`` this is the devices' program, which has no exchange.
        Count the bytes of the same step without it.
        """
        return self.trace(state, *inputs, **named).lower()

    @_with_transfers
    def trace(self, state: Any, /, *inputs: Any, **named: Any) -> jax.stages.Traced:
        """Trace a step as ``jax.jit(...).trace`` does, to lower it for any platform."""
        program, layout, (arrays, given) = self._prepare(state, inputs, named)
        with placing.context(self.workers.mesh):
            if layout.is_apart:
                return program.alone.trace(arrays._replace(exchange=[]), given)
            return program.jitted.trace(arrays, given)

    @_with_transfers
    def average(self, state: LocalState) -> Any:
        """Return the workers' mean as an ordinary state, in the trainer's shardings.

        Integers are rounded, and keys are those of the first worker. NNX objects are
        new ones. The workers' state does not change. Before the first step, an ordinary
        state is returned as it is.

        Raises:
            FloatingPointError: with ``not_finite="report"``, if the mean parameters are
                not finite.

        Communication:
            One all-reduce of all leaves that differ. Every process must call it.
        """
        if self._last_others is None and not is_local_state(state):
            return state
        _require_local_state("average", state)
        self._watch.report(wait=True)
        layout = self._layout_of(state)
        means = layout.average(layout.unwrap(state))
        if not self._undoes:
            with placing.context(self.workers.mesh):
                params = map(placing.put, *map(layout.pick, (means, layout.inner)))
                if not_finite.is_in(list(params)):
                    raise not_finite.refusal("a worker")
        return layout.ordinary.unflatten(means)

    @_with_transfers
    def replace(self, state: LocalState, change: Callable[[Any], Any]) -> LocalState:
        """Change each worker's ordinary state between steps.

        Args:
            state: the state of all workers. Use only the result afterwards.
            change: a function from one worker's state to the changed state, such as
                ``lambda s: s.replace(params=restored)``. It is traced as by
                ``jax.vmap``. It may instead change NNX objects in place.

        Returns:
            The new state. If a parameter gets a value that is not computed from the
            worker's own state, the other parameters are averaged and the algorithm
            starts again, so that it does not pull the model back.

        Raises:
            ValueError: if a shape or the structure changes, or if a leaf that is stored
                once would differ between workers.
        """
        _require_local_state("replace", state)
        if not callable(change) or objects.has_objects(change):
            raise TypeError(
                "replace: change must be a function of a state, got "
                f"{type(change).__name__}. To replace all of it, pass lambda _: "
                "new_state."
            )
        new = changing.replace(self._layout_of(state), state, change)
        pairs = zip(
            *(jax.tree.leaves(s.get("exchange")) for s in (state, new)), strict=True
        )
        if any(before is not after for before, after in pairs):
            self._exchanges.finish()  # see `background.gate`
        return new

    def abstract(self, num_workers: int | None = None) -> LocalState:
        """Return shapes, dtypes and shardings of a state, to restore a checkpoint into.

        With ``background=True`` and a pair of axes, orbax restores the algorithm's
        state as NumPy arrays, with as many rows as were saved.

        Args:
            num_workers: the number of workers (in a hierarchy, of nodes) that saved it.
                ``None`` means the present number.
        """
        n = self.workers.shape[0] if num_workers is None else num_workers
        checks.require_at_least("abstract", "num_workers", n, 1, "It counts workers.")
        return changing.abstract(self._layout, n)

    @_with_transfers
    def resize(self, saved: LocalState, like: LocalState) -> LocalState:
        """Convert the state of another number of workers.

        Each new worker starts from the mean of the old ones. The algorithm's state,
        such as the outer momentum and the place in the round, is converted as by
        :func:`bagua_jax.resize`. A state of as many workers as now stays as it is.

        Args:
            saved: the state of the old workers.
            like: a state of the present workers from :meth:`init` or :meth:`abstract`.

        Communication:
            Each process reads the whole state, and every process must call it.
        """
        _require_local_state("resize", saved)
        _require_local_state("resize", like)
        self._exchanges.finish()  # see `background.gate`
        rows = len(self._layout.pick(self._layout.arrays(saved).each)[0])
        layout = self._layout_of(saved) if rows == self.workers.shape[0] else None
        if layout and layout.fits(saved):
            return layout.wrap(layout.unwrap(saved))
        return changing.resize(self._layout, saved, like)

    @property
    def _layout(self) -> Layout:
        if self._known_layout is None:
            raise ValueError(
                "local_training: the step has not seen the trainer's state yet. Call "
                "step.init(ordinary_state, *inputs) first, also before a restore; both "
                "may hold jax.ShapeDtypeStruct instead of arrays."
            )
        return self._known_layout

    def _layout_of(self, state: LocalState) -> Layout:
        """Return the layout of a state, which may be that of the other ``background``.

        Such a state keeps its form, so that its run goes on with the same numbers.
        """
        layout = self._layout
        if layout.fits(state):
            return layout
        if self._other_layout is None and self._host is None:
            self._other_layout = layout.once_per_node(self.workers.mesh)
        other = self._other_layout
        if other is None or not other.fits(state):
            return layout  # which will refuse it
        if self._other_runner is None:
            self._other_runner = Runner(other, self._exchanges, self._donate)
            _warn_if_host_repeats(other, _CURE_OF_STATE)
        return other

    def _prepare(
        self, state: Any, inputs: tuple, named: dict
    ) -> tuple[Program, Layout, tuple]:
        """Return a call's program and layout, and its arguments on their devices."""
        if not is_local_state(state):
            self._require_no_other_result(state)
            state = self.init(state, *inputs, **named)
        _require_outside_jit((inputs, named))
        layout = self._layout_of(state)
        arrays = layout.unwrap(state)
        program, given = self._program(inputs, named)
        shardings = [x.sharding for x in program.inputs]
        return program, layout, (arrays, list(map(placing.put, given, shardings)))

    def _require_no_other_result(self, state: Any) -> None:
        """Refuse the metrics of the last call in the place of its state."""
        others = {id(ref()) for ref in self._last_others or ()}
        if (leaves := jax.tree.leaves(state)) and others.issuperset(map(id, leaves)):
            raise TypeError(
                "local_training: the first argument must be the state, got the other "
                "results of the last call. They come in the order of your own step, "
                "such as: loss, state = step(state, batch)."
            )

    def _program(self, inputs: tuple, named: dict) -> tuple[Program, list]:
        arrays, form = trees.flatten((inputs, named), constant=bool)
        types = tuple(map(trees.type_of, arrays))
        if (form, types) not in self._programs:
            self._programs[form, types] = self._compile(form, list(types))
        return self._programs[form, types], arrays

    def _compile(self, form: trees.Form, types: list) -> Program:
        """Trace the step for inputs of these types; the first fixes the layout."""
        layout = self._known_layout
        given: Any = self._given if layout is None else layout.ordinary
        inputs = batches.divide(types, form, self._batch_axes, self.workers)
        params = self._select(given) if layout is None else layout.params
        traced, ordinary = tracing.trace_own_rows(self._train_step, given, form, inputs)
        differs = [k in params.indices for k in range(len(ordinary.types))]
        names = ordinary.form.names()
        tied = (
            layout.ties
            if layout
            else ties.find(traced.jaxpr, ordinary.types, params.indices, names)
        )
        for k in itertools.chain(*tied.copies):
            differs[k] = True
        flow = marks.Flow(self._noise)
        found = tracing.follow(
            flow, traced.jaxpr, layout.stacked if layout else differs, inputs
        )
        stacked = [bool(mark & marks.DIFFERS) for mark in found.inputs[: len(differs)]]
        if layout is None:
            layout = Layout(
                ordinary,
                stacked,
                params,
                tied,
                self._algorithm,
                self.workers,
                self._host,
            )
            self._other_layout = self._other_runner = None
            if self._host and (lean := layout.once_per_node(self._host)):
                layout, self._other_layout = lean, layout
            _warn_if_host_repeats(layout, _CURE_OF_LAYOUT)
            if self._is_split:
                self._runner = Runner(layout, self._exchanges, self._donate)
            layout.exchange.warn_if_repeated()
            self._warn_if_accumulating(names)
            _warn_if_complex_is_left(layout, names)
        elif (stacked, ordinary.types) != (layout.stacked, given.types):
            raise ValueError(
                "local_training: with these inputs more leaves of the state differ "
                "between workers, or have other dtypes, than with the first inputs. "
                "Start a new local_training with step.init(state, *these_inputs)."
            )
        self._report_draws(found.draws)
        whole = tracing.with_all_rows(self._train_step, ordinary, form, types)
        batch_size.warn_if_built_in(traced.jaxpr, inputs, whole)
        shard_rows.warn_if_divided_twice(
            traced.jaxpr, ordinary.types, self.workers, whole
        )
        self._known_layout = layout
        like = whole if self._metrics == "mean" else None
        return Program(
            layout,
            traced,
            inputs,
            flow,
            found,
            like,
            donate=self._donate,
            undoes=self._undoes,
        )

    def _select(self, ordinary: tracing.Ordinary) -> selecting.Selection:
        """Find the parameters among the arrays of the state."""
        select = objects.selector(self._params)

        def of_arrays(arrays):
            selected = select(ordinary.unflatten(arrays))
            # A module of Equinox also holds functions and settings.
            found, form = trees.flatten(selected)
            return form.structure.unflatten(
                None if constant else found.pop(0) for constant in form.constants
            )

        return selecting.select(of_arrays, ordinary.types, "local_training")

    def _warn_if_accumulating(self, names: list[str]) -> None:
        """Warn if the state has the counter of micro-batches of a known wrapper."""
        for name in [n for n in names if re.search(r"\b(mini|micro)_step\b", n)][:1]:
            warn_that_calls_count(f"state{name} counts micro-batches")

    def _report_draws(self, draws: frozenset[marks.Draw]) -> None:
        marks.require_same_recomputation(draws)
        equal = [d for d in draws if not d.is_own and d.line not in self.draws["equal"]]
        self.draws["own"] |= {draw.line for draw in draws if draw.is_own}
        self.draws["equal"] |= {draw.line for draw in equal}
        if self._noise != "equal":
            marks.warn_of_equal(equal)


def _warn_if_host_repeats(layout: Layout, cure: str) -> None:
    if layout.is_apart and layout.exchange.has_rows_of_devices:
        warning.warn(
            "local_training: the host keeps the algorithm's state for each of a node's "
            f"{layout.workers.shape[1]} devices, and not once. {cure}"
        )


def _warn_if_complex_is_left(layout: Layout, names: list[str]) -> None:
    """Warn if the workers train complex arrays, and exchange only real ones."""
    types = layout.ordinary.types
    own = [k for k, t in enumerate(types) if layout.stacked[k] and is_complex(t)]
    if own and not set(own) & set(layout.params.indices):
        warning.warn(
            f"local_training: the complex array state{names[own[0]]} differs between "
            "the workers, and params= selects only real arrays, so it is never "
            "exchanged. If it is a weight, select it too."
        )


def warn_that_calls_count(sign: str) -> None:
    """Warn that a step accumulates gradients over calls; ``sign`` is the evidence."""
    warning.warn(
        f"local_training: {sign}, but the algorithm counts calls, not optimizer steps. "
        "With k micro-batches per update, multiply its local_steps, staleness and "
        "warmup_steps by k; you can then ignore this warning. Or loop over the "
        "micro-batches inside the step."
    )


def _require_local_state(caller: str, state: Any) -> None:
    if not is_local_state(state):
        raise TypeError(
            f"{caller}: the state must be that of all workers, a dict with the keys "
            f"each, exchange and remainder; got {type(state).__name__}. A step returns "
            "it, and so does step.init."
        )


def _require_outside_jit(tree: Any) -> None:
    if any(isinstance(x, Tracer) for x in jax.tree.leaves(tree)):
        raise ValueError(
            "local_training: the step is compiled already, and cannot be called inside "
            "jax.jit, lax.scan or another transformation. Call it in a Python loop, "
            "and move other traced work into the function that it wraps."
        )
