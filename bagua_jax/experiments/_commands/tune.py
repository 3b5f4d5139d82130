"""``bagua-jax tune``: find the fastest way to communicate on a network."""

import dataclasses
import re
import shlex
import warnings
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bagua_jax.experiments import config as configs
from bagua_jax.experiments._commands import base
from bagua_jax.experiments.config import (
    AlgorithmConfig,
    ExperimentConfig,
    Run,
    require_ranges,
    sweep,
)
from bagua_jax.experiments.config.messages import ConfigError, RunError, quote
from bagua_jax.experiments.runs._files.folders import require_writable, write_json

if TYPE_CHECKING:
    from rich.console import Console

    from bagua_jax.experiments._costs.search import Candidate, Price
    from bagua_jax.network import ShiftedExponential
    from bagua_jax.planning import Cluster


@dataclass(frozen=True)
class TuneCommand(base.OnConfig):
    """Find the fastest way to communicate on a network, and write it as a config.

    Arguments that the config gives to its algorithms are kept. The other arguments are
    tuned for the shortest predicted step: bucket sizes, communication plans, overlap
    (on CPUs) and hierarchies (with --cluster). With --target, compressors and
    communication intervals are searched as well, for the shortest predicted time to
    reach the target. Short trial runs measure how many steps that takes. See
    docs/sweeps.md.

    Attributes:
        network: Network between the nodes: 10gbit to 400gbit, ib100 to ib400, wan, geo,
            or a YAML file.
        cluster: NODESxWORKERS such as 2x8, or NODESxGPUS:CHIP such as 16x8:h100. By
            default each worker is a node.
        gradient_seconds: Seconds that a worker computes per step: A, or A+B for A
            seconds plus an exponentially distributed time with mean B. By default the
            time is predicted for the chip of the cluster, or measured on this machine.
        target: Value that the task's first metric must reach: a minimum for an
            accuracy, and a maximum for any other metric.
        seeds: Number of seeds in the final round of trials.
        grid: More fields to search, with their values, as in `bagua-jax sweep`. They
            are added to the config's `sweep`.
        numbers: Numbers of workers to choose from, such as 1,2,4,8,16; needs --target.
        measure: Measure steps on the devices of this machine instead of predicting
            them.
    """

    network: str = "10gbit"
    cluster: str = ""
    gradient_seconds: str = ""
    target: float | None = None
    seeds: int = 3
    grid: tuple[str, ...] = ()
    numbers: str = ""
    measure: bool = False

    def __post_init__(self):
        require_ranges(self, {"seeds": (1, 1_000)}, "--")


