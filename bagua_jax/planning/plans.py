"""One report on a training step on a cluster: bytes, memory and predicted times."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import PartitionSpec as P

from bagua_jax import wire
from bagua_jax._internal.arguments import require
from bagua_jax._internal.replication import AxisName
from bagua_jax.network import (
    CommunicationTime,
    Network,
    communication_time,
    step_time,
)
from bagua_jax.planning.clusters import Cluster
from bagua_jax.planning.compiling import Compiled, Constants, compile_lowered, lower
from bagua_jax.planning.timeline import Timeline, timeline

__all__ = ["Plan", "plan", "plan_lowered"]


class Plan(NamedTuple):
    """Bytes, memory and predicted times of a compiled step. Nothing was measured.

    Attributes:
        cluster: the cluster.
        compiled: the program.
        wire: the bytes that it sends.
        communication: the predicted time of each collective by the network's alpha-beta
            model, without overlap; ``None`` without a network.
        timeline: XLA's predicted timeline; ``None`` if XLA predicts none.
    """

    cluster: Cluster
    compiled: Compiled
    wire: wire.WireCount
    communication: CommunicationTime | None
    timeline: Timeline | None

    @property
    def bytes_between(self) -> float:
        """Bytes per worker and step that are sent to other nodes."""
        return self.wire.bytes_between(self.cluster.nodes)

    @property
    def bytes_inside(self) -> float:
        """Bytes per worker and step that stay inside the node."""
        return self.wire.bytes_per_worker - self.bytes_between

    @property
    def compute_seconds(self) -> float | None:
        """Seconds of XLA's timeline without waiting for collectives."""
        if self.timeline is None:
            return None
        return (self.timeline.end - self.timeline.exposed) * 1e-6

    @property
    def xla_seconds(self) -> float | None:
        """Seconds of the step by XLA's model of compute and links."""
        return None if self.timeline is None else self.timeline.end * 1e-6

    @property
    def network_seconds(self) -> tuple[float, float] | None:
        """Seconds of the step by the network's model, with full and with no overlap.

        The compute time is that of XLA's timeline.
        """
        if self.compute_seconds is None or self.communication is None:
            return None
        parts = self.compute_seconds, self.communication.transfer
        latency = self.communication.latency
        return (
            step_time(*parts, latency=latency, overlap="all"),
            step_time(*parts, latency=latency, overlap="none"),
        )

    def facts(self) -> dict[str, Any]:
        """Return the numbers for tables and JSON; missing predictions are ``None``."""
        line, links = self.timeline, self.communication
        both = self.network_seconds or (None, None)
        constants = self.compiled.constants
        return {
            "cluster": self.cluster.text,
            "bytes_inside": self.bytes_inside,
            "bytes_between": self.bytes_between,
            "messages": self.wire.messages_per_worker,
            "memory_bytes": self.compiled.memory.total,
            "xla_step_seconds": self.xla_seconds,
            "xla_exposed_seconds": None if line is None else line.exposed * 1e-6,
            "xla_hidden_share": None if line is None else line.hidden,
            "xla_compute_seconds": self.compute_seconds,
            "xla_library_calls": None if line is None else line.library_calls,
            "xla_constants": None if constants is None else constants._asdict(),
            "network_communication_seconds": None if links is None else links.seconds,
            "network_step_all_hidden_seconds": both[0],
            "network_step_none_hidden_seconds": both[1],
            "network": None if links is None else links.network,
            "collectives": [
                {
                    "kind": c.kind,
                    "dtype": c.dtype,
                    "operand_bytes": c.operand_bytes,
                    "weight": c.weight,
                    "asynchronous": c.asynchronous,
                    "path": c.path,
                }
                for c in self.wire.collectives
            ],
            "xla_schedule": [
                {
                    "kind": c.kind,
                    "weight": c.weight,
                    "start_us": c.start,
                    "latency_us": c.latency,
                    "wait_us": c.wait,
                    "hidden_share": c.hidden,
                    "covered": len(c.covered),
                    "path": c.path,
                }
                for c in (line.collectives if line else ())
            ],
        }

    def __str__(self) -> str:
        """Return the report, which names the model of each prediction."""
        sent, memory = self.wire, self.compiled.memory
        lines = [
            "PREDICTION: nothing was run or measured",
            str(self.cluster),
            "",
            "bytes that a worker sends per step, counted from the compiled program",
            f"  inside its node {self.bytes_inside:,.0f}, between nodes "
            f"{self.bytes_between:,.0f}, in {sent.messages_per_worker:.4g} messages",
            "",
            "memory of one device, by XLA",
            f"  {memory.total:,} bytes: arguments {memory.argument_size_in_bytes:,}, "
            f"outputs {memory.output_size_in_bytes:,} (in place of arguments "
            f"{memory.alias_size_in_bytes:,}), temporaries "
            f"{memory.temp_size_in_bytes:,}",
            "",
        ]
        if self.timeline is None:
            known = self.cluster.has_timeline
            why = "a program without communication" if known else "this chip"
            lines += [f"collectives in XLA's order; it predicts no times for {why}"]
            lines += _indented(str(sent))
        else:
            lines += ["schedule, by XLA's cost model (us)"]
            lines += _indented(str(self.timeline))
        if self.communication is not None:
            lines += ["", "communication, by the network's alpha-beta model"]
            lines += _indented(str(self.communication))
        lines += ["", "predicted step"]
        if self.xla_seconds is not None:
            lines.append(f"  XLA's model: {1e3 * self.xla_seconds:,.4g} ms")
        if self.network_seconds is not None:
            low, high = (f"{1e3 * seconds:,.4g}" for seconds in self.network_seconds)
            lines.append(
                f"  network's model and XLA's compute: {low} ms with full overlap of "
                f"communication, {high} ms without overlap"
            )
        elif self.communication is not None:
            only = f"{1e3 * self.communication.seconds:,.4g} ms"
            lines.append(f"  communication alone, by the network's model: {only}")
        if self.xla_seconds is None and self.communication is None:
            lines.append(
                "  none: XLA predicts no times here, and no network was passed"
            )
        return "\n".join(lines)


