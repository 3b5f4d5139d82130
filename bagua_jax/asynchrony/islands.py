"""Islands: learners that share an outer model, and may die, return and join."""

import functools
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, Literal, TypeVar, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import buckets, processes
from bagua_jax._internal import checks
from bagua_jax.aggregators import Aggregator
from bagua_jax.asynchrony import events
from bagua_jax.asynchrony._islands.blocks import Blocks
from bagua_jax.asynchrony._islands.members import Members, describe_unsent
from bagua_jax.asynchrony._islands.multihost import team_of
from bagua_jax.asynchrony._islands.versions import Chain, Rules
from bagua_jax.asynchrony._messages import read_facts, write_facts
from bagua_jax.asynchrony.hub import open_store
from bagua_jax.asynchrony.outer import Outer, OuterSteps
from bagua_jax.asynchrony.stores import Store, Unreachable, patiently
from bagua_jax.averaging import Averaging, averaging
from bagua_jax.compressors import Compressor
from bagua_jax.compressors.compatibility import is_stateful
from bagua_jax.error_feedback import ErrorFeedback, Memory

__all__ = ["Island"]

_log = logging.getLogger(__name__)
_Method = TypeVar("_Method", bound=Callable[..., Any])
_LIBRARY = "version of bagua-jax"
# Settings that the stores of earlier versions do not record.
_LATER_FACTS = "the outer state", "weighted", "bucket_bytes"


class _Fragment:
    """A part of the model that is exchanged on its own schedule."""

    chain: Chain  # only in the process that talks to the store

    def __init__(self, steps: OuterSteps, shared: Any, turn: int):
        self.steps, self.shared, self.turn = steps, shared, turn
        self.version = 0  # the outer version that the parameters continue from
        # That version's model; a running exchange may already have a newer one.
        self.merged: Any = None
        self.unsent: Any = None  # the residual: the model change not yet sent
        self.offered: Any = None  # the residual once the current update is sent
        self.residual = 0.0  # the norm of the residual
        self.exchange: Future | None = None
        self.begun = 0  # the step after which the exchange began
        self.began_s = 0.0
        # The sum of the `size` arguments of `Island.step` since the last exchange
        # began.
        self.size: Any = 0
        self.step_size = 1.0  # mean `size` per step in the previous round
        self.sent = 0  # the last step whose update has reached the store

    @property
    def outer(self) -> Any:
        """The outer model and the state of its optimizer."""
        return (self.chain if self.shared is self.steps else self.shared).outer

    def arrive_at(self, version: int) -> None:
        """Record a version and its outer model; no exchange may be running."""
        self.version, outer = version, self.outer
        self.merged = outer._replace(state=()) if isinstance(outer, Outer) else outer