def main(command: TuneCommand) -> int:
    """Run the search, print the table, and write the config, JSON file and figure."""
    config, numbers = command.experiment, _parse_worker_counts(command)
    per_node, chip = None, None
    if command.cluster:
        nodes, per_node, chip = _parse_cluster(command.cluster)
        config = dataclasses.replace(config, workers=nodes * per_node)
    most = max([config.workers, *numbers])

    from bagua_jax.experiments import tasks
    from bagua_jax.experiments._costs import search
    from bagua_jax.experiments._costs import tuning as tables
    from bagua_jax.experiments._reports import clock
    from bagua_jax.experiments.config.networks import network_of
    from bagua_jax.experiments.runs import finished
    from bagua_jax.experiments.runs._files import folders
    from bagua_jax.experiments.runs._training import devices, train

    devices.prepare_host_devices(dataclasses.replace(config, workers=most, per_node=1))
    network = network_of(command.network, config.workers, per_node=per_node)
    task, data = tasks.with_data(config.task, config.seed, config.workers)
    folder = Path(config.output) / config.experiment
    require_writable(folder)
    console = base.console()

    count = search.counted(task)
    if command.measure:
        price = search.measured(task, data, count)
        form, title = "measured", f"{config.workers} workers on this machine"
    else:
        compute, source = _compute_time(command, config, chip)
        price = search.predicted(clock.Clock(command.network, compute, per_node), count)
        cluster_note = f" ({command.cluster})" if command.cluster else ""
        title = f"{config.workers} workers{cluster_note} on {command.network}"
        form, title = "predicted", f"{title}, {compute.asynchronous:.3g} s per gradient"
        console.print(f"compute time of a gradient: {source}")
    console.print(f"{config.experiment}: {title}")

    tried: list[Candidate] = []
    candidates: list[Candidate] = []
    for algorithm in config.algorithms:
        own = dataclasses.replace(
            config, algorithms=(algorithm,), claims=(), sweep={}, track=""
        )
        grid = _build_grid(
            command, algorithm, search.what(own) if command.target else {}
        )
        on_cpus = chip is None and not command.measure  # overlap needs processes
        tunable = search.how(own, task, per_node or 1, network, on_cpus=on_cpus)
        with console.status(f"{algorithm.label}: {form} steps"):
            candidates += _search_grid(own, grid, tunable, price, tried)
        times = [c.priced.step for c in tried if c.run.label == algorithm.label]
        console.print(
            f"{algorithm.label}: {len(times)} settings, {1e3 * min(times):.4g} ms per "
            f"step at best, {1e3 * times[0]:.4g} ms with the config's arguments",
        )

    def trial(run: Run) -> finished.Finished:
        run = dataclasses.replace(run, experiment=f"{run.experiment}-trials")
        run = folders.find(run)
        done = train.execute(run, task, data, _quiet_console())
        metric = next(key for key in done if key.startswith("eval/"))
        console.print(
            f"  {run.folder.name}: {done['steps']} steps, "
            f"{metric.removeprefix('eval/')} {done[metric]:.4g}",
        )
        return finished.read(run.folder)

    if command.target is None:
        candidates.sort(key=lambda own: own.priced.step)
        rows = [tables.Row(own) for own in candidates]
    else:
        console.print(f"trials of {len(candidates)} settings")
        scored = search.race(candidates, command.target, command.seeds, trial)
        rows = [tables.Row(own.candidate, own) for own in scored]
        if numbers and scored[0].mean < float("inf"):
            found = search.workforce(scored[0], numbers, command.target, trial, price)
            rows[0] = rows[0]._replace(workforce=found)

    console.print(tables.table(rows, command.target))
    console.print(
        f"Times are {form}; the first row is chosen. {_FOOTNOTE[bool(rows[0].scored)]}",
        style="dim",
    )
    path = folder / "tuned.yaml"
    head = f"# Chosen by `bagua-jax tune` for {title}.\n"
    path.write_text(head + configs.dump(rows[0].candidate.config), "utf-8")
    write_json(
        folder / "tune.json",
        {"title": title, "seconds": form, "settings": [*map(tables.facts, rows)]},
    )
    tables.draw(tried, rows, command.target, title, folder / "tune.png")
    again = shlex.join(["bagua-jax", "run", str(path)])
    console.print(
        f"In {folder}: tune.json, tune.png, tuned.yaml. `{again}` trains with this "
        "choice.",
        soft_wrap=True,
    )
    if rows[0].scored and rows[0].scored.mean == float("inf"):
        raise RunError(
            f"target: no setting reached {command.target:g} in {config.steps} steps "
            "with all seeds. Give more --steps, or another --target."
        )
    return 0


_FOOTNOTE = {
    False: "A faster step may learn less: --target measures that, too.",
    True: "Numbers of steps are measured; ± is the standard error over seeds.",
}


def _quiet_console() -> "Console":
    from rich.console import Console

    return Console(quiet=True)


def _search_grid(
    config: ExperimentConfig,
    grid: dict[str, Any],
    tunable: dict[str, Any],
    price: "Price",
    tried: "list[Candidate]",
) -> "list[Candidate]":
    """Find the fastest plan for every choice of compressor and interval.

    Raises:
        ConfigError: if no choice is valid.
    """
    from bagua_jax.experiments._costs import search

    tunable = {path: values for path, values in tunable.items() if path not in grid}
    found, refused = [], None
    for point in sweep.points(grid, 10, config.seed):
        try:
            with warnings.catch_warnings():
                if point:  # do not propose settings that cause warnings
                    warnings.simplefilter("error", UserWarning)
                start = search.Candidate.of(config, point, price)
        except (ConfigError, UserWarning) as error:
            refused = error
            continue
        tried.append(start)
        found.append(search.descend(start, config, tunable, price, tried.append))
    if not found:
        raise ConfigError(str(refused))
    return found


