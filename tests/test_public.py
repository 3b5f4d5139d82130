"""Test the wall between public and private modules, and the names that texts cite."""

import os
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


@pytest.mark.release
def test_dotted_names_in_pages_and_docstrings_work_after_importing_the_package():
    wrong = ["bagua_jax.nothing", "bagua_jax.saving.nothing", "bagua_jax.workers"]
    programs = [*(ROOT / "bagua_jax").rglob("*.py"), *ROOT.glob("experiments/*.py")]
    names = cited([*PAGES, *programs])
    assert "bagua_jax.saving.to_arrays" in names
    found = unknown([*wrong, *names])
    assert [line.split()[0] for line in found[:3]] == wrong
    assert found[3:] == []


def test_pages_for_users_name_no_private_module():
    pages = [page for page in PAGES if page.name not in FOR_DEVELOPERS]
    assert [name for name in cited(pages) if re.search(r"\._(?!_)", name)] == []


def test_each_path_of_the_runner_without_an_underscore_is_in_the_manual():
    manual = [ROOT / "README.md", ROOT / "experiments/README.md"]
    manual += [x for x in (ROOT / "docs").rglob("*") if x.suffix in (".md", ".py")]
    text = "".join(x.read_text("utf-8") for x in manual if x.name != "conf.py")
    package = ROOT / "bagua_jax/experiments"
    missing = []
    for file in package.rglob("*.py"):
        parts = file.relative_to(package).with_suffix("").parts
        name = ".".join(parts).removesuffix(".__init__")
        if re.search(r"(^|\.)_|^configs\b|\.notebooks\b", name):  # commands list these
            continue
        # In short form, a name needs a dot: `cli.main`, but not `config`.
        short = rf"`{name}[.`]" if "." in name else rf"`{name}\.\w"
        if not re.search(rf"experiments\.{name}\b|{short}", text):
            missing.append(name)
    assert not missing, " ".join(missing)


@pytest.mark.parametrize("page", FOR_DEVELOPERS)
def test_the_paths_in_the_pages_for_developers_exist(page: str):
    """A path may leave out its first folders, and a private module may have dots."""
    paths = [f"/{path.name}" for path in ROOT.iterdir()]
    for top in ".ci .github bagua_jax benchmarks docs experiments tests".split():
        for folder, _, files in os.walk(ROOT / top):
            inside = "/" + Path(folder).relative_to(ROOT).as_posix()
            paths += [inside, *(f"{inside}/{file}" for file in files)]
    known = "\n".join(paths) + "\n"
    words = re.findall(r"`([\w./]+)`", (ROOT / page).read_text("utf-8"))
    files = [x for x in words if re.search(r"/|\.py$", x) and "NAME" not in x]
    modules = [x for x in words if re.fullmatch(r"(\w+\.)?_[a-z]\w*(\.\w+)*", x)]
    modules = [
        x.replace(".", "/")
        for x in modules
        if "." in x and x not in files and x != "jax._src"
    ]
    assert files
    missing = [x for x in files if f"/{x.rstrip('/')}\n" not in known]
    missing += [
        x for x in modules if x.islower() and not re.search(rf"/{x}(.py)?\n", known)
    ]
    assert not missing, " ".join(missing)
