"""Messages between the workers of pair gossip: a fixed header and raw arrays.

Nothing is unpickled, and a message contains no lengths or types, because both sides
know them from the model. A message that does not exactly match its kind is rejected.
Both sides must also agree on some *facts*, such as the compressor's name. A worker
whose facts differ receives the other side's facts as text.
"""

import enum
import functools
import hashlib
import json
import struct
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

_HEADER = struct.Struct("<4s16sBBHQQQ")
HEADER_BYTES = _HEADER.size
_MAGIC = b"BJX3"
_FACTS = jax.ShapeDtypeStruct((8192,), np.uint8)
_MAX_FACT_LENGTH = 120  # maximum characters of a fact's value


class Refused(ValueError):
    """A malformed message."""


class Different(Refused):
    """A message from a worker whose model or settings (facts) differ from ours."""


class Kind(enum.IntEnum):
    """The kind of a message. The comment of each request names its replies."""

    PING = 1  # asks for the peer's progress; reply: PONG
    PONG = 2
    PULL = 3  # asks for the peer's parameters; reply: STATE
    STATE = 4
    ASK = 5  # asks for an exchange; reply: GRANT, then OFFER with a payload; or BUSY
    GRANT = 6
    OFFER = 7
    BUSY = 8
    GIVE = 9  # the asking worker's payload, sent while OFFER is in flight; no reply
    COMMIT = 10  # offer received; reply: DONE (both apply) or EXPIRED (neither does)
    DONE = 11
    EXPIRED = 12
    FACTS = 13  # the sender's settings, in reply to a worker whose settings differ


class Message(NamedTuple):
    """One message.

    Attributes:
        kind: the kind of message.
        worker: the sender.
        exchange: the number of the request, which the reply repeats.
        reference: the exchange after which both sides last held the same reference
            model (payloads are differences from it); 0 for full precision.
        steps: local steps that the sender has taken.
        finished: whether the sender will ask for no more exchanges.
        arrays: the payload's leaves, or the parameters as flat vectors.
    """

    kind: Kind
    worker: int
    exchange: int
    reference: int = 0
    steps: int = 0
    finished: bool = False
    arrays: tuple[np.ndarray, ...] = ()


class Layout(NamedTuple):
    """Shapes and dtypes of the arrays that a message may carry; both sides know them.

    Attributes:
        full: shapes and dtypes of the parameters as flat vectors.
        compressed: shapes and dtypes of a payload; equal to ``full`` if there is no
            compressor.
        workers: number of workers.
        facts: other values that must agree, such as the compressor's name; see
            :func:`write_facts`.
    """

    full: tuple[jax.ShapeDtypeStruct, ...]
    compressed: tuple[jax.ShapeDtypeStruct, ...]
    workers: int
    facts: bytes = b""

    @property
    def fingerprint(self) -> bytes:
        """A 16-byte hash that differs between different layouts."""
        arrays = (
            tuple((tuple(x.shape), x.dtype) for x in arrays)
            for arrays in (self.full, self.compressed)
        )
        return _fingerprint(tuple(arrays), self.workers, self.facts)

    @property
    def largest(self) -> int:
        """Bytes of the largest message."""
        payloads = self.full, self.compressed, (_FACTS,)
        return _HEADER.size + max(map(_nbytes, payloads))

    def carried(self, kind: Kind, reference: int) -> tuple[jax.ShapeDtypeStruct, ...]:
        """Return the shapes and dtypes of the arrays in a message of this kind."""
        if kind is Kind.STATE:
            return self.full
        if kind in (Kind.OFFER, Kind.GIVE):
            return self.compressed if reference else self.full
        return (_FACTS,) if kind is Kind.FACTS else ()


@functools.lru_cache(maxsize=256)  # needed for every message
def _fingerprint(arrays: tuple, workers: int, facts: bytes) -> bytes:
    parts = [[(shape, np.dtype(dtype).name) for shape, dtype in x] for x in arrays]
    text = repr((parts, workers, facts))
    return hashlib.blake2b(text.encode(), digest_size=16).digest()


