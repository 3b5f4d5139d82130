"""Predict the step time of every algorithm on current hardware.

The traffic is counted in programs compiled for BERT-Large's parameters on 16 nodes with
8 devices each (``counts.json``). Networks and compute times are assumptions, not
measurements.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from bagua_jax.algorithms import REGISTRY
from bagua_jax.entries import Family, Late
from bagua_jax.experiments._advice import baseline
from bagua_jax.experiments._advice.reproduce import counts
from bagua_jax.experiments._reports.drawing.figures import drawing
from bagua_jax.experiments._reports.time_and_bytes import hosts
from bagua_jax.experiments._reports.time_and_bytes.clock import delay, overlapped
from bagua_jax.network import GBIT, NVLINKS, Cost, Link, step_time

__all__ = [
    "FAMILIES",
    "MACHINES",
    "FABRICS",
    "Late",
    "Machine",
    "Overlap",
    "Fabric",
    "communication",
    "compute",
    "draw",
    "lateness",
    "predict",
    "seconds",
    "to_json",
    "to_markdown",
]

Overlap = Literal["none", "transfer"]

BATCH = 32  # sequences of 384 tokens per GPU and step; our choice
UTILISATION = 0.4  # share of the peak FLOP/s; our choice, not measured
TCP = 1448 / 1538
RDMA = 4096 / 4178


class Machine(NamedTuple):
    """A node with eight GPUs.

    Attributes:
        peak: dense bfloat16 FLOP/s of one GPU, from the data sheet.
        inside: link between two GPUs of the node.
    """

    peak: float
    inside: Link


class Fabric(NamedTuple):
    """A network between nodes.

    Attributes:
        between: link between two nodes, through one port.
        ports: number of network cards per node.
    """

    between: Link
    ports: int


MACHINES: Mapping[str, Machine] = {
    "H100": Machine(989e12, NVLINKS["h100"]),
    "B200": Machine(2250e12, NVLINKS["b200"]),
}
"""Nodes by name, with NVLink bandwidths as NCCL assumes them."""


def _ethernet(gbits: float, ports: int, latency: float = 20e-6) -> Fabric:
    return Fabric(Link(latency, gbits * GBIT, goodput=TCP), ports)


FABRICS: Mapping[str, Fabric] = {
    "1 Gbit/s, 30 ms": _ethernet(1, 1, 30e-3),
    "10 Gbit/s a node": _ethernet(10, 1),
    "25 Gbit/s a node": _ethernet(25, 1),
    "100 Gbit/s a node": _ethernet(100, 1),
    "400 Gbit/s a node": _ethernet(400, 1),
    "100 Gbit/s a GPU": _ethernet(100, 8),
    "400 Gbit/s a GPU": Fabric(Link(4e-6, 400 * GBIT, goodput=RDMA), 8),
}
"""Networks by name. The last one is InfiniBand; the others are Ethernet.

