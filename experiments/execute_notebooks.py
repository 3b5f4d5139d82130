"""Execute the studies in Jupyter kernels; write their notebooks, figures and pages."""

import argparse
import base64
import os
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import nbformat
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError, DeadKernelError

from bagua_jax._internal.system.machine import processor
from bagua_jax.experiments.studies import FINDINGS, ORDER, _scripts, notebooks

_COMMAND = "python -m experiments.execute_notebooks"


class _Ran(NamedTuple):
    """The result of a study: its last table, CPU seconds, and executed notebook."""

    table: str
    seconds: float
    notebook: Any = None


def _execute(name: str, figures: Path) -> _Ran:
    """Run a study on eight CPU devices; it saves its figures in a folder.

    Raises:
        CellExecutionError: if a cell fails, such as the one that checks the claims.
        DeadKernelError: if the kernel is killed, usually for lack of memory.
    """
    notebook = _scripts.as_notebook(name)
    environment = os.environ | {
        "BAGUA_FIGURES": str(figures.resolve()),
        "JAX_NUM_CPU_DEVICES": "8",
        "JAX_PLATFORMS": "cpu",
    }
    environment.pop("MPLBACKEND", None)  # use Jupyter's
    before = _seconds_of_children()
    NotebookClient(notebook, record_timing=False, coalesce_streams=True).execute(
        env=environment
    )
    seconds = _seconds_of_children() - before
    notebook.metadata = _scripts.as_notebook(name).metadata  # without this machine's
    table = ""
    for cell in notebook.cells:
        if cell.cell_type == "code":
            cell.outputs = [*_worth_storing(cell.outputs)]
            for output in cell.outputs:
                table = output.get("data", {}).get("text/markdown", table)
    return _Ran(table, seconds, notebook)


def _seconds_of_children() -> float:
    times = os.times()
    return times.children_user + times.children_system


def _worth_storing(outputs: Sequence[Any]) -> Iterator[Any]:
    """Yield printed text, tables and smaller figures; no sliders, drafts or logs."""
    for output in outputs:
        data = output.get("data", {})
        if "image/png" in data:
            png = _scripts.with_fewer_colors(base64.b64decode(data["image/png"]))
            data["image/png"] = base64.b64encode(png).decode()
            yield output
        elif "text/markdown" in data or output.get("name") == "stdout":
            yield output


_NOTEBOOK_FOOTER = """\
*`make notebooks` executed this notebook from
[its script](../../bagua_jax/experiments/studies/notebooks/{script}).
`bagua-jax notebooks {name}` gives you a copy to edit. Helpers such as `simulate` are
explained in [one table](../README.md#helpers-of-the-notebooks).*"""


def _write_notebook(name: str, notebook: Any, path: Path) -> None:
    footer = _NOTEBOOK_FOOTER.format(name=name, script=_scripts.path(name).name)
    notebook.cells.append(nbformat.v4.new_markdown_cell(footer))
    for k, cell in enumerate(notebook.cells):
        cell.id = f"cell-{k}"  # random ones would change in every run
    nbformat.write(notebook, path)


def _prose(name: str) -> list[str]:
    """Return the text cells of a study as Markdown."""
    cells = _scripts.as_notebook(name).cells
    return [cell.source for cell in cells if cell.cell_type == "markdown"]


def _image_tag(name: str) -> str:
    return f"![{name}](figures/{name}.png)"


# A study whose values do not agree fails in its last cell, and gets no section.
_STUDY_RESULT = """\
*Result.* All {rows} measured values agree with their predictions.
[The notebook](notebooks/{name}.ipynb) lists them ({seconds:.0f} s of CPU time).
"""


def _study_section(name: str, ran: _Ran) -> str:
    opening = re.sub(r"^# ", "## ", _prose(name)[0])
    rows = len(ran.table.splitlines()[2:])
    result = _STUDY_RESULT.format(rows=rows, name=name, seconds=ran.seconds)
    return "\n\n".join((opening, _image_tag(name), result))


_FINDING_FOOTER = """\
---

*Written by `{command} {name}`, which runs
[the notebook](../notebooks/{name}.ipynb).
`bagua_jax.theory` computes the predictions. The measurements are of
`bagua_jax.algorithms` with simulated workers, ± one standard error over replicas
({seconds:.0f} s of CPU time on {machine}).*
"""


def _finding_page(name: str, ran: _Ran) -> str:
    """Return the page of a finding: question, figure, method, table and discussion."""
    figure = _image_tag(name).replace("(figures/", "(../figures/")
    about = _FINDING_FOOTER.format(
        command=_COMMAND, name=name, seconds=ran.seconds, machine=processor()
    )
    opening, *method, discussion = _prose(name)
    return "\n\n".join((opening, figure, *method, ran.table, discussion, about))


_PAGE_HEADER = """\
# Studies: predictions and measurements

*Written by `make notebooks`.*

Each study is an executed notebook, and `bagua-jax notebooks NAME` opens a copy of it in
Jupyter ([their helpers](README.md#helpers-of-the-notebooks)). The first cell, shown below,
states the question and the theoretical prediction. The last cell checks the result, also
in the test suite (with `BAGUA_FAST=1`). `bagua_jax.theory` computes the predictions. The
measurements are of `bagua_jax.algorithms` with simulated workers, on {machine}.
Values agree if they differ by at most four standard errors over independent runs, plus a
tolerance that the notebook states. Results that the papers do not state have their own pages:
{findings}.
"""  # noqa: E501


def _studies_page(sections: dict[str, str]) -> str:
    """Return the page with the sections of all studies that have run."""
    findings = []
    for name in FINDINGS:
        title = _scripts.title(name)
        findings.append(f"[{title}](findings/{name}.md)")
    head = _PAGE_HEADER.format(machine=processor(), findings=";\n".join(findings))
    return "\n".join([head, *(sections[name] for name in ORDER if name in sections)])


def main(arguments: Sequence[str] | None = None) -> int:
    """Run studies, and write notebooks, figures and pages; return 1 on a failure."""
    parser = argparse.ArgumentParser(prog=_COMMAND, description=__doc__)
    parser.add_argument("--docs", type=Path, default=Path("experiments"))
    names = tuple(notebooks())
    parser.add_argument("names", nargs="*", help=f"default: all of {', '.join(names)}")
    given = parser.parse_args(arguments)
    if unknown := set(given.names) - set(names):
        parser.error(f"no study is called {', '.join(sorted(unknown))}")
    for folder in ("figures", "findings", "notebooks"):
        (given.docs / folder).mkdir(parents=True, exist_ok=True)
    page = given.docs / "studies.md"
    failed = []
    old = page.read_text(encoding="utf-8").split("\n## ") if page.exists() else []
    sections = {
        name: "## " + part for part in old for name in ORDER if _image_tag(name) in part
    }
    for name in given.names or names:
        try:
            ran = _execute(name, given.docs / "figures")
        except (CellExecutionError, DeadKernelError) as error:
            failed.append(name)
            print(f"{name} FAILED: {error}", file=sys.stderr, flush=True)
            continue
        print(f"{name}: {ran.seconds:.0f} s of CPU time", flush=True)
        _write_notebook(name, ran.notebook, given.docs / "notebooks" / f"{name}.ipynb")
        if name in FINDINGS:
            text = _finding_page(name, ran)
            (given.docs / "findings" / f"{name}.md").write_text(text, "utf-8")
        elif name in ORDER:
            sections[name] = _study_section(name, ran)
            page.write_text(_studies_page(sections), "utf-8")
    if failed:
        print(f"{len(failed)} failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
