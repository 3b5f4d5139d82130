"""Pair gossip: workers average with one peer at a time, and may fail and restart."""

import collections
import logging
import random
import secrets
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from bagua_jax import buckets, processes
from bagua_jax._internal.warning import warn
from bagua_jax.asynchrony import events
from bagua_jax.asynchrony._messages import (
    Different,
    Kind,
    Layout,
    Message,
    Refused,
    decode,
    encode,
    read_facts,
    write_facts,
)
from bagua_jax.asynchrony.replica import Moment, Replica
from bagua_jax.compressors import Compressor, identity
from bagua_jax.compressors.numerics import all_finite
from bagua_jax.processes._sockets import Server, endpoint, require_secret, require_zmq

__all__ = ["PairArithmetic", "PairGossip"]

_log = logging.getLogger(__name__)

Vectors = tuple[jax.Array, ...]


class PairArithmetic:
    r"""The arithmetic of an exchange: the same on both sides, and in a replay.

    Workers a and b have the models x_a and x_b, and send snapshots y_a and y_b of them.
    In full precision each side moves half way to the other's snapshot,

    .. math:: x_a \leftarrow x_a + \tfrac12 (y_b - y_a),\qquad
              x_b \leftarrow x_b + \tfrac12 (y_a - y_b)

    and the two corrections add up to zero, bit for bit: the mean is conserved. With a
    compressor C both sides hold the same reference r, at first the mean of their first
    exchange, which is in full precision. They send :math:`q_i = C(y_i - r)`, and

    .. math:: x_a \leftarrow x_a + \tfrac12 (q_b - q_a),\quad
              x_b \leftarrow x_b + \tfrac12 (q_a - q_b),\quad
              r \leftarrow r + \tfrac12 (q_a + q_b)

    The corrections still add up to zero. The compression error, :math:`y_i - r - q_i`,
    is exactly how far the model is from the new reference, so it is sent the next time:
    the difference acts as error feedback. The compressed vector shrinks as the two
    models get closer, and for a contraction the only fixed point is exact agreement.
    If the models themselves were compressed, they could only agree up to the
    compressor's resolution.

    Args:
        params: one worker's parameters, for shapes and dtypes.
        compressor: C, stateless and a contraction; ``None`` for full precision.
        seed: random seed of a stochastic compressor; it is combined with the numbers of
            the exchange and the worker.

    Raises:
        ValueError: if the compressor keeps state, or is not a contraction.

    Warns:
        UserWarning: if an unbiased compressor states no omega.
    """

    def __init__(
        self, params: Any, compressor: Compressor | None = None, seed: int = 0
    ):
        wide = jax.eval_shape(lambda x: optax.tree.cast(x, jnp.float32), params)
        plan = buckets.plan(wide)
        vectors = jax.eval_shape(plan.pack, wide)
        key = jax.random.key(seed)
        self.keeps_references = compressor is not None
        if compressor is None:
            compressor = identity()
        else:
            _require_contraction(compressor, vectors)

        def compress(y, reference, exchange, worker):
            own = jax.random.fold_in(jax.random.fold_in(key, exchange), worker)
            return [
                compressor.compress(jax.random.fold_in(own, b), y - r, ())[0]
                for b, (y, r) in enumerate(zip(y, reference, strict=True))
            ]

        def decompress(payload):
            pairs = zip(payload, vectors, strict=True)
            return tuple(compressor.decompress(p, like) for p, like in pairs)

        def average_pair(mine, theirs, reference):
            half = [0.5 * (b - a) for a, b in zip(mine, theirs, strict=True)]
            new_reference = tuple(
                r + 0.5 * (a + b)
                for a, b, r in zip(mine, theirs, reference, strict=True)
            )
            finite = jnp.all(jnp.stack([all_finite(h) for h in half]))
            return plan.unpack(half), new_reference, finite

        number = jax.ShapeDtypeStruct((), jnp.uint32)
        self.pack = _compile(
            lambda x: plan.pack(optax.tree.cast(x, jnp.float32)), params
        )
        self.unpack = _compile(plan.unpack, vectors)
        self.meet = _compile(average_pair, vectors, vectors, vectors)
        self.nothing: Vectors = tuple(jnp.zeros(v.shape, v.dtype) for v in vectors)
        payload = jax.eval_shape(compress, vectors, vectors, number, number)
        if self.keeps_references:
            self._compress = _compile(compress, vectors, vectors, number, number)
            self._decompress = _compile(decompress, payload)
        self._payload_treedef = jax.tree.structure(payload)
        self.full = tuple(vectors)
        self.compressed = tuple(jax.tree.leaves(payload))

    def code(self, y: Vectors, reference: Vectors, exchange: int, worker: int) -> tuple:
        """Compress the snapshot ``y`` minus ``reference``; return arrays to send."""
        low = np.uint32(exchange & 0xFFFFFFFF)
        payload = self._compress(y, reference, low, np.uint32(worker))
        return tuple(map(np.asarray, jax.tree.leaves(payload)))

    def read(self, arrays: Sequence[Any]) -> Vectors:
        """Decompress the result of :meth:`code`."""
        leaves = [jnp.asarray(array) for array in arrays]
        return self._decompress(jax.tree.unflatten(self._payload_treedef, leaves))

    def replayed(self) -> Any:
        """Return the function that :func:`bagua_jax.asynchrony.replay` needs.

        Returns:
            ``(number, workers, snapshots) -> corrections``, which keeps the references
            of all pairs.
        """
        references: dict[frozenset[int], Vectors] = {}

        def exchange(number, workers, snapshots):
            ys = [self.pack(snapshot) for snapshot in snapshots]
            pair = frozenset(workers)
            reference = references.get(pair, self.nothing)
            if pair in references:
                ys = [
                    self.read(self.code(y, reference, number, worker))
                    for worker, y in zip(workers, ys, strict=True)
                ]
            first, new_reference, _ = self.meet(ys[0], ys[1], reference)
            second, _, _ = self.meet(ys[1], ys[0], reference)
            if self.keeps_references:
                references[pair] = new_reference
            return [first, second]

        return exchange


