"""Test the plot style of the studies in a real kernel."""

import os

import nbformat
import pytest
from nbclient import NotebookClient

CELLS = {  # with the number of pictures that stay below each
    "import matplotlib.pyplot as plt; from bagua_jax.experiments import studies": 0,
    "studies.use_style(); studies.use_style()": 0,
    "plt.plot([1, 2])": 1,
    "figure, axes = plt.subplots()": 0,
    "axes.plot([2, 1]); studies.show(figure, 'finished')": 1,
    "plt.plot([1, 3]); plt.show()": 1,
}


@pytest.mark.release
def test_every_figure_is_displayed_once(tmp_path):
    cells = [*map(nbformat.v4.new_code_cell, CELLS)]
    notebook = nbformat.v4.new_notebook(cells=cells)
    unset = "MPLBACKEND", "BAGUA_FIGURES"
    env = {name: value for name, value in os.environ.items() if name not in unset}
    env["IPYTHONDIR"] = str(tmp_path)
    NotebookClient(notebook, kernel_name="python3").execute(env=env, cwd=str(tmp_path))
    pictures = [
        sum("image/png" in x.get("data", {}) for x in cell.outputs)
        for cell in notebook.cells
    ]
    assert pictures == [*CELLS.values()]
