"""``bagua-jax notebooks``: open a study, or a template for your own, in Jupyter."""

import importlib.util
import os
import sys
from dataclasses import dataclass
from pathlib import Path

import tyro

from bagua_jax._internal.system import extras
from bagua_jax.experiments._cli.shared import base


@dataclass(frozen=True)
class NotebooksCommand:
    """Open a study as a notebook, or list all studies.

    The notebook is written to the current folder, unless it exists already, and opened
    in JupyterLab if that is installed.

    Attributes:
        name: Name of a study, or `template` for a study of your own. Without a name all
            studies are listed.
        open: Start JupyterLab.
    """

    name: tyro.conf.Positional[str] = ""
    open: bool = True


def main(command: NotebooksCommand) -> int:
    """List the studies, or write a notebook and open it."""
    from rich.text import Text

    from bagua_jax.experiments import studies
    from bagua_jax.experiments._reports.terminal import Table
    from bagua_jax.experiments.config.messages import unknown
    from bagua_jax.experiments.studies import _scripts

    console, found = base.console(), studies.notebooks()
    if not command.name:
        rows = [[Text(name, "bold"), title] for name, (_, title) in found.items()]
        console.print(Table(["notebook", "what it asks"], rows, words={"what it asks"}))
        return 0
    if command.name not in found:
        raise unknown("notebooks", command.name, found, "study")
    path = Path(f"{command.name}.ipynb")
    if path.exists():
        console.print(f"{path} exists already and is not changed.")
    else:
        import jupytext

        jupytext.write(_scripts.as_notebook(command.name), path)
        console.print(f"written: {path}")
    if not command.open:
        return 0
    if importlib.util.find_spec("jupyterlab") is None:
        console.print(
            "Open it in Jupyter or in your editor. JupyterLab and the sliders of its "
            f"figures are not installed. {extras.install('notebooks')}",
            markup=False,
            soft_wrap=True,
        )
        return 0
    # Replace this process, so that Ctrl-C reaches Jupyter, which asks before it ends.
    os.execv(sys.executable, [sys.executable, "-m", "jupyterlab", str(path)])
