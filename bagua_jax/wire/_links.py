"""Uplink and downlink: the bytes of a step as papers with a server count them.

The uplink is what a worker gives to a mean, once, whatever the number of workers. The
downlink is what it gets back. Both are read from the traced step:

===================================  ================  ===============================
collective                           uplink            downlink
===================================  ================  ===============================
all-reduce                           the operand       the result
all-to-all, reduce-scatter, a ring   all parts         nothing
all-gather of the owners' results    nothing           all parts
all-gather of payloads               one payload       the dense mean, or all payloads
                                                       if they are fewer bytes
permute (gossip has no server)       what it sends     what it receives
``from_server``                      nothing           its payload, in place of the
                                                       means that only it needs
===================================  ================  ===============================

In a hierarchy only the collectives between nodes count.
"""

import collections
import contextlib
import dataclasses
import functools
import math
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from bagua_jax._internal import jaxprs, link_notes
from bagua_jax._internal.jaxprs import forms
from bagua_jax._internal.jaxprs.collectives import is_collective
from bagua_jax.wire import _flow
from bagua_jax.wire.weights import in_warmup, scoped_shares

_KINDS = {
    **dict.fromkeys(("psum", "psum_invariant", "pmax", "pmin"), "reduce"),
    **dict.fromkeys(("all_to_all", "reduce_scatter"), "scatter"),
    **dict.fromkeys(("all_gather", "all_gather_invariant"), "gather"),
    "ppermute": "permute",
}


_PACKAGE = Path(__file__).parents[1]
_LIBRARIES = (
    contextlib.__file__,
    *(os.path.join(x, "") for x in (_PACKAGE, *jax.__path__, *optax.__path__)),
)

Parts = dict[str, float]
"""The bytes of a link, by what they are."""


class Links(NamedTuple):
    """Mean bytes per worker and step; ``None`` if unknown, and ``reason`` says why."""

    uplink: float | None
    downlink: float | None
    reason: str = ""


class UnknownError(Exception):
    """A step cannot be counted; the message says why."""


@dataclasses.dataclass(frozen=True)
class Taken:
    """The branches that a step takes; by default their stated shares.

    Attributes:
        warmup: whether the stated shares are those of a warm-up.
        decided: shares that replace the stated ones, by the id of their equation.
    """

    warmup: bool = False
    decided: Mapping[int, list[float]] = dataclasses.field(default_factory=dict)

    def shares(self, eqn: Any) -> list[float]:
        """Return the shares of an equation's branches, as :func:`stated_shares`."""
        return self.decided.get(id(eqn)) or stated_shares(eqn, self.warmup)

    def only(self, eqn: Any) -> int | None:
        """Return the branch that an equation is known to take, if there is one."""
        shares = self.decided.get(id(eqn), [])
        return shares.index(1) if 1 in shares else None


def path_of(eqn: Any) -> str:
    """Return the end of the path that an equation has in a compiled program."""
    return f"{eqn.source_info.name_stack}/it"


def stated_shares(eqn: Any, warmup: bool = False) -> list[float]:
    """Return the shares of a ``switch``, or those without and with an ``update_if``.

    Any other equation has none.
    """
    if not isinstance(form := forms.nested(eqn), forms.Cond | forms.While):
        return []
    shares = scoped_shares(in_warmup(path_of(eqn)) if warmup else path_of(eqn)) or []
    if shares and isinstance(form, forms.While):
        return [shares[0], math.fsum(shares[1:])]
    return shares


class _Message(NamedTuple):
    up: float
    down: float
    weight: float = 1.0  # executions per step
    is_bound: bool = False  # whether a server might send less than ``down``
    place: int = 0  # the id of its equation
    line: str = ""  # where the algorithm sends it
    pairs: tuple[tuple[int, int], ...] | None = None  # of a permute; a mean has none


