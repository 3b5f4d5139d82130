"""Compare predictions with times that others published for NCCL on GPUs.

    python -m benchmarks.network.published [FILE]

Each row of results/published_nccl.csv names the address of its measurement. ``bytes``
is the size that nccl-tests prints: the whole buffer of one GPU. Times of systems that
end in -torch or -vm are converted from printed bus bandwidths.
"""

import csv
import math
import statistics
import sys
from collections import defaultdict
from pathlib import Path

from bagua_jax import network

FILE = Path(__file__).parents[1] / "results" / "published_nccl.csv"
Row = dict[str, str]


def read(path: Path = FILE) -> list[Row]:
    """Return the measurements."""
    with path.open(newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


def ratio(row: Row) -> float:
    """Return the predicted time of a measurement, divided by its measured time."""
    nodes, link, rate = int(row["nodes"]), row["link"], row["gbit_per_port"]
    name = {"tcp": f"{rate}gbit", "roce": f"ib{rate}"}.get(link, link + rate)
    net = network.preset(
        name if nodes > 1 else "ib400",
        nodes,
        int(row["gpus_per_node"]),
        ports=max(1, int(row["ports"])),
        gpu=row["gpu"],
    )
    parts = net.num_devices if row["collective"] == "all_gather" else 1
    cost = getattr(network, row["collective"])(net, int(row["bytes"]) / parts)
    return 1e6 * cost.seconds / float(row["microseconds"])


def table(rows: list[Row]) -> str:
    """Tabulate the ratios by size, collective and link, in Markdown."""
    ratios = [ratio(row) for row in rows]
    lines = [
        "| predicted / measured | measurements | median | worst "
        "| within 25 % | within 2x |",
        "|---|--:|--:|--:|--:|--:|",
    ]
    for kind in (lambda _: "all", _size, lambda row: f"`{row['collective']}`", _link):
        groups = defaultdict(list)
        for row, found in zip(rows, ratios, strict=True):
            groups[kind(row)].append(found)
        for name, own in groups.items():
            worst = max(own, key=lambda x: abs(math.log(x)))
            near = sum(0.75 <= x <= 1.25 for x in own)
            twice = sum(0.5 <= x <= 2 for x in own)
            lines.append(
                f"| {name} | {len(own)} | {statistics.median(own):.2f} | {worst:.2f} | "
                f"{near} | {twice} |"
            )
    return "\n".join(lines)


def _size(row: Row) -> str:
    size = int(row["bytes"])
    return "to 64 KiB" if size <= 2**16 else "to 16 MiB" if size <= 2**24 else "larger"


def _link(row: Row) -> str:
    return {
        "nvlink": "one node, NVLink",
        "pcie": "one node, PCIe",
        "ib": "InfiniBand, RoCE",
        "roce": "InfiniBand, RoCE",
        "slingshot": "Slingshot",
    }.get(row["link"], row["link"].upper())


if __name__ == "__main__":
    print(table(read(*map(Path, sys.argv[1:]))))
