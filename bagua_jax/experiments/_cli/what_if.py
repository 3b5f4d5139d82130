"""``bagua-jax what-if``: advise an algorithm for a model, a cluster and a network."""

import operator
import os
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import tyro

from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments._config import flags, names, participation, require_ranges
from bagua_jax.experiments.config.messages import ConfigError

if TYPE_CHECKING:
    from bagua_jax.experiments._advice.advice import Option, Question

_MAX_GPUS = 1024


@dataclass(frozen=True)
class WhatIfCommand:
    """Advise an algorithm for your model and cluster, without training or a GPU.

    Example: `bagua-jax what-if --parameters 350e6 --cluster 4x8 --network 10gbit
    --compute 0.2`. It prints each algorithm's predicted gain over the usual bfloat16
    all-reduce, its cost in loss in published runs, its GB per GPU, and the lines to
    paste. See docs/choose.md.

    Without a model, it predicts all algorithms for BERT-Large on 16 nodes of 8 GPUs
    and seven networks, and writes a JSON file and a heat map.

    Attributes:
        config: A YAML file, or a name from `bagua-jax list configs`. It gives the
            model, the workers, and more algorithms.
        parameters: Number of parameters, such as 350e6 or 1.3B; instead of the config's
            model.
        cluster: NODESxGPUS such as 4x8, or NODESxGPUS:CHIP such as 4x8:a100 or
            2x4:pcie4. The default chip is h100.
        network: Network between the nodes: a preset such as 10gbit, ib400 or efa100,
            or a file; see docs/networks.md.
        ports: Network cards per node, each with the rate of the network. The default
            is 1, or the number in the file.
        compute: Seconds of a step on one GPU, without communication.
        synchronous: Share of a run that uses the all-reduce before local steps begin.
            By default as in the runs that give the cost in loss: 0 in papers, and 0.25
            in our study.
        json: JSON file to which the advice is written.
        overlap: Without a model: communication that overlaps with compute: `none`, or
            `transfer` to overlap the transfer time but not the latencies.
        output: Without a model: folder for the JSON file and the figure.
        docs: Without a model: also write the page what_if.md and its figures to this
            folder.
        fsdp: The model must be sharded over all GPUs: compare with plain FSDP.
        loss_from: Folders of your own runs, or files of learning curves, whose final
            losses replace the published ones. One must be of gradient_allreduce, or a
            curve named plain.
        gpu_memory: GB of one GPU. The default is that of the cluster's chip.
        activations: GB per GPU that are kept for activations; by default a quarter.
    """

    config: Annotated[tyro.conf.Positional[str], tyro.conf.arg(metavar="CONFIG")] = ""
    parameters: str = ""
    cluster: str = ""
    network: str = ""
    ports: int | None = None
    compute: float = 0.0
    synchronous: float | None = None
    json: Path | None = None
    overlap: Literal["none", "transfer"] = "none"
    output: Path = Path("runs/what_if")
    docs: Path | None = None
    fsdp: bool = False
    loss_from: tuple[Path, ...] = ()
    gpu_memory: float | None = None
    activations: float | None = None

    def __post_init__(self):
        ranges = {"ports": (1, 1024), "compute": (0, 10**6), "synchronous": (0, 1)}
        ranges |= {"gpu_memory": (1, 10**6), "activations": (0, 10**6)}
        require_ranges(self, ranges, "--")


def main(command: WhatIfCommand) -> int:
    """Give advice for a model, or predict all algorithms for BERT-Large."""
    os.environ.setdefault("JAX_PLATFORMS", "cpu")  # do not look for devices
    given = command.cluster, command.network, command.ports, command.compute
    if command.config or command.parameters:
        return _advise(command)
    if any(given) or command.json or command.fsdp or command.loss_from:
        raise ConfigError(
            "--parameters: is missing. Give it, such as 350e6, or CONFIG."
        )
    return _survey(command)


def _advise(command: WhatIfCommand) -> int:
    config = configs.load(command.config) if command.config else None
    if config:
        participation.require_everyone(config, "what-if")
    question = _question(command, config)

    from bagua_jax.experiments._advice import advice, advice_lines, advice_report
    from bagua_jax.experiments._setup import personal
    from bagua_jax.experiments._store.folders import write_json

    if config:
        personal.require_one_model(config, "what-if")
    options = [*advice.OPTIONS, *_options_of(config)]
    if command.loss_from:
        from bagua_jax.experiments._advice import own_losses
        from bagua_jax.experiments._cli.comparisons import outdated_runs

        with names._without_imports():
            runs = base.read_runs(command.loss_from)
            runs = outdated_runs.chosen(runs, base.warn, keeps_outdated=True)
            options, notes = own_losses.measured(runs, options)
        for note in notes:
            base.complain(f"left out: {note}.", base.FAILED)
    plain = advice.FSDP if command.fsdp else advice.ALL_REDUCE
    rows = [advice.usual(question, plain)]
    options = [x for x in options if x != rows[0].option]
    options = [x for x in options if x.sharded or not command.fsdp]
    console = base.console()
    console.print(f"PREDICTION: {advice_report.title(question)}", style="bold")
    with console.status("counting") as status:
        for option in options:
            status.update(f"{option.label}: counting its messages")
            try:
                rows.append(advice.predict(advice.completed(option), question, rows[0]))
            except (ConfigError, ValueError) as error:
                if option in advice.OPTIONS:  # the advice must not lack one of these
                    raise ConfigError(f"{option.label}: {error}") from None
                base.complain(f"left out: {option.label}: {error}", base.FAILED)
    console.print(advice_report.table(rows, question))
    console.print(advice_report.caption(rows, question), style="dim")
    console.print()
    console.print(advice_report.memory_table(rows, question))
    console.print(advice_report.memory_caption(question), style="dim")
    if by_shard := advice_report.shards_caption(rows):
        console.print(f"\n{by_shard}", markup=False)
    chosen = advice.best(rows) if question.compute else None
    with_state = [x for x in rows if x.fits and x.memory.algorithm and x is not chosen]
    if wrapped := [row.option for row in with_state if row.option.is_by_shard]:
        lines = advice_lines.wrappers(wrapped)
        console.print(f"\n{lines}", soft_wrap=True, markup=False, end="")
    console.print(f"\n{advice_report.evidence(rows)}", style="dim", markup=False)
    if command.json:
        write_json(command.json, advice_report.facts(rows, question))
        console.print(f"written: {command.json}", soft_wrap=True)
    console.print(f"\n{advice_report.verdict(rows, question)}", style="bold")
    if chosen:
        lines = advice_lines.lines(chosen.option, question)
        console.print(f"\n{lines}", soft_wrap=True, markup=False)
    return 0


