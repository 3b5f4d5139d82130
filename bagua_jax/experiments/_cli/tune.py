"""``bagua-jax tune``: find the fastest way to communicate on a network."""

import contextlib
import dataclasses
import math
import shlex
import time
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from bagua_jax._internal.warning import warn
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._cli.sweep import notes_on_grid
from bagua_jax.experiments._config import (
    AlgorithmConfig,
    ExperimentConfig,
    Run,
    require_ranges,
)
from bagua_jax.experiments._config import flags as _flags
from bagua_jax.experiments._config.files import dump_to_run
from bagua_jax.experiments._setup import sweep
from bagua_jax.experiments._store import undefined
from bagua_jax.experiments._store.folders import require_writable, write_json
from bagua_jax.experiments.config.messages import ConfigError, RunError, quote

if TYPE_CHECKING:
    from bagua_jax.experiments._advice.search import Candidate, Price
    from bagua_jax.network import Network, ShiftedExponential


@dataclass(frozen=True)
class TuneCommand(base.OnConfig):
    """Find the fastest way to communicate on a network, and write it as a config.

    Arguments that the config gives to its algorithms are kept. The other arguments are
    tuned for the shortest predicted step: bucket sizes, communication plans, overlap
    (on CPUs), the background, and hierarchies (with --cluster). With --target,
    compressors and communication intervals are searched as well, for the shortest
    predicted time to reach the target. Short trial runs measure how many steps that
    takes. See docs/tune.md.

    Attributes:
        network: Network between the nodes: a preset such as 10gbit, ib400 or wan, or a
            file; see docs/networks.md.
        cluster: NODESxGPUS such as 2x8, or NODESxGPUS:CHIP such as 16x8:h100. By
            default each worker is a node.
        ports: Network cards per node, each with the rate of the network. The default
            is 1, or the number in the file.
        parameters: Scale the messages of a small model to this many parameters, such
            as 350e6; needs --compute.
        gradient_seconds: Also --compute. Seconds that a worker computes per step: A, or
            A+B to add an exponentially distributed time with mean B. By default the
            time is predicted for the chip of the cluster, or measured on this machine.
            If settings differ in their samples per step, a stated time is for the
            fewest, and the others take longer in proportion.
        target: Value that the task's first metric must reach: a minimum if higher is
            better, else a maximum.
        seeds: Number of seeds in the final round of trials.
        grid: More fields to search, with their values, as in `bagua-jax sweep`. They
            are added to the config's `sweep`.
        numbers: Numbers of workers to choose from, such as 1,2,4,8,16; needs --target.
        measure: Measure steps on the devices of this machine instead of predicting
            them.
        better: Which values of the task's first metric are better. By default its name
            decides.
        gpu_memory: GB of one GPU. The default is that of the cluster's chip.
        activations: GB per GPU that are kept for activations; by default a quarter.
    """

    network: str = "10gbit"
    cluster: str = ""
    gradient_seconds: str = ""
    target: float | None = None
    seeds: int = 3
    grid: tuple[str, ...] = ()
    numbers: str = ""
    measure: bool = False
    ports: int | None = None
    parameters: str = ""
    better: Literal["auto", "higher", "lower"] = "auto"
    gpu_memory: float | None = None
    activations: float | None = None

    def __post_init__(self):
        ranges = {"seeds": (1, 1_000), "ports": (1, 1024)}
        ranges |= {"gpu_memory": (1, 10**6), "activations": (0, 10**6)}
        require_ranges(self, ranges, "--")
        if self.parameters and (self.measure or not self.gradient_seconds):
            raise ConfigError(
                "--parameters: needs --compute with the seconds of the large model's "
                "step, and no --measure."
            )


