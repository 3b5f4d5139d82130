"""``bagua-jax reproduce``: predict the published tables of BAGUA."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import tyro

from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments.config.messages import ConfigError


@dataclass(frozen=True)
class ReproduceCommand:
    """Predict the published tables of BAGUA from the traffic of our compiled programs.

    The command prints each predicted number next to the published one, with the error,
    and writes a JSON file and a figure for each table. Nothing is trained, and no
    cluster is needed.

    Attributes:
        table: Table to predict.
        output: Folder for the JSON files and figures.
        docs: Also write the page reproduce.md, its figures and numbers to this folder.
    """

    table: tyro.conf.Positional[
        Literal["all", "bandwidth", "latency", "throughput", "scaling"]
    ] = "all"
    output: Path = Path("runs/reproduce")
    docs: Path | None = None


def main(command: ReproduceCommand) -> int:
    """Print the tables, and write the files."""
    if command.docs is not None and command.table != "all":
        raise ConfigError(
            f"--docs: the page has all tables, and only {command.table} was named. "
            "Leave the name out."
        )
    from bagua_jax.experiments._advice.reproduce import page, tables
    from bagua_jax.experiments._store import folders

    folders.require_writable(command.output)
    console = base.console()
    console.print(f"Predictions. {page.TOPOLOGY}")
    source = tables.published()
    console.print(f"Published: {source['source']}; {source['reading']}.")
    names = tables.TABLES if command.table == "all" else [command.table]
    for name in names:
        table, found = tables.load(name), tables.compared(name)
        page.show(table, found, console)
        folders.write_json(command.output / f"{name}.json", page.to_json(table, found))
        page.draw(table, found, command.output / f"{name}.png")
        if command.docs is not None:
            folders.require_writable(command.docs / "figures")
            figure = command.docs / "figures" / f"reproduce_{name}.png"
            page.draw(table, found, figure)
    if len(names) > 1:
        page.overview({name: tables.compared(name) for name in names}, console)
    if command.docs is not None:
        (command.docs / "reproduce.md").write_text(page.to_markdown(), "utf-8")
        every = {k: page.to_json(tables.load(k), tables.compared(k)) for k in names}
        folders.write_json(command.docs / "reproduce.json", every)
        console.print(command.docs / "reproduce.md")
    console.print(f"Files are in {command.output}.")
    return 0