def _compute_time(
    command: TuneCommand, config: ExperimentConfig, cluster: "Cluster | None"
) -> "tuple[ShiftedExponential, str]":
    """Return the seconds that a worker computes per step, and their source."""
    from bagua_jax.experiments import tasks
    from bagua_jax.experiments._costs import plan, search
    from bagua_jax.experiments._costs.lowering import Place
    from bagua_jax.experiments._reports import clock
    from bagua_jax.experiments.config import catalog
    from bagua_jax.experiments.config.networks import network_of
    from bagua_jax.network import ShiftedExponential

    if command.gradient_seconds:
        stated = clock.duration(command.gradient_seconds, "--gradient-seconds")
        return stated, "as stated"
    plain = AlgorithmConfig("gradient_allreduce")
    if cluster is None:
        task, data = tasks.with_data(config.task, config.seed, config.workers)
        seconds = search.time_gradient(catalog.written_out(plain, config), task, data)
        return ShiftedExponential(seconds, 0.0), "as measured on this machine"
    alone = dataclasses.replace(config, algorithms=(plain,))
    place = Place.of(cluster, hierarchy=False)
    network = network_of(
        command.network, cluster.num_devices, per_node=cluster.per_node
    )
    rows, failures = plan.make(alone, place, [network], lambda text, done: None)
    if failures:
        raise RunError(failures[0])
    seconds = rows[0].plan.compute_seconds
    if seconds is None:
        raise ConfigError(
            f"--cluster: XLA predicts no times for {cluster.chip}; give "
            "--gradient-seconds."
        )
    return ShiftedExponential(seconds, 0.0), f"as XLA predicts for {cluster.chip}"


def _parse_cluster(text: str) -> "tuple[int, int, Cluster | None]":
    """Read nodes, workers per node, and the cluster if a chip is named."""
    if found := re.fullmatch(r"([1-9]\d{0,3})x([1-9]\d{0,3})", text):
        return int(found[1]), int(found[2]), None
    from bagua_jax.planning import Cluster

    try:
        cluster = Cluster.parse(text)
    except ValueError as error:
        raise ConfigError(f"--cluster: {error}") from None
    if cluster.platform != "cuda":
        raise ConfigError(
            "--cluster: must be NODESxWORKERS such as 2x8, or GPU nodes such as "
            f"16x8:h100; got {quote(text)}. For TPUs use `bagua-jax plan`."
        )
    return cluster.num_nodes, cluster.per_node, cluster


def _parse_worker_counts(command: TuneCommand) -> list[int]:
    if not command.numbers:
        return []
    found = sweep.values(command.numbers, "--numbers")
    if not isinstance(found, list) or not all(
        isinstance(n, int) and 1 <= n <= 256 for n in found
    ):
        raise ConfigError(
            "--numbers: must be numbers of workers from 1 to 256, such as 1,2,4,8; got "
            f"{quote(command.numbers)}."
        )
    if command.target is None:
        raise ConfigError("--numbers: needs --target.")
    return found


def _build_grid(
    command: TuneCommand, algorithm: AlgorithmConfig, tunable: dict[str, Any]
) -> dict[str, Any]:
    """Combine an algorithm's tunable arguments with the config's sweep and --grid."""
    grid = dict(command.experiment.sweep) | sweep.parse_grid(command.grid)
    if {"seed", "algorithms", "workers"} & grid.keys():
        raise ConfigError(
            "--grid: choose seeds, algorithms and numbers of workers with --seeds, "
            "--algorithms and --numbers."
        )
    listed = (*command.listed, *command.experiment.algorithms)
    labels = [own.label for own in listed]
    return tunable | sweep.fields_of(algorithm.label, grid, labels)