def _nbytes(arrays: Sequence[jax.ShapeDtypeStruct]) -> int:
    return sum(x.size * np.dtype(x.dtype).itemsize for x in arrays)


def encode(message: Message, layout: Layout) -> bytes:
    """Serialize a message.

    Raises:
        ValueError: if its arrays are not those of the layout.
    """
    expected = layout.carried(message.kind, message.reference)
    found = [(x.shape, x.dtype) for x in message.arrays]
    if found != [(tuple(x.shape), np.dtype(x.dtype)) for x in expected]:
        raise ValueError(
            f"messages.encode: {message.kind.name} carries {expected}; got {found}."
        )
    header = _HEADER.pack(
        _MAGIC,
        layout.fingerprint,
        message.kind,
        message.finished,
        message.worker,
        message.exchange,
        message.reference,
        message.steps,
    )
    return b"".join([header, *(_as_bytes(x).data for x in message.arrays)])


def _as_bytes(x: np.ndarray) -> np.ndarray:
    """View an array as bytes, because the buffer protocol lacks bfloat16."""
    return np.ascontiguousarray(x).reshape(-1).view(np.uint8)


def decode(data: Any, layout: Layout) -> Message:
    """Parse a message; the arrays are views of its bytes.

    Args:
        data: the received message, a bytes-like object.
        layout: the arrays that are allowed.

    Raises:
        Refused: if the data is neither a message that :func:`encode` writes with this
            layout, nor a FACTS message with any layout. The error gives the reason.
    """
    if len(data) < _HEADER.size:
        raise Refused("shorter than a header")
    magic, fingerprint, kind, finished, worker, *numbers = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        raise Refused("no message of this protocol")
    if fingerprint != layout.fingerprint and kind != Kind.FACTS:
        raise Different("another model, compressor, number of workers or other facts")
    try:
        kind = Kind(kind)
    except ValueError:
        raise Refused("unknown kind") from None
    if worker >= layout.workers or finished > 1:
        raise Refused("a field of the header is out of range")
    exchange, reference, steps = numbers
    expected = layout.carried(kind, reference)
    if len(data) != _HEADER.size + _nbytes(expected):
        raise Refused("another size than its kind has")
    arrays, start = [], _HEADER.size
    for like in expected:
        dtype = np.dtype(like.dtype)
        array = np.frombuffer(data, dtype, like.size, start).reshape(like.shape)
        arrays.append(array)
        start += array.nbytes
    return Message(
        kind, worker, exchange, reference, steps, bool(finished), tuple(arrays)
    )


def write_facts(facts: Mapping[str, str]) -> np.ndarray:
    """Encode facts (settings that workers must share) as JSON in a byte array.

    A long value is shortened to its beginning and a hash of the whole value.

    Raises:
        ValueError: if the JSON text does not fit into the array.

    Example:
        >>> read_facts(write_facts({"version of jax": "0.10.2"}))
        {'version of jax': '0.10.2'}
    """
    short = {name: _shortened(value) for name, value in facts.items()}
    text = json.dumps(short, sort_keys=True)
    if len(text) > _FACTS.size:
        raise ValueError(
            f"facts: must take at most {_FACTS.size:,} bytes as JSON, got "
            f"{len(text):,}. Replace long values with their digests."
        )
    return np.frombuffer(text.encode().ljust(_FACTS.size), np.uint8)


def _shortened(value: str) -> str:
    if len(value) <= _MAX_FACT_LENGTH:
        return value
    digest = hashlib.blake2b(value.encode(), digest_size=4).hexdigest()
    return f"{value[:_MAX_FACT_LENGTH]}... (digest {digest})"


def read_facts(array: np.ndarray) -> dict[str, str]:
    """Parse the facts that :func:`write_facts` wrote.

    Raises:
        Refused: if the array does not contain a JSON object.
    """
    try:
        found = json.loads(array.tobytes())
    except ValueError:
        found = None
    if not isinstance(found, dict):
        raise Refused("no facts")
    return {str(name): str(value) for name, value in found.items()}
