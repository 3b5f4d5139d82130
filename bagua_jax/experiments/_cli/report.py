"""``bagua-jax report``: write an HTML page about finished runs."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import tyro

from bagua_jax.experiments._cli.shared import base


@dataclass(frozen=True)
class ReportCommand:
    """Write an HTML page that compares finished runs.

    The page is one file that works offline. It shows the best runs, a sortable table,
    curves against steps, bytes, and measured and predicted seconds, and the settings
    and machines of all runs.

    Attributes:
        runs: A config, for exactly its runs, with its sweep and in its order. Or
            folders such as runs/demo, for all runs in them. Learning curves of other
            programs are read from CSV, JSON and TensorBoard files.
        html: File to write. By default report.html in the folder of the first runs.
        network: Also predict seconds on this network: a bandwidth such as 50mbit, or a
            YAML file, such as `bagua-jax calibrate` writes.
        better: Which values of the task's first metric are better. By default the task
            or the metric's name decides; if neither does, nothing is ranked.
        outdated: Also show runs whose code or data have changed since, or that a
            version with a known fault has trained. If no run is current, all are shown.
    """

    runs: Annotated[
        tyro.conf.Positional[tuple[Path, ...]], tyro.conf.arg(metavar="RUN")
    ]
    html: Path | None = None
    network: str = ""
    better: Literal["auto", "higher", "lower"] = "auto"
    outdated: bool = False


def main(command: ReportCommand) -> int:
    """Read the runs, and write the page."""
    from bagua_jax.experiments._cli.comparisons import config_runs, outdated_runs
    from bagua_jax.experiments._reports.html import page
    from bagua_jax.experiments._reports.results import earlier
    from bagua_jax.experiments.config.messages import RunError

    if not command.runs:
        raise RunError(
            "report: name the folders of runs, such as runs/demo, or a config."
        )
    console = base.console()
    given = config_runs.read(command.runs)
    path = command.html or given.folder / "report.html"
    note = " (replaced; --html names another file)" * (
        path.exists() and not command.html
    )
    with config_runs.reading(may_import=False):
        found = outdated_runs.chosen(
            given.runs, base.warn, keeps_outdated=command.outdated
        )
        page.write(found, path, command.network, command.better)
        if displaced := page.displacements(found, command.better):
            base.warn(earlier.warning(displaced, "bagua-jax report {}"))
    console.print(f"{len(found)} runs: {path}{note}", soft_wrap=True)
    return 0
