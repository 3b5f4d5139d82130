"""Feed a program its batches: step by step from the host, or many steps in one call."""

import functools
import os
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from bagua_jax._internal import debugging
from bagua_jax._internal.local_steps import ClientFacts, Job, Tick
from bagua_jax._internal.system import target
from bagua_jax.experiments._config import Run
from bagua_jax.experiments._setup import building, server
from bagua_jax.experiments._setup.data import cohorts
from bagua_jax.experiments._setup.data.feed import Feed, feed
from bagua_jax.experiments._step import float64
from bagua_jax.experiments._step.gradients import is_stateful
from bagua_jax.experiments._step.needs import Needs, needs_of
from bagua_jax.experiments._step.program import Program
from bagua_jax.experiments._step.reports import loss_in, names
from bagua_jax.experiments._step.sharing import BoundStep, Grid
from bagua_jax.experiments._step.step import Inputs, TrainState, Turn
from bagua_jax.experiments.tasks import Data, Task

_MAX_DATA_BYTES = 2**28
"""Data up to this size are kept on the device."""
_MAX_STEPS = 256
"""Maximum number of steps in one call."""
_MAX_INDICES = 2**18
"""Maximum number of sample indices in one call of several steps."""
_MAX_QUICK_PARAMETERS = 10_000
"""Models up to this size take longer to compile than their steps can gain from it."""
_CALL_S = 0.5
"""Seconds that a call should take at most; Ctrl-C is answered between calls."""


class Source(NamedTuple):
    """The batches of one run.

    Attributes:
        run: the run.
        feed: its data.
        counter: the step counter in the state before the run's first step.
        needs: what the algorithm needs besides a batch.
        period: the recorded steps of a server's round; 0 without a server.
    """

    run: Run
    feed: Feed
    counter: int = 0
    needs: Needs = Needs()
    period: int = 0

    @property
    def has_whole(self) -> bool:
        """Whether a batch comes with all samples of its worker."""
        return self.needs.full_gradient and self.feed.draw is not None

    def cohort(self, step: int) -> tuple[np.ndarray, int]:
        """Return who takes the step after ``step``, and its position in the round."""
        length = self.period or 1
        number, position = divmod(self.counter + step, length)
        skipped = (self.feed.first - self.counter) // length
        return cohorts.of_round(self.run, number, skipped), position

    def position(self, step: int) -> int:
        """Return only the position; unlike a cohort, it exists after the last step."""
        return (self.counter + step) % (self.period or 1)

    def facts(self, step: int) -> ClientFacts:
        """Return the facts [m] of the workers that take the step after ``step``."""
        who, _ = self.cohort(step)
        sizes = self.feed.sizes[who]
        weights = sizes / sizes.mean() if self.run._is_by_size else None
        numbers = dict.fromkeys(self.needs.records, np.full(len(who), np.nan))
        return ClientFacts(
            who, sizes, weights, {**numbers}, self._job(step), self._tick(step)
        )

    def _job(self, step: int) -> Job | None:
        line = self.run._timeline
        if line is None or line.source is None:
            return None
        assert line.staleness is not None and line.target is not None
        k = step // line.period
        return Job(
            line.staleness[k], line.source[k], line.target[k].repeat(self.run.taking)
        )

    def _tick(self, step: int) -> Tick | None:
        line = self.run._timeline
        if line is None or line.ends is None:
            return None
        return Tick(begins=line.ends[step - 1] | (step == 0), ends=line.ends[step])

    def turn(self, step: int) -> Turn:
        """Return the step after ``step``, with sample indices in place of a batch."""
        who = is_last = None
        if self.period:
            who, position = self.cohort(step)
            is_last = np.bool_(position == self.period - 1)
        rows = slice(None) if who is None else who
        indices = self.feed.draw and self.feed.indices(step, rows).astype(np.int32)
        return Turn(Inputs(indices, None, self._needed_facts(step)), who, is_last)

    def batch(self, step: int, workers: Any = slice(None)) -> Any:
        """Return the batches of some workers for the step after ``step``."""
        clients = self.cohort(step)[0][workers] if self.run.is_sampled else workers
        whole = self.feed.whole(clients) if self.has_whole else None
        facts = jax.tree.map(lambda x: x[workers], self._needed_facts(step))
        return _inputs(self.feed.batch(step, clients), whole, facts)

    def _needed_facts(self, step: int) -> ClientFacts | None:
        is_read = self.needs.reads or self.needs.records or self.run.algorithm._wait
        is_read = is_read or (self.run._is_by_size and not self.run._is_by_rounds)
        return self.facts(step) if is_read else None

    @property
    def is_shared(self) -> bool:
        """Whether batches hold all data, so that runs of one seed get only one."""
        return self.feed.draw is None or self.has_whole


def _inputs(batch: Any, whole: Any, facts: ClientFacts | None) -> Any:
    return batch if whole is None and facts is None else Inputs(batch, whole, facts)