def _without_mesh(method: _Method) -> _Method:
    """Run a method without the user's mesh.

    Compressors cannot slice arrays along the explicit axes of such a mesh.
    """

    @functools.wraps(method)
    def call(*args: Any, **options: Any) -> Any:
        if jax.sharding.get_abstract_mesh().empty:
            return method(*args, **options)
        with jax.set_mesh(None):
            return method(*args, **options)

    return cast(_Method, call)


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

    Args:
        store: a folder that all learners see, ``host:port`` of a hub that serves one
            (``bagua-jax hub``), ``s3://BUCKET/PREFIX``, or any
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
        lease_s: seconds without a step after which a learner is stalled. The others
            wait for it at most this long, and then ignore it until it makes progress.
        wait_s: the longest time that :meth:`step` may wait for an exchange. With 0 it
            never waits, and merges a late result at a later step.
        save_every: number of versions between two states that are saved for learners
            that join.
        secret: the hub's secret; by default it is read from the environment variable
            ``BAGUA_JAX_SECRET``.
        facts: other values that must be equal for all learners, by name.
        log: a file for :class:`~bagua_jax.asynchrony.Event`, one JSON line each.
        arithmetic: makes the :class:`~bagua_jax.asynchrony.outer.OuterSteps` of a
            fragment, for parameters that are not JAX arrays; ``None`` for the default.
        last_move: when the ``with`` block ends without an exception, leave the unsent
            steps and the residual in the store for the next version. This move is sent
            uncompressed. With an aggregator or ``weighted=False`` it is compressed, and
            the residual is lost.

    Raises:
        ValueError: if an argument is invalid, another learner has that number, or the
            run's settings differ. The message then names the field and both values.
        Unreachable: if the store gives no answer.

    Attributes:
        params: at first the newest outer model, with the dtypes and shardings of
            ``params``. Later the last result of :meth:`step`.
        learner: this learner's number.
        steps: local steps that were taken.
        waited_s: seconds that :meth:`step` has waited for exchanges.
        exchange_s: total seconds that exchanges took. If ``staleness`` allows, most of
            this time overlaps with local steps.
        lost: the number of moves that were too late to be sent.

    Communication:
        Every H steps a learner writes one message for each fragment, and reads one from
        every other learner. A learner that joins reads the outer model and the state of
        its optimizer once.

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
    _facts: np.ndarray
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
        arithmetic: Callable[[Any], Any] | None = None,
        last_move: bool = True,
    ):
        caller = "Island"
        for name, value, least in (
            ("local_steps", local_steps, 1),
            ("fragments", fragments, 1),
            ("staleness", staleness, 0),
            ("quorum", 1 if quorum is None else quorum, 1),
            ("first_quorum", first_quorum, 1),
            ("most_late", most_late, 1),
            ("save_every", save_every, 1),
        ):
            checks.require_at_least(caller, name, value, least, "It is a count.")
        if fragments > local_steps or staleness >= local_steps:
            raise ValueError(
                f"{caller}: fragments must be at most local_steps={local_steps}, and "
                f"staleness must be less than that; got {fragments} and {staleness}."
            )
        if not (grace_s >= 0 and wait_s >= 0 and lease_s > 0 and 0 < discount <= 1):
            raise ValueError(
                f"{caller}: grace_s and wait_s must not be negative, lease_s must be "
                f"positive and discount in (0, 1]; got {grace_s}, {wait_s}, {lease_s} "
                f"and {discount}."
            )
        if not (0 <= (mixing or 0) <= 1 and (learner or 0) in range(1 << 16)):
            raise ValueError(
                f"{caller}: mixing must be in [0, 1], and learner an integer from 0 to "
                f"65,535; got {mixing} and {learner}."
            )
        leaves = _require_leaves(params, fragments)
        if compressor is not None and is_stateful(compressor):
            raise ValueError(
                f"{caller}: {compressor.facts.name} keeps state between steps, which a "
                "learner that joins later would not have. Use a stateless compressor."
            )
        if outer_optimizer is None:
            rate, momentum = outer_learning_rate, outer_momentum
            outer_optimizer = optax.sgd(rate, momentum, nesterov=True)
        averaged = exchange or averaging(
            caller,
            compressor,
            "learners",
            plan=None if compressor is None else "all_gather",
            error_feedback=error_feedback,
            memory=memory,
            aggregator=aggregator,
            bucket_bytes=bucket_bytes,
        )
        weighted = weighted and aggregator is None
        make_steps = arithmetic or (
            lambda part: OuterSteps(part, averaged, outer_optimizer, seed, weighted)
        )

        self.steps, self.lost = 0, 0
        self.waited_s = self.exchange_s = 0.0
        self._local_steps, self._staleness = local_steps, staleness
        self._wait_s, self._last_move, self._log = wait_s, last_move, log
        self._mixing = (0.5 if staleness else 0.0) if mixing is None else mixing
        self._started_at, self._left = time.monotonic(), threading.Event()
        state = jax.eval_shape(outer_optimizer.init, leaves[::fragments])
        stated = {
            "the model": ", ".join(f"{x.dtype}{list(x.shape)}" for x in leaves),
            "local_steps": local_steps,
            "fragments": fragments,
            "compressor": compressor and compressor.facts.name,
            "aggregator": aggregator and aggregator.name,
            "outer_learning_rate": outer_learning_rate,
            "outer_momentum": outer_momentum,
            "discount": discount,
            "the outer state": f"{len(jax.tree.leaves(state))} arrays",
            "weighted": weighted,
            "bucket_bytes": bucket_bytes,
            _LIBRARY: processes.environment()[_LIBRARY],
            **(facts or {}),
        }
        written = write_facts({name: repr(value) for name, value in stated.items()})
        rules = Rules(quorum, grace_s, first_quorum, discount, most_late, save_every)
        self._team = team_of(leaves, fragments)
        self._fragments: list[_Fragment] = []

        def connect() -> None:
            self._store = open_store(store, secret)
            self._facts = _require_same_facts(self._store, written)

        self._team.run(connect)
        for p in range(fragments):
            steps = make_steps(leaves[p::fragments])
            if isinstance(steps, OuterSteps):
                steps.compile(leaves[p::fragments], self._mixing)
                steps.release()
            shared = self._team.share(steps, leaves[p::fragments])
            turn = (p + 1) * local_steps // fragments
            self._fragments.append(_Fragment(steps, shared, turn))

        def join() -> tuple[int, list[int]]:
            opened, agreed = self._store, self._facts
            self._members = members = Members(opened, learner, lease_s, self._report)
            self._blocks = Blocks(opened, members)
            try:
                for p, fragment in enumerate(self._fragments):
                    own = str(p), fragment.shared, leaves[p::fragments]
                    fragment.chain = Chain(opened, *own, agreed, members, rules)
                    fragment.chain.join()
            except BaseException:
                members.leave()
                raise
            return members.number, [one.chain.version for one in self._fragments]

        self.learner, versions = self._team.run(join)
        self.params = params
        for p, fragment in enumerate(self._fragments):
            fragment.arrive_at(versions[p])
            fragment.unsent = fragment.steps.nothing(fragment.outer)
            self.params = self._blend_fragment(p, self.params, mixing=0.0)

    @property
    def version(self) -> int:
        """The number of outer steps that this learner has merged in all fragments."""
        return min(fragment.version for fragment in self._fragments)

    @_without_mesh
    def step(self, params: Any, size: int = 1) -> Any:
        """End a local step, and exchange if an exchange is due.

        Args:
            params: the parameters after the step.
            size: the step's weight in the mean, such as its number of samples or
                tokens.

        Returns:
            The parameters for the next step. They may be donated.

        Raises:
            FloatingPointError: if this learner's model update is not finite. It is not
                sent, so the other learners are not affected.
            RuntimeError: if another program has taken this learner's number, or the
                ``with`` block has ended.
        """
        if self._left.is_set():
            raise RuntimeError(
                "Island.step: this learner has left. Call it inside the `with` block."
            )
        self.steps, self.params = self.steps + 1, params
        for p, fragment in enumerate(self._fragments):
            fragment.size += size
            is_due = (self.steps - fragment.turn) % self._local_steps == 0
            if is_due and fragment.exchange is None:
                self._begin_exchange(p, self._fragment_leaves(p, self.params))
            if fragment.exchange and self.steps >= fragment.begun + self._staleness:
                since = time.monotonic()
                ended = self._team.wait(fragment.exchange, self._wait_s, self.params)
                self.waited_s += time.monotonic() - since
                if ended:
                    self._write_event(p, self._end_exchange(fragment))
                    self.params = self._blend_fragment(p, self.params, self._mixing)
        return self.params

    @_without_mesh
    def outer_params(self) -> Any:
        """Return a copy of the outer model, with the dtypes and shardings of params.

        Use it to evaluate or save the shared model; it also works after the ``with``
        block. The last result of :meth:`step` must not have been donated yet.

        The result is the model that :meth:`step` merged last, even if an exchange has
        received a newer one since. Fragments are exchanged in turn, so some of them may
        be ahead of :attr:`version`.
        """
        params = self.params
        for p in range(len(self._fragments)):
            params = self._blend_fragment(p, params, mixing=0.0)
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
        checks.require_at_least("Island.blocks", "count", count, 0, "It counts blocks.")

        def claim() -> int | None:
            self._mark_sent_blocks()
            return patiently(lambda: self._blocks.claim(count), self._left)

        while (block := _without_mesh(self._team.run)(claim, self.params)) is not None:
            yield block
            if self._team.talks:
                self._blocks.finish(self.steps)

    def __enter__(self) -> "Island":
        return self

    @_without_mesh
    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        """Finish running exchanges, send the last model update, and leave the run."""
        self._left.set()
        chains = [one.chain for one in self._fragments if self._team.talks]
        try:
            if error is None:
                for chain in chains:
                    chain.stop(at_once=False)
                self._send_rest()
                for chain in chains:
                    chain.finish_saving()
        except (Unreachable, FloatingPointError) as failure:
            _log.warning("learner %d: the last move is lost: %s", self.learner, failure)
            error = failure
        finally:
            for chain in chains:
                chain.stop(at_once=True)
            self._team.close()
            if self._team.talks:
                self._members.leave()
        # After other errors the learner is usually started again.
        if error is None or isinstance(error, FloatingPointError):
            for chain in chains:
                chain.withdraw()
        if error is not None and self._team.talks:
            lost = describe_unsent(self._report())
            _log.warning("learner %d has stopped. %s", self.learner, lost)

    # --- exchanges ---

    def _fragment_leaves(self, p: int, params: Any) -> list[Any]:
        return jax.tree.leaves(params)[p :: len(self._fragments)]

    def _begin_exchange(self, p: int, own: list[Any], is_last: bool = False) -> Future:
        """Compress the model update of fragment ``p``, and send it in a thread."""
        fragment, now = self._fragments[p], self.steps
        steps, start = fragment.steps, (fragment.outer, own, fragment.unsent)
        if is_last and getattr(steps, "is_linear", False):
            message, fragment.offered = steps.rest(*start)
        else:
            counts = now - 1, (now - 1) // self._local_steps
            message, fragment.offered = steps.offer(*start, *counts, self.learner)
        norm = getattr(fragment.offered, "norm", 0.0)
        message, norm = self._team.gather((list(message), norm))
        size = self._close_round(fragment, is_last)

        def exchange() -> tuple[bool, float, int, list[int], float]:
            since, chain = time.monotonic(), fragment.chain
            if self._members.failure is not None:
                raise self._members.failure
            if math.isnan(norm):
                raise FloatingPointError(
                    f"Island: the parameters of learner {self.learner} are not finite "
                    f"after step {now}. Its move was not sent. Start it again, perhaps "
                    "with a lower learning rate."
                )
            if not is_last:
                self._members.count_me()
            if is_sent := chain.send(message, fragment.version, size, is_last):
                # Drop the old residual; `_end_exchange` sets the new one.
                fragment.sent, fragment.unsent = now, None
                self._mark_sent_blocks()
            else:
                self._blocks.lost()
            if not is_last:
                chain.follow(is_sent)
            who = sorted({move.learner for move in chain.merged})
            return is_sent, float(norm), chain.version, who, time.monotonic() - since

        fragment.exchange = self._team.begin(exchange)
        return fragment.exchange

    def _close_round(self, fragment: _Fragment, is_last: bool) -> int:
        """Return the size of this round's model update, and start the next round.

        The size is the sum of the ``size`` arguments of :meth:`step`. It weights the
        update in the mean over learners.
        """
        size = float(fragment.size)
        if not 0 <= size < math.inf:
            raise ValueError(
                "Island.step: size must be a count, such as the number of tokens; the "
                f"sizes of this round add up to {size}."
            )
        if self.steps > fragment.begun:
            fragment.step_size = size / (self.steps - fragment.begun)
        # Give the last update the weight of a full round. It may hold only the
        # compression residual and no steps, and would then have no weight.
        if is_last:
            size = fragment.step_size * self._local_steps
        fragment.begun, fragment.began_s, fragment.size = self.steps, time.time(), 0
        return max(round(size), 1)

    def _end_exchange(self, fragment: _Fragment) -> list[int]:
        """Store an exchange's result, or raise its error; return who took part."""
        assert fragment.exchange is not None
        is_sent, norm, version, who, took_s = fragment.exchange.result()
        fragment.arrive_at(version)
        if is_sent:
            fragment.unsent, fragment.residual = fragment.offered, norm
        fragment.exchange = fragment.offered = None
        self.lost, self.exchange_s = self.lost + (not is_sent), self.exchange_s + took_s
        return who

    def _send_rest(self) -> None:
        """Finish all exchanges, and send the unsent steps and the residual."""
        leaves = jax.tree.leaves(self.params)
        is_donated = any(isinstance(x, jax.Array) and x.is_deleted() for x in leaves)
        params = self.params
        for p, fragment in enumerate(self._fragments):
            if fragment.exchange is not None:
                self._team.wait(fragment.exchange, after=params)
                self._end_exchange(fragment)
                if not is_donated and self._last_move:
                    params = self._blend_fragment(p, params, self._mixing)
        if is_donated and self._last_move:
            _log.warning(
                "learner %d sends no last move, because its parameters were donated: "
                "leave the loop after `island.step`, not before it. %s",
                self.learner,
                describe_unsent(self._report()),
            )
        elif self._last_move:
            for p, fragment in enumerate(self._fragments):
                has_residual = fragment.residual > 0 and fragment.steps.is_linear
                if self.steps > fragment.begun or has_residual:
                    self._team.wait(
                        self._begin_exchange(
                            p, self._fragment_leaves(p, params), is_last=True
                        )
                    )
                    self._end_exchange(fragment)

    def _blend_fragment(self, p: int, params: Any, mixing: float) -> Any:
        fragment, (leaves, structure) = self._fragments[p], jax.tree.flatten(params)
        part = slice(p, None, len(self._fragments))
        leaves[part] = fragment.steps.blend(leaves[part], fragment.merged, mixing)
        return structure.unflatten(leaves)

    # --- reports to other learners ---

    @property
    def _sent(self) -> int:
        """The last step that all fragments have sent to the store."""
        return min(fragment.sent for fragment in self._fragments)

    def _mark_sent_blocks(self) -> None:
        patiently(lambda: self._blocks.sent(self._sent), self._left)

    def _write_event(self, p: int, who: list[int]) -> None:
        if self._log is not None and self._team.talks:
            fragment = self._fragments[p]
            number = fragment.version * len(self._fragments) + p
            times = fragment.begun, self.steps, False, fragment.began_s, time.time()
            events.write(self._log, events.Event(self.learner, number, (*who,), *times))

    def _report(self) -> dict[str, Any]:
        return {
            "steps": self.steps,
            "waited_s": round(self.waited_s, 2),
            "age_s": round(time.monotonic() - self._started_at, 3),
            "unsent_steps": self.steps - self._sent,
            "residual": math.hypot(*(one.residual for one in self._fragments)),
        }


