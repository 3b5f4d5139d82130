"""Check that a changed training step sends less, and find the lines that do not."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax

from bagua_jax._internal.compiling import compile_alone
from bagua_jax._internal.in_optax import PLACEMENTS
from bagua_jax.wire._axes import bytes_by_axis, mesh_of
from bagua_jax.wire._stacks import Frame, stacks
from bagua_jax.wire.base import Collective, WireCount, num_bytes
from bagua_jax.wire.hlo import Origin, _unchanged_bytes, with_origins
from bagua_jax.wire.weights import Weights

_SCOPE = "bagua_exchange"  # the name scope of `exchange=`
_PAYLOADS = ("u8", "u16")  # compressors pack their messages into these dtypes
_LARGE = 0.01  # smallest share of a step's bytes that is listed
_PROMISED = 0.35  # of the plain bytes, with 8 bits
_EXACT = 0.9  # from here to the plain bytes, an exchange is taken to be exact


class Uncompressed(NamedTuple):
    """The collectives of one kind that one line causes outside of the exchange."""

    bytes_sent: float  # per worker and step
    kind: str  # such as "all-reduce"
    arrays: tuple[tuple[str, int], ...]  # dtype and elements, the largest first
    line: str  # "file:line (function)" in the user's code; "" if it is unknown
    code: str  # the text of that line
    inside: str  # the line below it in an installed package, or ""
    path: str  # name scopes and primitive of the largest array
    along: tuple[str, ...] = ()  # the axes that it crosses, if the mesh has several

    def __str__(self) -> str:
        """Return the bytes and arrays, and below them the source lines."""
        (dtype, elements), more = self.arrays[0], len(self.arrays) - 1
        arrays = f"{dtype}[{elements}]" + f" and {more} more" * bool(more)
        lines = [f"{self.bytes_sent:,.0f} bytes: {self.kind} of {arrays}"]
        if self.along:
            lines[0] += f", along {' and '.join(map(repr, self.along))}"
        if self.line:
            lines.append(f"at {self.line}" + f": {self.code}" * bool(self.code))
        if self.inside:
            lines.append(f"inside {self.inside}")
        if len(lines) == 1:
            lines.append(
                f"at {self.path}"
                if self.path
                else "no line: XLA probably reshards an argument or a result of the "
                "step. Check in_shardings and out_shardings."
            )
        return "\n  ".join(lines)


class Audit(NamedTuple):
    """The result of :func:`bagua_jax.audit`. Bytes are per worker and step."""

    plain_bytes: float
    new_bytes: float
    plain_memory: int | None  # temporary bytes per device; None if it is unknown
    new_memory: int | None
    uncompressed_bytes: float  # the part of `new_bytes` outside of the exchange
    largest: tuple[Uncompressed, ...]  # the lines with most of `uncompressed_bytes`
    assumptions: tuple[str, ...]  # about branches and loops whose weights are unknown
    axes: Mapping[str, tuple[float, float]] = {}  # plain and new bytes along each axis
    times: Any = None  # predicted for a cluster; see planning._audit.Times
    frozen_bytes: float = 0  # of the state, which the plain step returns unchanged

    def __str__(self) -> str:
        """Return the report."""
        lines = [f"bytes per worker: {_both(self.plain_bytes, self.new_bytes)}"]
        if self.new_bytes > (1 + _LARGE) * self.plain_bytes:
            lines[0] += ". The new step sends more."
        if len(self.axes) > 1:
            lines += [f"  along {k!r}: {_both(*x)}" for k, x in self.axes.items()]
        if self.plain_memory is not None and self.new_memory is not None:
            memory = _both(self.plain_memory, self.new_memory)
            lines.append(f"temporary memory: {memory}")
        if self.new_bytes:
            share = self.uncompressed_bytes / self.new_bytes
            lines.append(
                f"uncompressed, outside of the exchange: {self.uncompressed_bytes:,.0f}"
                f" bytes ({share:.0%})"
            )
        lines += [f"  {row}" for x in self.largest for row in str(x).splitlines()]
        lines += self._about_frozen()
        lines += [f"assumed: {text}" for text in self.assumptions]
        return "\n".join(lines + [str(self.times)] * (self.times is not None))

    __repr__ = __str__

    def _about_frozen(self) -> list[str]:
        """Name frozen parameters as a likely cause, if the exchange sends too much."""
        replaced = self.plain_bytes - self.uncompressed_bytes
        if replaced <= 0:
            return []
        share = (self.new_bytes - self.uncompressed_bytes) / replaced
        has_frozen = self.frozen_bytes > _LARGE * replaced
        if share <= 1 / _EXACT and not (has_frozen and _PROMISED < share < _EXACT):
            return []
        found = f"the exchange sends {share:.2f}x the bytes that it replaces"
        if has_frozen:
            found += f", and {self.frozen_bytes:,.0f} bytes of the state never change"
        return [
            found,
            "  If the optimizer discards the gradients of frozen parameters, an "
            "algorithm still sends them.",
            "  With exchange=, apply jax.lax.stop_gradient to them inside the loss.",
            '  In a chain, give them the exact mean: optax.partition({"on": algorithm, '
            '"off": gradient_allreduce(...)}, labels).',
        ]

    def __hash__(self) -> int:
        """Hash the fields before ``axes``, which is a dict."""
        return hash(self[: self._fields.index("axes")])


def compare_bytes(
    plain_compiled: Any,
    new_compiled: Any,
    top: int = 3,
    mesh: Mapping[str, int] | None = None,
) -> Audit:
    """Count two steps for :func:`bagua_jax.audit`; ``mesh`` replaces their own."""
    weights = _Assuming()
    plain_text, plain_memory, plain_mesh = _read(plain_compiled)
    new_text, new_memory, new_mesh = _read(new_compiled)
    plain, new = (with_origins(text, weights) for text in (plain_text, new_text))
    counts = [WireCount(tuple(c for c, _ in found)) for found in (plain, new)]
    plain_bytes, new_bytes = (count.bytes_per_worker for count in counts)
    mesh = mesh or plain_mesh or new_mesh
    before, after = (bytes_by_axis(count, mesh) for count in counts)
    by_line = defaultdict(list)
    for part in _outside_of_exchange(new, new_text, mesh):
        by_line[part.kind, part.line or part.path, part.inside, part.along].append(part)
    lines = sorted(map(_added_up, by_line.values()), reverse=True)
    large = [x for x in lines if x.bytes_sent >= _LARGE * new_bytes]
    total = math.fsum(x.bytes_sent for x in lines)
    return Audit(
        plain_bytes,
        new_bytes,
        plain_memory,
        new_memory,
        total,
        tuple(large[:top]),
        tuple(dict.fromkeys(weights.assumptions)),
        {name: (x, after[name]) for name, x in before.items() if name in after},
        frozen_bytes=_unchanged_bytes(plain_text),
    )


def assumed_count(compiled: Any) -> WireCount:
    """Count a step as :func:`bagua_jax.audit` does, with its assumptions."""
    return WireCount(tuple(c for c, _ in with_origins(_read(compiled)[0], _Assuming())))


class _Assuming(Weights):
    """Weights that assume, and record, what ``wire.count`` would ask its caller."""

    def __init__(self):
        super().__init__("audit", None, None)
        self.assumptions: list[str] = []

    def loop(
        self,
        body: Sequence[Collective],
        condition: Sequence[Collective],
        *,
        name: str,
        path: str,
        known: int | None,
    ) -> list[Collective]:
        try:
            return super().loop(body, condition, name=name, path=path, known=known)
        except ValueError:
            self.assumptions.append(f"the loop {path or name} runs once")
            return super().loop(body, condition, name=name, path=path, known=1)

    def branches(
        self, parts: Sequence[Sequence[Collective]], *, name: str, path: str
    ) -> list[Collective]:
        try:
            return super().branches(parts, name=name, path=path)
        except ValueError:
            self.assumptions.append(f"{path or name} takes the branch that sends most")
            return [*max(parts, key=lambda x: WireCount(tuple(x)).bytes_per_worker)]


def _read(step: Any) -> tuple[str, int | None, dict[str, int]]:
    """Return the optimized HLO of a step, its temporary memory, and its mesh."""
    if isinstance(step, str):
        return step, None, {}
    step = step.lower() if isinstance(step, jax.stages.Traced) else step
    step = compile_alone(step) if hasattr(step, "compile") else step
    step = getattr(step, "compiled", step)  # the wrappers of Equinox and NNX
    if not hasattr(step, "as_text"):
        raise TypeError(
            f"audit: each step must be a compiled program; got a {type(step).__name__}."
            " Pass jax.jit(step).lower(*args).compile()."
        )
    analysis = step.memory_analysis()
    memory = analysis.temp_size_in_bytes if analysis else None
    return step.as_text() or "", memory, mesh_of(step)


def _outside_of_exchange(
    found: list[tuple[Collective, tuple[Origin, ...]]],
    text: str,
    mesh: Mapping[str, int],
) -> Iterator[Uncompressed]:
    """Yield each array that is sent outside of the exchange."""
    stack = stacks(text)
    for c, origins in found:
        axes = bytes_by_axis(WireCount((c,)), mesh)
        along = tuple(name for name, sent in axes.items() if sent and len(axes) > 1)
        for array, origin in zip(c.arrays, origins, strict=True):
            frames = stack(origin.frame)
            exchanged = (
                _SCOPE in origin.path
                # Of combined collectives, only the first keeps its stack.
                or any(scope in origin.path for scope in PLACEMENTS)
                or array[0] in _PAYLOADS
                or any(x.is_in("primitives") or x.is_in("algorithms") for x in frames)
            )
            sent = c.weight * c.bytes_sent * num_bytes(*array)
            if sent and not exchanged:
                place = _place(frames)
                sent /= c.operand_bytes
                yield Uncompressed(sent, c.kind, (array,), *place, origin.path, along)


def _place(frames: list[Frame]) -> tuple[str, str, str]:
    """Return the user's line, its text, and the most useful line below it."""
    users = next((x for x in frames if x.is_users), None)
    below = frames[: frames.index(users)] if users else frames
    # An installed trainer's model says more than the layer that it calls.
    below = sorted((x for x in below if not x.is_in()), key=lambda x: x.is_generic)
    inside = str(below[0]) if below else ""
    return (str(users), users.code, inside) if users else ("", "", inside)


def _added_up(parts: list[Uncompressed]) -> Uncompressed:
    parts = sorted(parts, reverse=True)
    return parts[0]._replace(
        bytes_sent=math.fsum(x.bytes_sent for x in parts),
        arrays=tuple(x.arrays[0] for x in parts),
    )


def _both(plain: float, new: float) -> str:
    ratio = f" ({new / plain:.2f}x)" if plain else ""
    return f"plain {plain:,.0f}, new {new:,.0f}{ratio}"
