"""Run every study in fast mode and check its claims; run one as a notebook, too."""

import ast
import os
import re
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

import jupytext
import nbformat
import pytest
from nbclient import NotebookClient

from bagua_jax.experiments import studies
from bagua_jax.experiments.cli import main
from bagua_jax.experiments.studies import _scripts
from experiments import execute_notebooks

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "bagua_jax" / "experiments" / "studies" / "notebooks"
ALL = (*studies.ORDER, *studies.FINDINGS)


@pytest.fixture(autouse=True)
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use few workers and steps, also in Jupyter kernels, and write no figures."""
    monkeypatch.setattr(studies, "FAST", True)
    monkeypatch.setenv("BAGUA_FAST", "1")
    monkeypatch.delenv("BAGUA_FIGURES", raising=False)


def cells(name: str) -> list:
    """Return the cells of a study as Jupyter reads them."""
    return jupytext.read(FOLDER / f"{name}.py").cells


def test_the_list_of_studies_matches_the_notebook_files():
    found = {path.stem for path in FOLDER.glob("[!_]*.py")}
    assert sorted(ALL) == sorted(found)


def test_the_command_lists_and_writes_notebooks(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["notebooks"]) == 0
    listed = capsys.readouterr().out
    assert all(name in listed for name in ("template", *ALL))
    assert main(["notebooks", "template", "--no-open"]) == 0
    written = jupytext.read(tmp_path / "template.ipynb")
    assert [c.source for c in written.cells] == [c.source for c in cells("_template")]
    assert main(["notebooks", "concensus"]) == 2
    assert "'consensus'" in capsys.readouterr().err

    # A second call keeps the user's edits, and opens JupyterLab if it is installed.
    (tmp_path / "template.ipynb").write_text("mine")
    called = []
    monkeypatch.setattr(os, "execv", lambda *argv: called.append(argv))
    monkeypatch.setitem(sys.modules, "jupyterlab", ModuleType("jupyterlab"))
    sys.modules["jupyterlab"].__spec__ = ModuleSpec("jupyterlab", None)
    main(["notebooks", "template"])
    assert (tmp_path / "template.ipynb").read_text() == "mine"
    ((_, argv),) = called
    assert argv[1:] == ["-m", "jupyterlab", "template.ipynb"]


@pytest.mark.release
@pytest.mark.parametrize("name", ALL)
def test_the_claims_of_each_study_hold(name: str):
    rows = studies.run(name)["rows"]
    assert len(rows) >= 4
    assert all(isinstance(row, studies.Row) for row in rows)


@pytest.mark.quick
@pytest.mark.parametrize("name", ALL)
def test_study_follows_the_notebook_conventions(name: str):
    """The question comes first, cells are short, and assertions come last."""
    first, *_, last = cells(name)
    assert first.cell_type == "markdown" and first.source.startswith("# ")
    assert "*Question.*" in first.source and "*Prediction.*" in first.source
    assert any(isinstance(node, ast.Assert) for node in ast.parse(last.source).body)
    for cell in cells(name):
        assert len(cell.source.splitlines()) <= 18, cell.source


@pytest.mark.release
def test_study_opens_as_a_notebook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    for kind in ("IPYTHONDIR", "JUPYTER_RUNTIME_DIR", "JUPYTER_CONFIG_DIR"):
        monkeypatch.setenv(kind, str(tmp_path / kind))
    monkeypatch.delenv("MPLBACKEND", raising=False)  # use Jupyter's backend
    notebook = jupytext.read(FOLDER / "delay_and_local_steps.py")
    client = NotebookClient(notebook, kernel_name="python3", timeout=1200)
    client.execute(env=os.environ.copy(), cwd=str(tmp_path))
    assert notebook.cells[-1].execution_count is not None
    # Each figure is shown once, when it is finished; there is one table.
    shown = {"image/png": [], "text/markdown": []}
    for cell in notebook.cells:
        for output in cell.get("outputs", ()):
            for kind in shown.keys() & output.get("data", {}).keys():
                shown[kind].append(cell.source)
    calls = "studies.show(", "studies.explore("
    cells = [cell.source for cell in notebook.cells if cell.cell_type == "code"]
    assert shown["image/png"] == [x for x in cells if any(call in x for call in calls)]
    assert len(shown["image/png"]) == 4
    assert len(shown["text/markdown"]) == 1


# --- the command ----------------------------------------------------------------------


SCRIPT = """\
# %% [markdown]
# # A study

