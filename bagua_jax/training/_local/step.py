"""The step that :func:`bagua_jax.local_training` returns."""

import functools
import operator
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, cast

import jax
import numpy as np
import optax

from bagua_jax._internal import checks, debugging, warning
from bagua_jax._internal.old_versions import counter_shares
from bagua_jax.training._local import not_finite, trained
from bagua_jax.training._local.analysis import batches, tracing
from bagua_jax.training._local.arrays import objects, placing, trees
from bagua_jax.training._local.background import host
from bagua_jax.training._local.background.runner import Call, Runner
from bagua_jax.training._local.background.waiting import Exchanges
from bagua_jax.training._local.checks import (
    dropped,
    equal_arrays,
    fed_back,
    forks,
    probes,
)
from bagua_jax.training._local.dispatch import Found, Variants
from bagua_jax.training._local.not_finite import Watch
from bagua_jax.training._local.program import Program
from bagua_jax.training._local.repeating import FlatState, LastCall
from bagua_jax.training._local.state import (
    changing,
    editing,
    interrupts,
    restoring,
    selection,
)
from bagua_jax.training._local.state.layout import (
    Arrays,
    Layout,
    LocalState,
    is_local_state,
)
from bagua_jax.training._local.variant import Settings, Signature, split_inputs
from bagua_jax.training._per_worker import meshes
from bagua_jax.training._per_worker.donation import require_unused
from bagua_jax.training.workers import Workers

_FREQUENT = 8  # number of edits after consecutive steps that causes a warning

listener: ContextVar[Callable[..., None] | None] = ContextVar("listener", default=None)
"""``compare`` sets it, and gets ``(step, state, inputs, named)`` before a step runs."""


