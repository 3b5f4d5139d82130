"""Choose the gradients to exchange, and warn about bytes that are not saved."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from bagua_jax._internal import facts, warning
from bagua_jax._internal.jaxprs import forms, kinds
from bagua_jax._internal.mesh_axes import Layout
from bagua_jax.compressors import Compressor
from bagua_jax.training._exchange import idle_state
from bagua_jax.training._exchange.crossings import GRADIENTS, Crossings, Traffic
from bagua_jax.training._exchange.dimensions import shape_of
from bagua_jax.training._exchange.grid import Grid
from bagua_jax.training._exchange.values import Gradient, Terms, Value, union

EIGHT_BITS = 0.27
"""The share of float32's bytes that 8 bits send, with their scales."""

_PROMISED = 0.34  # we promise 0.35, and leave room for errors of the estimate
_MOST = 1.02  # of the plain bytes; we promise 1.05
_NEGLIGIBLE = 4096  # bytes of sums that XLA needs anyway, such as gains of batch norms
_FEW_BYTES = 256  # a loss and some metrics


class Price(NamedTuple):
    """What an exchange sends.

    Attributes:
        share: its bytes relative to float32's; ``None`` if they are unknown, or if the
            exchange is more than an estimate of the mean.
        codec: the compressor, if the exchange is one.
    """

    share: float | None
    codec: Compressor | None = None

    @classmethod
    def of(cls, exchange: object) -> "Price":
        """Read the price of a compressor or an algorithm."""
        if isinstance(exchange, Compressor):
            return cls(facts.share_of(exchange), exchange)
        return cls(facts.of(exchange).share)

    def with_eight_bits(self, size: int, n: int) -> float:
        """Return the share that 8 bits would send of an array; short rows cost more."""
        if self.codec is None or not self.share:
            return EIGHT_BITS
        own = facts.share_of(self.codec, -(-size // n))
        return min(EIGHT_BITS * own / self.share, 1.0)


def worthwhile(
    terms: Mapping[int, Terms], price: Price, crossings: Crossings, trips: float = 1
) -> dict[int, float]:
    """Choose the terms that are cheaper to exchange than the sums that they replace.

    Terms are larger than their sums if the loss reads a slice of a table, or one of
    several branches, or if two gradients come from one sum.

    Args:
        terms: the terms of some arrays, by any key.
        price: that of the exchange.
        crossings: has the sizes of the sums.
        trips: how often the arrays are computed in one call.

    Returns:
        By the key of each chosen array, the elements of the sums that it replaces.
    """
    groups: dict[int, list[int]] = {}  # arrays that share sums, by those sums
    for i, t in terms.items():
        shared = [sums for sums in groups if sums & t.sums]
        members = [k for sums in shared for k in groups.pop(sums)]
        groups[union([t.sums, *shared])] = [*members, i]
    chosen = {}
    for sums, members in groups.items():
        sizes = {i: math.prod(terms[i].parts.shape[1:]) for i in members}
        share = min(crossings.size(sums) / trips / max(sum(sizes.values()), 1), 1)
        if price.share is None or min(price.share, 1) <= _MOST * share:
            chosen |= {i: share * size for i, size in sizes.items()}
    return dict(sorted(chosen.items()))


def traffic_of(
    name: Callable[[], str],
    terms: Terms,
    replaced: float,
    price: Price,
    grid: Grid,
    layout: Layout,
) -> Traffic:
    """Estimate the bytes of an exchanged gradient, in the plain step and in ours."""
    each = 2 if terms.is_bfloat16 else terms.parts.dtype.itemsize
    each *= 1 if grid.has_workers(layout) else 2  # a scatter, or an all-reduce
    size = terms.parts.size // grid.n
    sent = size * price.with_eight_bits(size, grid.n)
    return Traffic(name, each * replaced, each * sent, GRADIENTS)


def choose(
    grid: Grid,
    found: Gradient,
    names: Sequence[str],
    layouts: Sequence[Layout],
    price: Price,
    caller: str,
    takes_complex: bool,
    state: Any = None,
) -> list[int]:
    """Return the indices of the gradients to exchange, and warn about the others."""
    leaves, crossings = found.leaves, found.crossings
    # A sum that XLA must run anyway, such as one in a batch norm, is not sent again.
    needed = union([found.needs, *((v.terms or v).needs for v in leaves)])
    terms, left, shared, refused = {}, [], [], []
    for i, v in enumerate(leaves):
        is_local = v.rows and v.rows == grid.rows(jax.P(*layouts[i]))
        is_local = is_local and not v.needs & crossings.scattered
        if not jnp.size(v.x) or is_local:
            continue
        if jnp.iscomplexobj(v.x) and not takes_complex:
            refused.append(i)
        elif v.terms and v.terms.sums & ~needed:
            terms[i] = v.terms
            left += [i] * v.terms.is_partial
        elif v.terms:
            shared.append(i)
        elif v.is_data:
            left.append(i)
    idle = set(range(len(leaves))) - {*terms, *left, *shared, *refused}
    idle_state.warn_if_large(state, names, idle, caller)
    chosen = worthwhile(terms, price, crossings)
    sizes = [jnp.asarray(v.x).nbytes for v in leaves]
    if not terms or sum(sizes[i] for i in shared) > max(sum(sizes) / 100, _NEGLIGIBLE):
        left += shared
    causes = {i: (leaves[i].terms if i in chosen else leaves[i]).needs for i in left}  # type: ignore[union-attr]
    _warn_of_sums(grid, crossings, causes, names, sizes, caller)
    if refused:
        warning.warn(
            f"{caller}: this exchange keeps state for real gradients only, so XLA sums "
            f"the complex ones, such as {names[refused[0]] or 'the array'}, without "
            "compression. The numbers are right. Pass optax.contrib."
            "split_real_and_imaginary(exchange), also to exchange_state."
        )
        causes |= {i: leaves[i].needs for i in refused}

    is_compressing = price.share is None or price.share < 0.6
    if grid.mesh is not None and not _warn_of_rows(grid, crossings, caller):
        needed |= union(v.needs for i, v in enumerate(leaves) if i not in chosen)
        traffic = crossings.traffic(needed & ~union(causes.values()))
        traffic += crossings.certain.values()
        for i, replaced in chosen.items():
            name = f"the gradient of {names[i] or 'the array'}".__str__
            traffic += [traffic_of(name, terms[i], replaced, price, grid, layouts[i])]
        if is_compressing and grid.n > 1 and not _warn_of_sorting(crossings, caller):
            _warn_of_bytes(traffic, 1 - 1 / grid.n, caller)
    return list(chosen)


def require_sum(grid: Grid, crossings: Crossings, jaxpr: Any, caller: str) -> None:
    """Refuse a traced call that has no gradient to exchange, and explain why."""
    if crossings.has_sum or crossings.unknown:
        return
    fact = f"no gradient is a sum over rows that {grid.n} workers can divide"
    if shape := _indexed_input(jaxpr, grid.n):
        raise ValueError(
            f"{caller}: {fact}. The function takes parts of an array of the shape "
            f"{shape} by their index, as in xs[i]. If these are micro-batches, say "
            "that the rows are on the second axis: "
            f"batch_spec=P(None, {grid.workers.axis_name!r}). Otherwise name the "
            "arrays whose rows the workers divide: batch=(x, y)."
        )
    raise ValueError(
        f"{caller}: {fact}. The number of rows must be a multiple of {grid.n}. If it "
        "is, name the arrays of the batch: batch=(x, y), with batch_spec= if the rows "
        "are not their first axis. If the loss makes its own batch, give that a "
        "sharding constraint."
    )


def _indexed_input(jaxpr: Any, n: int) -> tuple[int, ...] | None:
    """Return the shape of an input that is read as ``xs[i]``, if n divides its rows."""
    shapes = {s for s in map(shape_of, jaxpr.constvars) if s[1:] and s[1] % n == 0}
    for eqn in forms.all_equations(jaxpr):
        if eqn.primitive.name in kinds.SLICES | {"dynamic_slice"}:
            whole = shape_of(eqn.invars[0])
            part = shape_of(eqn.outvars[0])
            if whole in shapes and part in (whole[1:], (1, *whole[1:])):
                return whole
    return None


def _warn_of_rows(grid: Grid, crossings: Crossings, caller: str) -> bool:
    """Warn if rows leave their workers in a way that has a cure; return whether."""
    if merged := crossings.merged:
        warning.warn(
            f"{caller}: {merged.name()} merges the rows of the batch behind another "
            f"axis ({merged.sent:,.0f} bytes). No sharding describes the result, so "
            "XLA moves activations between the workers, as in the plain step, and the "
            "exchange may save nothing. Put the batch's axis first before the reshape, "
            "or keep both axes."
        )
    if cut := crossings.cut:
        warning.warn(
            f"{caller}: {cut.name()} takes consecutive rows of the batch "
            f"({cut.sent:,.0f} bytes), which not all workers hold. XLA then gathers "
            "the batch, and may repeat the work on every worker instead of summing "
            "gradients, so the exchange may add bytes. Scan over k micro-batches that "
            "have rows of all workers: x.reshape(-1, k, *x.shape[1:]).swapaxes(0, 1). "
            "If the batch arrives in that form, pass "
            f"batch_spec=P(None, {grid.workers.axis_name!r})."
        )
    return bool(merged or cut)


def _warn_of_sorting(crossings: Crossings, caller: str) -> bool:
    """Warn if rows are sorted, which no estimate of bytes follows; return whether."""
    if reordered := crossings.reordered:
        warning.warn(
            f"{caller}: the exchange saves less than it could, and may add bytes. "
            f"{reordered.name()} sorts the rows of the whole batch "
            f"({reordered.sent:,.0f} bytes). Rows of the batch leave their workers, "
            "and the plain step may repeat the work on every worker instead of summing "
            "gradients. The numbers are right. Sort each worker's rows in a shard_map, "
            "and count the bytes with bagua_jax.audit."
        )
    return bool(reordered)


def _warn_of_sums(
    grid: Grid,
    crossings: Crossings,
    causes: Mapping[int, int],
    names: Sequence[str],
    sizes: Sequence[int],
    caller: str,
) -> None:
    """Name the gradients that XLA sums; ``causes`` has the crossings of each."""
    if not causes:
        return
    left = sorted(causes, key=lambda i: -sizes[i])
    listed = [f"{names[i] or 'the array'} ({sizes[i]:,} bytes)" for i in left[:5]]
    listed += [f"{len(left) - 5} more"] * (len(left) > 5)
    if crossings.has_undivided_noise and not (causes[left[0]] or crossings.unknown):
        warning.warn(
            f"{caller}: these gradients are not exchanged, because no rows of the "
            f"batch reach them: {', '.join(listed)}. The numbers are right. If their "
            "batch is noise that the loss draws, each worker computes all of it. To "
            "divide it, write noise = jax.lax.with_sharding_constraint(noise, "
            f"NamedSharding(mesh, P({grid.workers.axis_name!r}))). Otherwise XLA "
            "sums them without compression; name their rows in batch=, whose number "
            f"must be a multiple of {grid.n}."
        )
        return
    last = [f" The first comes from {x}." for x in crossings.describe(causes[left[0]])]
    why = (
        "Either the function uses the sum in a way that is not linear (clipping, a "
        "norm, a cast to 8 bits, a custom backward pass), or it sums the activations "
        "of all workers first (a dispatch to experts; run that in a shard_map), or a "
        "kernel outside of shard_map computes the sum, or its rows are not in batch=, "
        f"or are no multiple of {grid.n}."
    )
    if causes[left[0]] & crossings.integers:
        why = (
            "That product adds integers, and only sums of floats are exchanged. Give "
            "it preferred_element_type=jnp.float32."
        )
    elif crossings.unknown:
        why += (
            f" The call cannot follow the rows through {crossings.unknown}; run that "
            "in a shard_map over the workers."
        )
    warning.warn(
        f"{caller}: XLA sums these gradients, or a part of them, without compression: "
        f"{', '.join(listed)}; {sum(sizes[i] for i in left):,} of {sum(sizes):,} "
        f"bytes. The numbers are right.{''.join(last[-1:])} {why}"
    )


def _warn_of_bytes(traffic: list[Traffic], away: float, caller: str) -> None:
    """Name the largest causes, if even 8 bits would send over a third of the bytes.

    ``away`` is the share of an array that belongs to other workers.
    """
    plain, sent = sum(x.plain for x in traffic), sum(x.sent for x in traffic)
    if sent <= _PROMISED * plain or sent - EIGHT_BITS * plain <= _FEW_BYTES:
        return
    excess = lambda x: x.sent - EIGHT_BITS * x.plain  # noqa: E731
    traffic = sorted(traffic, key=excess, reverse=True)
    lines: dict[tuple[str, str], float] = {}  # layers in a Python loop share their line
    for x in [x for x in traffic[:256] if excess(x) > excess(traffic[0]) / 10]:
        lines[x.name(), x.advice] = lines.get((x.name(), x.advice), 0) + away * x.sent
    largest = sorted(lines, key=lines.__getitem__, reverse=True)[:3]
    listed = "; ".join(f"{key[0]}: {lines[key]:,.0f} bytes" for key in largest)
    advice = " ".join(dict.fromkeys(advice for _, advice in largest))
    warning.warn(
        f"{caller}: the exchange saves less than it could. With 8 bits this call sends "
        f"an estimated {sent / plain:.2f} of the plain step's bytes between the "
        "workers; bagua_jax.audit counts them. The numbers are right. The "
        f"largest causes: {listed}. {advice}"
    )


def sendable(
    values: Sequence[Value], layouts: Sequence[Layout | None], forced: int
) -> dict[int, Terms]:
    """Return the terms that end in a gradient, and whose sums XLA need not run."""
    needed = union([forced, *((v.terms or v).needs for v in values)])
    return {
        i: v.terms
        for i, (v, layout) in enumerate(zip(values, layouts, strict=True))
        if v.terms and layout is not None and v.terms.sums & ~needed
    }