def _require_leaves(params: Any, fragments: int) -> list[Any]:
    """Return the leaves, if they can be averaged and divided among the fragments."""
    for path, leaf in jax.tree.leaves_with_path(params):
        if not (hasattr(leaf, "dtype") and jnp.issubdtype(leaf.dtype, jnp.inexact)):
            raise ValueError(
                "Island: params must be arrays of floats, and "
                f"params{jax.tree_util.keystr(path)} is of type "
                f"{getattr(leaf, 'dtype', type(leaf).__name__)}. Pass the trained "
                "arrays only, such as nnx.state(model, nnx.Param) or "
                "eqx.filter(model, eqx.is_inexact_array)."
            )
    leaves = jax.tree.leaves(params)
    if len(leaves) < fragments:
        raise ValueError(
            f"Island: fragments must be at most the {len(leaves)} arrays of params, "
            f"got {fragments}. An array is never split."
        )
    return leaves


def _require_same_facts(store: Store, facts: np.ndarray) -> np.ndarray:
    """Return the run's settings, storing ours if it has none; raise if ours differ."""
    # The first read is not retried, so it raises if the store is unreachable.
    found, never = store.get("facts"), threading.Event()
    while not found:
        patiently(lambda: store.put("facts", facts.tobytes(), once=True), never)
        found = patiently(lambda: store.get("facts"), never)
    agreed = np.frombuffer(found, np.uint8)
    own, theirs = read_facts(facts), read_facts(agreed)
    theirs = {name: own[name] for name in _LATER_FACTS} | theirs
    versions = theirs.pop(_LIBRARY, None), own.pop(_LIBRARY)
    if differs := processes.differences(own, "this learner", theirs, "the run"):
        raise ValueError(f"Island: {differs}. Use the same values, or another store.")
    # Only warn, because later versions must be able to open a stored run.
    if versions[0] != versions[1]:
        _log.warning(
            "the run began with bagua-jax %s, and this is %s. All learners that train "
            "at the same time should have the same version.",
            *versions,
        )
    return agreed