Ethernet has a latency of 20 us unless the name states another.
"""

FAMILIES: Mapping[Family, str] = {
    "mean": "every step, replicas equal",
    "gossip": "every step, gossip",
    "local steps": "rarely",
}
"""Table headings for the families of algorithms."""


def lateness(algorithm: str, options: Mapping[str, Any]) -> Late | None:
    """Return how many steps later an algorithm needs the result of an exchange.

    Args:
        algorithm: name in the registry.
        options: arguments, as in a config.

    Returns:
        ``None`` if the result is needed in the same step.

    Example:
        >>> lateness("async_model_average", {"local_steps": 8, "staleness": 4})
        Late(period=8, steps=4, inside=True)
        >>> lateness("bytegrad", {})
    """
    entry = REGISTRY[algorithm]
    signature = inspect.signature(entry.factory)
    defaults = {name: p.default for name, p in signature.parameters.items()}
    return entry.late(defaults | dict(options))


def compute(machine: Machine) -> float:
    """Return the compute time of a step of BERT-Large in seconds.

    It is the number of operations, counted in the program, divided by the assumed
    FLOP/s.
    """
    flops = counts.read()["workloads"][counts.LIBRARY]["flops_per_sample"]
    return BATCH * flops / (UTILISATION * machine.peak)


def communication(
    sent: Mapping[str, float], machine: Machine, fabric: Fabric
) -> tuple[Cost, Cost]:
    r"""Predict the time of a step's exchange between nodes, and inside them.

    Let h be the number of hops, V the bytes, alpha the latency, beta the bandwidth, and
    p the ports per node. The index "in" means inside a node. The two times are:

    .. math::
        \alpha h + \frac{V}{p \beta}, \qquad
        \alpha_{in} h_{in} + \frac{V_{in}}{\beta_{in}}

    Args:
        sent: fields of :class:`~bagua_jax.experiments._advice.reproduce.counts.Sent`.
        machine: the nodes.
        fabric: the network between them.
    """
    link, inside = fabric.between, machine.inside
    return (
        Cost(sent["hops"] * link.latency, sent["bytes"] / (fabric.ports * link.rate)),
        Cost(sent["inside_hops"] * inside.latency, sent["inside"] / inside.rate),
    )


def seconds(
    sent: Mapping[str, float],
    machine: Machine,
    fabric: Fabric,
    *,
    late: Late | None = None,
    overlap: Overlap = "none",
    codec: float = 0.0,
) -> float:
    r"""Predict the time of a step.

    If the result of an exchange is needed in the same step,
    :func:`bagua_jax.network.step_time` gives the time. Otherwise, let an exchange
    happen every P steps and overlap with s steps, which take w seconds each without it.
    Then a step takes w plus :math:`\max(0, P k - s w) / P`, where k is the mean time of
    the exchange per step.

    Args:
        sent: traffic of a step.
        machine: the nodes.
        fabric: the network.
        late: the result of :func:`lateness`.
        overlap: ``"none"``: the exchange starts after the backward pass.
            ``"transfer"``: the transfer overlaps with compute, latencies do not.
        codec: seconds per step for compression and decompression. The page uses zero,
            because they have not been measured on these GPUs.
    """
    costs = communication(sent, machine, fabric)
    num_late = 0 if late is None else 2 if late.inside else 1
    hidden, blocking = costs[:num_late], costs[num_late:]
    step = step_time(
        compute(machine) + codec,
        sum(cost.transfer for cost in blocking),
        latency=sum(cost.latency for cost in blocking),
        overlap=overlap,
    )
    if late is None:
        return step
    return step + late.exposed(sum(cost.seconds for cost in hidden), step)


class Prediction(NamedTuple):
    """Predicted step times in seconds.

    There is one row per configuration, and one column per pair of machine and network.
    """

    labels: tuple[str, ...]
    families: tuple[str, ...]
    columns: tuple[tuple[str, str], ...]  # machine, network
    compute: np.ndarray  # [columns]
    seconds: np.ndarray  # [rows, columns]
    usual: np.ndarray | None = None  # [columns], with the bfloat16 all-reduce

    @property
    def gain(self) -> np.ndarray:
        """How many times faster a step is than with the bfloat16 all-reduce."""
        assert self.usual is not None
        return self.usual / self.seconds

    @property
    def slowdown(self) -> np.ndarray:
        """Step time divided by the compute time of a step."""
        return self.seconds / self.compute

    @property
    def fastest(self) -> np.ndarray:
        """Whether each cell is within 0.5 % of the fastest in its family and column."""
        own = np.array(self.families)
        marks = np.zeros(self.seconds.shape, bool)
        for family in set(self.families):
            rows = own == family
            best = self.seconds[rows].min(axis=0)
            marks[rows] = self.seconds[rows] <= 1.005 * best
        return marks


def predict(overlap: Overlap = "none") -> Prediction:
    """Predict every counted configuration of the survey, ordered by family."""
    from bagua_jax.experiments._advice.catalog import survey

    library = counts.read()["library"]
    order = list(FAMILIES)
    rows = [row for row in survey.OF_ONE_MODEL if survey.label(row) in library]
    rows.sort(key=lambda row: order.index(row.entry.family))
    columns = [(machine, network) for machine in MACHINES for network in FABRICS]
    times = [
        [
            _fastest(library[survey.label(row)], row, MACHINES[m], FABRICS[f], overlap)
            for m, f in columns
        ]
        for row in rows
    ]
    exact = library["gradient_allreduce"]
    half = exact | {"bytes": exact["bytes"] / 2, "inside": exact["inside"] / 2}
    usual = [_usual(half, MACHINES[m], FABRICS[f], overlap) for m, f in columns]
    return Prediction(
        labels=tuple(survey.label(row) for row in rows),
        families=tuple(FAMILIES[row.entry.family] for row in rows),
        columns=tuple(columns),
        compute=np.array([compute(MACHINES[machine]) for machine, _ in columns]),
        seconds=np.array(times),
        usual=np.array(usual),
    )


def _fastest(
    sent: Mapping[str, float],
    row: Any,
    machine: Machine,
    fabric: Fabric,
    overlap: Overlap,
) -> float:
    """Predict a step with or without the background, whichever is faster."""
    plain = seconds(sent, machine, fabric, overlap=overlap)
    if (late := delay(row.algorithm, row.options)) is None:
        return plain
    between, inside = communication(sent, machine, fabric)
    step = compute(machine) + inside.seconds * (not late.inside)
    exchange = between.seconds + inside.seconds * late.inside
    host = hosts.Host(_parameters(), gpus=8)
    period = hosts.period(row.algorithm, row.options)
    return min(plain, step + host.waiting(exchange, step, period, late))


@functools.cache
def _parameters() -> int:
    return counts.read()["workloads"][counts.LIBRARY]["parameters"]


def _usual(
    sent: Mapping[str, float], machine: Machine, fabric: Fabric, overlap: Overlap
) -> float:
    """Predict a step of plain JAX, whose all-reduce overlaps with the backward pass."""
    work = compute(machine)
    exchange = seconds(sent, machine, fabric) - work
    hidden = work + overlapped(exchange, work, baseline.LAYERS)
    return min(hidden, seconds(sent, machine, fabric, overlap=overlap))


# --- output: JSON, figures and the page -----------------------------------------------

_CAVEAT = (
    "These are step times only: an algorithm with faster steps may need more of them."
)


def to_json(found: Prediction, overlap: Overlap) -> dict[str, Any]:
    """Return a prediction for JSON."""
    return {
        "prediction": True,
        "caveat": _CAVEAT,
        "overlap": overlap,
        "workload": counts.LIBRARY,
        "batch_per_gpu": BATCH,
        "utilisation": UTILISATION,
        "columns": [
            {"machine": machine, "network": network, "compute_s": float(work)}
            for (machine, network), work in zip(
                found.columns, found.compute, strict=True
            )
        ],
        "bfloat16_all_reduce_step_s": np.asarray(found.usual).tolist(),
        "step_s": dict(zip(found.labels, found.seconds.tolist(), strict=True)),
    }


def spelled_out(fabric: str) -> str:
    """Spell out the name of a fabric.

    >>> spelled_out("10 Gbit/s a node"), spelled_out("1 Gbit/s, 30 ms")
    ('10 Gbit/s per node', '1 Gbit/s per node, 30 ms')
    """
    return fabric.replace("s a ", "s per ").replace("s, ", "s per node, ")


def number(value: float) -> str:
    """Format a slowdown.

    >>> number(1.004), number(12.34), number(1234.5)
    ('1.00', '12.3', '1234')
    """
    return (
        f"{value:.2f}"
        if value < 10
        else f"{value:.1f}"
        if value < 100
        else f"{value:.0f}"
    )


def draw(found: Prediction, path: Path) -> None:
    """Plot step time divided by compute time as a heat map."""
    from matplotlib.colors import LogNorm

    from bagua_jax.experiments import studies

    usual = np.asarray(found.usual) / found.compute
    slow = np.vstack([usual, found.slowdown])
    fastest = np.vstack([np.zeros(len(usual), bool), found.fastest])
    labels, families = (baseline.NAME, *found.labels), ("", *found.families)
    with drawing() as plt:
        figure, axes = plt.subplots(figsize=(11, 0.245 * len(slow) + 1.6))
        axes.grid(False)
        image = axes.imshow(
            slow, cmap="Greys", norm=LogNorm(1, 100), aspect="auto", alpha=0.9
        )
        for i, j in np.ndindex(*slow.shape):
            wins = bool(fastest[i, j])
            axes.text(
                j,
                i,
                number(float(slow[i, j])) + " *" * wins,
                ha="center",
                va="center",
                fontsize=7,
                fontweight="bold" if wins else "normal",
                color="white" if slow[i, j] > 15 else "black",
            )
        axes.set_yticks(range(len(slow)), labels, fontsize=7)
        places = [spelled_out(network) for _, network in found.columns]
        axes.set_xticks(range(len(places)), places, rotation=35, ha="right", fontsize=8)
        edges = [i for i in range(1, len(slow)) if _starts_family(families, i)]
        for edge in edges:
            axes.axhline(edge - 0.5, color="black", linewidth=1.2)
        machines = list(MACHINES)
        for k, machine in enumerate(machines):
            axes.text(
                (k + 0.5) * len(FABRICS) - 0.5,
                -0.8,
                f"16 nodes of 8 {machine}, compute "
                f"{1e3 * compute(MACHINES[machine]):.0f} ms (stated)",
                ha="center",
                va="bottom",
                fontsize=9,
            )
        axes.axvline(len(FABRICS) - 0.5, color="black", linewidth=1.2)
        axes.tick_params(length=0)
        bar = figure.colorbar(image, ax=axes, pad=0.01, aspect=50)
        bar.set_label(
            "predicted step time / compute; *: fastest of its family, to 0.5 %"
        )
        studies.write(figure, path)


_NETWORKS = {
    "1 Gbit/s per node": ("1gbit", 1),
    "10 Gbit/s per node": ("10gbit", 1),
    "25 Gbit/s per node": ("25gbit", 1),
    "100 Gbit/s per node": ("100gbit", 1),
    "100 Gbit/s per node, RDMA": ("ib100", 1),
    "400 Gbit/s per node, RDMA": ("ib400", 1),
    "400 Gbit/s per GPU, RDMA": ("ib400", 8),
}
_ADVISED = (
    *("streaming_diloco, 4 bits", "diloco", "4-bit gradients", "8-bit gradients"),
    "float32 all-reduce",
)


def _advised() -> tuple[list[float], dict[str, list[float]]]:
    """Return the answers of ``bagua-jax what-if`` for BERT-Large on ``_NETWORKS``.

    They are the plain step divided by its compute, and the gains of ``_ADVISED``.
    """
    from bagua_jax.experiments._advice import advice
    from bagua_jax.experiments._setup.networks import network_of

    model, work = advice.stand_in(_parameters()), round(compute(MACHINES["H100"]), 3)
    options = {option.label: option for option in advice.OPTIONS}
    plain, gains = [], {label: [] for label in _ADVISED}
    for name, ports in _NETWORKS.values():
        there = network_of(name, 128, per_node=8, ports=ports, gpu="h100")
        question = advice.Question(model, there, "h100", work)
        usual = advice.usual(question)
        plain.append(usual.step / work)
        for label, own in gains.items():
            own.append(advice.predict(options[label], question, usual).gain)
    return plain, gains


def _draw_gains(gains: Mapping[str, Any], networks: Iterable[str], path: Path) -> None:
    from bagua_jax.experiments import studies

    places = [name.replace(" per", "\nper").replace(", ", ",\n") for name in networks]
    with drawing() as plt:
        figure, axes = plt.subplots(figsize=(8, 3.8))
        marks = zip(gains.items(), "PvD^o", strict=True)
        for i, ((label, gain), mark) in enumerate(marks, 1):
            axes.semilogy(gain, marker=mark, color=f"C{i}", label=label)
        axes.axhline(1, color="black", linewidth=1.2, label=baseline.NAME)
        axes.set_xticks(range(len(places)), places, fontsize=8)
        ticks = 0.5, 1, 2, 5, 10, 20, 50, 100
        axes.set_yticks(ticks, [f"{tick:g}" for tick in ticks])
        axes.set_ylabel("speedup of a step")
        axes.set_title(
            "Sending less pays on slow networks, and hardly on fast ones (predicted)"
        )
        axes.legend(ncols=2, title="BERT-Large on 16 nodes of 8 H100")
        studies.write(figure, path)


def _write_page(folder: Path) -> None:
    """Write what_if.md, and its figures into the subfolder ``figures``."""
    draw(predict(), folder / "figures" / "what_if.png")
    _draw_gains(_advised()[1], _NETWORKS, folder / "figures" / "who_wins.png")
    (folder / "what_if.md").write_text(to_markdown(), "utf-8")


def _starts_family(families: Sequence[str], i: int) -> bool:
    return families[i] != families[i - 1]


_PAGE = """\
# Predicted step times of all algorithms

