"""Islands: learners that share an outer model, and may die, return and join."""

import contextlib
import functools
import logging
import math
import numbers
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Literal, cast

import jax
import numpy as np
import optax

from bagua_jax import buckets
from bagua_jax._internal import arguments, outer_sgd
from bagua_jax._internal.system import stopping
from bagua_jax.aggregators import Aggregator
from bagua_jax.asynchrony import events
from bagua_jax.asynchrony._islands import facts as run_facts
from bagua_jax.asynchrony._islands import model
from bagua_jax.asynchrony._islands.arithmetic import (
    Arithmetic,
    MeanSteps,
    is_linear,
    norms_of,
)
from bagua_jax.asynchrony._islands.blocks import Blocks
from bagua_jax.asynchrony._islands.fragments import Fragment, Outcome
from bagua_jax.asynchrony._islands.members import Members, describe_unsent
from bagua_jax.asynchrony._islands.multihost import team_of
from bagua_jax.asynchrony._islands.outliers import FACTOR
from bagua_jax.asynchrony._islands.room import making_room
from bagua_jax.asynchrony._islands.states import States
from bagua_jax.asynchrony._islands.versions import Chain, Rules
from bagua_jax.asynchrony.hub import open_store
from bagua_jax.asynchrony.outer import OuterSteps
from bagua_jax.asynchrony.stores import Store, Unreachable, patiently
from bagua_jax.averaging import Averaging, averaging
from bagua_jax.compressors import Compressor
from bagua_jax.compressors.compatibility import is_stateful
from bagua_jax.error_feedback import ErrorFeedback, Memory

__all__ = ["Island"]

_log = logging.getLogger(__name__)
_MOST_REFUSALS = 3  # a learner stops after this many refused moves in a row
_LOOK_S = 0.25  # seconds between two looks for a signal while a learner waits
_NOTICE_S = 3.0  # how long a learner waits for the others after a signal
_LEAVING_S = 15.0  # how long a learner that leaves retries a store that is down


def _without_mesh[Method: Callable[..., Any]](method: Method) -> Method:
    """Run a method without the user's mesh.

    Compressors cannot slice arrays along the explicit axes of such a mesh.
    """

    @functools.wraps(method)
    def call(*args: Any, **options: Any) -> Any:
        if jax.sharding.get_abstract_mesh().empty:
            return method(*args, **options)
        with jax.set_mesh(None):
            return method(*args, **options)

    return cast(Method, call)


