"""Predict the step time of every algorithm on current hardware.

The traffic is counted in programs compiled for BERT-Large's parameters on 16 nodes with
8 devices each (``counts.json``). Networks and compute times are assumptions, not
measurements.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np

from bagua_jax._internal.renamed import takes_old_names
from bagua_jax.algorithms import REGISTRY
from bagua_jax.entries import Family, Late
from bagua_jax.experiments._reports.figures import drawing
from bagua_jax.experiments.studies.reproduce import counts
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
    "draw_overview",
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


@takes_old_names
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
        sent: fields of :class:`~bagua_jax.experiments.studies.reproduce.counts.Sent`.
        machine: the nodes.
        fabric: the network between them.
    """
    link, inside = fabric.between, machine.inside
    return (
        Cost(sent["hops"] * link.latency, sent["bytes"] / (fabric.ports * link.rate)),
        Cost(sent["inside_hops"] * inside.latency, sent["inside"] / inside.rate),
    )


@takes_old_names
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
    from bagua_jax.experiments._catalog import survey

    library = counts.read()["library"]
    order = list(FAMILIES)
    rows = [row for row in survey.SURVEY if survey.label(row) in library]
    rows.sort(key=lambda row: order.index(row.entry.family))
    columns = [(machine, network) for machine in MACHINES for network in FABRICS]
    times = [
        [
            seconds(
                library[survey.label(row)],
                MACHINES[machine],
                FABRICS[network],
                late=lateness(row.algorithm, row.options),
                overlap=overlap,
            )
            for machine, network in columns
        ]
        for row in rows
    ]
    return Prediction(
        labels=tuple(survey.label(row) for row in rows),
        families=tuple(FAMILIES[row.entry.family] for row in rows),
        columns=tuple(columns),
        compute=np.array([compute(MACHINES[machine]) for machine, _ in columns]),
        seconds=np.array(times),
    )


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
        "step_s": dict(zip(found.labels, found.seconds.tolist(), strict=True)),
    }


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

    slow, fastest = found.slowdown, found.fastest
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
        axes.set_yticks(range(len(slow)), found.labels, fontsize=7)
        places = [network for _, network in found.columns]
        axes.set_xticks(range(len(places)), places, rotation=35, ha="right", fontsize=8)
        edges = [i for i in range(1, len(slow)) if _starts_family(found.families, i)]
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


_OVERVIEW_LABELS = {
    "gradient_allreduce": "exact mean, float32",
    "bytegrad": "8 bits",
    "decentralized(topology=one_peer_exponential)": "gossip, one peer",
    "compressed_mean(compressor=sign(l1), error_feedback=both)": "1 bit",
    "powersgd(rank=2)": "rank 2",
    "diloco(local_steps=100, compressor=blockwise(4))": "every 100 steps, 4 bits",
}


def draw_overview(found: Prediction, path: Path) -> None:
    """Plot one typical algorithm of each kind against the speed of the network."""
    from bagua_jax.experiments import studies

    at = [j for j, (machine, _) in enumerate(found.columns) if machine == "H100"]
    with drawing() as plt:
        figure, axes = plt.subplots(figsize=(8, 3.6))
        for (name, label), mark in zip(_OVERVIEW_LABELS.items(), "osD^vP", strict=True):
            slow = found.slowdown[found.labels.index(name)][at]
            axes.semilogy(range(len(at)), slow, marker=mark, label=label)
        places = [found.columns[j][1].replace("s a ", "s\na ") for j in at]
        axes.set_xticks(range(len(at)), places, fontsize=8)
        axes.set_yticks([1, 2, 5, 10, 100], ["1", "2", "5", "10", "100"])
        axes.set_ylabel("step time / compute")
        axes.set_title(
            "Predicted: BERT-Large on 16 nodes of 8 H100, from compiled exchanges"
        )
        axes.legend(ncols=2)
        studies.write(figure, path)


def _starts_family(families: Sequence[str], i: int) -> bool:
    return families[i] != families[i - 1]