*Written by `bagua-jax what-if --docs experiments`.*

How much faster is a step than with the bfloat16 all-reduce that mixed-precision JAX runs?
**Everything here is a prediction from stated constants.** {caveat}
For your own model, and for the cost in loss, see [Choose an algorithm](../docs/choose.md).

For BERT-Large on 16 nodes of 8 H100, a step is this many times as fast. The table and the README's figure are the
answers of `bagua-jax what-if --parameters 334e6 --cluster 16x8 --compute 0.06 --network NAME`.

| network | bfloat16 all-reduce: step / compute | {heads} | NAME |
|---|---:|{rule}---|
{gains}

## All algorithms

The heat map ranks {counted} configurations of [algorithms.md](../docs/algorithms.md) in a simpler model, which is more optimistic:
it has RDMA on every network from 100 Gbit/s on, and compression takes no time.
`bagua-jax what-if` without a model writes all numbers as JSON; `--overlap transfer` gives a bound, with all transfers hidden.

![step time over compute, all algorithms](figures/what_if.png)

- **Traffic** is counted in compiled programs, for {parameters:,} parameters in one bucket. Each
  node averages in float32, and the nodes are the workers. The bfloat16 all-reduce sends half of
  the float32 one's bytes, inside nodes and between them.
- **Compute**: {batch} sequences of 384 tokens per GPU, {gflops:,.0f} GFLOP each, at {utilisation:.0%} of the dense
  bfloat16 peak: {compute}.