def count_links(
    jaxpr: Any, axis: str, n: int, model_bytes: int, taken: Taken | None = None
) -> Links:
    """Count the uplink and the downlink of a traced step.

    Args:
        jaxpr: the step, traced with its ``shard_map``; nothing is compiled.
        axis: the axis between the workers, or between the nodes of a hierarchy.
        n: its size.
        model_bytes: size of the dense model. If gathered messages of an unknown purpose
            are more than this, a server would send something else.
        taken: the branches that the step takes; by default their stated shares.
    """
    flow = _flow.follow(jaxpr, axis)
    try:
        messages = _messages(jaxpr, axis, n, taken or Taken())
    except UnknownError as error:
        return Links(None, None, str(error))
    up, down = _totals(messages)
    if flow.serves_own:
        return Links(
            up,
            None,
            "from_server gets a vector that differs between workers, so its result "
            "differs too. Pass a mean, such as the result of primitives.c_fp_s.",
        )
    if flow.served and _is_sometimes_served(jaxpr, axis, messages):
        return Links(
            up,
            None,
            "the workers get a mean through from_server in some steps, and also use it "
            "directly. Write that as from_server(v, compressors.identity(), ...).",
        )
    if sum(m.down for m in messages if m.is_bound) > model_bytes:
        return Links(
            up,
            None,
            "the workers gather more bytes than the model has, and it is unknown what "
            "a server would make of them. Average them with primitives.gather_mean or "
            "primitives.mean_and_own.",
        )
    return Links(up, down)


def parts_of_links(jaxpr: Any, axis: str, n: int, taken: Taken) -> tuple[Parts, Parts]:
    """Return the bytes of :func:`count_links` by the lines that send them.

    Raises:
        UnknownError: if the uplink is unknown.
    """
    lines = collections.defaultdict(list)
    for message in _messages(jaxpr, axis, n, taken):
        lines[message.line or "messages"].append(message)
    totals = {line: _totals(messages) for line, messages in lines.items()}
    return (
        {line: up for line, (up, _) in totals.items() if up},
        {line: down for line, (_, down) in totals.items() if down},
    )


@dataclasses.dataclass(frozen=True)
class Routes:
    """The bytes of a step, by where they go.

    Attributes:
        to_server: what each worker gives to means.
        from_server: what it gets of them.
        between: what goes directly from a worker to another, by these two.
    """

    to_server: float
    from_server: float
    between: Mapping[tuple[int, int], float]


def routes_of(jaxpr: Any, axis: str, n: int, taken: Taken) -> Routes:
    """Split the bytes of :func:`count_links` into means and messages to neighbours.

    Raises:
        UnknownError: if the uplink is unknown.
    """
    messages = _messages(jaxpr, axis, n, taken)
    between: dict[tuple[int, int], float] = collections.defaultdict(float)
    for message in messages:
        pairs = message.pairs or ()
        for pair in pairs:
            between[pair] += message.weight * message.up * n / len(pairs)
    return Routes(*_totals([m for m in messages if m.pairs is None]), dict(between))


def _messages(jaxpr: Any, axis: str, n: int, taken: Taken) -> list[_Message]:
    flow = _flow.follow(jaxpr, axis)
    replaced = set().union(*flow.served.values()) - flow.needed
    count = _Count(axis, n, taken, _owners_gathers(jaxpr, axis), replaced, flow.idle)
    return [m for m in count.body(forms.Body.of(jaxpr), "") if m.weight]


def _line_of(eqn: Any) -> str:
    """Return the innermost line of an algorithm that made an equation, if known."""
    traceback = eqn.source_info.traceback
    for frame in traceback.frames if traceback else ():
        if frame.file_name == _flow.__file__:  # the caller of the step
            break
        file = Path(frame.file_name)
        is_ours = file.parent == _PACKAGE / "algorithms" and file.name[0] != "_"
        if is_ours or not frame.file_name.startswith(_LIBRARIES):
            return f"{file.name}:{frame.line_num}"
    return ""


def _is_sometimes_served(jaxpr: Any, axis: str, messages: list[_Message]) -> bool:
    """Return whether a mean counts in full, although some steps may replace it."""
    weights = {m.place: m.weight for m in messages if m.down}
    return any(
        0 < weights.get(server, 0) < weights.get(mean, 0)
        for server, means in _flow.follow(jaxpr, axis, one_step=True).served.items()
        for mean in means
    )


