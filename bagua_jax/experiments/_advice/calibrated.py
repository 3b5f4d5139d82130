"""Tables of ``bagua-jax calibrate``: measured times and the fitted network."""

from collections.abc import Callable, Mapping, Sequence

from bagua_jax import compressors, network
from bagua_jax.compressors import Compressor
from bagua_jax.experiments._reports.terminal import Table, human_bytes

CODECS: Sequence[Callable[[], Compressor]] = (
    compressors.minmax_uint8,
    lambda: compressors.blockwise(4),
    compressors.sign,
    lambda: compressors.block_topk(0.01),
    lambda: compressors.powersgd(2),
    lambda: compressors.cast("bfloat16"),
)
"""Compressors that are timed by default: one each of the main kinds."""

CAPTION = (
    "operand: size per worker. spread: median distance from the median. links alone: "
    "error of a prediction from latency and bandwidth. other sizes: error of a "
    "prediction from the other sizes of the same exchange; the smallest and largest "
    "are extrapolated."
)


def codecs(seconds: Mapping[str, float]) -> Table:
    """Tabulate the time of compressors and of a copy."""
    copy = seconds["copy"]
    rows = [
        [name, f"{1e9 * each:.3g}", f"{each / copy:.3g}"]
        for name, each in seconds.items()
    ]
    return Table(["compress and decompress", "ns per element", "copies"], rows)


def exchanges(found: network.Network, timings: Sequence[network.Timing]) -> Table:
    """Tabulate measured times, and the errors of the fitted network."""
    rows, last = [], ""
    for row in network.residuals(found, timings):
        timing = row.timing
        off = (f"{part / timing.median - 1:+.0%}" for part in (row.links, row.others))
        rows.append(
            [
                timing.kind if timing.kind != last else "",
                human_bytes(timing.operand_bytes),
                f"{1e3 * timing.median:.3g}",
                f"{timing.spread:.0%}",
                *off,
            ]
        )
        last = timing.kind
    headers = ["exchange", "operand", "ms", "spread", "links alone", "other sizes"]
    return Table(headers, rows)