- **Networks**: a node's eight GPUs share one card (per node), or each has its own (per GPU).
  Payloads get 94 % of the rate, with a latency of 20 us; at 400 Gbit/s per GPU 98 % and 4 us.
  NVLink has {nvlink}, and 3 us.
- **Time** is compute + latency + transfer. The bfloat16 all-reduce overlaps with the backward pass,
  and algorithms exchange after it. These overlap with later steps in the background, if that is worth
  [the host's costs](../docs/overlap.md#the-host): {overlapping}.
- **Left out** are compression, stragglers, congestion and the optimizer.
"""  # noqa: E501


def to_markdown() -> str:
    """Return the Markdown page with the predicted step times."""
    numbers, found = counts.read()["workloads"][counts.LIBRARY], predict("none")
    overlapping = [name for name, x in REGISTRY.items() if x._declared.overlaps]
    return _PAGE.format(
        caveat=_CAVEAT,
        overlapping=", ".join(f"`{name}`" for name in sorted(overlapping)),
        counted=len(found.labels),
        parameters=numbers["parameters"],
        batch=BATCH,
        gflops=numbers["flops_per_sample"] / 1e9,
        utilisation=UTILISATION,
        compute="; ".join(
            f"{name} {machine.peak / 1e12:,.0f} TFLOP/s, "
            f"{1e3 * compute(machine):.1f} ms"
            for name, machine in MACHINES.items()
        ),
        nvlink=" and ".join(
            f"{machine.inside.rate / 1e9:.0f} GB/s ({name})"
            for name, machine in MACHINES.items()
        ),
        heads=" | ".join(reversed(_ADVISED)),
        rule="---:|" * len(_ADVISED),
        gains="\n".join(_gain_rows()),
    )


def _gain_rows() -> Iterable[str]:
    plain, gains = _advised()
    for j, (place, (name, ports)) in enumerate(_NETWORKS.items()):
        cells = map(number, [plain[j], *(gains[x][j] for x in reversed(_ADVISED))])
        flags = name + f" --ports {ports}" * (ports > 1)
        yield f"| {place} | {' | '.join(cells)} | `{flags}` |"
