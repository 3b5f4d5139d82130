"""``bagua-jax list``: list everything that a config can name."""

from dataclasses import dataclass

import tyro

from bagua_jax.experiments._cli.shared import base

_HINT = "`bagua-jax list SECTION` shows one section; `list NAME` explains one row."


@dataclass(frozen=True)
class ListCommand:
    """List everything that a config can name, or explain one name.

    Attributes:
        what: One of algorithms, baselines, compressors, topologies, aggregators, tasks,
            optimizers, schedules, configs or all; or a name to explain, such as
            bytegrad, FedAvg, topk or your own module:name.
    """

    what: tyro.conf.Positional[str] = "all"


def main(command: ListCommand) -> int:
    """Print the lists, or the explanation of one name."""
    from rich.text import Text

    from bagua_jax.experiments._advice.catalog import stored_lists
    from bagua_jax.experiments._reports.terminal import Table

    if not (tables := stored_lists.read()):
        from bagua_jax.experiments._advice.catalog import lists

        tables = lists.compute()
    if command.what != "all" and command.what not in tables:
        return _explain_name(command.what)
    console = base.console()
    if command.what == "all":
        counts = (f"{kind} ({len(table['rows'])})" for kind, table in tables.items())
        console.print(f"Sections: {', '.join(counts)}.")
        console.print(_HINT + "\n")
    for kind in tables if command.what == "all" else [command.what]:
        facts, caption = tables[kind]["facts"], tables[kind]["caption"]
        rows = [[Text(k, "bold"), *cells] for k, cells in tables[kind]["rows"].items()]
        headers = [kind, *facts, "what it does"]
        console.print(Table(headers, rows, words={"what it does"}, left=facts))
        console.print(f"{caption}\n" if caption else "", style="dim")
    console.print(_HINT)
    return 0


def _explain_name(name: str) -> int:
    from rich.text import Text

    from bagua_jax.experiments._advice.catalog import manual
    from bagua_jax.experiments._reports.terminal import Table

    found = manual.look_up(name.partition("(")[0])
    console = base.console()
    for entry in found:
        console.print(Text(f"{entry.name}, of {entry.kind}", "bold"))
        console.print(Text(entry.text + "\n"))
        if entry.arguments:
            headers = ["argument", "default", "what it is"]
            rows = [[Text(k, "bold"), *rest] for k, *rest in entry.arguments]
            console.print(Table(headers, rows, words={"what it is"}, left=headers))
            console.print()
        for what, value in entry.facts:
            console.print(Text.assemble((f"{what}: ", "dim"), value))
        for what, value in (
            ("in a config", entry.example),
            ("try it", entry.command),
            ("more", f"{entry.page} in the repository"),
        ):
            if value:
                line = Text.assemble((f"{what}: ", "dim"), value)
                console.print(line, soft_wrap=True)  # so that commands can be copied
    return 0