_PAGE = """\
# Predicted step times of all algorithms on current hardware

*Written by `bagua-jax what-if --docs experiments`; do not edit it.*

**Everything on this page is a prediction from stated constants**; no number was measured on
these machines. {caveat} See [studies.md](studies.md) and the claims of `make published` for the
progress per step.

- **Traffic** is counted in compiled programs: the update of every configuration in
  [algorithms.md](../docs/algorithms.md) for BERT-Large's {parameters:,} parameters on 16 nodes with 8
  devices each. Each node averages in float32, and the nodes are the workers. The model is one
  bucket (`bucket_bytes`), so each phase has one latency.
- **Compute time** is assumed, not measured: {batch} sequences of 384 tokens per GPU, {gflops:,.0f}
  GFLOP each (forward and backward, counted in the program), at {utilisation:.0%} of the
  dense bfloat16 peak: {compute}.
- **Networks**: {networks}. Ethernet has TCP's goodput of 1448/1538 and a one-way latency of 20 us
  by default. 400 Gbit/s a GPU is InfiniBand or RoCE with a goodput of 4096/4178 and 4 us. "A
  node" means that eight GPUs share one card, "a GPU" that each has its own. Links inside a node
  are NVLink with the bandwidth that NCCL assumes ({nvlink}), and 3 us.
- **Time** is compute + latency + transfer without overlap, as for exchanges after the backward
  pass. Some algorithms need the result of an exchange only in a later step, so it overlaps with
  the compute of the steps between: `delayed_gradients`, `overlapped_push`, `delayed_choco`,
  `decentralized` (which mixes the weights from before the step), `async_model_average`,
  `streaming_diloco`. In `delayed_choco` and `overlapped_push`, the average inside a node does not
  overlap. The last table assumes overlap of transfers for all algorithms.
- **Left out** are compression, stragglers, congestion, and optimizer work. The time of our
  compressors on these GPUs has not been measured; pass yours as `codec` to
  `studies.reproduce.what_if.seconds`. It reduces the advantage of strong compression on fast
  networks.

![step time over compute, all algorithms](figures/what_if.png)

## The fastest of each family, without overlap

Predicted step time over compute time. *Rarely* means communication every few steps. The first
column is the exact mean in float32, for comparison. *Alike* means within 0.5 %.

| machine | network | exact mean | {heads} |
|---|---|---:|{rule}
{winners}

## The same with overlap of transfers

This assumes perfect overlap: only latencies are exposed, unless the transfer takes longer than
the compute.

| machine | network | exact mean | {heads} |
|---|---|---:|{rule}
{overlapped}

## Results

{readings}
"""  # noqa: E501


def to_markdown() -> str:
    """Return the Markdown page with the predicted step times."""
    numbers = counts.read()["workloads"][counts.LIBRARY]
    families = list(FAMILIES.values())
    plain, hidden = predict("none"), predict("transfer")
    return _PAGE.format(
        caveat=_CAVEAT,
        parameters=numbers["parameters"],
        batch=BATCH,
        gflops=numbers["flops_per_sample"] / 1e9,
        utilisation=UTILISATION,
        compute="; ".join(
            f"{name} {machine.peak / 1e12:,.0f} TFLOP/s, "
            f"{1e3 * compute(machine):.1f} ms"
            for name, machine in MACHINES.items()
        ),
        networks="; ".join(FABRICS),
        nvlink=", ".join(
            f"{name} {machine.inside.rate / 1e9:.0f} GB/s each way"
            for name, machine in MACHINES.items()
        ),
        heads=" | ".join(families),
        rule="---|" * len(families),
        winners="\n".join(_fastest_rows(plain, families)),
        overlapped="\n".join(_fastest_rows(hidden, families)),
        readings="\n".join(f"- {line}" for line in _summary_sentences(plain, hidden)),
    )


def _fastest_rows(found: Prediction, families: Sequence[str]) -> Iterable[str]:
    mean = found.labels.index("gradient_allreduce")
    for j, (machine, place) in enumerate(found.columns):
        cells = [number(found.slowdown[mean, j])]
        for family in families:
            marked = [
                i
                for i in np.flatnonzero(found.fastest[:, j]).tolist()
                if found.families[i] == family
            ]
            first = min(marked, key=lambda i: found.seconds[i, j])
            alike = f" and {len(marked) - 1} alike" * (len(marked) > 1)
            time = number(found.slowdown[first, j])
            cells.append(f"{time} `{found.labels[first]}`{alike}")
        yield f"| {machine} | {place} | {' | '.join(cells)} |"


def _summary_sentences(plain: Prediction, hidden: Prediction) -> Iterable[str]:
    """Summarize predictions without overlap (``plain``) and with it (``hidden``)."""

    def ratio(found: Prediction, label: str, column: tuple[str, str]) -> float:
        row, place = found.labels.index(label), found.columns.index(column)
        return float(found.slowdown[row, place])

    for machine in MACHINES:
        slow, fast = (machine, "10 Gbit/s a node"), (machine, "400 Gbit/s a GPU")
        mean, byte = "gradient_allreduce", "bytegrad"
        yield (
            f"{machine}: 8 bits instead of 32 make a step "
            f"{ratio(plain, mean, slow) / ratio(plain, byte, slow):.1f} times faster "
            "at 10 Gbit/s a node and "
            f"{ratio(plain, mean, fast) / ratio(plain, byte, fast):.2f} "
            "times at 400 Gbit/s a GPU, without the time of compression."
        )
    geo = [j for j, (_, place) in enumerate(plain.columns) if "30 ms" in place]
    for j in geo:
        machine = plain.columns[j][0]
        near = [
            label
            for label, value in zip(plain.labels, plain.slowdown[:, j], strict=True)
            if value < 2
        ]
        yield (
            f"{machine} between regions: {len(near)} of {len(plain.labels)} "
            "configurations take less than twice their compute time"
            + (f": {', '.join(f'`{label}`' for label in near)}." if near else ".")
        )
    near_compute = [
        sum(bool(value < 1.05) for value in hidden.slowdown[:, j])
        for j in range(len(hidden.columns))
    ]
    for (machine, network), count in zip(hidden.columns, near_compute, strict=True):
        if network == "400 Gbit/s a GPU":
            yield (
                f"{machine} at {network}: with overlap of transfers, {count} of "
                f"{len(hidden.labels)} configurations are within 5 % of the compute "
                "time, so the network gives no reason to reduce communication."
            )