def _question(
    command: WhatIfCommand, config: configs.ExperimentConfig | None
) -> "Question":
    if command.cluster:
        count, size, gpu = flags.parse_cluster(command.cluster)
        workers = count * size
    elif config:
        workers, gpu = config.workers, ""
        size = config.per_node if config.per_node > 1 else None
    else:
        raise ConfigError("--cluster: is missing. Give NODESxGPUS, such as 4x8.")
    if not 2 <= workers <= _MAX_GPUS:
        raise ConfigError(
            f"--cluster: must have from 2 to {_MAX_GPUS:,} GPUs; got {workers:,}."
        )
    if not command.network and size != workers:
        raise ConfigError(
            "--network: is missing. Give the network between the nodes, such as 10gbit "
            "or ib400, and with --ports their number of cards."
        )
    parameters = command.parameters and flags.parse_parameters(command.parameters)

    import numpy as np

    from bagua_jax.experiments._advice import advice, gpu_memory
    from bagua_jax.experiments._setup.data import inputs
    from bagua_jax.experiments._setup.networks import network_of

    gpu, name = gpu or "h100", command.network or "ib400"  # one node uses no network
    there = network_of(name, workers, per_node=size, ports=command.ports, gpu=gpu)
    equal = np.arange(workers) // (size or workers // there.num_nodes)
    if not np.array_equal(there.nodes, equal):
        raise ConfigError(
            f"--network: {name} must have {equal[-1] + 1} equal nodes of consecutive "
            f"devices; its nodes have {np.bincount(there.nodes).tolist()} devices."
        )
    if parameters:
        model = advice.stand_in(parameters)
    else:
        assert config is not None
        model = advice.Model(inputs.model_of(config), inputs.size_of(config))
    budget = gpu_memory.Budget.of(gpu, command.gpu_memory, command.activations)
    return advice.Question(
        model, there, gpu, command.compute, command.synchronous, budget
    )


def _options_of(config: configs.ExperimentConfig | None) -> "list[Option]":
    """Return the algorithms of a config that are not among the usual options."""
    from bagua_jax.experiments._advice.advice import OPTIONS, Option

    known = [(option.algorithm, option.arguments) for option in OPTIONS]
    return [
        Option(f"{own.label} (config)", own.name, own.arguments)
        for own in (config.algorithms if config else ())
        if (own.name, own.arguments) not in known
    ]


def _survey(command: WhatIfCommand) -> int:
    from bagua_jax.experiments._advice import baseline
    from bagua_jax.experiments._advice.catalog import survey
    from bagua_jax.experiments._advice.reproduce import what_if
    from bagua_jax.experiments._reports.terminal import Table
    from bagua_jax.experiments._store import folders

    folders.require_writable(command.output)
    found = what_if.predict(command.overlap)
    console = base.console()
    for machine in what_if.MACHINES:
        at = [j for j, column in enumerate(found.columns) if column[0] == machine]
        title = f"16 nodes of 8 {machine}: predicted step time / compute"
        assert found.usual is not None
        usual = (what_if.number(found.usual[j] / found.compute[j]) + " " for j in at)
        rows = [[baseline.NAME, *usual]]
        for i, label in enumerate(found.labels):
            marks = ("*" if found.fastest[i, j] else " " for j in at)
            values = (what_if.number(found.slowdown[i, j]) for j in at)
            rows.append([label, *map(operator.add, values, marks)])
        headers = ["algorithm", *(what_if.spelled_out(found.columns[j][1]) for j in at)]
        console.print(Table(headers, rows, title=title))
    console.print(
        "*: the fastest of its family, within 0.5 %. All numbers are predictions."
    )
    if missing := sorted({*map(survey.label, survey.OF_ONE_MODEL)} - {*found.labels}):
        console.print(
            f"Not counted yet: {', '.join(missing)}. Count with python -m "
            "bagua_jax.experiments._advice.reproduce.counts NAME"
        )
    folders.write_json(
        command.output / "what_if.json", what_if.to_json(found, command.overlap)
    )
    what_if.draw(found, command.output / "what_if.png")
    if command.docs is not None:
        folders.require_writable(command.docs / "figures")
        what_if._write_page(command.docs)
        console.print(command.docs / "what_if.md")
    console.print(f"Files are in {command.output}.")
    return 0
