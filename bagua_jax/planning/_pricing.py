"""Correct the times in XLA's schedule by the bytes and the FLOPs of each kernel.

XLA's model has no estimate for sorts, convolutions and Triton kernels, and prices a
scatter as a pass over its whole target, however few elements it writes. Without a GPU
it cannot tune the tiles of a product, and may price that 40 times too high. For an
asynchronous copy (jax 0.12) its scheduler waits for a placeholder of milliseconds.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from bagua_jax.planning._kernels import COLLECTIVES, Kernel
from bagua_jax.planning.schedule import Computation, Instruction, Schedule

_SECTOR_BYTES = 32  # a GPU reads and writes its memory in pieces of this size
_USUAL_SHARE = 0.5  # of the peak, for a product that XLA cannot price
_WORST = 4  # a product is mispriced at this many times its least time
_LAUNCH_US = 10.0  # also XLA's price of a call that it does not know
_LEAST_US = 1.0  # of any kernel: XLA's price of a launch, which it omits for some


class Guesses(NamedTuple):
    """The microseconds of a step that do not come from XLA's model."""

    removed: float  # from products that XLA has priced too high
    convolutions: float
    opaque: float  # the least time of kernels whose arithmetic is unknown


def price(kernel: Kernel, estimate: float, bandwidth: float, chip: str) -> float:
    """Correct XLA's microseconds for a kernel; ``bandwidth`` is that of the memory."""
    moving = 1e6 * kernel.bytes / bandwidth
    computing = sum(x.least_us(chip) for x in kernel.products)
    if kernel.scattered:  # each element reads and writes a sector
        sectors = 1e6 * 2 * _SECTOR_BYTES * kernel.scattered / bandwidth
        estimate = min(estimate, moving + sectors)
    if any(x.is_convolution for x in kernel.products):
        estimate = max(computing / _USUAL_SHARE, min(estimate, _LAUNCH_US))
    elif computing and estimate > _WORST * max(computing, moving, _LAUNCH_US):
        estimate = max(computing / _USUAL_SHARE, _LAUNCH_US)
    return max(estimate, computing, moving, _LEAST_US)


def guesses(
    schedule: Schedule, kernels: Sequence[Kernel], bandwidth: float, chip: str
) -> Guesses:
    """Add up what :func:`price` changes in the kernels of a step."""
    costs = {i.name: i.cost for c in schedule.computations for i in c.instructions}
    removed = convolutions = opaque = 0.0
    for kernel in kernels:
        estimate = costs.get(kernel.name, 0.0)
        us = price(kernel, estimate, bandwidth, chip)
        if any(x.is_convolution for x in kernel.products):
            convolutions += kernel.runs * us
        elif kernel.products:
            removed += kernel.runs * max(estimate - us, 0.0)
        elif kernel.is_opaque:
            opaque += kernel.runs * us
    return Guesses(removed, convolutions, opaque)


def priced(
    schedule: Schedule,
    kernels: Mapping[str, Kernel],
    bandwidth: float,
    chip: str = "h100",
) -> Schedule:
    """Return a schedule in which each kernel has the time of :func:`price`.

    Args:
        schedule: XLA's; the order of its instructions is kept.
        kernels: the program's kernels, by name.
        bandwidth: of the GPU's memory, in bytes per second.
        chip: the GPU.
    """

    def us(name: str, estimate: float) -> float:
        if (kernel := kernels.get(name)) is None:
            return estimate
        return price(kernel, estimate, bandwidth, chip)

    def correct(computation: Computation) -> Computation:
        order = [i._replace(cost=us(i.name, i.cost)) for i in computation.instructions]
        if computation.scheduled:
            order = _retimed(order, [us(i.name, i.end - i.start) for i in order])
        return computation._replace(instructions=tuple(order))

    return Schedule(tuple(map(correct, schedule.computations)))


def _retimed(
    order: Sequence[Instruction], lengths: Sequence[float]
) -> list[Instruction]:
    """Give instructions new lengths, and move the later ones.

    While collectives are in flight, longer kernels first use up the time that the
    device waited. With shorter kernels it waits longer, until the collectives are done.
    """
    ends = [0.0, *(i.end for i in order)]
    gaps = [i.start - end for i, end in zip(order, ends, strict=False)]
    flights, copying = [*_flights(order)], _copying(order)
    for k in copying - {
        k for first, last in flights for k in range(first + 1, last + 1)
    }:
        gaps[k] = 0.0
    for first, last in flights:
        inside = range(first + 1, last)
        latency = sum(max(i.cost, 0) for i in order[first:last] if _is(i, "-start"))
        busy = sum(lengths[k] for k in inside)
        grown = busy - sum(order[k].end - order[k].start for k in inside)
        waited = sum(gaps[first + 1 : last + 1])
        if copying.intersection(range(first + 1, last + 1)):
            wait = max(latency - lengths[first] - busy, 0.0)
        elif grown >= 0:
            wait = max(waited - grown, 0.0)
        else:
            wait = max(waited, min(latency - lengths[first] - busy, waited - grown))
        for k in range(first + 1, last + 1):
            gaps[k] *= min(wait / waited, 1.0) if waited > 0 else 1.0
        gaps[last] += max(wait - waited, 0.0)
    ends = itertools.accumulate(map(sum, zip(gaps, lengths, strict=True)))
    return [
        i._replace(start=end - length, end=end)
        for i, end, length in zip(order, ends, lengths, strict=True)
    ]


def _copying(order: Sequence[Instruction]) -> set[int]:
    """Return the positions before which an asynchronous kernel is in flight."""
    position = {i.name: k for k, i in enumerate(order)}
    ends = [(k, i) for k, i in enumerate(order) if i.opcode == "async-done"]
    return {k for end, i in ends for k in range(position[i.operands[0]] + 1, end + 1)}


def _flights(order: Sequence[Instruction]) -> Iterator[tuple[int, int]]:
    """Yield the first and last position of each stretch with collectives in flight."""
    first, in_flight = 0, 0
    for position, i in enumerate(order):
        if _is(i, "-start"):
            first, in_flight = first if in_flight else position, in_flight + 1
        elif _is(i, "-done") and in_flight:
            in_flight -= 1
            if not in_flight:
                yield first, position


def _is(i: Instruction, end: str) -> bool:
    return i.opcode.startswith(COLLECTIVES) and i.opcode.endswith(end)
