"""Run every study in fast mode and check its claims; run one as a notebook, too."""

import ast
import importlib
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


ENDS = """
import os, signal

def killed(name, pipe):
    os.kill(os.getpid(), signal.SIGKILL)  # as a system does that is out of memory

def broken(name, pipe):
    assert not name

def fine(name, pipe):
    pipe.send(("table of " + name, 1.0, 2.0))
"""


def test_a_killed_study_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
):
    (tmp_path / "ends_of_studies.py").write_text(ENDS)  # a new process imports it
    monkeypatch.syspath_prepend(str(tmp_path))
    ends = importlib.import_module("ends_of_studies")
    assert "killed by SIGKILL" in studies._run_in_process(ends.killed, "adam")
    assert "exit code 1" in studies._run_in_process(ends.broken, "adam")
    assert "AssertionError" in capfd.readouterr().err
    assert studies._run_in_process(ends.fine, "adam") == ("table of adam", 1.0, 2.0)


def test_the_command_continues_after_a_failure_and_keeps_old_pages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    def apart(target, name):
        del target
        return "died" if name == "adam" else studies._Ran(f"of {name}", 1.0, 2.0)

    monkeypatch.setenv("BAGUA_FIGURES", "")
    monkeypatch.setattr(studies, "_run_in_process", apart)
    page = tmp_path / "studies.md"
    assert studies.main(["--docs", str(tmp_path), "choosing", "consensus"]) == 0
    assert studies.main(["--docs", str(tmp_path), "adam", "half_a_ring"]) == 1
    assert "adam FAILED: died" in capsys.readouterr().err
    text = page.read_text("utf-8")
    assert text.index("consensus.ipynb") < text.index("choosing.ipynb")
    finding = (tmp_path / "findings" / "half_a_ring.md").read_text("utf-8")
    assert "of half_a_ring" in finding and "](../figures/half_a_ring.png)" in finding
    with pytest.raises(SystemExit):
        studies.main(["--docs", str(tmp_path), "adams"])


@pytest.mark.parametrize("name", studies.notebooks())
def test_committed_notebooks_are_their_scripts_executed(name: str):
    notebook = nbformat.read(ROOT / "experiments" / "notebooks" / f"{name}.ipynb", 4)
    nbformat.validate(notebook)
    *own, footer = notebook.cells
    script = jupytext.read(studies.notebooks()[name][0]).cells
    sources = [[(x.cell_type, x.source) for x in each] for each in (own, script)]
    assert sources[0] == sources[1], f"run {studies._COMMAND} {name}"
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
        section = studies._study_section(name, studies._Ran(tables[-1], 0.0, 0.0))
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
def test_the_template_holds_in_two_dimensions(flat, tmp_path, monkeypatch):
    text = (FOLDER / "_template.py").read_text("utf-8")
    assert "= [1.0]" in text
    (tmp_path / "_template.py").write_text(text.replace("= [1.0]", f"= [1, {flat}]"))
    monkeypatch.setattr(studies, "_NOTEBOOKS", tmp_path)
    *_, last, _, proof = studies._execute("template")[0]
    assert "Rate 0.96" in proof["outputs"][0]["text"]
    printed, figure = last["outputs"]
    # SGD leaves rate * sigma^2 / (n h (2 - rate * h)) in each dimension.
    floor = sum(0.2 / (16 * h * (2 - 0.2 * h)) for h in (1.0, flat))
    found = re.search(r"predicted (.*), measured (.*)", printed["text"])
    last = floor + 9 * (1 - 0.2 * flat) ** 120  # the start fades in 60 steps
    assert [*map(float, found.groups())] == pytest.approx([floor, last], rel=0.15)
    early = re.findall(r"predicted for this step: (.*)", printed["text"])[:1]
    assert [*map(float, early)] == pytest.approx([last] * (flat == 0.1), rel=0.02)
    assert "image/png" in figure["data"]


@pytest.mark.release
@pytest.mark.parametrize(
    "edit",
    [
        "problems.quadratic(n, np.linspace(0.5, 2, n)[:, None], zeta=1.0, sigma=1.0)",
        "problems.quadratic(n, [1.0], zeta=0.0, sigma=0.0)",
        "problems.quadratic(n, [1.0], targets=np.arange(n)[:, None], sigma=0.0)",
    ],
)
def test_the_template_survives_other_problems(edit, tmp_path, monkeypatch):
    text = (FOLDER / "_template.py").read_text("utf-8")
    text, count = re.subn(r"(?m)^problem = .*", f"problem = {edit}", text)
    (tmp_path / "_template.py").write_text(text)
    monkeypatch.setattr(studies, "_NOTEBOOKS", tmp_path)
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    *_, last, _, proof = studies._execute("template")[0]
    printed = last["outputs"][0]["text"]
    assert count == 1 and printed.count("measured") == 3
    assert "standard errors" not in printed and "not at the floor" not in printed
    assert "bagua-jax[proofs]" in proof["outputs"][0]["text"]


def test_committed_pages_match_the_notebooks():
    """The pages have the text of the notebooks, and their figures exist."""
    for name in ALL:
        assert (ROOT / "experiments" / "figures" / f"{name}.png").exists()
    for name in studies.FINDINGS:
        page = (ROOT / "experiments" / "findings" / f"{name}.md").read_text("utf-8")
        assert all(cell in page for cell in studies._prose(name)), name
    page = (ROOT / "experiments" / "studies.md").read_text("utf-8")
    for name in studies.ORDER:
        assert studies._prose(name)[0].removeprefix("# ") in page, name
    for name in studies.FINDINGS:
        assert f"findings/{name}.md" in page, name