# %%
{code}

# %% [markdown]
# Its discussion.
"""
DRAWS = """\
import os
import matplotlib.pyplot as plt
from bagua_jax.experiments import studies
studies.use_style()
figure, axes = plt.subplots()

# %%
print("on", os.environ["JAX_NUM_CPU_DEVICES"])
studies.show(figure, "half_a_ring")
studies.tell([studies.Row("a rate", 1.0, 1.0)])"""


def write_scripts(folder: Path, monkeypatch: pytest.MonkeyPatch, **code: str) -> None:
    for name in ("template", *ALL):
        text = SCRIPT.format(code=code.get(name, "pass"))
        (folder / _scripts.path(name).name).write_text(text)
    monkeypatch.setattr(_scripts, "FOLDER", folder)
    monkeypatch.setenv("IPYTHONDIR", str(folder / "ipython"))


@pytest.mark.release
def test_the_command_writes_a_notebook_its_figure_and_its_page(tmp_path, monkeypatch):
    write_scripts(tmp_path, monkeypatch, half_a_ring=DRAWS)
    assert execute_notebooks.main(["--docs", str(tmp_path), "half_a_ring"]) == 0
    finding = (tmp_path / "findings" / "half_a_ring.md").read_text("utf-8")
    assert (
        "| a rate | 1 | 1 |" in finding and "](../figures/half_a_ring.png)" in finding
    )
    assert (tmp_path / "figures" / "half_a_ring.png").exists()
    notebook = nbformat.read(tmp_path / "notebooks" / "half_a_ring.ipynb", 4)
    nbformat.validate(notebook)
    _, draft, last, _, _ = notebook.cells
    printed, figure, table = last.outputs
    assert draft.outputs == [] and printed.text == "on 8\n"
    assert "image/png" in figure.data and table.data["text/markdown"] in finding


@pytest.mark.release
def test_the_command_continues_after_a_failure_and_keeps_old_pages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    killed = "import os; os._exit(9)"  # as if the system is out of memory
    write_scripts(tmp_path, monkeypatch, adam=killed, quorum="assert 0, 'a claim'")
    docs = "--docs", str(tmp_path)
    assert execute_notebooks.main([*docs, "choosing"]) == 0
    assert execute_notebooks.main([*docs, "adam", "quorum", "consensus"]) == 1
    said = capsys.readouterr().err
    assert "adam FAILED: Kernel died" in said and "a claim" in said
    text = (tmp_path / "studies.md").read_text("utf-8")
    assert text.index("consensus.ipynb") < text.index("choosing.ipynb")
    assert "adam.ipynb" not in text
    with pytest.raises(SystemExit):
        execute_notebooks.main([*docs, "adams"])


@pytest.mark.parametrize("name", studies.notebooks())
def test_committed_notebooks_are_their_scripts_executed(name: str):
    notebook = nbformat.read(ROOT / "experiments" / "notebooks" / f"{name}.ipynb", 4)
    nbformat.validate(notebook)
    *own, footer = notebook.cells
    script = jupytext.read(studies.notebooks()[name][0]).cells
    sources = [[(x.cell_type, x.source) for x in each] for each in (own, script)]
    assert sources[0] == sources[1], f"run {execute_notebooks._COMMAND} {name}"
    code = [cell for cell in own if cell.cell_type == "code"]
    assert [cell.execution_count for cell in code] == [*range(1, len(code) + 1)]
    shown = [x.get("data", {}) for cell in code for x in cell.outputs]
    assert any("image/png" in x for x in shown)
    tables = [x["text/markdown"] for x in shown if "text/markdown" in x]
    if name in studies.FINDINGS:  # its table is the one on its page
        page = ROOT / "experiments" / "findings" / f"{name}.md"
        assert tables[-1] in page.read_text("utf-8")
    elif name in studies.ORDER:  # its section counts the rows, and says that they agree
        assert "assert all(studies.agree(row) for row in rows)" in code[-1].source
        section = execute_notebooks._study_section(
            name, execute_notebooks._Ran(tables[-1], 0.0)
        )
        page = ROOT / "experiments" / "studies.md"
        assert section.removesuffix("0 s of CPU time).\n") in page.read_text("utf-8")
    for link in re.findall(r"\]\(([^)#]+)", footer.source):
        assert (ROOT / "experiments" / "notebooks" / link).exists()


def test_the_folder_of_notebooks_is_small_and_has_nothing_else():
    files = [*(ROOT / "experiments" / "notebooks").iterdir()]
    files = [path for path in files if not path.name.startswith(".")]
    assert sorted(path.stem for path in files) == sorted(studies.notebooks())
    assert sum(path.stat().st_size for path in files) < 5e6


def test_a_page_explains_every_helper_that_a_notebook_uses():
    page = (ROOT / "experiments" / "README.md").read_text("utf-8")
    for script, _ in studies.notebooks().values():
        for node in ast.walk(ast.parse(script.read_text("utf-8"))):
            if isinstance(node, ast.ImportFrom):
                assert "._" not in node.module
                if ".studies." in node.module:
                    assert all(f"| `{x.name}" in page for x in node.names), script
            elif (
                isinstance(node, ast.Attribute) and ast.unparse(node.value) == "studies"
            ):
                assert f"`studies.{node.attr}" in page


@pytest.mark.release
@pytest.mark.parametrize("flat", [0.5, 0.1])
def test_the_template_holds_in_two_dimensions(flat, tmp_path, monkeypatch, capsys):
    text = (FOLDER / "_template.py").read_text("utf-8")
    assert "= [1.0]" in text
    (tmp_path / "_template.py").write_text(text.replace("= [1.0]", f"= [1, {flat}]"))
    monkeypatch.setattr(_scripts, "FOLDER", tmp_path)
    studies.run("template")
    printed = capsys.readouterr().out
    assert "Rate 0.96" in printed
    # SGD leaves rate * sigma^2 / (n h (2 - rate * h)) in each dimension.
    floor = sum(0.2 / (16 * h * (2 - 0.2 * h)) for h in (1.0, flat))
    _, _, printed = printed.partition("table: ")[2].partition("\n")
    found = re.search(r"predicted (.*), measured (.*)", printed)
    last = floor + 9 * (1 - 0.2 * flat) ** 120  # the start fades in 60 steps
    assert [*map(float, found.groups())] == pytest.approx([floor, last], rel=0.15)
    early = re.findall(r"predicted for this step: (.*)", printed)[:1]
    assert [*map(float, early)] == pytest.approx([last] * (flat == 0.1), rel=0.02)


@pytest.mark.release
@pytest.mark.parametrize(
    "edit",
    [
        "problems.quadratic(n, np.linspace(0.5, 2, n)[:, None], zeta=1.0, sigma=1.0)",
        "problems.quadratic(n, [1.0], zeta=0.0, sigma=0.0)",
        "problems.quadratic(n, [1.0], targets=np.arange(n)[:, None], sigma=0.0)",
    ],
)
def test_the_template_survives_other_problems(edit, tmp_path, monkeypatch, capsys):
    text = (FOLDER / "_template.py").read_text("utf-8")
    text, count = re.subn(r"(?m)^problem = .*", f"problem = {edit}", text)
    (tmp_path / "_template.py").write_text(text)
    monkeypatch.setattr(_scripts, "FOLDER", tmp_path)
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    studies.run("template")
    printed = capsys.readouterr().out
    assert count == 1 and printed.count("measured") == 4
    assert "standard errors" not in printed and "not at the floor" not in printed
    assert "bagua-jax[proofs]" in printed


def test_committed_pages_match_the_notebooks():
    """The pages have the text of the notebooks, and their figures exist."""
    for name in ALL:
        assert (ROOT / "experiments" / "figures" / f"{name}.png").exists()
    for name in studies.FINDINGS:
        page = (ROOT / "experiments" / "findings" / f"{name}.md").read_text("utf-8")
        assert all(cell in page for cell in execute_notebooks._prose(name)), name
    page = (ROOT / "experiments" / "studies.md").read_text("utf-8")
    for name in studies.ORDER:
        assert execute_notebooks._prose(name)[0].removeprefix("# ") in page, name
    for name in studies.FINDINGS:
        assert f"findings/{name}.md" in page, name
