"""Test the wall between public and private modules, and the names that texts cite."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.quick, pytest.mark.fast]

ROOT = Path(__file__).parents[1]
FOR_DEVELOPERS = "CONTRIBUTING.md", "MAINTAINING.md"
PAGES = [
    *(ROOT / name for name in ("README.md", "SECURITY.md", *FOR_DEVELOPERS)),
    *(ROOT / "docs").rglob("*.md"),
    *(ROOT / "experiments").glob("*.md"),
    *(ROOT / "experiments/findings").glob("*.md"),
    ROOT / "benchmarks/README.md",
]
DOTTED = re.compile(r'(?<![\w./"-])bagua_jax(?:\.[A-Za-z_]\w*)+')  # not loggers' names


def cited(files) -> list[str]:
    """Return the dotted names of the package in texts."""
    texts = (path.read_text("utf-8") for path in files)
    return sorted({name for text in texts for name in DOTTED.findall(text)})


LOOK_UP = """
import inspect, pkgutil, sys
import bagua_jax

def look_up(name):
    if "._" in name:
        return pkgutil.resolve_name(name)
    thing = bagua_jax
    for part in name.split(".")[1:]:
        if getattr(thing, "__name__", "").endswith(".notebooks"):  # they would run
            return
        if inspect.isfunction(thing):  # it hides the module of its name
            return pkgutil.resolve_name(name)
        if part not in getattr(thing, "__annotations__", ()):  # a field of a class
            thing = getattr(thing, part)

for name in sys.argv[1:]:
    try:
        look_up(name)
    except (AttributeError, ImportError) as error:
        print(name, repr(error))
"""


def unknown(names: list[str]) -> list[str]:
    """Return the names that fail after only ``import bagua_jax``."""
    command = [sys.executable, "-c", LOOK_UP, *names]
    ran = subprocess.run(command, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.splitlines()


def test_dotted_names_in_pages_and_docstrings_work_after_importing_the_package():
    wrong = ["bagua_jax.nothing", "bagua_jax.saving.nothing", "bagua_jax.workers"]
    names = cited([*PAGES, *(ROOT / "bagua_jax").rglob("*.py")])
    assert "bagua_jax.saving.to_arrays" in names
    found = unknown([*wrong, *names])
    assert [line.split()[0] for line in found[:3]] == wrong
    assert found[3:] == []


def test_pages_for_users_name_no_private_module():
    pages = [page for page in PAGES if page.name not in FOR_DEVELOPERS]
    assert [name for name in cited(pages) if re.search(r"\._(?!_)", name)] == []