def source_of(
    run: Run, task: Task, data: Data, counter: int = 0, skipped: int = 0
) -> Source:
    """Return the batches of a run; ``skipped`` are those that earlier runs took."""
    # The order inside a full batch matters to micro-batches, and to random keys.
    own = feed(run, data, order_matters=run.accumulate > 1 or is_stateful(task))
    period = building.period(run) if server.has_server(run) else 0
    return Source(
        run, own._replace(first=skipped), counter, needs_of(run, task), period
    )


def choose(program: Program, sources: Sequence[Source], grid: Grid) -> "Single | Many":
    """Compile the fastest way to take the steps of a program's runs."""
    first, trains = sources[0], _trains(distinct(sources)[0])
    needs_all = first.is_shared and not first.run.is_sampled
    held = trains
    if first.is_shared:  # every client is filled up to the largest
        held = trains * round(first.feed.sizes.max() / first.feed.sizes.mean())
    if program.workers.mesh is None and (needs_all or is_small(held)):
        if len({str(jax.tree.map(np.shape, train)) for train in trains}) == 1:
            return Many(program, sources, grid)
    return Single(program, sources, grid)


def _trains(sources: Sequence[Source]) -> list[Any]:
    """Return the training data of each source, or only one if they are the same."""
    trains = [own.feed.train for own in sources]
    arrays = {tuple(map(id, jax.tree.leaves(train))) for train in trains}
    return trains[:1] if len(arrays) == 1 else trains


def is_small(data: Any) -> bool:
    """Return whether data are kept on the device; mapped files never are."""
    leaves = jax.tree.leaves(data)
    are_arrays = all(type(x) is np.ndarray or isinstance(x, jax.Array) for x in leaves)
    return are_arrays and sum(x.nbytes for x in leaves) <= _MAX_DATA_BYTES


class Single:
    """Takes one step in each call, with a batch from the host."""

    def __init__(self, program: Program, sources: Sequence[Source], grid: Grid):
        sources = distinct(sources)[0] if sources[0].is_shared else sources
        self._program, self._sources, self._step = program, sources, program.step
        is_simulated = program.workers.mesh is None
        if debugging.is_on() and (is_simulated or hasattr(program.step, "trace")):
            self._step = _watched(program.step)
        elif is_simulated:  # compile before steps are timed
            args = _as_argument(program.step), program.state, self._batch(0)
            compiled = _fitting(grid.compile_step(_call, args))
            self._step = lambda state, batch: compiled(args[0], state, batch)
        elif isinstance(bound := program.step, BoundStep) and sources[0].period:
            args = program.state, self._batch(0), bound.numbers
            mesh: Any = program.workers.mesh
            compiled = grid.compile_step(bound.step, args, mesh.devices.flat)
            self._step = BoundStep(compiled, bound.numbers)
        elif isinstance(program.step, jax.stages.Wrapped) and sources[0].period:
            self._step = program.step.lower(program.state, self._batch(0)).compile()

    def _batch(self, step: int) -> Any:
        program, sources = self._program, self._sources
        rows = program.workers.own
        if not sources[0].period:
            return program.feed([own.batch(step, rows) for own in sources])
        turns = [own.turn(step) for own in sources]
        batches = [
            (own.batch(step, rows), turn.who[rows])
            for own, turn in zip(sources, turns, strict=True)
        ]
        batch, who = program.feed(batches)
        return Turn(batch, who, turns[0].is_last)

    def take(
        self, state: TrainState, step: int, most: int
    ) -> tuple[TrainState, Sequence[Any]]:
        """Take one to ``most`` steps after ``step``; return the reports of each."""
        state, reports = self._step(state, self._batch(step))
        # On CPU, wait for each step to finish: with more host devices than cores, two
        # concurrent steps deadlock.
        if jax.default_backend() == "cpu":
            jax.block_until_ready((getattr(state, "params", state), reports))
        return state, [reports]


