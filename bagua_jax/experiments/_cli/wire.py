"""``bagua-jax wire``: count the bytes that algorithms send, without training."""

import dataclasses
import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._config import flags, require_ranges
from bagua_jax.experiments._store.folders import write_json
from bagua_jax.experiments.config.messages import ConfigError

if TYPE_CHECKING:
    from bagua_jax.experiments._advice.lowering import Place


@dataclass(frozen=True)
class WireCommand(base.OnConfig):
    """Count the bytes and messages that a worker sends per step, without training.

    The training step is compiled, and not run. The table compares the traffic that the
    algorithm intends with the traffic of the compiled program, and names the changes
    that the compiler made. See docs/wire.md.

    Attributes:
        cluster: NODESxGPUS such as 4x8, compiled for CPUs; with a chip, such as
            4x8:h100, the same as --target.
        target: Compile for `cpu`, or for a cluster: NODESxGPUS:CHIP such as 16x8:h100,
            or a TPU slice such as v5e:4x4. Each device of a cluster is a worker.
            Clusters need the extra bagua-jax[plan].
        nodes: Number of nodes among which the workers are divided, to count bytes
            inside and between nodes separately. By default as in the config or the
            cluster.
        hierarchy: Communicate in full precision inside a node, and use the algorithm
            only between nodes.
        json: JSON file to which the counts are written.
        verbose: List all collectives.
    """

    target: str = "cpu"
    nodes: int = 0
    hierarchy: bool = False
    json: str = ""
    verbose: bool = False
    cluster: str = ""

    def __post_init__(self):
        require_ranges(self, {"nodes": (0, 4_096)})


def main(command: WireCommand) -> int:
    """Compile, print the table, and write JSON."""
    command = _with_cluster(command)
    config = command.experiment
    if command.target == "cpu":
        from bagua_jax.experiments._step import devices

        devices.prepare_host_devices(config)
    else:
        os.environ.setdefault("JAX_PLATFORMS", "cpu")  # do not look for devices

    import jax

    from bagua_jax.experiments._advice import wire

    place = _compile_target(command)
    on = f"{place.cluster}" if place.cluster else "host devices"
    form = "hierarchical exchange" if place.hierarchy else "flat exchange"
    title = f"{config.experiment}: {place.workers} workers, {form}, compiled for {on}"
    console = base.console()
    console.print(title, soft_wrap=True)
    with console.status("compiling") as status:
        rows, failures = wire.make(
            config, place, lambda label: status.update(f"{label}: compiling")
        )
    if rows:
        console.print(wire.table(rows, place))
        console.print(
            "Per worker and step, averaged over the period of a schedule, and after "
            "the warm-up unless a row says otherwise.",
            style="dim",
        )
    for row in rows if command.verbose else ():
        print(f"\n{row.label}, {row.phase}:\n{row.comparison.table(place.nodes)}")
        print(f"\ncompiled, one by one:\n{row.comparison.compiled.table(place.nodes)}")
    if command.json and rows:
        nodes = None if place.nodes is None else place.nodes.tolist()
        write_json(
            Path(command.json),
            {
                "experiment": config.experiment,
                "target": command.target,
                "workers": place.workers,
                "nodes": nodes,
                "hierarchy": place.hierarchy,
                "jax": jax.__version__,
                "steps": wire.facts(rows, place),
            },
        )
        console.print(f"written: {command.json}", soft_wrap=True)
    for failure in failures:
        base.complain(failure, base.FAILED)
    return base.FAILED if failures else 0


def _with_cluster(command: WireCommand) -> WireCommand:
    """Express --cluster by --target, or by --workers and --nodes."""
    if not command.cluster:
        return command
    if command.nodes or command.target != "cpu":
        raise ConfigError("--cluster: holds --target and --nodes; give it or them.")
    if ":" in command.cluster:
        return dataclasses.replace(command, target=command.cluster)
    count, size, _ = flags.parse_cluster(command.cluster)
    config = dataclasses.replace(command.experiment, workers=count * size)
    return dataclasses.replace(command, experiment=config, nodes=count)


def _compile_target(command: WireCommand) -> "Place":
    import numpy as np

    from bagua_jax import planning
    from bagua_jax.experiments._advice.lowering import Place

    if command.target != "cpu":
        try:
            cluster = planning.Cluster.parse(command.target)
        except ValueError as error:
            raise ConfigError(f"target: must be cpu or a cluster. {error}") from None
        if command.nodes:
            raise ConfigError(
                f"nodes: {cluster.text} defines its nodes; leave --nodes out."
            )
        place = Place.of(cluster, hierarchy=command.hierarchy)
        num_nodes = cluster.num_nodes
    else:
        n, own = command.experiment.workers, command.experiment
        num_nodes = command.nodes or (own.peers if own.per_node > 1 else 0)
        if num_nodes and n % num_nodes:
            raise ConfigError(f"nodes: must divide the {n} workers, got {num_nodes}.")
        nodes = np.repeat(np.arange(num_nodes), n // num_nodes) if num_nodes else None
        place = Place(None, n, nodes, command.hierarchy or own.per_node > 1)
    if command.hierarchy and not 1 < num_nodes < place.workers:
        raise ConfigError(
            "hierarchy: needs several nodes (--nodes or a cluster) with several "
            f"workers each; got {num_nodes} nodes for {place.workers} workers."
        )
    return place