class _Count(NamedTuple):
    axis: str
    n: int
    taken: Taken
    of_owners: set[int]
    replaced: set[int]  # collectives whose results stay on the server
    idle: set[int]  # messages that are only recorded

    def body(self, body: forms.Body, outer: str) -> Iterator[_Message]:
        for eqn in body.jaxpr.eqns:
            if id(eqn) in self.idle:
                continue
            form, path = forms.nested(eqn), f"{outer}/{eqn.source_info.name_stack}"
            if is_collective(eqn, [self.axis]):
                message = self.message(eqn, path)._replace(
                    place=id(eqn), line=_line_of(eqn)
                )
                yield message._replace(down=0) if id(eqn) in self.replaced else message
            elif "server" in (notes := _flow.notes_of(eqn)):
                vectors = eqn.outvars[0].aval.size // int(notes["elements"])  # of vmap
                size = vectors * int(notes["server"]) / int(notes["devices"])
                yield _Message(0, size, place=id(eqn), line=_line_of(eqn))
            elif isinstance(form, forms.Known):
                only = self.taken.only(eqn)
                parts = [
                    list(self.body(inner, path)) if only in (None, k) else []
                    for k, inner in enumerate(form.bodies)
                ]
                if any(parts):
                    weights = executions(eqn, [*map(_totals, parts)], self.taken)
                    for part, weight in zip(parts, weights, strict=True):
                        for m in part:
                            line = m.line or _line_of(eqn)
                            yield m._replace(weight=m.weight * weight, line=line)
            else:
                require_silent(eqn, self.axis)

    def message(self, eqn: Any, path: str) -> _Message:
        notes = link_notes.read(path)
        size = bytes_of(eqn.invars) * int(notes.get("times", 1))
        groups = eqn.params.get("axis_index_groups")
        gathered = size * (len(groups[0]) if groups else self.n)
        match kind_of(eqn, path):
            case "reduce":
                return _Message(size, size)
            case "scatter":
                return _Message(size, 0)
            case "ring":
                return _Message(size * self.n / (self.n - 1), 0)
            case "gather" if "dense" in notes:
                return _Message(size, min(gathered, int(notes["dense"])))
            case "gather" if id(eqn) in self.of_owners:
                return _Message(0, gathered)
            case "gather":
                return _Message(size, gathered, is_bound=True)
            case "permute":
                pairs = tuple((a, b) for a, b in eqn.params["perm"] if a != b)
                sent = size * len(pairs) / self.n
                return _Message(sent, sent, pairs=pairs)
        raise UnknownError(
            f"there is no rule for {eqn.primitive.name}. Communicate through "
            "bagua_jax.primitives."
        )


def kind_of(eqn: Any, path: str) -> str | None:
    """Return what a collective stands for; ``path`` is its name stack."""
    return link_notes.read(path).get("kind", _KINDS.get(eqn.primitive.name))


def require_silent(eqn: Any, axis: str) -> None:
    """Refuse an equation of an unknown form that communicates."""
    if any(jaxprs.exchanges(x, [axis]) for x in forms.called(eqn)):
        raise UnknownError(f"{eqn.primitive.name} communicates inside.")


def executions(eqn: Any, totals: list[Any], taken: Taken) -> list[float]:
    """Return how often each body of an equation runs; ``totals`` are their counts."""
    shares = taken.shares(eqn)
    match form := forms.nested(eqn):
        case forms.Scan():
            return [form.length]
        case forms.While():
            if shares:
                return [shares[1] + 1, shares[1]]
            raise UnknownError(
                "the step has a loop of unknown length. Use lax.scan, or "
                "bagua_jax.branches.update_if."
            )
        case forms.Cond():
            if shares:
                return shares
            if form.platforms:  # notes describe one bucket, as CPUs send it
                fits = [p is None or "cpu" in p for p in form.platforms]
                return [float(k == np.argmax(fits)) for k in range(len(totals))]
            if np.allclose(totals, totals[0], rtol=1e-12):
                return [0.0] * (len(totals) - 1) + [1.0]
            raise UnknownError(
                "branches differ in their cost, and it is unknown how often each is "
                "taken. Use bagua_jax.branches.switch(..., shares=...)."
            )
    return [1]


@functools.lru_cache(2)  # each kind of step asks for it
def _owners_gathers(jaxpr: Any, axis: str) -> set[int]:
    """Find the gathers of values that a worker computed from the parts that it owns."""
    found = set()

    def rule(eqn, is_owned):
        result = any(is_owned)
        if is_collective(eqn, [axis]):
            kind = kind_of(eqn, str(eqn.source_info.name_stack))
            if kind == "gather" and result:
                found.add(id(eqn))
            result = kind in ("scatter", "ring")
        return [result] * len(eqn.outvars)

    inputs = forms.Body.of(jaxpr).jaxpr.invars
    jaxprs.propagate(jaxpr, [False] * len(inputs), any, rule)
    return found


def _totals(messages: list[_Message]) -> tuple[float, float]:
    up = math.fsum(m.up * m.weight for m in messages)
    return up, math.fsum(m.down * m.weight for m in messages)


def bytes_of(variables: Any) -> int:
    """Return the size of a jaxpr's variables."""
    return sum(v.aval.size * v.aval.dtype.itemsize for v in variables)