def _indented(text: str) -> list[str]:
    return ["  " + line for line in text.splitlines()]


def plan(
    fn: Callable[..., Any],
    args: tuple,
    cluster: Cluster,
    *,
    network: Network | None = None,
    in_specs: Any = P(),  # noqa: B008
    axis_name: AxisName = "workers",
    options: Mapping[str, Any] | None = None,
    branch_shares: Mapping[str, Sequence[float]] | None = None,
    trip_counts: Mapping[str, int] | None = None,
    **jit: Any,
) -> Plan:
    """Compile a step for a cluster ahead of time, and predict its time.

    The report has the predictions of two models. XLA's model includes compute and the
    schedule, and gives each GPU an equal share of the network cards. The network's
    alpha-beta model knows which devices share a card, but does not include compute.

    Args:
        fn: per-worker function, as for :func:`compile`.
        args: its arguments, as for :func:`compile`.
        cluster: the cluster.
        network: a network with as many devices. Its links between nodes are also passed
            to XLA's model; ``None`` uses XLA's defaults.
        in_specs: as in :func:`compile`.
        axis_name: as in :func:`compile`.
        options: as in :func:`compile`.
        branch_shares: as in :func:`bagua_jax.wire.count`.
        trip_counts: as in :func:`bagua_jax.wire.count`.
        **jit: options of ``jax.jit``.

    Returns:
        The plan; ``print`` it to see the report.

    Raises:
        ValueError: as :func:`compile`, :func:`bagua_jax.wire.count` and
            :func:`timeline`; or if the network's nodes differ from the cluster's.
        CompileError: as :func:`compile`.
    """
    lowered = lower(fn, args, cluster, in_specs=in_specs, axis_name=axis_name, **jit)
    return plan_lowered(
        lowered,
        cluster,
        network=network,
        options=options,
        branch_shares=branch_shares,
        trip_counts=trip_counts,
    )


def plan_lowered(
    lowered: jax.stages.Lowered,
    cluster: Cluster,
    *,
    network: Network | None = None,
    options: Mapping[str, Any] | None = None,
    branch_shares: Mapping[str, Sequence[float]] | None = None,
    trip_counts: Mapping[str, int] | None = None,
) -> Plan:
    """Do the same as :func:`plan` with a program lowered by :func:`lower`."""
    constants = None
    if network is not None:
        same = np.array_equal(network.nodes, cluster.nodes)
        rule = f"plan: the network must have the nodes of {cluster.text}"
        cure = f"Use network.preset(name, {cluster.num_nodes}, {cluster.per_node})."
        require(same, rule, np.bincount(network.nodes).tolist(), cure)
        constants = Constants.of(network) if cluster.has_timeline else None
    compiled = compile_lowered(lowered, cluster, constants=constants, options=options)
    weights = {"branch_shares": branch_shares, "trip_counts": trip_counts}
    count = wire.count(compiled, **weights)
    has_times = cluster.has_timeline and any(c.bytes_sent for c in count.collectives)
    return Plan(
        cluster=cluster,
        compiled=compiled,
        wire=count,
        communication=None if network is None else communication_time(count, network),
        timeline=timeline(compiled, **weights) if has_times else None,
    )
