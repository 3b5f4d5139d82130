"""``bagua-jax what-if``: predict which algorithm is fastest on which network."""

import operator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from bagua_jax.experiments._commands import base


@dataclass(frozen=True)
class WhatIfCommand:
    """Predict the step time of every algorithm on current clusters.

    The model is BERT-Large on 16 nodes with 8 H100 or B200 each, with networks from 1
    Gbit/s and 30 ms to 400 Gbit/s per GPU. The command prints the step time divided by
    the compute time, and writes a JSON file and a heat map.

    Attributes:
        overlap: Communication that overlaps with compute: `none`, or `transfer` to
            overlap the transfer time but not the latencies.
        output: Folder for the JSON file and the figure.
        docs: Also write the page what_if.md and its figure, without overlap, to this
            folder.
    """

    overlap: Literal["none", "transfer"] = "none"
    output: Path = Path("runs/what_if")
    docs: Path | None = None


def main(command: WhatIfCommand) -> int:
    """Print the table, and write the files."""
    from bagua_jax.experiments._catalog import survey
    from bagua_jax.experiments._reports.terminal import Table
    from bagua_jax.experiments.runs._files import folders
    from bagua_jax.experiments.studies.reproduce import what_if

    folders.require_writable(command.output)
    found = what_if.predict(command.overlap)
    console = base.console()
    for machine in what_if.MACHINES:
        at = [j for j, column in enumerate(found.columns) if column[0] == machine]
        title = f"16 nodes of 8 {machine}: predicted step time / compute"
        rows = []
        for i, label in enumerate(found.labels):
            marks = ("*" if found.fastest[i, j] else " " for j in at)
            values = (what_if.number(found.slowdown[i, j]) for j in at)
            rows.append([label, *map(operator.add, values, marks)])
        headers = ["algorithm", *(found.columns[j][1] for j in at)]
        console.print(Table(headers, rows, title=title))
    console.print(
        "*: the fastest of its family, within 0.5 %. All numbers are predictions."
    )
    if missing := sorted(set(map(survey.label, survey.SURVEY)) - set(found.labels)):
        console.print(
            f"Not counted yet: {', '.join(missing)}. Count with python -m "
            "bagua_jax.experiments.studies.reproduce.counts NAME"
        )
    folders.write_json(
        command.output / "what_if.json", what_if.to_json(found, command.overlap)
    )
    what_if.draw(found, command.output / "what_if.png")
    if command.docs is not None:
        folders.require_writable(command.docs / "figures")
        predicted, figures = what_if.predict(), command.docs / "figures"
        what_if.draw(predicted, figures / "what_if.png")
        what_if.draw_overview(predicted, figures / "who_wins.png")
        (command.docs / "what_if.md").write_text(what_if.to_markdown(), "utf-8")
        console.print(command.docs / "what_if.md")
    console.print(f"Files are in {command.output}.")
    return 0