def main(command: TuneCommand) -> int:
    """Run the search, print the table, and write the config, JSON file and figure."""
    config, numbers = command.experiment, _parse_worker_counts(command)
    per_node, gpu = None, ""
    if command.cluster:
        nodes, per_node, gpu = _flags.parse_cluster(command.cluster)
        config = dataclasses.replace(config, workers=nodes * per_node)
    most = max([config.workers, *numbers])

    import jax

    from bagua_jax.experiments._advice import gpu_memory, search, tuned_memory
    from bagua_jax.experiments._advice import tuning as tables
    from bagua_jax.experiments._reports.quality import direction
    from bagua_jax.experiments._reports.time_and_bytes import (
        clock,
        hosts,
        origins,
        traffic,
    )
    from bagua_jax.experiments._reuse import questions
    from bagua_jax.experiments._setup import own_fields, own_optimizers, personal
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._setup.networks import network_of
    from bagua_jax.experiments._step import devices
    from bagua_jax.experiments._train import checks, progress, train
    from bagua_jax.experiments.runs import finished
    from bagua_jax.network import _rates

    devices.prepare_host_devices(dataclasses.replace(config, workers=most, per_node=1))
    personal.require_one_model(config, "tune")
    config = own_fields.shared(config, "tune")
    for algorithm in config.algorithms if command.target is not None else ():
        own_optimizers.require_equal(algorithm, config)
    layout: Any = {"per_node": per_node, "ports": command.ports, "gpu": gpu or "h100"}
    network = network_of(command.network, config.workers, **layout)
    task, data = inputs.task_of(config), inputs.data_of(config)
    folder = Path(config.output) / config.experiment
    require_writable(folder)
    console = base.console()

    size = own_size = inputs.size_of(config)
    if command.parameters:
        size = _flags.parse_parameters(command.parameters)
    budget = gpu_memory.Budget.of(
        layout["gpu"], command.gpu_memory, command.activations
    )
    scale = tuned_memory.Scale(inputs.model_of(config), size, budget)
    count, usual = search.counted(task, traffic.growth(own_size, size)), None
    grids = {x.label: _build_grid(command, x, {}) for x in config.algorithms}
    if command.measure:
        price = search.measured(task, data, count)
        form, title = "measured", f"{config.workers} workers on this machine"
    else:
        compute, source = _compute_time(command, config, gpu, network)
        there = clock.Clock(command.network, compute, **layout)
        work, note = _work(config, grids, is_stated=bool(command.gradient_seconds))
        price = search.predicted(there, count, work)
        usual = search.usual(there, size, work)
        cluster_note = f" ({command.cluster})" if command.cluster else ""
        links = _rates.described(command.network)
        title = f"{config.workers} workers{cluster_note} on {links}"
        title += f", {size:,} parameters" * bool(command.parameters)
        form, title = "predicted", f"{title}, {compute.asynchronous:.3g} s per gradient"
        console.print(f"compute time of a gradient: {source}")
        way = clock.all_reduce_note([command.network], [config], **layout)
        console.print(f"{way} {note}".strip(), style="dim")
    console.print(f"{config.experiment}: {title}")

    tried: list[Candidate] = []
    candidates: list[Candidate] = []
    plain = dataclasses.replace(config, claims=(), sweep={}, track="")
    begin = time.perf_counter()
    for done, algorithm in enumerate(config.algorithms, 1):
        own = dataclasses.replace(plain, algorithms=(algorithm,))
        if own.background and (why := search.against_background(own, task, size)):
            console.print(f"{algorithm.label}: {why} It is tuned without background.")
            own = dataclasses.replace(own, background=False)
        proposed = search.what(own) if command.target else {}
        given = grids[algorithm.label]
        on_cpus = not command.cluster and jax.default_backend() == "cpu"
        flags = {"on_cpus": on_cpus, "is_predicted": not command.measure}
        tunable = search.how(
            own, task, per_node or 1, network, parameters=size, **flags
        )
        with console.status(f"{algorithm.label}: {form} steps"):
            starts = _starts(own, given, proposed, price)
            tunable = {k: x for k, x in tunable.items() if k not in proposed | given}
            for start in starts:
                tried.append(start)
                best = search.descend(
                    start, own, tunable, price, tried.append, scale.fits
                )
                candidates.append(scale.lean(best))
        times = [c.priced.step for c in tried if c.run.label == algorithm.label]
        left = (time.perf_counter() - begin) / done * (len(config.algorithms) - done)
        console.print(
            f"{algorithm.label}: {len(times)} settings, {1e3 * min(times):.4g} ms per "
            f"step at best, {1e3 * times[0]:.4g} ms with the config's arguments"
            + f"; about {_duration(left)} for the others"
            * bool(left)
        )
    compiling = (time.perf_counter() - begin) / len(candidates)
    fitting = [own for own in candidates if scale.fits(own)]
    left_out = [own for own in candidates if fitting and not scale.fits(own)]
    candidates = fitting or candidates
    listed = [own for own in candidates if own.run.algorithm.name == tables.EXACT]
    alone = dataclasses.replace(plain, algorithms=(AlgorithmConfig(tables.EXACT),))
    exact = tables.Row(listed[0] if listed else search.Candidate.of(alone, {}, price))

    known: dict[str, finished.Finished] = {}

    def trial(run: Run) -> finished.Finished:
        run = dataclasses.replace(run, experiment=f"{run.experiment}-trials")
        run = questions.settled(run)
        if str(run.folder) in known:
            return known[str(run.folder)]
        done = train.execute(run, None, None, progress.silent())
        metric = next(key for key in done if key.startswith("eval/"))
        console.print(
            f"  {len(known) + 1}. {run.folder.name}: {done['steps']} steps, "
            f"{metric.removeprefix('eval/')} {undefined.text(done[metric])}",
        )
        found = finished.read(run.folder)
        lead = direction.stated(metric, command.better, [found])
        direction.require_known(lead, "--target: a target")
        if not known:
            console.print(f"  {direction.advice(lead)}", soft_wrap=True)
        # The search reads the direction off the name in the summary.
        summary = {lead if k == lead else k: x for k, x in found.summary.items()}
        return known.setdefault(str(run.folder), found._replace(summary=summary))

    if command.target is None:
        candidates.sort(key=lambda own: own.priced.step)
        rows = [tables.Row(own) for own in candidates]
    else:
        trials, runs = search.effort(len(candidates), command.seeds)
        trials, runs = trials + command.seeds, runs + command.seeds  # the exact mean
        step = config.workers * search.time_gradient(exact.candidate.run, task, data)
        seconds = trials * (_TRIAL_SECONDS + compiling) + runs * config.steps * step
        console.print(
            f"{len(candidates)} settings need up to {trials} trials, roughly "
            f"{_duration(seconds)} on this machine. The same command continues them."
        )
        scored = search.race(candidates, command.target, command.seeds, trial)
        rows = [tables.Row(own.candidate, own) for own in scored]
        # The exact mean needs all seeds and steps, also if the race has dropped it.
        rows = [row for row in rows if row.candidate is not exact.candidate]
        (full,) = search.race([exact.candidate], command.target, command.seeds, trial)
        exact = exact._replace(scored=full)
        if listed:
            slower = (i for i, row in enumerate(rows) if row.seconds > exact.seconds)
            rows.insert(next(slower, len(rows)), exact)
    rows = tables.exact_first(rows)
    first = rows[0].scored
    if numbers and command.target is not None and first and first.mean < math.inf:
        found = search.workforce(first, numbers, command.target, trial, price)
        rows[0] = rows[0]._replace(workforce=found)
    gains = tables.gains(rows[0], exact, usual and usual(exact.candidate.run))

    console.print(tables.table(rows, command.target))
    console.print(
        f"Times are {form}{'; the first row is chosen' * bool(fitting)}. "
        f"{_FOOTNOTE[bool(rows[0].scored)]}",
        style="dim",
    )
    if not command.measure:
        for note in origins.notes([*known.values()], ["predicted"]):
            console.print(note, style="dim")
    if any(own.run.background for own in tried) and not command.measure:
        console.print(hosts.ASSUMPTIONS, style="dim")
    console.print(scale.table([*(row.candidate for row in rows), *left_out]))
    console.print(f"With the config's optimizer. {budget}", style="dim")
    if fitting:
        console.print(tables.verdict(rows[0], gains), style="bold")
    else:
        console.print(scale.way_out(exact.candidate.run, per_node or 1), style="bold")
    checks.tell_of_nodes([rows[0].candidate.run])
    path = folder / "tuned.yaml"
    head = f"# Chosen by `bagua-jax tune` for {title}.\n"
    head += (
        "# `overlap` is for CPUs. On GPUs, remove it.\n" * rows[0].candidate.run.overlap
    )
    head += "# It does not fit into the memory of these GPUs.\n" * (not fitting)
    path.write_text(head + dump_to_run(rows[0].candidate.config), "utf-8")
    facts: dict[str, Any] = {"title": title, "seconds": form}
    facts["gain_over"] = {name: gain.mean for name, gain in gains.items()}
    facts["least_gain_over"] = {name: gain.low for name, gain in gains.items()}
    settings = [
        tables.facts(row) | gpu_memory.facts(scale.footprint(row.candidate.run), budget)
        for row in rows
    ]
    write_json(folder / "tune.json", facts | {"settings": settings})
    tables.draw(tried, rows, command.target, title, folder / "tune.png")
    again = shlex.join(["bagua-jax", "run", str(path)])
    console.print(
        f"In {folder}: tune.json, tune.png, tuned.yaml."
        + f" `{again}` trains with this choice." * bool(fitting),
        soft_wrap=True,
    )
    if rows[0].scored and rows[0].scored.mean == float("inf"):
        raise RunError(
            f"target: no setting reached {command.target:g} in {config.steps} steps "
            "with all seeds. Give more --steps, or another --target."
        )
    return 0