class Island:
    r"""Train with DiLoCo as one of several separate programs that share an outer model.

    Each program is a *learner*. Its *move* is the difference between the outer model
    and its parameters. After every H local steps a learner sends its compressed move,
    and continues from the next outer model, which is computed from all learners' moves.
    Learners need no ``jax.distributed``, and communicate only through a store. If one
    is killed, is stopped for minutes, or joins later, the others continue. It computes
    the same as ``diloco`` and ``streaming_diloco``: if every learner's move is merged
    without delay, the results are equal up to rounding.

    If the parameters are sharded over the processes of a ``jax.distributed`` program,
    these processes together are one learner, and all of them must make the same calls.

    A learner that leaves its ``with`` block sends its last steps. The last one to leave
    merges them and saves the model, which :func:`~bagua_jax.asynchrony.read_model`
    reads.

    Args:
        store: a folder that all learners see, ``host:port`` of a hub that serves one
            (``bagua-jax hub``), ``s3://BUCKET/PREFIX``, ``gs://BUCKET/PREFIX``, or any
            :class:`~bagua_jax.asynchrony.stores.Store`.
        params: this learner's parameters. The run's first learner provides the first
            outer model; later learners load the model from the store.
        local_steps: H, the number of steps between two exchanges of a fragment.
        compressor: a stateless compressor for moves; ``None`` sends them exactly.
        fragments: number of parts of the model, which are exchanged one after the other
            within H steps.
        staleness: number of local steps that run during an exchange. The outer model is
            merged exactly this many steps after the fragment's exchange began.
        mixing: share of the learner's own parameters in a merge; by default 0 without
            ``staleness``, and 0.5 with it.
        quorum: number of moves needed for the next outer model; ``None`` waits for all
            learners that are training. As in ``virtual.quorum``.
        grace_s: seconds to wait for more moves once the quorum is reached.
        learner: this learner's number, which also seeds stochastic compressors;
            ``None`` for the first free number.
        outer_learning_rate: as in ``diloco``.
        outer_momentum: as in ``diloco``.
        outer_optimizer: as in ``diloco``.
        error_feedback: as in ``diloco``.
        memory: as in ``diloco``.
        aggregator: as in ``diloco``; all moves then have the same weight.
        exchange: how moves are compressed and averaged, made with
            ``plan="all_gather"``. It is used instead of ``compressor``,
            ``error_feedback``, ``memory`` and ``aggregator``.
        weighted: weigh moves by their sizes and by ``discount``. An exchange with an
            aggregator takes no weights.
        bucket_bytes: as in ``diloco``.
        seed: as in ``diloco``.
        first_quorum: number of learners that the first outer step waits for, without
            a time limit. A learner that left normally or with ``FloatingPointError``
            counts as well, until it joins again with the same ``learner``.
        discount: factor on a move's weight for each version that it is late.
        most_late: a move that is this many versions late is not sent, and the learner
            continues from the newest outer model.
        lease_s: seconds without a heartbeat after which the others go on without a
            learner. A learner whose process is alive is waited for until it has taken
            no step for ten leases, and for five times the longest step of any learner.
            It counts again as soon as it makes progress.
        wait_s: the longest time that :meth:`step` may wait for an exchange. With 0 it
            never waits, and merges a late result at a later step.
        save_every: number of versions between two states that are saved for learners
            that join.
        secret: the hub's secret; by default it is read from the environment variable
            ``BAGUA_JAX_SECRET``.
        facts: other values that must be equal for all learners, by name.
        log: a file for :class:`~bagua_jax.asynchrony.Event`, one JSON line each.
        arithmetic: makes the :class:`~bagua_jax.asynchrony.Arithmetic` of a
            fragment, for parameters that are not JAX arrays; ``None`` for the default.
        last_move: when the ``with`` block ends without an exception, send the unsent
            steps and the residual as a last move. This move is sent uncompressed. With
            an aggregator or ``weighted=False`` it is compressed, and the residual is
            lost.
        statistics: params -> the leaves that are averaged without compression and
            without the outer optimizer, such as the running means and variances of
            BatchNorm. By default they are the run's. A new run takes
            ``nnx.BatchStat`` variables, an ``eqx.nn.State``, and the names of Flax,
            Haiku, Keras and PyTorch, such as ``batch_stats`` and ``running_var``.
        refuse_above: a move is refused as diverged if its norm is this many times that
            of recent moves, and that of most other moves of its version. Its learner
            continues from the outer model. ``math.inf`` refuses none. For a learner
            that trains alone, the default is squared.
        keep_states: number of older saved states that the store keeps for
            :func:`~bagua_jax.asynchrony.rewind`, in addition to the two newest. The
            number holds for the whole run; ``None`` leaves it as it is, at first 0.
        signals: inside the ``with`` block of the main thread, let SIGTERM, SIGUSR1 and
            Ctrl-C end the next :meth:`step`, so that the learner sends its last move. A
            handler that the program has installed is left alone.

    Raises:
        ValueError: if an argument is invalid, another learner has that number, or the
            run's settings differ. The message then names the field and both values.
            Also if the store has no whole state, or if a new run has an array that may
            be a running variance and ``statistics`` is not given.
        Unreachable: if the store gives no answer, also to the last move.
        RuntimeError: at the end of the ``with`` block, if the last move cannot be sent
            because the last result of :meth:`step` was donated.

    Attributes:
        params: at first the newest outer model, with the dtypes and shardings of
            ``params``. Later the last result of :meth:`step`.
        learner: this learner's number.
        steps: local steps since this learner joined; see also :attr:`run_step`.
        waited_s: seconds that :meth:`step` has waited for exchanges.
        exchange_s: total seconds that exchanges took. If ``staleness`` allows, most of
            this time overlaps with local steps.
        lost: the number of moves that were too late to be sent.
        refused: the number of moves that were refused as diverged.

    Communication:
        Every H steps a learner writes one message for each fragment, and reads one from
        every other learner. A learner that joins reads the outer model and the state of
        its optimizer once.

    Notes:
        **Diverged learners.** A move is refused if its norm exceeds all four limits:

        - ``refuse_above`` times the median, over 20 versions, of each version's largest
          move. This allows for noise, and for learners that differ.
        - ``refuse_above`` times the lower median of the other learners' moves in the
          same version, or else of their latest moves. This allows for a change that
          most learners make together.
        - 4 times the largest move so far, which allows for a warm restart.
        - A tenth of the outer model's norm, which allows for a warm-up from near zero.

        Little is known in the first three versions, so the factor is then 2,500 instead
        of 50. A learner that trains alone keeps that factor, unless you change
        ``refuse_above``. The record states the decision, so all learners follow it.

        **A full store.** Learners make room by dropping the older saved state and its
        moves, and so does a learner that cannot join for lack of space. There may be no
        older state to drop before version 1 is saved, or for up to ``2 * save_every``
        versions after a rewind or the loss of the store. If the disk fills up then, the
        learners wait until you free enough space for one state. A bucket counts as full
        if its server answers with status 507.

        After making room, learners save more often, until a learner joins. This needs
        room for three states, and two moves per learner.

        **Rare failures.**

        - If a learner is killed before the first exchange, the others wait one lease,
          and say so; it then counts for ``first_quorum``. Lost work: its steps.
        - If a learner leaves while it is ``most_late`` or more versions behind, it
          sends no last move, and logs that. Lost work: its steps since its last move,
          and its residual.
        - If the store is down while a learner leaves, the learner retries for 15 s in
          each outage, and then raises. Lost work: as if it was killed.
        - If a learner is stopped, and continues later, the others wait once, for
          ``lease_s``. Lost work: its last steps, if it is ``most_late`` or more
          versions behind; it logs the first such move.
        - If the new hub has an empty folder, the learners fill it with their outer
          model. Lost work: at most a few moves; the marks of finished blocks.
        - If the machine with the folder loses power, every blob that has a name is
          whole, and the run continues from its newest version. Lost work: nothing that
          was sent.
        - If a saved state is empty, short or altered, the log names it, and the older
          state and its moves are used; the last learner to leave saves a whole state.
          No work is lost.
        - If a move or a record is damaged, or missing for 10 s, the log names it, and
          the run continues from the version before it. Lost work: the later versions,
          unless a later state or a running learner has them.
        - If no state is whole, learners and readers raise an error that names the
          blobs. Lost work: the run, unless it has kept states.
        - If two learners request the same number, one of the two is refused. No work is
          lost.

        Processors of different kinds round differently. Every ``save_every`` versions
        learners compare digests of the outer model. A learner whose digest differs
        loads the saved state.

        **Costs and limits.** A folder syncs each blob and its name to the disk. So a
        version also waits for four calls of ``fsync``, and for the disk to write the
        move. States are written in the background.

        - An aggregator, and an island of several processes, hold all moves of a version
          in memory. Such an island also copies whole states to its first host.
        - An aggregator, as in ``sparse_loco``, compiles during the first exchange with
          each number of moves.
        - If a learner is gone before its move is refused, the blocks of that move stay
          done.

    References:
        Douillard et al., `DiLoCo: Distributed Low-Communication Training of Language
        Models`, 2023 (arXiv 2311.08105), and `Streaming DiLoCo with overlapping
        communication`, 2025 (arXiv 2501.18512). The protocol by which learners agree on
        the outer model (:mod:`bagua_jax.asynchrony._islands.versions`) is ours.

    Example:
        Two learners in the same program; usually each has its own:

        >>> import tempfile
        >>> from concurrent.futures import ThreadPoolExecutor
        >>> run = tempfile.mkdtemp()
        >>> def train(target):
        ...     with Island(run, np.zeros(2, np.float32), local_steps=1, first_quorum=2,
        ...                 outer_learning_rate=1.0, outer_momentum=0.0) as island:
        ...         params = island.params
        ...         return island.step(params + target).tolist()
        >>> with ThreadPoolExecutor() as pool:
        ...     list(pool.map(train, [1.0, 3.0]))
        [[2.0, 2.0], [2.0, 2.0]]
    """

    # These exist only in the process that talks to the store.
    _store: Store
    _facts: run_facts.Facts
    _members: Members
    _blocks: Blocks

    @_without_mesh
    def __init__(
        self,
        store: str | os.PathLike[str] | Store,
        params: Any,
        *,
        local_steps: int,
        compressor: Compressor | None = None,
        fragments: int = 1,
        staleness: int = 0,
        mixing: float | None = None,
        quorum: int | None = None,
        grace_s: float = 0.0,
        learner: int | None = None,
        outer_learning_rate: float = 0.7,
        outer_momentum: float = 0.9,
        outer_optimizer: optax.GradientTransformation | None = None,
        error_feedback: ErrorFeedback | Literal["auto"] = "auto",
        memory: Memory | None = None,
        aggregator: Aggregator | None = None,
        exchange: Averaging | None = None,
        weighted: bool = True,
        bucket_bytes: int = buckets.DEFAULT_BUCKET_BYTES,
        seed: int = 0,
        first_quorum: int = 1,
        discount: float = 1.0,
        most_late: int = 8,
        lease_s: float = 10.0,
        wait_s: float = math.inf,
        save_every: int = 20,
        secret: bytes | None = None,
        facts: Mapping[str, Any] | None = None,
        log: events.Log | None = None,
        arithmetic: Callable[[Any], Arithmetic] | None = None,
        last_move: bool = True,
        statistics: Callable[[Any], Any] | None = None,
        refuse_above: float = FACTOR,
        keep_states: int | None = None,
        signals: bool = True,
    ):
        rules = Rules(quorum, grace_s, first_quorum, discount, most_late, save_every)
        rules = rules._replace(
            local_steps=local_steps, refuse_above=refuse_above, keep_states=keep_states
        )
        _require_rules(rules, wait_s, lease_s, learner)
        _require_schedule(local_steps, fragments, staleness, mixing)
        _require_stateless(compressor)
        rate, momentum = outer_learning_rate, outer_momentum
        outer_sgd.refuse_changed(
            Island,
            outer_learning_rate=rate,
            outer_momentum=momentum,
            outer_optimizer=outer_optimizer,
        )
        optimizer = outer_optimizer or _default_optimizer(rate, momentum)
        make_exchange = functools.partial(
            averaging,
            "Island",
            compressor,
            "learners",
            plan=None if compressor is None else "all_gather",
            error_feedback=error_feedback,
            memory=memory,
            aggregator=aggregator,
            bucket_bytes=bucket_bytes,
        )
        averaged = exchange or make_exchange()
        is_unbiased = compressor is not None and compressor.facts.unbiased
        own_blocks = error_feedback == "none" or (
            error_feedback == "auto" and is_unbiased
        )
        weighted = weighted and aggregator is None
        settings = run_facts.Settings(
            arrays=model.describe(params, statistics, fragments, optimizer.init),
            stated={
                "local_steps": local_steps,
                "fragments": fragments,
                "compressor": compressor and compressor.facts.name,
                "aggregator": aggregator and aggregator.name,
                "outer_learning_rate": outer_learning_rate,
                "outer_momentum": outer_momentum,
                "discount": discount,
                "weighted": weighted,
                "bucket_bytes": bucket_bytes,
                **(facts or {}),
            },
            optimizer=optimizer,
            is_default_optimizer=outer_optimizer is None,
            compressor=compressor,
            is_default_exchange=not (exchange or aggregator or arithmetic),
            states_statistics=statistics is not None,
            possible_variance=None if statistics else model.possible_variance(params),
            own_blocks=own_blocks,
        )

        self.steps = self.lost = self.refused = self._first_step = 0
        self.waited_s = self.exchange_s = 0.0
        self._local_steps, self._staleness = local_steps, staleness
        self._wait_s, self._last_move, self._log = wait_s, last_move, log
        self._mixing = (0.5 if staleness else 0.0) if mixing is None else mixing
        self._started_at, self._left = time.monotonic(), threading.Event()
        self._takes_signals, self._signals = signals, stopping.Signals()
        self._gives_up = threading.Event()  # ends the waits for other learners
        self._loss: Any = None  # as `step` got it last
        self._reported_loss: float | None = None
        self._awaited: Fragment | None = None  # whose exchange the steps wait for
        self._team = team_of(jax.tree.leaves(params), fragments + 1)

        of_run, blocks_of_run = self._team.run(
            lambda: self._connect(store, secret, settings)
        )
        if exchange is None and blocks_of_run != own_blocks:
            averaged = make_exchange(own_blocks=blocks_of_run)
        self._make_fragments(
            params,
            model.marked(settings.arrays, of_run),
            fragments,
            arithmetic
            or (lambda x: OuterSteps(x, averaged, optimizer, seed, weighted)),
        )
        self._join(params, learner, lease_s, rules)

    def _connect(
        self, store: Any, secret: bytes | None, settings: run_facts.Settings
    ) -> tuple[list[int], bool]:
        """Open the store and check its facts.

        Returns:
            The indices of the run's statistics, and whether arrays have own blocks.
        """
        self._store = open_store(store, secret)
        self._facts = run_facts.agree(self._store, settings)
        return model.statistics_in(self._facts.arrays), self._facts.schema["own_blocks"]

    def _make_fragments(
        self,
        params: Any,
        arrays: Sequence[model.Array],
        count: int,
        make_steps: Callable[[Any], Arithmetic],
    ) -> None:
        """Divide the model, and compile the computations of each fragment."""
        self._fragments: list[Fragment] = []
        leaves = jax.tree.leaves(params)
        for p, indices in enumerate(model.divide(arrays, count)):
            part = [leaves[k] for k in indices]
            steps = make_steps(part) if p < count else MeanSteps(part)
            turn = min(p + 1, count) * self._local_steps // count
            fragment = Fragment(indices, steps, turn)
            fragment.compile(params, self._mixing)
            fragment.shared = self._team.share(steps, part)
            self._fragments.append(fragment)

    def _join(
        self, params: Any, learner: int | None, lease_s: float, rules: Rules
    ) -> None:
        """Take a number, and continue from the newest outer model."""

        @functools.cache
        def make_room() -> None:
            for p, fragment in enumerate(self._fragments):
                likes = jax.tree.leaves(fragment.shared.start(fragment.leaves(params)))
                States(self._store, str(p)).keep_newest(likes)

        def join() -> tuple[int, int, list[int]]:
            store, facts = self._store, np.frombuffer(self._facts.data, np.uint8)
            members = Members(store, learner, lease_s, self._report, make_room)
            self._members, self._blocks = members, Blocks(store, members)
            try:
                for p, fragment in enumerate(self._fragments):
                    own = str(p), fragment.shared, fragment.leaves(params)
                    fragment.chain = Chain(store, *own, facts, members, rules)
                    fragment.chain.join()
                for chain in self._chains:
                    chain.room.others = [x.room for x in self._chains if x is not chain]
                if self._has_moves_to_merge_alone():
                    for chain in self._chains:
                        chain.merge_rest()
            except BaseException:
                members.leave()
                raise
            step = max(chain.step for chain in self._chains)
            return members.number, step, [chain.version for chain in self._chains]

        self.learner, self._first_step, versions = self._team.run(join)
        self.params = params
        for fragment, version in zip(self._fragments, versions, strict=True):
            fragment.arrive_at(version)
            fragment.unsent = fragment.steps.nothing(fragment.outer)
            self.params = fragment.blend(self.params, mixing=0.0)

    def _has_moves_to_merge_alone(self) -> bool:
        """Whether moves wait for a record, and no other learner will write it."""
        return any(x.waiting() for x in self._chains) and self._is_alone()

    def _is_alone(self) -> bool:
        return patiently(self._members.is_alone, self._members.patience)

    @property
    def _chains(self) -> list[Chain]:
        return [one.chain for one in self._fragments if self._team.talks]

    @property
    def run_step(self) -> int:
        """The run's step, for learning-rate schedules and for the choice of data.

        It is :attr:`steps` plus the largest step that any learner had sent when this
        one joined. So it continues after a restart.
        """
        return self._first_step + self.steps

    @property
    def version(self) -> int:
        """The number of outer steps that this learner has merged in all fragments."""
        return min(fragment.version for fragment in self._fragments)

    @_without_mesh
    def step(self, params: Any, size: float = 1, loss: Any = None) -> Any:
        """End a local step, and exchange if an exchange is due.

        Args:
            params: the parameters after the step.
            size: the step's weight in the mean, such as its number of samples or
                tokens. It may be 0 or a fraction.
            loss: the step's loss. ``bagua-jax watch`` shows the last one of a round.

        Returns:
            The parameters for the next step. They may be donated.

        Raises:
            FloatingPointError: if this learner's model update is not finite. It is not
                sent, so the other learners are not affected. Also if three of its moves
                in a row were refused.
            KeyboardInterrupt: after Ctrl-C, when the step has ended.
            SystemExit: likewise after SIGTERM or SIGUSR1, with the status 128 + signal.
            RuntimeError: if another program has taken this learner's number, or the
                ``with`` block has ended.
        """
        if self._left.is_set():
            raise RuntimeError(
                "Island.step: this learner has left. Call it inside the `with` block."
            )
        self.steps, self.params = self.steps + 1, params
        self._loss = self._loss if loss is None else loss
        self._signals.raised = None  # the program has caught it, and goes on
        for fragment in self._fragments:
            fragment.size += size
            is_due = (self.steps - fragment.turn) % self._local_steps == 0
            if is_due and fragment.exchange is None:
                self._begin_exchange(fragment, self.params)
        has_waited = False
        for fragment in self._fragments:
            if fragment.exchange and self.steps >= fragment.begun + self._staleness:
                since, has_waited = time.monotonic(), True
                self._awaited = fragment
                has_ended = self._wait(fragment.exchange, self._wait_s, self.params)
                self._awaited = None
                self.waited_s += time.monotonic() - since
                if has_ended:
                    outcome = self._end_exchange(fragment)
                    self._write_event(fragment, outcome.who)
                    self.params = self._continue_from(fragment, outcome, self.params)
        if number := self._team.largest(self._signals.pending, has_waited):
            raise self._signals.exception(number)
        return self.params

    @_without_mesh
    def outer_params(self) -> Any:
        """Return a copy of the outer model, with the dtypes and shardings of params.

        Use it to evaluate or save the shared model; it also works after the ``with``
        block. The last result of :meth:`step` must not have been donated yet.

        The result is the model that :meth:`step` merged last, even if an exchange has
        received a newer one since. Fragments are exchanged in turn, so some of them may
        be ahead of :attr:`version`. After the ``with`` block, the learner that left
        last has the run's final model.
        """
        params = self.params
        for fragment in self._fragments:
            params = fragment.with_outer_model(params)
        return params

    def blocks(self, count: int) -> Iterator[int]:
        """Claim blocks of data, so that learners share a data set without overlap.

        Ask for the next block only after the last :meth:`step` on the current one. A
        block is done when these steps have been sent. Unfinished blocks of a learner
        that has died or left are offered again, from their beginning. A claim waits for
        the store, regardless of ``wait_s``.

        Args:
            count: number of blocks in the run, such as files times epochs.

        Yields:
            Block numbers below ``count``, until every block is done or claimed by a
            live learner.

        Example:
            >>> import tempfile
            >>> run, params = tempfile.mkdtemp(), np.zeros(2, np.float32)
            >>> with Island(run, params, local_steps=1) as island:
            ...     for block in island.blocks(4):
            ...         if block == 2:
            ...             break
            ...         params = island.step(params + 1)
            >>> with Island(run, params, local_steps=1) as island:
            ...     list(island.blocks(4))
            [2, 3]
        """
        why = "It counts blocks."
        arguments.require_at_least("Island.blocks", "count", count, 0, why)

        def attempt() -> int | None:
            self._mark_sent_blocks()
            return self._blocks.claim(count)

        def make_room() -> None:
            for one in self._fragments:
                if one.exchange is None or one.exchange.done():
                    one.chain.make_room()

        def claim() -> int | None:
            return patiently(lambda: making_room(attempt, make_room), self._left)

        while (block := _without_mesh(self._team.run)(claim, self.params)) is not None:
            yield block
            if self._team.talks:
                self._blocks.finish(self.steps)

    def __enter__(self) -> "Island":
        if self._takes_signals:
            self._signals = stopping.of_this_thread()
        self._signals.acquire()
        return self

    @_without_mesh
    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        """Finish running exchanges, send the last model update, and leave the run."""
        self._left.set()
        is_signal = error is not None and error is self._signals.raised
        failure = None if is_signal else error
        try:
            if failure is None:
                self._leave_in_peace(is_signal)
        except (Unreachable, FloatingPointError) as found:
            _log.warning("learner %d could not finish: %s", self.learner, found)
            failure = found
        finally:
            number = self._signals.release()
            self._close()
        if failure is not None and self._team.talks:
            # After other errors the learner is usually started again.
            if isinstance(failure, FloatingPointError):
                self._members.patience.clear()
                self._withdraw()
            lost = describe_unsent(self._report())
            _log.warning("learner %d has stopped. %s", self.learner, lost)
        if error is not None:
            return
        if number:  # it came after the last step
            raise stopping.exception_of(number)
        if isinstance(failure, FloatingPointError) or (failure and self._has_unsent):
            raise failure

    # --- leaving ---

    def _leave_in_peace(self, is_signal: bool) -> None:
        """Send the last move. If no other learner is left, merge and save."""
        if self._team.talks:
            self._members.patience.limit_s = _LEAVING_S
        is_sent = self._send_rest(is_signal)

        def finish() -> list[int] | None:
            for chain in self._chains:
                chain.finish_saving()
            self._withdraw()
            # Leave first: of two learners that leave together, one then finds none.
            self._members.leave()
            if not self._is_alone():
                return None
            merged = [chain.merge_rest() for chain in self._chains]
            for chain in self._chains:
                chain.save_newest()
            return [chain.version for chain in self._chains] if any(merged) else None

        if versions := self._team.run(finish):
            for fragment, version in zip(self._fragments, versions, strict=True):
                fragment.arrive_at(version)
        if not is_sent:
            steps = self.steps - min(fragment.begun for fragment in self._fragments)
            raise RuntimeError(
                f"Island: learner {self.learner} cannot send its last move, with "
                f"{steps} steps and its residual, because a later step has donated its "
                "parameters. Call `params = island.step(params)` before you leave the "
                "loop, or pass last_move=False to do without that move."
            )

    def _send_rest(self, is_signal: bool) -> bool:
        """Finish all exchanges, and send the unsent steps and the residual.

        Return ``False`` if these are lost, because the parameters were donated.
        """
        leaves = jax.tree.leaves(self.params)
        is_donated = any(isinstance(x, jax.Array) and x.is_deleted() for x in leaves)
        params, has_given_up = self.params, False
        for fragment in self._fragments:
            if (exchange := fragment.exchange) is None:
                continue
            self._awaited = fragment
            has_ended = not is_signal and self._wait(exchange, math.inf, params)
            if not (has_ended or self._team.wait(exchange, _NOTICE_S, params)):
                has_given_up = True
                self._gives_up.set()  # the move stays in the store
                self._team.wait(exchange)
            before, outcome = fragment.version, self._end_exchange(fragment)
            # Mixing with the old outer model would undo steps that still wait.
            if not is_donated and self._last_move and outcome.version != before:
                params = self._continue_from(fragment, outcome, params)
        for fragment in self._fragments if self._last_move else ():
            has_residual = fragment.residual > 0 and is_linear(fragment.steps)
            # A residual alone would halve the weight of a move that still waits.
            if self.steps > fragment.begun or (has_residual and not has_given_up):
                if is_donated:
                    return False
                self._team.wait(self._begin_exchange(fragment, params, True))
                if self._end_exchange(fragment).refusal:
                    break
        return True

    def _withdraw(self) -> None:
        self._members.patience.limit_s = _LEAVING_S
        for chain in self._chains:
            chain.withdraw()

    def _close(self) -> None:
        """End all threads at once, and release this learner's number."""
        for chain in self._chains:
            chain.stop(at_once=True)
        self._team.close()
        if self._team.talks:
            self._members.leave()

    # --- exchanges ---

    def _wait(self, exchange: Future, limit_s: float, after: Any) -> bool:
        """Wait for an exchange until a time limit or a signal; return whether it ended.

        No clock is read, so that all processes of an island decide alike.
        """
        while not self._team.wait(exchange, min(limit_s, _LOOK_S), after):
            limit_s -= _LOOK_S
            if limit_s <= 0 or self._team.largest(self._signals.pending, True):
                return False
        return True

    def _begin_exchange(
        self, fragment: Fragment, params: Any, is_last: bool = False
    ) -> Future:
        """Compress the model update of a fragment, and send it in a thread."""
        now, steps = self.steps, cast(Any, fragment.steps)
        start = fragment.outer, fragment.exact(params), fragment.unsent
        if is_last and is_linear(steps):
            message, fragment.offered = steps.rest(*start)
        else:
            counts = now - 1, (now - 1) // self._local_steps
            message, fragment.offered = steps.offer(*start, *counts, self.learner)
        loss, self._loss = self._loss, None
        found = self._team.gather((list(message), norms_of(fragment.offered), loss))
        # A move that has waited for several rounds is compared per round.
        rounds = max((now - fragment.begun) / self._local_steps, 1)
        size = fragment.close_round(now)

        def exchange() -> Outcome:
            since, chain = time.monotonic(), fragment.chain
            message, (residual, moved), loss = found
            if self._members.failure is not None:
                raise self._members.failure
            if math.isnan(residual):
                raise FloatingPointError(
                    f"Island: the parameters of learner {self.learner} are not finite "
                    f"after step {now}. Its move was not sent. Start it again, perhaps "
                    "with a lower learning rate."
                )
            if loss is not None:
                self._reported_loss = float(np.mean(np.asarray(loss, np.float64)))
            norm = float(moved) / rounds
            is_sent = self._send(fragment, message, now, size, norm, is_last)
            who = sorted({move.learner for move in chain.merged})
            took_s = time.monotonic() - since
            refusal, version = chain.refusal, chain.version
            return Outcome(is_sent, refusal, float(residual), version, who, took_s)

        fragment.exchange = self._team.begin(exchange)
        return fragment.exchange

    def _send(
        self,
        fragment: Fragment,
        message: list,
        now: int,
        size: float,
        norm: float,
        is_last: bool,
    ) -> bool:
        """Send a move and wait for its record; return whether it was sent."""
        chain, before = fragment.chain, fragment.sent
        if not is_last:
            self._members.count_me()
        notes = self._first_step + now, norm
        if is_sent := chain.send(message, fragment.version, size, is_last, *notes):
            # Drop the old residual; `_end_exchange` sets the new one.
            fragment.unsent, fragment.sent_into = None, chain.newest + 1
            fragment.sent = now
            with contextlib.suppress(Unreachable):  # it is repeated below
                self._mark_sent_blocks()
        else:
            self._blocks.lost()
        if not is_last:
            chain.follow(is_sent, self._gives_up.is_set)
        if chain.refusal:
            chain.retry(lambda: self._blocks.refused(before))
        chain.retry(self._mark_sent_blocks)
        return is_sent

    def _end_exchange(self, fragment: Fragment) -> Outcome:
        """Store an exchange's result, or raise its error."""
        assert fragment.exchange is not None
        outcome = Outcome(*fragment.exchange.result())
        fragment.arrive_at(outcome.version)
        if outcome.refusal:
            fragment.unsent = fragment.steps.nothing(fragment.outer)
            fragment.residual, self.refused = 0.0, self.refused + 1
        elif outcome.is_sent:
            fragment.unsent, fragment.residual = fragment.offered, outcome.residual
        else:
            self.lost += 1
        fragment.refusals = fragment.refusals + 1 if outcome.refusal else 0
        fragment.exchange = fragment.offered = None
        self.exchange_s += outcome.took_s
        if fragment.refusals >= _MOST_REFUSALS:
            raise FloatingPointError(
                f"Island: {outcome.refusal}. That is its third refused move in a row. "
                "Start it again with a lower learning rate. If such moves are "
                "intended, pass a larger refuse_above to all learners."
            )
        return outcome

    def _continue_from(self, fragment: Fragment, outcome: Outcome, params: Any) -> Any:
        """Return the parameters after an exchange; after a refusal, the outer model."""
        if not outcome.refusal:
            return fragment.blend(params, self._mixing)
        for one in self._fragments:
            params = one.blend(params, mixing=0.0)
        return params

    # --- reports to other learners ---

    @property
    def _sent(self) -> int:
        """The last step that all fragments have sent to the store."""
        return min(fragment.sent for fragment in self._fragments)

    @property
    def _has_unsent(self) -> bool:
        """Whether steps that should be in the run have not reached the store."""
        return self._last_move and self.steps > self._sent

    def _mark_sent_blocks(self) -> None:
        self._blocks.sent(self._sent, max(x.sent_into for x in self._fragments))

    def _write_event(self, fragment: Fragment, who: Sequence[int]) -> None:
        if self._log is not None and self._team.talks:
            p = self._fragments.index(fragment)
            number = fragment.version * len(self._fragments) + p
            times = fragment.begun, self.steps, False, fragment.began_s, time.time()
            events.write(self._log, events.Event(self.learner, number, (*who,), *times))

    def _report(self) -> dict[str, Any]:
        awaited = self._awaited
        return {
            "steps": self.steps,
            "waits": awaited is not None and awaited.chain.lacks_moves,
            "waited_s": round(self.waited_s, 2),
            "age_s": round(time.monotonic() - self._started_at, 3),
            "unsent_steps": self.steps - self._sent,
            "residual": math.hypot(*(one.residual for one in self._fragments)),
            "loss": self._reported_loss,
        }


