"""The flags of ``bagua-jax compare``."""

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import tyro

from bagua_jax.experiments._config import require_ranges
from bagua_jax.experiments._reports.drawing.layout import Layout
from bagua_jax.experiments.config.messages import ConfigError, quote

_Axis = Literal[
    "steps",
    "epochs",
    "bytes",
    "seconds",
    "predicted",
    "uplink",
    "downlink",
    "uplink+downlink",
    "rounds",
    "samples",
    "tokens",
]
_SPAN = re.compile(r"end|epoch|round|step|\s*\d*\.?\d+\s*%\s*")


@dataclass(frozen=True)
class CompareCommand:
    """Compare finished runs of any experiments.

    The table shows each run's final metric, and the steps, epochs, bytes and seconds
    that it needed to reach the best value common to all runs. Runs are named by the
    settings in which they differ; runs that differ only in their seed are one row.
    Each task has its own table and figure.

    Attributes:
        runs: A config, for exactly its runs, with its sweep and in its order. Or
            folders such as runs/demo, for all runs in them. Learning curves of other
            programs are read from CSV, JSON and TensorBoard files.
        against: Horizontal axes of the figure. `bytes` are sent between peers; `uplink`
            and `downlink` are a worker's bits to and from a server, as papers count.
            `rounds` are exchanges that each need the one before. `samples` are those of
            all workers; a language task has `tokens`. `seconds` are measured, or
            simulated if all runs have a clock. If a run has a server, the default has
            `uplink` and `downlink` in place of `bytes`.
        network: Also predict the training time on a network: a bandwidth per node such
            as 100mbit, with a latency 100mbit@5ms, a preset, or a file; see
            docs/networks.md. Several, as in 1gbit,10gbit, make `network` a field.
        compute: Compute time of a step on the predicted machine, such as 0.05 or 50ms.
            It is for the setting with the fewest samples in a step or round; the others
            take longer in proportion. A+B adds stragglers: an exponential time with
            mean B for each worker and step.
        cluster: NODESxGPUS such as 4x8: the nodes of the runs' workers. By default as
            in the runs (per_node) or the network's file; otherwise each worker is a
            node.
        parameters: Scale the messages of a small model to this many parameters, such
            as 350e6.
        metric: Metric to compare, such as accuracy. The default is the task's first
            metric. accuracy_worker_mean is the mean over the workers' own models.
            Every recorded number works, such as training_loss, consensus or
            bytes_per_worker. The last two rank runs only with --better or --until, and
            a name from an algorithm's client.record also with --best. perplexity, error
            and best_accuracy are derived. accuracy:sd shows standard deviations over
            seeds, in place of standard errors. If the first metric is of a validation
            set, such as val_accuracy, it chooses the best settings for test metrics.
            In auc,f1 the first ranks the runs, and the others get a column each.
        until: Show the cost of reaching this value of the metric, such as 0.9 or 90%,
            instead of the best value that all runs reached. `end` shows the totals and
            their gains; `epoch`, `round` and `step` show the mean costs of one.
        figure: File for the figure: PNG, SVG or PDF. By default compare.png in the
            first runs' folder. Figures of further tasks are numbered.
        every: Draw every setting. By default, a figure with more than eight settings
            shows only the best learning rates.
        best: Keep only the best setting of each algorithm, in tables and figures. If
            there is a target, it is the one that reaches it at the least cost, on the
            figure's first axis. Fields that define the problem, such as sharding,
            participation and workers, are not tuned: each value keeps its best.
        table: Also write the table to these files: .tex, .md or .csv. The first two
            have the costs on the axes of the figure only.
        panel: Draw only the metric against this axis, such as bytes, at the size of a
            paper's column. training:bytes shows a running median of the training loss.
            A field such as ratio or workers shows the final metric, or with --until the
            cost on the first axis of --against; other swept fields get lines, unless
            --by or --best is given. `bandwidth` and `latency` show predicted seconds.
            Two fields, such as ratio,learning_rate, give a heat map for each algorithm.
            `algorithm` gives bars, and rounds/sharding a panel for each sharding.
            speedup:workers shows the gain in the cost to --until. time:algorithm and
            throughput:workers show predicted seconds per step and samples per second,
            and efficiency:workers the share of compute in that time.
        width: Width of a panel in inches.
        layout: Scales, limits and labels of the figure.
        better: Which values of the metric are better. By default the task or the
            metric's name decides; if neither does, nothing is ranked.
        by: Fields such as topology or ratio. Each value gets its own line and its own
            best learning rate; other arguments are tuned too. A .tex or .md table then
            has methods as rows, and the values of the first field as columns. With
            `algorithm` it has each row's gain over gradient_allreduce or fedavg, or
            else over the first algorithm. ratio=0.1 and algorithm=fedavg,scaffold keep
            only these values, and baselines without the field. Gains are then over the
            first of these algorithms; with one algorithm, over the first values.
        outdated: Also show runs whose code or data have changed since, or that a
            version with a known fault has trained. If no run is current, all are shown.
    """

    runs: Annotated[
        tyro.conf.Positional[tuple[Path, ...]], tyro.conf.arg(metavar="RUN")
    ]
    against: tuple[_Axis, ...] = ("steps", "bytes", "seconds", "predicted")
    network: str = ""
    compute: float | str = 0.0
    cluster: str = ""
    parameters: str = ""
    metric: str = ""
    until: Annotated[
        float | str | None, tyro.conf.arg(metavar="VALUE|end|epoch|round|step")
    ] = None
    figure: Path | None = None
    every: bool = False
    best: bool = False
    table: tuple[Path, ...] = ()
    panel: str = ""
    width: float = 3.25
    layout: Annotated[Layout, tyro.conf.arg(name="")] = Layout()
    better: Literal["auto", "higher", "lower"] = "auto"
    by: tuple[str, ...] = ()
    outdated: bool = False

    def __post_init__(self):
        if not isinstance(self.compute, str):
            require_ranges(self, {"compute": (0, 10**9)}, "--")
        if isinstance(self.until, str) and not _SPAN.fullmatch(self.until):
            raise ConfigError(
                "--until: must be a number such as 0.9 or 90%, or one of end, epoch, "
                f"round and step; got {quote(self.until)}."
            )
        require_ranges(self, {"width": (1.5, 20)}, "--")
        is_single = self.panel or len(self.against) == 1
        if (self.layout.xlim or self.layout.xlabel) and not is_single:
            raise ConfigError(
                "--xlim and --xlabel are for one horizontal axis. Choose it with "
                "--panel or --against."
            )
        if "," in self.panel and (self.layout.xlim or self.layout.xscale != "auto"):
            raise ConfigError("--xlim and --xscale: a heat map has a column per value.")
        for path in self.table:
            if path.suffix.lower() not in (".tex", ".md", ".csv"):
                raise ConfigError(
                    f"--table: must end in .tex, .md or .csv, got {quote(str(path))}."
                )
            if path.expanduser().resolve() in {run.resolve() for run in self.runs}:
                raise ConfigError(f"--table: would replace the curve {path}.")
        if self.figure and self.figure.suffix not in (".png", ".svg", ".pdf"):
            raise ConfigError(
                "--figure: must end in .png, .svg or .pdf, got "
                f"{quote(str(self.figure))}."
            )

    @property
    def _networks(self) -> list[str]:
        """The names in ``network``; one empty name if there is none."""
        if os.path.isfile(os.path.expanduser(self.network)):
            return [self.network]
        # In "2,5 Gbit/s" the comma is a decimal one.
        names = re.findall(r"(?:(?<![\w.])\d+,\d|[^,])+", self.network)
        return [*dict.fromkeys(name.strip() for name in names)] or [""]

    @contextlib.contextmanager
    def _figure_file(self, path: Path) -> Iterator[Path]:
        """Yield the file to write for the figure that belongs at ``path``."""
        yield path

    def _show(self, path: Path, draw: Callable[[Path], object]) -> None:
        """Show a written figure, where that is possible; ``draw`` writes it again."""