def _compile(function: Any, *like: Any) -> Any:
    return jax.jit(function).lower(*like).compile()


def _require_contraction(compressor: Compressor, vectors: Vectors) -> None:
    facts, d = compressor.facts, max(v.size for v in vectors)
    if jax.tree.leaves(jax.eval_shape(compressor.init, vectors[0])):
        raise ValueError(
            f"PairGossip: {facts.name} keeps state between steps, and the two sides "
            "of a pair would have different states. Use a stateless compressor."
        )
    omega = facts.omega(d) if facts.omega else 0.0
    delta = facts.delta(d) if facts.delta else 1.0 if facts.unbiased else None
    if omega >= 1 or delta is None or delta <= 0:
        known = f"omega={omega:.3g}" if facts.unbiased else f"delta={delta}"
        raise ValueError(
            f"PairGossip: {facts.name} is not a contraction at d={d} ({known}), so "
            "differences to the pair's reference would grow. Use minmax_uint8, "
            "blockwise, or topk."
        )
    if facts.omega is None and facts.delta is None:
        warn(
            f"PairGossip: omega must be below 1, and the facts of {facts.name} state "
            "no omega, so differences to the pair's reference may grow. State omega in "
            "its CompressorFacts, or use minmax_uint8, blockwise, or topk."
        )


class _Request(NamedTuple):
    """An exchange that this worker asked for."""

    peer: int
    exchange: int
    late: float  # time of the next retry or timeout
    until: float = 0.0  # time to give up after the commit was sent
    give: Message | None = None  # the GIVE message with this worker's payload
    give_again: bool = False  # resend the payload once there is a connection
    taken: Moment = Moment(0, False)
    mine: Vectors = ()
    theirs: Vectors | None = None  # the peer's offer; set when the commit is sent
    reference: Vectors = ()


class _Grant(NamedTuple):
    """An exchange that a peer asked for, from the grant until the commit."""

    peer: int
    exchange: int
    until: float
    # Number of the exchange that produced `reference`; 0 if there is no reference.
    reference_of: int
    taken: Moment
    mine: Vectors
    reference: Vectors
    theirs: Vectors | None = None  # the peer's decoded payload