def _duration(seconds: float) -> str:
    """Format a rough duration.

    >>> _duration(0.2), _duration(47), _duration(1000), _duration(9000)
    ('1 s', '47 s', '17 min', '2.5 h')
    """
    if seconds < 100:
        return f"{math.ceil(seconds)} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"


_PROBLEM = {"task", "text", "tokenizer", "sharding", "participation", "local_epochs"}
_DRAWS = 10  # of a random field
_TRIAL_SECONDS = 1.0  # to start a trial and write its files, besides compiling
_FOOTNOTE = {
    False: "A faster step may learn less: --target measures that, too.",
    True: "Numbers of steps are measured; ± is the standard error over seeds, and a "
    "range is between two evaluations.",
}


def _starts(
    config: ExperimentConfig,
    given: Mapping[str, Any],
    proposed: Mapping[str, Any],
    price: "Price",
) -> "list[Candidate]":
    """Combine each of the user's settings with the values that tune proposes.

    Each setting of the user keeps the proposals with the fewest warnings. So a proposal
    that causes a warning is dropped, and a value of the user never is.

    Raises:
        ConfigError: if no choice is valid.

    Warns:
        UserWarning: if only some of the user's settings are not valid.
    """
    from bagua_jax.experiments._advice import search

    valid: list[tuple[str, Candidate, dict[str, type[Warning]]]] = []
    fewest: dict[str, int] = {}
    refused: dict[str, ConfigError] = {}
    for point in sweep.points({**proposed, **given}, _DRAWS, config.seed):
        setting = ", ".join(f"{path}={point[path]}" for path in given)
        try:
            with warnings.catch_warnings(record=True) as said:
                warnings.simplefilter("always", UserWarning)
                start = search.Candidate.of(config, point, price)
        except ConfigError as error:
            refused[setting] = error
            continue
        doubts = {str(x.message): x.category for x in said}
        valid.append((setting, start, doubts))
        fewest[setting] = min(len(doubts), fewest.get(setting, len(doubts)))
    if not valid:
        raise [*refused.values()][-1]
    for setting, error in refused.items():
        if setting not in fewest:
            warn(f"tune cannot try {setting}: {error}")
    starts = []
    for setting, start, doubts in valid:
        if len(doubts) == fewest[setting]:
            starts.append(start)
            for message, category in doubts.items():
                warn(message, category)
    return starts


