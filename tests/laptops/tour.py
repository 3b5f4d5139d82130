"""Try everything that install.md promises on every system, as a user would.

``python tests/laptops/tour.py [DRIVE]`` needs the extras ``experiments`` and ``async``,
IPython and jupytext. It keeps its table of data in the folder ``DRIVE``, and ends with
status 1 if a stop fails. ``make test-windows`` runs it in Wine.
"""

import os
import re
import runpy
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
Page = runpy.run_path(str(ROOT / "tests/pages.py"))["Page"]
TINY = "quadratic --steps 4 --workers 2 --algorithms gradient_allreduce"
NOTEBOOK = """
from pathlib import Path
from IPython.core.interactiveshell import InteractiveShell

def run_all(cells):
    for cell in cells:
        InteractiveShell.instance().run_cell(cell, store_history=True).raise_error()
    return sorted(path.name[:4] for path in Path("runs").glob("*/replaced/*-s*"))

cells = {cells!a}
assert run_all(cells) == run_all(cells) == []
edited = [cell.replace("return mean,", "return 2 * mean,") for cell in cells]
assert run_all(edited) == ["ours"] * 19
"""


def python(*words: str, status: int = 0) -> str:
    ran = subprocess.run(
        [sys.executable, *words],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=1800,
    )
    assert ran.returncode == status, f"status {ran.returncode}: {ran.stdout}"
    assert "Traceback" not in ran.stdout and "cannot lock" not in ran.stdout, ran.stdout
    return ran.stdout


def command(line: str, *words: str, status: int = 0) -> str:
    return python("-m", "bagua_jax.experiments", *line.split(), *words, status=status)


def examples(page: str) -> list[tuple[str, str]]:
    """Return the Python blocks of a page, each with the output that it shows."""
    return [(block.text, block.output) for block in Page(page).of("python")]


def the_programs_of_the_readme():
    for code, shown in examples("README.md"):
        said = python("-c", code)
        assert shown in said, said


def the_notebook_tutorial_twice_and_after_an_edit():
    cells, outputs = zip(*examples("docs/tutorials/notebook.md"), strict=True)
    said = python("-c", NOTEBOOK.format(cells=cells))
    assert all(said.count(shown) >= 2 for shown in outputs), said


def a_run_starts_again():
    command(f"run {TINY} --no-figures")
    command(f"run {TINY} --no-figures --overwrite")
    assert len([*Path().glob("runs/*/replaced/*/summary.json")]) == 1
    assert len([*Path().glob("runs/*/*/summary.json")]) == 1


def a_run_is_not_started_twice():
    from bagua_jax.experiments._store import folders

    command(f"run {TINY} --no-figures")
    (summary,) = Path().glob("runs/*/*/summary.json")
    with folders.locked(summary.parent):
        said = command(f"run {TINY} --no-figures --overwrite", status=1)
    assert "another process" in said, said


def a_table_on_another_drive_is_edited_and_restored():
    with tempfile.TemporaryDirectory(dir=sys.argv[1] if sys.argv[1:] else None) as top:
        table = Path(top, "t.csv")
        summaries = []
        for rows in (200, 220, 200):
            lines = (f"{k % 7},{k % 11},{k % 2}\n" for k in range(rows))
            table.write_text("a,b,y\n" + "".join(lines))
            command(f"run {TINY} --no-figures --batch-size 4 --task", str(table))
            (summary,) = Path().glob("runs/*/*/summary.json")
            summaries.append(summary.read_bytes())
    assert summaries[0] == summaries[2] != summaries[1]


def a_label_changes_its_case():
    for label in ("sgd", "SGD"):
        Path("e.yaml").write_text(
            "{experiment: e, task: quadratic, workers: 2, steps: 4,"
            f" algorithms: [{{name: gradient_allreduce, label: {label}}}]}}"
        )
        said = command("run e.yaml --no-figures")
    assert re.findall(r"(?im)^(sgd(?: \*)?) +\d", said) == ["SGD"], said


def sweep_compare_and_report():
    command(f"sweep {TINY} --grid seed=0..1")
    command(f"sweep {TINY} --grid seed=0..1 --overwrite")
    assert "gradient_allreduce" in command("compare runs/quadratic-sweep")
    command("report runs/quadratic-sweep")
    assert [*Path().rglob("*.html")] and [*Path().rglob("*.png")]


def wire_what_if_and_notebooks():
    assert "bytegrad" in command("wire quadratic --algorithms bytegrad")
    cluster = "--parameters 350e6 --cluster 4x8 --network 10gbit --compute 0.2"
    assert "bytegrad" in command(f"what-if {cluster}")
    command("notebooks template --no-open")
    assert [*Path().rglob("*.ipynb")]


def two_islands_meet_in_a_folder():
    said = python(
        "-c",
        "import doctest; from bagua_jax.asynchrony import islands\n"
        "print(doctest.testmod(islands))",
    )
    assert re.search("failed=0, attempted=[1-9]", said), said


def a_blob_is_replaced_and_deleted_while_others_read_it():
    from bagua_jax.asynchrony import Folder

    store = Folder("store")

    def use(turn):
        store.put("blob", b"data", once=turn % 2 == 0)
        assert store.get("blob") in (b"data", None)
        store.drop("blob")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(use, range(400)))


def processes_work_or_are_refused_in_one_line():
    lines = [f"launch -n 2 -- run {TINY} --no-figures"]
    lines += [f"sweep {TINY} --grid seed=0..1 --launcher processes"]
    if sys.platform != "win32":
        for line in lines:
            command(line)
        return
    lines += [
        "async quadratic",
        "hub store 127.0.0.1:29500",
        f"run {TINY} --no-figures --where processes",
    ]
    for line in lines:
        said = command(line, status=2)
        assert said.count("\n") == 1 and "WSL" in said, said
    assert "WSL" in command("doctor")
    assert "WSL" in command("plan quadratic --algorithms bytegrad", status=1)


STOPS = [
    a_run_starts_again,
    a_run_is_not_started_twice,
    a_table_on_another_drive_is_edited_and_restored,
    a_label_changes_its_case,
    sweep_compare_and_report,
    wire_what_if_and_notebooks,
    a_blob_is_replaced_and_deleted_while_others_read_it,
    two_islands_meet_in_a_folder,
    processes_work_or_are_refused_in_one_line,
    the_programs_of_the_readme,
    the_notebook_tutorial_twice_and_after_an_edit,
]


def main() -> int:
    os.environ["MPLBACKEND"] = "Agg"
    failed = 0
    for stop in STOPS:
        begun = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="Übung mit ") as folder:
            os.chdir(folder)
            try:
                stop()
            except Exception:
                traceback.print_exc()
                failed += 1
            os.chdir(ROOT)
        print(f"{time.monotonic() - begun:4.0f} s  {stop.__name__}", flush=True)
    print(f"{len(STOPS) - failed} passed, {failed} failed")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
