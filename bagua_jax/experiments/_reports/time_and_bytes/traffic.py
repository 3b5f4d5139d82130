"""Which traffic reports show, and for which nodes and which size of a model.

With several workers per node only the bytes between nodes use the slow links, so tables
and figures show those.
"""

import contextlib
import math
from collections.abc import Sequence

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._config import names
from bagua_jax.experiments._costs import peer_traffic, totals
from bagua_jax.experiments._reports.settings import seeds
from bagua_jax.experiments._setup import server
from bagua_jax.experiments._setup.networks import network_of
from bagua_jax.experiments.config.messages import ConfigError, RunError
from bagua_jax.experiments.runs.finished import Finished
from bagua_jax.network.presets import _is_preset

LINKS = totals.LINKS
COUNTS = ("rounds", *LINKS, "samples")
"""The costs that papers count. Tables have them if they are asked for."""
_MIN_PROXY = 10_000  # parameters


def with_links_of_other_seeds(runs: Sequence[Finished]) -> list[Finished]:
    """Give runs of versions that counted no links those of another seed, if any."""

    def setting(run: Finished) -> str:
        return repr(seeds.used_settings(run) | {"seed": None})

    known = {setting(run): links for run in runs if (links := totals.link_means(run))}
    return [r._replace(summary=known.get(setting(r), {}) | r.summary) for r in runs]


def records_links(runs: Sequence[Finished]) -> bool:
    """Return whether a method has recorded its uplink or its downlink."""
    return any(map(totals.records_links, runs))


def has_nodes(runs: Sequence[Finished]) -> bool:
    """Return whether a run has several nodes with several workers each."""
    return any(map(totals.has_nodes, runs))


def has_server(runs: Sequence[Finished]) -> bool:
    """Return whether a run has a server. Its links then count, and not its bytes."""
    return any(run.run and server.has_server(run.run) for run in runs)


def is_of_a_problem(run: Finished) -> bool:
    """Return whether the task is ``libsvm`` or a problem of ``from_loss``."""
    name = run.settings.get("task", "").partition("(")[0].strip()
    # A stored run of a problem may have only the second name.
    return "from_loss" in run.summary or name in ("libsvm", "__objects__:LossProblem")


def usual_costs(runs: Sequence[Finished]) -> tuple[str, ...]:
    """Return the traffic that tables and figures show unless the user chooses."""
    if any(run.run and run.run.step_seconds for run in runs):
        return "uplink", "downlink"  # a simulated link carries these
    if not (has_server(runs) or records_links(runs)):
        return ("bytes",)
    are_known = all(
        totals.of(run, "uplink+downlink") for run in runs if totals.of_worker(run)
    )
    return ("uplink", "downlink") if are_known else ("uplink", "downlink", "bytes")


def first_costs(runs: Sequence[Finished]) -> tuple[str, ...]:
    """Return the traffic in the table that follows training.

    Bytes between devices grow with the workers if messages are gathered, and so hide
    the saving that papers on small problems report.
    """
    if not has_server(runs) and (
        records_links(runs) or any(map(is_of_a_problem, runs))
    ):
        return "bytes", "uplink", "downlink"
    return usual_costs(runs)


def header(runs: Sequence[Finished]) -> str:
    """Name the cost ``bytes`` in a table."""
    return "bytes between nodes" if has_nodes(runs) else "bytes"


def axis(runs: Sequence[Finished]) -> str:
    """Name the cost ``bytes`` on an axis, or in a caption."""
    if has_nodes(runs):
        return "bytes that a node sends to other nodes"
    return "bytes that a worker sends" + " without a server" * has_server(runs)


def on_same_nodes(
    runs: Sequence[Finished],
    cluster: tuple[int, int] | None = None,
    network: str = "",
) -> list[Finished]:
    """Put runs without a hierarchy on the nodes of the runs they are compared with.

    Otherwise each of their workers would count as a node with a network card.

    Args:
        runs: finished runs; those that were put on nodes before stay there.
        cluster: number of nodes and workers per node, for all runs. By default the
            nodes are the largest of any run, or else those of the network.
        network: a preset or a file; empty for none.

    Raises:
        ConfigError: if the cluster has another number of workers than a run.
    """
    counted = [run.run for run in runs if _is_counted(run)]
    largest = max((r.per_node for r in counted if r.per_node < r.workers), default=1)

    def place(run: Finished) -> Finished:
        n, size = run.run.workers, run.run.per_node
        if cluster:
            if math.prod(cluster) != n:
                raise ConfigError(
                    f"--cluster: must have the {n} workers of {run.folder.name}; got "
                    f"{cluster[0]}x{cluster[1]}. `bagua-jax what-if` predicts other "
                    "clusters."
                )
            size = cluster[1]
        elif size == 1 and largest > 1 and n % largest == 0:
            size = largest
        elif size == 1 and network and not _is_preset(network):
            size = n // network_of(network, n).num_nodes
        return run._replace(summary=peer_traffic.on_nodes(run.summary, size))

    return [place(run) if _is_counted(run) else run for run in runs]


def for_parameters(runs: Sequence[Finished], parameters: float) -> list[Finished]:
    """Scale the messages of runs to those of a model with this many parameters.

    All messages grow in proportion. This overestimates low-rank compressors, whose
    factors grow with the square root of a matrix's size.

    Raises:
        ConfigError: if the task of a run cannot be loaded, or a simulated link has
            carried its messages.
    """
    if link := next((run.run.link for run in runs if run.run and run.run.link), ""):
        raise ConfigError(
            f"--parameters: the simulated times are those of the trained model on the "
            f"link {link}, and cannot be scaled. Remove the flag; for a model that is "
            "k times as large, divide the bandwidth of the config's link by k."
        )
    factors = {}
    counted = [run for run in runs if _is_counted(run) or totals.of(run, "uplink")]
    for name in {run.run.task for run in counted}:
        of_task = [run for run in counted if run.run.task == name]
        factors[name] = growth(_model_size(of_task), parameters)

    def grown(run: Finished) -> Finished:
        factor = factors.get(run.run.task, 1) if run.run else 1  # none for a file
        return run._replace(
            summary=peer_traffic.scaled(run.summary, factor, parameters)
        )

    return [*map(grown, runs)]


def _model_size(runs: Sequence[Finished]) -> int:
    """Count the parameters of a task. A user's code may have changed, or be gone."""
    from bagua_jax.experiments._setup.data import inputs

    name = runs[0].run.task
    for run in runs if names.is_own(name) else ():
        with contextlib.suppress(RunError):  # it has no model
            return sum(x.size for x in run._trained.arrays()[0].values())
    return inputs.size_of(runs[0].run)


def growth(own: int, parameters: float) -> float:
    """Return the factor on the messages of a model with ``own`` parameters."""
    if own < min(_MIN_PROXY, parameters):
        warn(
            f"--parameters: the model has only {own:,} parameters, so the scales and "
            "padding of compressed messages grow too much, and the indices of sparse "
            "ones too little. Use a larger model, or `bagua-jax what-if`."
        )
    return parameters / own


def _is_counted(run: Finished) -> bool:
    return bool(peer_traffic.of(run.summary, run.run))