# --- checks of arguments ---


def _require_counts(**counts: tuple[Any, int]) -> None:
    for name, (value, least) in counts.items():
        arguments.require_at_least("Island", name, value, least, "It is a count.")


def _require_schedule(
    local_steps: int, fragments: int, staleness: int, mixing: float | None
) -> None:
    _require_counts(
        local_steps=(local_steps, 1), fragments=(fragments, 1), staleness=(staleness, 0)
    )
    if fragments > local_steps or staleness >= local_steps:
        raise ValueError(
            f"Island: fragments must be at most local_steps={local_steps}, and "
            f"staleness must be less than that; got {fragments} and {staleness}."
        )
    arguments.require(
        0 <= (mixing or 0) <= 1, "Island: mixing must be in [0, 1]", mixing
    )


def _require_rules(
    rules: Rules, wait_s: float, lease_s: float, learner: int | None
) -> None:
    _require_counts(
        quorum=(1 if rules.quorum is None else rules.quorum, 1),
        first_quorum=(rules.first_quorum, 1),
        most_late=(rules.most_late, 1),
        save_every=(rules.save_every, 1),
        keep_states=(rules.keep_states or 0, 0),
    )
    grace_s, discount, factor = rules.grace_s, rules.discount, rules.refuse_above
    for is_valid, rule, value in (
        (grace_s >= 0, "grace_s must not be negative", grace_s),
        (wait_s >= 0, "wait_s must not be negative", wait_s),
        (lease_s > 0, "lease_s must be positive", lease_s),
        (0 < discount <= 1, "discount must be in (0, 1]", discount),
        (
            (learner or 0) in range(1 << 16),
            "learner must be an integer from 0 to 65,535",
            learner,
        ),
        (
            isinstance(factor, numbers.Real) and factor > 1,
            "refuse_above must be above 1, or math.inf to refuse no move",
            factor,
        ),
    ):
        arguments.require(is_valid, f"Island: {rule}", value)


def _require_stateless(compressor: Compressor | None) -> None:
    if compressor is not None and is_stateful(compressor):
        raise ValueError(
            f"Island: {compressor.facts.name} keeps state between steps, which a "
            "learner that joins later would not have. Use a stateless compressor."
        )


def _default_optimizer(rate: Any, momentum: Any) -> optax.GradientTransformation:
    """Check the options as ``diloco`` does, and return its outer optimizer."""
    for name, value in (("outer_learning_rate", rate), ("outer_momentum", momentum)):
        if not (value is None or callable(value)):  # no momentum, or a schedule
            arguments.require_options("Island", **{name: float(value)})
    return run_facts.default_optimizer(rate, momentum)