def _with_transfers[Method: Callable[..., Any]](method: Method) -> Method:
    """Let a method move its counters and flags under ``jax_transfer_guard``."""

    @functools.wraps(method)
    def allowed(*args, **kwargs):
        with jax.transfer_guard("allow"):
            return method(*args, **kwargs)

    return cast(Method, allowed)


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
        personal: Any,
        metrics: str,
        noise: str,
        batch_axes: Any,
        written_for: str | None,
        donate: bool,
        background: bool,
        not_finite: str,
    ):
        self.workers = workers
        self.draws: dict[str, set[str]] = {"own": set(), "equal": set()}
        self._donate = donate
        self._undoes = not_finite == "undo"
        self._watch = Watch(self._undoes)
        self._host = host.mesh_for(workers) if background else None
        self._exchanges = Exchanges(overlap=self._host is not None)
        self._equal = equal_arrays.EqualArrays(workers.mesh)
        self._settings = Settings(
            train_step=train_step,
            algorithm=algorithm,
            workers=workers,
            params=params,
            personal=personal,
            metrics=metrics,
            noise=noise if workers.shape[0] > 1 else "equal",
            batch_axes=batch_axes,
            written_for=written_for,
            donate=donate,
            undoes=self._undoes,
            host=self._host,
            exchanges=self._exchanges,
            draws=self.draws,
            checks=trained.Checks(algorithm, workers),
        )
        self._variants = Variants(self._settings)
        self._started: Arrays | None = None  # weak references to the result of `init`
        self._first_totals: dict[str, Any] = {}  # of that result, until the next step
        self._last_call = LastCall()
        self._calls = 0
        self._edited: list[int] = []  # calls in a row after which weights were edited
        self._restarts = dropped.Restarts()
        self._last_others: list[weakref.ref] | None = None  # of the last call
        self._last_program: tuple[Signature, list] | None = None  # see `fed_back`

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
        if notify := listener.get():
            notify(self, state, inputs, named)
        if is_local_state(state):
            raise ValueError(
                "local_training: init needs the trainer's ordinary state, got the "
                "state of all workers. Pass step.average(state)."
            )
        self._restarts.clear()
        return self._init(state, inputs, named)

    @_with_transfers
    def _init(self, state: Any, inputs: tuple, named: dict) -> LocalState:
        started = self._start(state, inputs, named)
        layout = self._layout
        self._watch.has_stopped = False
        if self._runner:
            self._runner.forget()
        arrays = layout.arrays(started)
        if all(isinstance(x, jax.Array) for x in arrays.each):
            self._started = jax.tree.map(weakref.ref, arrays)
            self._first_totals = {
                name: placing.fetch(arrays.each[k])[(0,) * layout.stacked[k]]
                for name, k in layout.totals.items()
            }
            self._note_weights(layout, dict(enumerate(tracing.describe(state)[0])))
        return started

    def __call__(self, state: Any, /, *inputs: Any, **named: Any) -> Any:
        """Run a step. An ordinary state is first converted by :meth:`init`.

        Returns:
            The result of the training step, with the workers' state in the place of the
            new state. After Ctrl-C, the ``dict`` that was passed holds a valid state:
            the old one, or that after this step.

        Raises:
            ValueError: if the results of eight calls with this ordinary state were
                dropped. To repeat one step, pass it the result of :meth:`init`.
            RuntimeError: if an earlier call has overwritten the state.
        """
        if notify := listener.get():
            notify(self, state, inputs, named)
        if is_local_state(state):
            self._restarts.clear()
            return self._call(state, inputs, named)
        self._require_no_other_result(state)
        started = self._init(state, inputs, named)
        if notify:  # `compare` repeats a call on purpose
            return self._call(started, inputs, named)
        arrays, ordinary = tracing.describe(state)
        has_objects = ordinary.view.graph is not None
        self._restarts.require_few(self._layout.pick(arrays), has_objects)
        result = self._call(started, inputs, named)
        parts = jax.tree.leaves(result, is_leaf=is_local_state)
        new = self._layout.arrays(next(filter(is_local_state, parts)))
        self._restarts.note(self._layout.pick(new.each)[0])
        return result

    def _call(self, state: LocalState, inputs: tuple, named: dict) -> Any:
        flat = FlatState(state)
        flat.require_unused()
        self._require_own_totals(state)
        self._first_totals = {}
        if not self._donate:
            return self._step(flat, inputs, named, lambda new: None)
        with interrupts.rescuing(state) as keep:
            return self._step(flat, inputs, named, keep)

    @_with_transfers
    def _step(
        self,
        flat: FlatState,
        inputs: tuple,
        named: dict,
        keep: Callable[[LocalState], None],
    ) -> Any:
        """Run a step, and pass the new state to ``keep`` as soon as it exists."""
        program, layout, (arrays, given) = self._prepare(flat, inputs, named)
        variant = self._variants.last
        runner = variant.runners.get(layout)
        if jax.debug_nans.value and not layout.is_apart:
            runner = None  # one program, in which a NaN of the algorithm is found too
        mesh = self.workers.mesh
        others = []
        if self._calls == 0:
            self._note_batch(program, inputs, named)
        self._equal.compare()
        self._calls += 1
        if loaded := self._loaded_since_init(layout, flat.state):
            arrays = editing.after_loading(layout, layout.put(arrays), loaded)
            arrays = layout.put(arrays, layout.at_home)

        def finish(arrays):
            new = self._variants.hand_out(layout.as_state(arrays), variant)
            keep(new)
            return new

        def train(arrays, keeps_params=False):
            jitted = program.alone if runner else program.jitted
            jitted = program.keeping if keeps_params else jitted
            with placing.context(mesh):
                if program.forks and placing.is_on_cpus(mesh):
                    lines, program.forks = program.forks, set()
                    lowered = functools.partial(jitted.lower, arrays, given)
                    forks.warn_if_stuck(lines, mesh, self.workers.axes[0], lowered)
                if debugging.is_on():
                    jitted = functools.partial(program.debug, exchanges=not runner)
                arrays, others[:], failed = jitted(arrays, given)
            wait(lambda: self._watch.add(meshes.finished(failed, mesh)))
            return arrays

        # In the background, the rest of a step may wait for a process that has died.
        postponed = interrupts.Postponed()
        wait = operator.call if layout.is_apart else postponed.wait
        if runner is None:
            arrays, verdicts = train(arrays), []
        else:
            arrays, verdicts = runner(arrays, Call(self._calls, train, wait))
        new = finish(arrays)
        postponed.release()
        for call, flags in verdicts:
            failed = np.asarray(flags)
            if runner and failed.any():
                runner.forget()
            self._watch.require_finite(failed, call)
        if layout.users is not None:
            others = meshes.moved(others, layout.users)
        self._last_others = list(map(weakref.ref, others))
        return program.result.rebuild(new, others)

    @property
    def waited(self) -> float:
        """The seconds that steps have waited for exchanges in the background."""
        return self._exchanges.waited if self._host else 0.0

    def lower(self, state: Any, /, *inputs: Any, **named: Any) -> jax.stages.Lowered:
        """Lower a step as ``jax.jit(...).lower`` does, for ``wire.count``.

        With ``background=True`` this is the devices' program, which has no exchange.
        Count the bytes of the same step without it. With ``not_finite="report"``, the
        step runs this program in parts, and each exchange begins with one flag from
        each worker, which this program lacks.
        """
        return self.trace(state, *inputs, **named).lower()

    @_with_transfers
    def trace(self, state: Any, /, *inputs: Any, **named: Any) -> jax.stages.Traced:
        """Trace a step as ``jax.jit(...).trace`` does, to lower it for any platform."""
        if not is_local_state(state):
            self._require_no_other_result(state)
            state = self._start(state, inputs, named)
        program, layout, (arrays, given) = self._prepare(
            FlatState(state), inputs, named
        )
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
            FloatingPointError: with ``not_finite="report"``, if a worker's parameters
                are not finite. After such an error, also from a step, the result is the
                mean of the other workers.

        Communication:
            One all-reduce of all leaves that differ. Every process must call it.
        """
        if self._last_others is None and not is_local_state(state):
            return state
        _require_local_state("average", state)
        self._restarts.clear()
        self._watch.report(wait=True)
        require_unused("average", state)
        self._require_own_totals(state)
        found = self._variants.find(state)
        layout = found.layout
        arrays = layout.unwrap(found.state)
        healthy = None
        if not self._undoes:
            failed = placing.fetch(not_finite.of_workers(layout, arrays.each))
            if failed.all() or (failed.any() and not self._watch.has_stopped):
                self._watch.require_finite(failed, self._calls)
            healthy = ~failed if failed.any() else None
        means = layout.average(arrays, healthy)
        return found.ordinary.unflatten(selection.with_valid_variances(layout, means))

    @_with_transfers
    def replace(self, state: LocalState, change: Callable[[Any], Any]) -> LocalState:
        """Change each worker's ordinary state between steps.

        Args:
            state: the state of all workers. Use only the result afterwards.
            change: a function from one worker's state to the changed state, such as
                ``lambda s: s.replace(params=restored)``. It is traced as by
                ``jax.vmap``. It may instead change NNX objects in place. If it
                changes static fields or the optimizer, the step is traced again.

        Returns:
            The new state. If a parameter gets a value that is not computed from the
            worker's own state, the other parameters are averaged and the algorithm
            starts again, so that it does not pull the model back. Another edit also
            moves the algorithm's copy of the model, if it has one. A weight that is
            pruned, halved or doubled loses its outer momentum; after a smaller edit the
            share that it loses is the square of its relative change: 0.01 % for a decay
            of 1 %. ``streaming_diloco(layers=...)`` treats a stack of layers as a
            whole, and drops its momentum if any of its weights is pruned.

        Raises:
            ValueError: if a shape or the set of parameters changes, or if a leaf that
                is stored once would differ between workers.

        Communication:
            In these two cases, one or two all-reduces of the parameters. Every process
            must call it.
        """
        _require_local_state("replace", state)
        if not callable(change) or objects.has_objects(change):
            raise TypeError(
                "replace: change must be a function of a state, got "
                f"{type(change).__name__}. To replace all of it, pass lambda _: "
                "new_state."
            )
        require_unused("replace", state)
        self._require_own_totals(state)
        self._restarts.clear()
        found = self._variants.find(state)
        old = found.layout.unwrap(found.state)
        edit = editing.run(found.layout, found.ordinary, old.each, change)
        layout, new = self._apply(edit, found, old, found.variant.signature)
        is_loaded = any(k in edit.shared for k in layout.params.indices)
        if is_loaded or self._calls == 0:
            self._note_weights(layout, edit.shared)
        if any(map(operator.is_not, old.exchange, new.exchange)):
            self._exchanges.finish()  # see `background.gate`
            self._warn_if_always_edited()
        return self._variants.hand_out(layout.wrap(new), self._variants.last)

    def abstract(self, num_workers: int | None = None) -> LocalState:
        """Return shapes, dtypes and shardings of a state, to restore a checkpoint into.

        **Restoring without a target.** The step then matches the checkpoint's dicts by
        name. Checkpoints do not store static fields, such as NNX's ``eval()`` mode, so
        the step takes them from its last call. If a flag selects what the step trains,
        or if statistics are frozen, a checkpoint can have more per-worker arrays than
        :meth:`init` returns. The step accepts such a checkpoint, but orbax must restore
        it without a target.

        **Workers on two mesh axes.** The algorithm's state then has two forms. On 2
        nodes of 4 devices it normally has 8 rows, one per device. With
        ``background=True`` it has 2 rows, one per node, so a compressor sees different
        vectors. An algorithm from outside this library keeps its 8 rows, with a
        warning. The step accepts either form, and preserves it.

        With ``background=True``, orbax restores either form into this method's result,
        as NumPy arrays, and each process reads all rows. To let a process read only its
        own rows, restore into the arrays of :meth:`init`. Without ``background``, open
        the other form with :func:`bagua_jax.saving.upgrade`.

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

        A replay buffer or an environment has no mean. If the workers differ in a buffer
        or in an array of integers, each new worker takes all arrays next to the model
        and its moments from one old worker.

        Args:
            saved: the state of the old workers.
            like: a state of the present workers from :meth:`init` or :meth:`abstract`.

        Communication:
            Each process reads the whole state, and every process must call it.
        """
        _require_local_state("resize", saved)
        _require_local_state("resize", like)
        self._exchanges.finish()  # see `background.gate`
        require_unused("resize", saved)
        self._require_own_totals(saved)
        self._restarts.clear()
        found = self._variants.find(saved)
        saved = found.state
        layout = found.variant.layout
        rows = len(layout.pick(layout.arrays(saved).each)[0])
        if rows == self.workers.shape[0] and found.layout.fits(saved):
            new = found.layout.wrap(found.layout.unwrap(saved))
        else:
            require_unused("resize", like)
            new = changing.resize(layout, saved, like, self._variants.buffers)
        new["each"] = found.ordinary.form.unflatten(trees.flatten(new["each"])[0])
        return self._variants.hand_out(new, found.variant)

    @property
    def _layout(self) -> Layout:
        return self._variants.last.layout

    @property
    def _runner(self) -> Runner | None:
        return self._variants.last.runners.get(self._layout)

    def _start(self, state: Any, inputs: tuple, named: dict) -> LocalState:
        _require_outside_jit((state, inputs, named))
        restoring.require_whole(state)
        arrays, ordinary = tracing.describe(state)
        _, signature = split_inputs(inputs, named)
        variant = self._variants.for_start(ordinary, signature)
        if any(isinstance(x, jax.ShapeDtypeStruct) for x in arrays):
            return self.abstract()
        self._exchanges.finish()  # see `background.gate`
        layout = variant.layout
        return self._variants.hand_out(layout.wrap(layout.start(arrays), True), variant)

    def _prepare(
        self, flat: FlatState, inputs: tuple, named: dict
    ) -> tuple[Program, Layout, tuple]:
        """Return a call's program and layout, and its arguments on their devices."""
        _require_outside_jit((inputs, named))
        given, signature = split_inputs(inputs, named)
        variant = self._variants.candidates(flat.state["each"])[0]
        is_compiled = variant is self._variants.last and signature in variant.programs
        if not is_compiled and self._last_program:
            (form, types), shapes = self._last_program
            if form == signature.form:
                fed_back.require_none(form, types, signature.types, shapes)
        known = self._last_call.match(flat, variant) if is_compiled else None
        layout, arrays = known or self._accept(flat, signature)
        program = self._variants.last.programs[signature]
        self._last_program = signature, program.stacked_shapes
        given = list(map(placing.put, given, program.shardings))
        return program, layout, (arrays, given)

    def _accept(self, flat: FlatState, signature: Signature) -> tuple[Layout, Arrays]:
        """Check a state, change to the variant that it needs, and place its arrays."""
        found = self._variants.find(flat.state, signature)
        layout = found.layout
        arrays = layout.checked(found.state)
        if found.ordinary is layout.ordinary:
            self._variants.use(found.variant)
        else:  # its static fields are new
            edit = _keeping_all(found.ordinary)
            layout, arrays = self._apply(edit, found, layout.put(arrays), signature)
        last = self._variants.last
        variant = self._variants.use(last.for_inputs(signature))
        if variant is not last:
            self._exchanges.finish()  # see `background.gate`
            old = layout
            layout = variant.layout_of(found.state)
            edit = _keeping_all(layout.ordinary)
            arrays = editing.apply(edit, old.put(arrays), old, layout)
        arrays = layout.put(arrays, layout.at_home)
        self._last_call.note(flat, variant, layout, arrays)
        return layout, arrays

    def _apply(
        self, edit: editing.Edit, found: Found, arrays: Arrays, signature: Signature
    ) -> tuple[Layout, Arrays]:
        """Change to the variant that an edit needs; return the state in its layout."""
        differing = edit.differing(found.layout)
        variant = self._variants.after(
            found.variant, edit.ordinary, differing, signature
        )
        if variant is not found.variant:
            self._exchanges.finish()  # see `background.gate`
        layout = variant.layout_of(found.state)
        return layout, editing.apply(edit, arrays, found.layout, layout)

    def _loaded_since_init(self, layout: Layout, state: LocalState) -> list[int]:
        """Return the parameters that the caller has put into the result of ``init``."""
        started = self._started
        self._started = None
        if started is None or not started.exchange:
            return []
        held = set(map(id, jax.tree.leaves(state)))
        is_held = jax.tree.map(lambda ref: id(ref()) in held, started)
        if not all(is_held.exchange) or len(is_held.each) != len(layout.stacked):
            return []
        return [k for k in layout.params.indices if not is_held.each[k]]

    def _require_own_totals(self, state: LocalState) -> None:
        """Refuse an earlier version's counters in the result of ``init``."""
        if not self._first_totals:
            return
        found = self._variants.find(state)
        each = found.layout.arrays(found.state).each
        counters = {
            name: (each[k], self._first_totals[name])
            for name, k in found.layout.totals.items()
            if name in self._first_totals
        }
        if counters:
            counter_shares.refuse_mixed(state, counters, placing.fetch)

    def _note_weights(self, layout: Layout, arrays: dict[int, Any]) -> None:
        """Have the next step compare the weights that no exchange would make equal."""
        if jax.process_count() == 1:
            return
        names = layout.ordinary.form.names()
        params = layout.params.structure.unflatten(layout.pick(layout.ordinary.types))
        algorithm, workers = self._settings.algorithm, self.workers

        @functools.cache
        def unless_they_meet() -> str:
            is_gossip = probes.models_meet(algorithm, params, workers)
            return "" if is_gossip else equal_arrays.WEIGHTS

        def named(indices) -> dict[str, Any]:
            return {f"state{names[k]}": arrays[k] for k in indices if k in arrays}

        floats = [k for k, t in enumerate(layout.types.each) if trees.is_float(t)]
        stored_once = [k for k in floats if not layout.stacked[k]]
        self._equal.note(named(stored_once), lambda: equal_arrays.WEIGHTS)
        if layout.exchange.keeps_model:
            self._equal.note(named(layout.params.indices), unless_they_meet)

    def _note_batch(self, program: Program, inputs: tuple, named: dict) -> None:
        arrays, signature = split_inputs(inputs, named)
        rows = zip(signature.form.names(), arrays, program.inputs, strict=True)
        divided = {batches.readable(name): x for name, x, given in rows if given.cut}
        self._equal.note(divided, lambda: equal_arrays.BATCHES)

    def _warn_if_always_edited(self) -> None:
        if self._calls in self._edited or len(self._edited) == _FREQUENT:
            return
        if self._calls - 1 not in self._edited:
            self._edited.clear()
        self._edited.append(self._calls)
        if len(self._edited) == _FREQUENT:
            warning.warn(
                f"replace: weights were edited after {_FREQUENT} steps in a row. Each "
                "time the model is sent, and the outer optimizer does not count the "
                "edit as an update. Put a mask or a decay that belongs to every step "
                "into the step."
            )

    def _require_no_other_result(self, state: Any) -> None:
        """Refuse the metrics of the last call in the place of its state."""
        others = {id(ref()) for ref in self._last_others or ()}
        if (leaves := jax.tree.leaves(state)) and others.issuperset(map(id, leaves)):
            raise TypeError(
                "local_training: the first argument must be the state, got the other "
                "results of the last call. They come in the order of your own step, "
                "such as: loss, state = step(state, batch)."
            )


def _keeping_all(ordinary: tracing.Ordinary) -> editing.Edit:
    return editing.Edit(ordinary, {k: k for k in range(len(ordinary.types))})


def _require_local_state(caller: str, state: Any) -> None:
    if not is_local_state(state):
        raise TypeError(
            f"{caller}: the state must be that of all workers, a dict with the keys "
            f"each, exchange and remainder; got {type(state).__name__}. A step returns "
            "it, and so does step.init."
        )


def _require_outside_jit(tree: Any) -> None:
    if meshes.is_traced(tree):
        raise ValueError(
            "local_training: the step is compiled already, and cannot be called inside "
            "jax.jit, lax.scan or another transformation. Call it in a Python loop, "
            "and move other traced work into the function that it wraps."
        )
