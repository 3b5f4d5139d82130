"""``bagua-jax plan``: compile for a cluster ahead of time, and predict step times."""

import contextlib
import dataclasses
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._config import ConfigError, flags, quote, require_ranges
from bagua_jax.experiments._store.folders import require_writable, write_json

if TYPE_CHECKING:
    from rich.console import Console

    from bagua_jax.network import Network
    from bagua_jax.planning import Cluster


@dataclass(frozen=True)
class PlanCommand(base.OnConfig):
    """Predict the step time of each algorithm on a cluster that you cannot access.

    The training step is compiled for the cluster, and not run: all times are
    predictions. This needs the extra bagua-jax[plan], but no GPU or TPU. The table, a
    report on each program and a map of the fastest algorithms are written to
    OUTPUT/EXPERIMENT. See docs/planning.md for the accuracy.

    Attributes:
        cluster: NODESxGPUS:CHIP such as 16x8:h100 (the default chip), or a TPU slice
            CHIP:XxY such as v5e:4x4.
        network: Networks between the nodes, separated by commas: presets or YAML files.
            By default 10gbit,25gbit,100gbit.
        ports: Network cards per node, each with the bandwidth of the network. The
            default is the number in the network's YAML file, or 1.
        hierarchy: Communicate in full precision inside a node, and use the algorithm
            only between nodes.
        per_device: Workers on each device. The config's number of workers is not used.
    """

    cluster: str = "16x8:h100"
    network: str = ""
    ports: int | None = None
    hierarchy: bool = False
    per_device: int = 1

    def __post_init__(self):
        require_ranges(self, {"ports": (1, 1024), "per_device": (1, 4096)})


def main(command: PlanCommand) -> int:
    """Compile, print the table, and write JSON, reports and the figure."""
    os.environ.setdefault("JAX_PLATFORMS", "cpu")  # do not look for devices

    from bagua_jax import planning
    from bagua_jax.experiments._advice import plan
    from bagua_jax.experiments._advice.lowering import Place

    config = command.experiment
    try:
        cluster = planning.Cluster.parse(flags.with_chip(command.cluster))
    except ValueError as error:
        raise ConfigError(f"cluster: {error}") from None
    networks = _load_networks(command, cluster)
    if command.hierarchy and min(cluster.num_nodes, cluster.per_node) < 2:
        raise ConfigError(
            f"hierarchy: needs several nodes with several devices each; got {cluster}."
        )
    folder = Path(config.output) / config.experiment
    require_writable(folder)

    console = base.console()
    form = "hierarchical exchange" if command.hierarchy else "flat exchange"
    title = f"{config.experiment} on {cluster.text}, {form}"
    each = command.per_device
    title += f", {each} workers per device" * (each > 1)
    console.print(f"{title} ({cluster})")
    total = len(config.algorithms) * len(networks)
    with _show_progress(console, total) as say:
        place = Place.of(cluster, hierarchy=command.hierarchy, per_device=each)
        rows, failures = plan.make(config, place, networks, say)
    if rows:
        console.print(f"\nPREDICTION, not measured: {title}", style="bold")
        usual = plan.usual(config, networks)
        console.print(plan.table(rows, cluster, usual))
        console.print(
            _table_caption(cluster, plan.are_timed(rows, cluster)), style="dim"
        )
        name = f"plan-{cluster.text}".replace(":", "-")
        name += "-hierarchy" * command.hierarchy + f"-{each}-per-device" * (each > 1)
        path = folder / f"{name}.json"
        facts = {"title": title, "form": form, "plans": plan.facts(rows)}
        usual_facts = {name: own._asdict() for name, own in usual.items()}
        write_json(path, facts | {"bfloat16_all_reduce": usual_facts})
        plan.draw(rows, cluster, title, path.with_suffix(".png"))
        reports = [f"# {row.label}, {row.network}\n\n{row.plan}\n" for row in rows]
        path.with_suffix(".txt").write_text("\n".join(reports), encoding="utf-8")
        for written in (path, path.with_suffix(".txt"), path.with_suffix(".png")):
            console.print(f"written: {written}", soft_wrap=True)
    for failure in failures:
        base.complain(failure, base.FAILED)
    return base.FAILED if failures else 0


def _load_networks(command: PlanCommand, cluster: "Cluster") -> "list[Network]":
    from bagua_jax import network
    from bagua_jax.experiments._setup.networks import network_of

    names = [name.strip() for name in command.network.split(",") if name.strip()]
    if names and cluster.num_nodes == 1:
        raise ConfigError(
            f"network: {cluster.text} is one node, which has no network; got "
            f"{quote(command.network)}. Leave the flag out."
        )
    if cluster.platform == "tpu":
        return [cluster.ici()]
    if cluster.num_nodes == 1:
        inside = network.preset("100gbit", 1, cluster.per_node, gpu=cluster.chip)
        return [dataclasses.replace(inside, name="nvlink")]
    options: Any = {"per_node": cluster.per_node, "ports": command.ports}
    options |= {"places": command.experiment.places, "gpu": cluster.chip}
    chosen = dict.fromkeys(names or ("10gbit", "25gbit", "100gbit"))
    return [network_of(name, cluster.num_devices, **options) for name in chosen]


def _table_caption(cluster: "Cluster", are_timed: bool) -> str:
    """Explain the columns."""
    sent = (
        "inside, between: bytes that a device sends per step inside its node and "
        "between nodes, counted from the compiled program. memory: per device. "
        "bfloat16 all-reduce: what mixed-precision JAX sends without this library. "
    )
    if not are_timed:
        what = "a step that sends nothing" if cluster.has_timeline else "this chip"
        return sent + (
            "network: ms of communication by the alpha-beta model, without overlap. "
            f"XLA predicts no compute times for {what}. async: number of "
            "collectives that XLA overlaps with other work. *: fastest."
        )
    return sent + (
        "XLA: ms per step by its schedule and cost model; exposed: ms that wait for "
        "communication. network: ms per step by the alpha-beta model without overlap, "
        "with XLA's compute time; gain: over the bfloat16 all-reduce, by that model. "
        "*: fastest by a model. The constants are in the JSON file. Compare algorithms "
        "on one cluster, not clusters."
    )


@contextlib.contextmanager
def _show_progress(
    console: "Console", total: int
) -> Iterator[Callable[[str, bool], None]]:
    """Show which program is being compiled: a live bar on a terminal, or lines."""
    from bagua_jax.experiments._train import progress

    done = 0
    with progress.of_parts(console) as show:

        def say(message: str, finished: bool) -> None:
            nonlocal done
            done += finished
            if finished or console.is_terminal:
                show(message, done / total)

        yield say