def _compute_time(
    command: TuneCommand, config: ExperimentConfig, gpu: str, network: "Network"
) -> "tuple[ShiftedExponential, str]":
    """Return the seconds that a worker computes per step, and their source."""
    from bagua_jax.experiments._advice import plan, search
    from bagua_jax.experiments._advice.lowering import Place
    from bagua_jax.experiments._reports.time_and_bytes import clock
    from bagua_jax.experiments._setup import catalog
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.network import ShiftedExponential
    from bagua_jax.planning import Cluster

    if command.gradient_seconds:
        stated = clock.duration(command.gradient_seconds, "--compute")
        return stated, "as stated"
    plain = AlgorithmConfig("gradient_allreduce")
    if not gpu:
        task, data = inputs.task_of(config), inputs.data_of(config)
        seconds = search.time_gradient(catalog.written_out(plain, config), task, data)
        return ShiftedExponential(seconds, 0.0), "as measured on this machine"
    try:
        cluster = Cluster.parse(str(_flags.parse_cluster(command.cluster)))
    except ValueError as error:
        raise ConfigError(f"--cluster: {error} Or give --compute.") from None
    alone = dataclasses.replace(config, algorithms=(plain,))
    place = Place.of(cluster, hierarchy=False)
    rows, failures = plan.make(alone, place, [network], lambda text, done: None)
    if failures:
        raise RunError(failures[0])
    seconds = rows[0].plan.compute_seconds
    if seconds is None:
        raise ConfigError(
            f"--cluster: XLA predicts no times for {cluster.chip}; give --compute."
        )
    return ShiftedExponential(seconds, 0.0), f"as XLA predicts for {cluster.chip}"


