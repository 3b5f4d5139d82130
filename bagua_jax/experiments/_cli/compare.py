"""``bagua-jax compare``: compare finished runs in a table and a figure."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from bagua_jax.experiments._cli.comparisons.compare_flags import CompareCommand
from bagua_jax.experiments._cli.shared import base
from bagua_jax.experiments.config.messages import ConfigError

if TYPE_CHECKING:
    from bagua_jax.experiments._cli.comparisons.compare_answer import Comparison
    from bagua_jax.experiments.runs.finished import Finished


def main(command: CompareCommand) -> int:
    """Read the runs, and compare them."""
    from bagua_jax.experiments._cli.comparisons import config_runs, outdated_runs
    from bagua_jax.experiments._reports.results import earlier

    if not command.runs:
        raise ConfigError(
            "compare: name the folders of runs, such as runs/demo, or a config."
        )
    given = config_runs.read(command.runs, may_import=command.layout.theory)
    with config_runs.reading(may_import=command.layout.theory):
        runs = outdated_runs.chosen(
            given.runs, base.warn, keeps_outdated=command.outdated
        )
        _, comparisons = execute(command, runs, given.folder)
        if displaced := [x for each in comparisons for x in each.displacements]:
            base.warn(earlier.warning(displaced, "bagua-jax compare {}"))
    return 0


def execute(
    command: CompareCommand, found: "Sequence[Finished]", folder: Path
) -> "tuple[list[Finished], list[Comparison]]":
    """Make a table and a figure for each task; return the tables' runs, and both.

    The figure goes into the folder, unless the command names its file.
    """
    from bagua_jax.experiments._cli.comparisons import (
        compare_answer,
        compare_axes,
        compare_question,
    )
    from bagua_jax.experiments._costs import pooled
    from bagua_jax.experiments._reports.settings import selection

    copies = [(x, run) for run in found for x in _on_networks(run, command._networks)]
    origins = {id(copy.settings): id(run) for copy, run in copies}
    runs = pooled.without_links(copy for copy, _ in copies)
    selected = selection.select(runs, command.by)
    command = dataclasses.replace(command, by=selected.by)
    command = compare_axes.with_own_samples(command, selected.runs)
    command = compare_axes.with_tokens(command, selected.runs)
    tasks = compare_question.by_task(command, selected.runs)
    comparisons = []
    for task, runs in tasks.items():
        table = compare_question.ask(command, runs, selected.firsts)
        comparisons.append(
            compare_answer.Comparison(table, task, command.layout, command.width)
        )
    if command.layout.legend:
        names = (name for comparison in comparisons for name in comparison.names)
        command.layout.require_names([*(run.label for run in found), *names])
    path = command.figure or folder / "compare.png"
    for number, comparison in enumerate(comparisons, 1):
        if number > 1:
            print()
        figure, *tables = (
            own.with_stem(f"{own.stem}-{number}") if number > 1 else own
            for own in map(Path.expanduser, (path, *command.table))
        )
        comparison.tabulate(tables)
        with command._figure_file(figure) as file:
            comparison.figure.write(file)
        command._show(file, comparison.figure.draw)
    # These are copies with further or scaled numbers, which share the settings.
    kept = {origins[id(run.settings)] for each in comparisons for run in each.runs}
    return [run for run in found if id(run) in kept], comparisons


def _on_networks(run: "Finished", networks: Sequence[str]) -> "list[Finished]":
    """Copy a run for each network; several are a field of its settings."""
    fields = [{"network": name} for name in networks] if networks[1:] else [{}]
    return [run._replace(settings=run.settings | field) for field in fields]