class Many:
    """Takes many steps of simulated workers in each call, with the data on the device.

    The number of steps is an input of the program. So it compiles once, and its results
    do not depend on where calls end.
    """

    def __init__(self, program: Program, sources: Sequence[Source], grid: Grid):
        self._sources, which = distinct(sources)
        first, run = sources[0], sources[0].run
        trains = _trains(self._sources) if first.feed.draw else [None]
        size = max(own.feed.sizes.max() for own in sources)
        wholes = [
            own.feed.whole(size=size) if first.is_shared else None
            for own in self._sources
        ]
        self._data = jax.device_put(float64.cast(run, (_stack(trains), _stack(wholes))))
        # With a function among its arguments, no later run could reuse the program.
        self._numbers, function = jax.tree.flatten(_as_argument(program.step))
        self._pace = 1
        turn = self._turn(0)
        self._room = min(_MAX_STEPS, max(1, _MAX_INDICES // np.size(turn.batch.batch)))
        self._turns = jax.tree.map(
            lambda x: np.zeros((self._room, *x.shape), x.dtype), turn
        )
        of_run: Any = 0 if program.own is None else np.array(which, np.int32)
        shape = (run.taking, *np.shape(of_run), len(names(first.needs.records)))
        of_run = slice(None) if first.is_shared and np.ndim(of_run) else of_run
        dtype = np.float64 if run.compute == "float64" else np.float32

        def rows(data, at):
            """Index each source's data: [sources or 1, N, ...] by [sources, ...]."""
            each = jax.vmap(lambda x, at: x[at])
            return jax.tree.map(
                lambda x: x[0][at] if len(x) == 1 else each(x, at), data
            )

        def batch_of(data, turns, i):
            (indices, _, facts), who, is_last = jax.tree.map(lambda x: x[i], turns)
            whole = rows(data[1], who) if run.is_sampled else data[1]
            batch = whole if indices is None else rows(data[0], indices)
            batch = _inputs(batch, whole if first.has_whole else None, facts)
            batch, who = jax.tree.map(lambda x: x[of_run], (batch, who))
            return batch if who is None else Turn(batch, who, is_last)

        def steps(numbers, state, data, turns, count):
            step = function.unflatten(numbers)

            def one(i, carry):
                state, reports = step(carry[0], batch_of(data, turns, i))
                return state, carry[1].at[i].set(reports)

            table = jnp.zeros((self._room, *shape), dtype)
            return jax.lax.fori_loop(0, count, one, (state, table))

        if debugging.is_on():
            self._steps = _watched(steps)
            return
        args = self._numbers, program.state, self._data, self._turns, np.int32(1)
        jitted = jax.jit(steps, donate_argnums=1)
        self._steps = _fitting(
            grid.compile_step(jitted, args, closure=function, **_options(program))
        )

    def _turn(self, step: int) -> Turn:
        """Stack the turns of all distinct sources."""
        turns = [source.turn(step) for source in self._sources]
        stacked = jax.tree.map(lambda *rows: np.array(rows), *turns)
        return stacked._replace(is_last=turns[0].is_last)

    def _fill_turns(self, step: int, count: int) -> None:
        """Write the next turns into the first rows of the tables."""
        tables = jax.tree.leaves(self._turns)
        for k, source in enumerate(self._sources if tables else ()):
            leaves = jax.tree.leaves([source.turn(step + i) for i in range(count)])
            for j, table in enumerate(tables):
                if table is not self._turns.is_last:
                    table[:count, k] = leaves[j :: len(tables)]
                elif k == 0:
                    table[:count] = leaves[j :: len(tables)]

    def take(
        self, state: TrainState, step: int, most: int
    ) -> tuple[TrainState, Sequence[Any]]:
        """Take one to ``most`` steps after ``step``; return the reports of each."""
        begun, count = time.perf_counter(), min(most, self._pace, self._room)
        self._fill_turns(step, count)
        state, table = self._steps(
            self._numbers, state, self._data, self._turns, np.int32(count)
        )
        reports = list(np.asarray(table)[:count])  # waits for the steps
        each = (time.perf_counter() - begun) / count
        self._pace = max(1, min(8 * self._pace, _MAX_STEPS, int(_CALL_S / each)))
        return state, reports


def _fitting(step: jax.stages.Compiled) -> jax.stages.Compiled:
    """Raise ``MemoryError`` now; on a CPU the system would end the process later."""
    target.require_room(target.bytes_of(step), "its step needs")
    return step


def _watched(step: Callable[..., Any]) -> Callable[..., Any]:
    """Prepare a step for JAX's debugging flags, instead of compiling it ahead."""
    return debugging.watched(jax.jit(step), lambda out: (out[0], loss_in(out[1])))


def _options(program: Program) -> dict[str, Any]:
    """Compile a small model for a CPU with less effort: it runs just as fast."""
    state = program.part(program.state, 0)
    params = getattr(state, "cohort", state).params
    size = sum(x.size for x in jax.tree.leaves(params))
    size //= program.workers.num_workers if program.stacked else 1
    is_quick = size <= _MAX_QUICK_PARAMETERS and jax.default_backend() == "cpu"
    is_chosen = "xla_backend_optimization_level" in os.environ.get("XLA_FLAGS", "")
    return {"xla_backend_optimization_level": 1} if is_quick and not is_chosen else {}


def _stack(trees: Sequence[Any]) -> Any:
    return jax.tree.map(lambda *x: np.stack(x) if x[1:] else x[0][None], *trees)


def distinct(sources: Sequence[Source]) -> tuple[list[Source], list[int]]:
    """Return a source for each seed, and for each run the position of its source.

    Runs that share a program have the same batches if they have the same seed.
    """
    by_seed = {own.run.seed: own for own in sources}
    return [*by_seed.values()], [[*by_seed].index(own.run.seed) for own in sources]


def _as_argument(step: Any) -> jax.tree_util.Partial | BoundStep:
    """Wrap a step as a tree, so that the numbers that it holds stay inputs."""
    is_tree = isinstance(step, jax.tree_util.Partial | BoundStep)
    return step if is_tree else jax.tree_util.Partial(step)


@functools.partial(jax.jit, donate_argnums=1)
def _call(step: Any, state: TrainState, batch: Any) -> Any:
    return step(state, batch)