class PairGossip:
    r"""Average with one other worker at a time, in the background of training.

    Asynchronous decentralized SGD: a worker trains by itself, and a thread averages its
    model with that of a random peer, again and again. There is no barrier and no
    ``jax.distributed``. Every worker is an ordinary JAX program that knows the others'
    addresses. It may die and restart.

    Each exchange is a transaction. One worker asks, and its peer *grants* the request
    or answers BUSY immediately, so that requests cannot deadlock in a cycle. Then both
    snapshots travel at the same time: the requester *gives* its snapshot, and the peer
    *offers* its own. When the requester has the offer, it *commits*. When the peer has
    this commit and the requester's snapshot, it applies its correction and replies
    *done*. The requester then applies the negative of that correction. If an answer is
    lost, the request is repeated, and nothing is applied twice. So only local steps
    change the mean of the models. The exception is a worker that dies, because its
    progress is lost. A peer that does not answer for three times ``timeout_s`` is
    considered dead.

    A peer that gives no answer for ``timeout_s`` (its worker has died or hangs, or a
    link is cut) is *unreachable* until it answers again. Training and exchanges with
    others continue. The logger ``bagua_jax.asynchrony.pairs`` reports when a peer
    becomes unreachable, and when it is back.

    A worker that starts asks the others for their progress. If all are at the start, it
    begins with its own parameters. If one is ahead, it copies that worker's parameters
    and step count before its first step. A worker that resumes from saved parameters
    (its replica already has steps) keeps its own.

    Args:
        replica: this worker's replica. All workers start from the same parameters, or
            from their saved ones.
        worker: this worker's index in the list of addresses.
        addresses: ``host:port`` of every worker, loopback or private.
        secret: at least 16 random bytes, the same for all. Workers authenticate one
            another with keys derived from it; the traffic is encrypted.
        compressor: compresses the payloads; see :class:`PairArithmetic`.
            With a compressor, a reference model is kept for every peer, in float32.
        neighbours: the peers to ask; ``None`` means all. The graph must be connected.
        log: receives the events, one JSON line each; ``None`` for no log.
        interval_s: seconds to pause after an exchange that this worker asked for.
        timeout_s: how long to wait for an answer. It must exceed the time to send a
            payload. After a timeout the peer is not asked again for this long.
        patience_s: how long a worker that starts early waits for the others to start.
        facts: values that must be equal for all workers, by name. These are always
            compared: the model, the number of workers, the compressor, the versions of
            jax and of this package, and the package's source.
        seed: random seed of a stochastic compressor. The pairs and times of exchanges
            are not reproducible, but the log records them.

    Raises:
        ImportError: if pyzmq is not installed.
        ValueError: if an argument is invalid. On entering the ``with`` block, also if
            the facts of a running worker differ; the message has that worker's number,
            the names of the facts and both values.
        OSError: on entering the ``with`` block, if the address is in use.

    Attributes:
        refused: how many messages were refused, by reason.
        strangers: how many connections were closed before authentication, by
            reason.
        exchanges: how many exchanges this worker took part in.
        unreachable: the peers that give no answer now.

    Communication:
        An exchange sends the payload of the whole model once in each direction, both at
        the same time, and four short messages.

    Notes:
        A connection that has not proved the secret is closed after 5 s or 4,096 bytes.
        The oldest one is also closed if there are more than 64, or to keep 64 file
        descriptors free (or a quarter of the process's limit). At most 100 connections
        are accepted per second, and the others wait in the kernel. ``strangers`` also
        counts a worker with a wrong secret. If a save finds no free descriptor, it
        waits up to 10 s.

        Peers may have four connections per worker; one more closes the one that has
        been silent for longest.

        A message is a header of 48 bytes and raw arrays of known shapes. The header has
        a fingerprint of the ``facts``, to which the command adds its config. Other
        sizes, kinds and fingerprints are counted in ``refused``.

    References:
        Lian et al., `Asynchronous Decentralized Parallel Stochastic Gradient Descent`,
        2018 (AD-PSGD). The transaction, and compressed differences to a reference of
        the pair, are ours.

    Example:
        In every worker's own program::

            replica = Replica(params)
            with PairGossip(replica, worker=i, addresses=addresses, secret=secret):
                while replica.steps < 1000:
                    loss = replica.step(local_step)
    """

    def __init__(
        self,
        replica: Replica,
        *,
        worker: int,
        addresses: Sequence[str],
        secret: bytes,
        compressor: Compressor | None = None,
        neighbours: Sequence[int] | None = None,
        log: events.Log | None = None,
        interval_s: float = 0.0,
        timeout_s: float = 5.0,
        patience_s: float = 60.0,
        facts: Mapping[str, Any] | None = None,
        seed: int = 0,
    ):
        require_zmq()
        require_secret(secret)
        n = len(addresses)
        endpoints = [endpoint(address) for address in addresses]
        if n < 2 or not 0 <= worker < n or len(set(endpoints)) < n:
            raise ValueError(
                "PairGossip: addresses must be two or more different addresses, and "
                f"worker an index into them; got worker={worker} and {list(addresses)}."
            )
        others = [peer for peer in range(n) if peer != worker]
        asked = others if neighbours is None else sorted(set(neighbours))
        if not asked or not set(asked) <= set(others):
            raise ValueError(
                f"PairGossip: neighbours must be workers other than {worker}, from 0 "
                f"to {n - 1}; got {neighbours}."
            )
        if timeout_s <= 0 or interval_s < 0 or patience_s < 0:
            raise ValueError(
                "PairGossip: timeout_s must be positive, interval_s and patience_s not "
                f"negative; got {timeout_s}, {interval_s} and {patience_s}."
            )
        self.worker, self.refused = worker, collections.Counter[str]()
        self.strangers = collections.Counter[str]()
        self.exchanges = 0
        self._replica, self._addresses, self._secret = replica, addresses, secret
        self._neighbours, self._peers, self._log = asked, others, log
        self._interval_s, self._timeout_s = interval_s, timeout_s
        self._patience_s = patience_s
        self._random = random.Random()

        params, _ = replica.snapshot()
        self._arithmetic = PairArithmetic(params, compressor, seed)
        leaves = [f"{x.dtype}{list(x.shape)}" for x in jax.tree.leaves(params)]
        all_facts = {
            "model": ", ".join(leaves),
            "workers": n,
            "compressor": compressor.facts.name if compressor else None,
            **processes.environment(),
            **(facts or {}),
        }
        self._facts = write_facts({name: repr(v) for name, v in all_facts.items()})
        self._layout = Layout(
            self._arithmetic.full,
            self._arithmetic.compressed,
            n,
            self._facts.tobytes(),
        )
        self._mismatched_peers: set[int] = set()  # peers whose facts differ from ours
        self._requested: _Request | None = None
        self._granted: _Grant | None = None
        self._last_applied: dict[int, int] = {}  # peer -> exchange number
        self._references: dict[int, tuple[int, Vectors]] = {}
        self._pause_until = 0.0
        self._avoid_until: dict[int, float] = {}  # peer -> time of the next attempt
        self._last_heard_at: dict[int, float] = {}  # time of each peer's last message
        self._unanswered_since: dict[int, float] = {}  # the peers that owe an answer
        self.unreachable: set[int] = set()
        self._min_steps: dict[int, int] = {}  # fewest steps that each peer reported
        self._finished_peers: set[int] = set()
        # Number of the request for a peer's model, which the STATE reply must carry.
        self._pending_pull: int | None = None
        self._finished_since = 0.0
        self._joined = threading.Event()
        self._leave_at_once = False
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="pairs", daemon=True)

    def __enter__(self) -> "PairGossip":
        self._server = Server(
            self._addresses[self.worker],
            self._secret,
            self._layout.largest,
            most=4 * len(self._addresses),
        )
        self.strangers = self._server.door.closed
        connect, addresses = self._server.connect, self._addresses
        self._clients = {peer: connect(addresses[peer]) for peer in self._peers}
        self._thread.start()
        while not self._joined.wait(0.1):
            if not self._thread.is_alive():
                break
        if self._failure is not None:
            raise self._failure
        return self

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        """Keep answering requests until all peers have finished or are gone."""
        self._leave_at_once = error is not None
        self._replica.finished = True
        self._thread.join()  # the thread ends, because all its waits have timeouts
        if error is None and self._failure is not None:
            raise self._failure

    # --- the thread ---

    def _run(self) -> None:
        try:
            self._join_peers()
            self._joined.set()
            while not self._may_leave():
                # Wake exactly when the pause ends. Otherwise two workers whose requests
                # collided would wake together, despite their random pauses.
                rest_s = self._pause_until - time.monotonic()
                self._handle_messages(min(rest_s, 0.02) if rest_s > 0 else 0.02)
                self._handle_timers()
                if self._requested is None and self._granted is None:
                    self._replica.give_up()  # an exchange may have been abandoned
        except BaseException as error:
            self._failure = error
            self._replica.fail(error)
        finally:
            self._server.close()

    def _join_peers(self) -> None:
        """Ask the others for their steps, and copy the model of one that is ahead.

        A peer that ever reported 0 steps started together with this worker, so it does
        not count as ahead.
        """
        begun = time.monotonic()
        ahead_since = asked_at = 0.0
        while len(self._min_steps) < len(self._peers):
            now = time.monotonic()
            if any(self._min_steps.values()):
                ahead_since = ahead_since or now
                if now > ahead_since + 0.2:
                    break
            if now > begun + self._patience_s or self._leave_at_once:
                break
            if now > asked_at + 0.05:
                asked_at = now
                for peer in self._peers:
                    if peer not in self._min_steps:
                        self._send_request(peer, Kind.PING)
            self._handle_messages(0.02)
        for peer in sorted(self._min_steps, key=lambda peer: -self._min_steps[peer]):
            if not self._min_steps[peer] or self._replica.steps:
                break
            self._pending_pull = self._send_request(peer, Kind.PULL)
            deadline = time.monotonic() + self._timeout_s
            while self._pending_pull and time.monotonic() < deadline:
                self._handle_messages(0.02)
            self._pending_pull = None

    def _handle_messages(self, wait_s: float) -> None:
        """Read and answer the messages that have arrived."""
        zmq = require_zmq()
        poller = zmq.Poller()
        for each in (self._server.socket, *self._clients.values()):
            poller.register(each, zmq.POLLIN)
        ready = {each for each, _ in poller.poll(1000 * wait_s)}
        if self._server.socket in ready:
            while frames := _receive(self._server.socket):
                if len(frames) != 2:
                    self.refused["not one frame"] += 1
                elif message := self._parse_and_record(frames[1], frames[0]):
                    for reply in self._replies_to(message):
                        self._send_reply(frames[0], reply)
        for peer, client in list(self._clients.items()):
            while client in ready and (frames := _receive(client)):
                if len(frames) != 1:
                    self.refused["not one frame"] += 1
                elif message := self._parse_and_record(frames[0]):
                    if message.worker == peer and message.kind is Kind.FACTS:
                        self._report_mismatch(message)
                    elif message.worker == peer:
                        self._handle_reply(message)
                    else:
                        self.refused["a reply in another's name"] += 1

    def _send_reply(self, sender: bytes, message: Message) -> None:
        _send(self._server.socket, [sender, encode(message, self._layout)])

    def _parse_and_record(self, data: bytes, sender: bytes = b"") -> Message | None:
        try:
            message = decode(data, self._layout)
            if message.worker == self.worker:
                raise Refused("a message in this worker's name")
            if message.kind is Kind.FACTS:
                if sender:
                    raise Refused("a reply where questions come")
                return message
        except Refused as reason:
            self.refused[str(reason)] += 1
            if sender and isinstance(reason, Different):
                reply = self._make_message(Kind.FACTS, 0, arrays=(self._facts,))
                self._send_reply(sender, reply)
            return None
        self._last_heard_at[message.worker] = time.monotonic()
        min_steps = self._min_steps.get(message.worker, message.steps)
        self._min_steps[message.worker] = min(min_steps, message.steps)
        if message.finished:
            self._finished_peers.add(message.worker)
        else:
            self._finished_peers.discard(message.worker)
        return message

    def _report_mismatch(self, message: Message) -> None:
        """Report how a peer differs; fail if this worker has not started training."""
        peer = message.worker
        try:
            theirs = read_facts(message.arrays[0])
        except Refused as reason:
            self.refused[str(reason)] += 1
            return
        differs = processes.differences(
            read_facts(self._facts), f"worker {self.worker}", theirs, f"worker {peer}"
        )
        if not differs:
            self.refused["facts that are the same"] += 1
            return
        text = (
            f"PairGossip: worker {self.worker} differs from worker {peer} "
            f"({self._addresses[peer]}): {differs}. Start all with the same code, "
            "versions and settings."
        )
        if not self._joined.is_set():
            raise ValueError(text)
        if peer not in self._mismatched_peers:
            self._mismatched_peers.add(peer)
            _log.warning("%s Training continues without it.", text)

    def _make_message(self, kind: Kind, exchange: int, **fields: Any) -> Message:
        has_finished = self._replica.finished and self._requested is None
        steps = self._replica.steps
        return Message(
            kind, self.worker, exchange, steps=steps, finished=has_finished, **fields
        )

    def _send_request(self, peer: int, kind: Kind, **fields: Any) -> int | None:
        """Send a request; return its number, or ``None`` without a connection."""
        number = secrets.randbits(63) | 1
        message = self._make_message(kind, number, **fields)
        self._unanswered_since.setdefault(peer, time.monotonic())
        return number if self._send_to_peer(peer, message) else None

    # --- answering requests ---

    def _replies_to(self, message: Message) -> Iterator[Message]:
        number = message.exchange
        if message.kind is Kind.PING:
            yield self._make_message(Kind.PONG, number)
        elif message.kind is Kind.PULL:
            params, moment = self._replica.snapshot()
            arrays = tuple(map(np.asarray, self._arithmetic.pack(params)))
            reply = self._make_message(Kind.STATE, number, arrays=arrays)
            yield reply._replace(steps=moment.steps)
        elif message.kind is Kind.ASK:
            yield from self._grant(message)
        elif message.kind is Kind.GIVE:
            self._store_payload(message)
        elif message.kind is Kind.COMMIT:
            yield self._make_message(self._apply_commit(message), number)
        else:
            self.refused["a reply where questions come"] += 1

    def _grant(self, message: Message) -> Iterator[Message]:
        peer, number = message.worker, message.exchange
        granted_to_other = self._granted is not None and self._granted.peer != peer
        if not self._joined.is_set() or self._requested is not None or granted_to_other:
            yield self._make_message(Kind.BUSY, number)
            return
        ref_id, reference = self._reference_of(peer)
        if ref_id != message.reference:  # one side restarted or missed an exchange
            ref_id, reference = 0, self._arithmetic.nothing
        # Grant first, so that both payloads travel at the same time.
        yield self._make_message(Kind.GRANT, number, reference=ref_id)
        arrays, mine, taken = self._make_payload(number, ref_id, reference)
        until = time.monotonic() + 2 * self._timeout_s
        self._granted = _Grant(peer, number, until, ref_id, taken, mine, reference)
        yield self._make_message(Kind.OFFER, number, reference=ref_id, arrays=arrays)

    def _matching_grant(self, message: Message) -> _Grant | None:
        """Return the exchange that a message is about, if it is still granted."""
        key = (message.worker, message.exchange, message.reference)
        granted = self._granted
        if granted and (granted.peer, granted.exchange, granted.reference_of) == key:
            return granted
        return None

    def _store_payload(self, message: Message) -> None:
        granted = self._matching_grant(message)
        if granted is not None:  # otherwise it is a duplicate, or too late
            self._granted = granted._replace(theirs=self._decode(message))

    def _apply_commit(self, message: Message) -> Kind:
        """Apply the peer's payload, because the peer has received the offer."""
        peer, number = message.worker, message.exchange
        if self._last_applied.get(peer) == number:
            # The exchange was already applied, but our DONE reply was lost.
            return Kind.DONE
        granted = self._matching_grant(message)
        if granted is None or granted.theirs is None:
            return Kind.EXPIRED
        self._granted = None
        if not self._apply_correction(number, peer, (peer, self.worker), granted):
            return Kind.EXPIRED
        self._last_applied[peer] = number
        return Kind.DONE

    # --- making requests ---

    def _handle_reply(self, message: Message) -> None:
        peer = message.worker
        since = self._unanswered_since.pop(peer, 0.0)
        if peer in self.unreachable:
            self.unreachable.remove(peer)
            _log.warning(
                "PairGossip: worker %d is back: it answers worker %d again, after "
                "%.1f s.",
                *(peer, self.worker, time.monotonic() - since),
            )
        if message.kind is Kind.STATE and message.exchange == self._pending_pull:
            arrays = tuple(map(jnp.asarray, message.arrays))
            if all(map(np.isfinite, map(np.sum, message.arrays))):
                params = self._arithmetic.unpack(arrays)
                self._replica.adopt(params, message.steps)
            self._pending_pull = None
            return
        asked = self._requested
        if asked is None or message.exchange != asked.exchange:
            return  # the answer to a ping, or to an abandoned request
        if message.kind is Kind.GRANT and asked.give is None:
            self._send_payload(asked, message)
        elif message.kind is Kind.OFFER and asked.give and asked.theirs is None:
            self._accept_offer(asked, message)
        elif message.kind is Kind.DONE and asked.theirs is not None:
            pair = (self.worker, asked.peer)
            self._requested = None
            self._apply_correction(asked.exchange, asked.peer, pair, asked)
            self._pause_until = time.monotonic() + self._interval_s
        elif message.kind is Kind.BUSY:
            self._requested = None
            self._pause_until = time.monotonic() + self._random.uniform(0.001, 0.02)
        elif message.kind is Kind.EXPIRED:
            self._requested = None
        else:
            self.refused["a reply to another question"] += 1

    def _send_payload(self, asked: _Request, grant: Message) -> None:
        ref_id, reference = self._reference_of(asked.peer)
        if grant.reference != ref_id:
            ref_id, reference = 0, self._arithmetic.nothing
        if grant.reference != ref_id:
            self.refused["a reference that this worker does not have"] += 1
            self._requested = None
            return
        arrays, mine, taken = self._make_payload(asked.exchange, ref_id, reference)
        give = self._make_message(
            Kind.GIVE, asked.exchange, reference=ref_id, arrays=arrays
        )
        self._send_to_peer(asked.peer, give)
        self._requested = asked._replace(
            late=time.monotonic() + self._timeout_s,
            give=give,
            taken=taken,
            mine=mine,
            reference=reference,
        )

    def _accept_offer(self, asked: _Request, offer: Message) -> None:
        assert asked.give is not None
        if offer.reference != asked.give.reference:
            self.refused["a reference that this worker does not have"] += 1
            self._requested = None
            return
        until = time.monotonic() + 3 * self._timeout_s
        self._requested = asked._replace(theirs=self._decode(offer), until=until)
        self._send_commit()

    def _send_commit(self) -> None:
        asked = self._requested
        assert asked is not None and asked.give is not None
        ref_id = asked.give.reference
        commit = self._make_message(Kind.COMMIT, asked.exchange, reference=ref_id)
        self._send_to_peer(asked.peer, commit)
        late = time.monotonic() + self._timeout_s
        self._requested = asked._replace(late=late, give_again=False)

    def _send_to_peer(self, peer: int, message: Message) -> bool:
        return _send(self._clients[peer], [encode(message, self._layout)])

    def _warn_unreachable(self, now: float) -> None:
        for peer, since in self._unanswered_since.items():
            is_new = peer not in self.unreachable and peer not in self._finished_peers
            if is_new and now > since + self._timeout_s:
                self.unreachable.add(peer)
                _log.warning(
                    "PairGossip: worker %d (%s) has not answered worker %d for "
                    "%.1f s: it has died or hangs, or the link is cut. Training "
                    "continues without it.",
                    *(peer, self._addresses[peer], self.worker, now - since),
                )

    def _handle_timers(self) -> None:
        now = time.monotonic()
        self._warn_unreachable(now)
        asked, granted = self._requested, self._granted
        if granted is not None and now > granted.until:
            self._granted = None
        if asked is not None:
            lost = not _is_connected(self._clients[asked.peer])
            is_committed = asked.theirs is not None
            is_over = now > asked.until if is_committed else lost or now > asked.late
            if is_over:
                self._avoid_peer(asked.peer)
            elif now > asked.late:
                self._reconnect(asked.peer)
                late = now + self._timeout_s
                self._requested = asked._replace(late=late, give_again=True)
            elif asked.give_again and not lost:
                assert asked.give is not None
                self._send_to_peer(asked.peer, asked.give)
                self._send_commit()
            return
        if granted is not None or now < self._pause_until:
            return
        if self._replica.finished:
            self._finished_since = self._finished_since or now
            for peer in self._peers:
                # The ping tells the peer that this worker has finished.
                self._send_request(peer, Kind.PING)
            # Ping often enough that no peer considers this worker dead.
            self._pause_until = now + min(0.1, self._timeout_s / 4)
            return
        free = [p for p in self._neighbours if self._avoid_until.get(p, 0.0) < now]
        if not free:
            return
        peer = self._random.choice(free)
        ref_id, _ = self._reference_of(peer)
        number = self._send_request(peer, Kind.ASK, reference=ref_id)
        if number is None:
            self._pause_until = now + 0.01
        else:
            self._requested = _Request(peer, number, now + self._timeout_s)

    def _avoid_peer(self, peer: int) -> None:
        """Treat a peer as dead for a while."""
        self._requested = None
        self._avoid_until[peer] = time.monotonic() + self._timeout_s
        self._reconnect(peer)

    def _reconnect(self, peer: int) -> None:
        """Start a new connection, because messages queued in the old one are stale."""
        self._clients[peer].close()
        self._clients[peer] = self._server.connect(self._addresses[peer])

    def _may_leave(self) -> bool:
        if self._leave_at_once:
            return True
        if not self._finished_since or self._requested or self._granted:
            return False
        silent_since = time.monotonic() - self._timeout_s
        return all(
            peer in self._finished_peers
            or max(self._last_heard_at.get(peer, 0.0), self._finished_since)
            < silent_since
            for peer in self._peers
        )

    # --- both sides ---

    def _reference_of(self, peer: int) -> tuple[int, Vectors]:
        return self._references.get(peer, (0, self._arithmetic.nothing))

    def _make_payload(self, number: int, ref_id: int, reference: Vectors):
        """Take a snapshot of the model to send to a peer.

        Returns the arrays to send, the vectors that the peer will decode from them, and
        the ``Moment`` of the snapshot.
        """
        params, taken = self._replica.send()
        y = self._arithmetic.pack(params)
        if not ref_id:
            return tuple(map(np.asarray, y)), y, taken
        arrays = self._arithmetic.code(y, reference, number, self.worker)
        return arrays, self._arithmetic.read(arrays), taken

    def _decode(self, message: Message) -> Vectors:
        if message.reference:
            return self._arithmetic.read(message.arrays)
        return tuple(map(jnp.asarray, message.arrays))

    def _apply_correction(
        self,
        number: int,
        peer: int,
        pair: tuple[int, int],
        exchange: _Request | _Grant,
    ) -> bool:
        correction, new_reference, finite = self._arithmetic.meet(
            exchange.mine, exchange.theirs, exchange.reference
        )
        if not finite:
            self.refused["a model that is not finite"] += 1
            return False
        moment = self._replica.apply(correction)
        if self._arithmetic.keeps_references:
            self._references[peer] = number, new_reference
        self.exchanges += 1
        if self._log is not None:
            event = events.between(self.worker, number, pair, exchange.taken, moment)
            events.write(self._log, event)
        return True


def _send(socket: Any, frames: list[bytes]) -> bool:
    """Send, unless no peer is connected or the queue is full."""
    zmq = require_zmq()
    try:
        socket.send_multipart(frames, zmq.NOBLOCK)
    except zmq.Again:
        return False
    return True


def _receive(socket: Any) -> list[bytes] | None:
    zmq = require_zmq()
    try:
        return socket.recv_multipart(zmq.NOBLOCK)
    except zmq.Again:
        return None


def _is_connected(socket: Any) -> bool:
    return bool(socket.getsockopt(require_zmq().EVENTS) & require_zmq().POLLOUT)