def _work(
    config: ExperimentConfig, grids: Mapping[str, Mapping[str, Any]], is_stated: bool
) -> "tuple[Callable[[Run], float], str]":
    """Return each run's multiple of the compute time, and a note if they differ.

    A stated time is for the fewest samples. Any other is for the config's own batch.
    """
    import jax

    from bagua_jax.experiments._reports.settings import seeds
    from bagua_jax.experiments._reports.time_and_bytes import work
    from bagua_jax.experiments._setup import catalog
    from bagua_jax.experiments._setup.data import inputs

    runs = {}
    for algorithm in config.algorithms:
        alone = dataclasses.replace(
            config, algorithms=(algorithm,), claims=(), sweep={}
        )
        grid = grids[algorithm.label]
        batches = {k: grid[k] for k in grid if k.endswith(("batch_size", "accumulate"))}
        for point in sweep.points(batches, _DRAWS, config.seed):
            name = ", ".join(
                [algorithm.label, *(seeds.said(*x) for x in point.items())]
            )
            # The search reports what is wrong with a setting.
            with contextlib.suppress(ConfigError):
                changed = sweep.expand(alone, point)
                runs[name] = catalog.written_out(changed.algorithms[0], changed)
    reference = "" if is_stated and runs else "the config's batch"
    if reference:
        runs[reference] = config
    size = len(jax.tree.leaves(inputs.data_of(config).train)[0])
    compared = work.of_configs(runs, size, reference)
    return lambda run: work.samples(run, size) / compared.samples, compared.note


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
    grid = sweep.grid_of(command.experiment, command.grid)
    if {"seed", "algorithms", "workers"} & grid.keys():
        raise ConfigError(
            "--grid: choose seeds, algorithms and numbers of workers with --seeds, "
            "--algorithms and --numbers."
        )
    for path in _PROBLEM & grid.keys():
        del grid[path]
        warn(
            f"{path}: defines the problem, so tune leaves it out of the grid, and uses "
            f"{quote(getattr(command.experiment, path))}. For another value, pass "
            f"--{path.replace('_', '-')}."
        )
    listed = (*command.listed, *command.experiment.algorithms)
    labels = [own.label for own in listed]
    grid = sweep.fields_of(algorithm.label, grid, labels)
    own = sweep.for_algorithm(command.experiment, algorithm, grid)
    for note in notes_on_grid(algorithm, grid, own):
        base.console().print(note, soft_wrap=True)
    return tunable | own
