"""Test the package as users install it: as a wheel, an sdist or an editable install.

Everything is built from a copy of the sources, without leftovers of earlier builds, and
without the network: build tools and dependencies are those of this environment.
"""

import ast
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import venv
import zipfile
from collections.abc import Iterable
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from pages import Page

import bagua_jax
from bagua_jax._internal.system import extras

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[2]
FILES = ("pyproject.toml", "README.md", "LICENSE")
SHIPPED = (".py", ".yaml", ".json", ".html", ".mplstyle", ".typed")
SHIPPED += (".csv", ".gz", ".npz", ".LICENSE")


ENV = {k: v for k, v in os.environ.items() if k not in ("PYTHONPATH", "PYTHONHOME")}


def run(*command: str | Path, cwd: Path) -> str:
    """Run a command without this process's import path; show its output if it fails."""
    ran = subprocess.run(
        [str(word) for word in command],
        cwd=cwd,
        env=ENV,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert ran.returncode == 0, f"{ran.args}\n{ran.stdout}"
    return ran.stdout


def build(what: str, source: Path, target: Path) -> Path:
    """Build the wheel or sdist of a source tree; return its file."""
    options = ("--no-isolation", "--outdir", target, source)
    run(sys.executable, "-m", "build", f"--{what}", *options, cwd=target.parent)
    (built,) = target.iterdir()
    return built


def needed(requirements: Iterable[str]) -> set[str]:
    """Return the names of the required distributions, including transitive ones."""
    found: set[tuple[str, str]] = set()  # name and extra
    todo = [(Requirement(text), "") for text in requirements]
    while todo:
        requirement, extra = todo.pop()
        if requirement.marker and not requirement.marker.evaluate({"extra": extra}):
            continue
        for own in ("", *requirement.extras):
            if (requirement.name, own) not in found:
                found.add((requirement.name, own))
                theirs = importlib.metadata.requires(requirement.name) or []
                todo += [(Requirement(text), own) for text in theirs]
    return {name for name, _ in found}


def make_environment(folder: Path, only: Iterable[str] | None = None) -> Path:
    """Make an environment that has this one's packages but not its bagua_jax.

    Python searches a path that a ``.pth`` file lists, but does not read the ``.pth``
    files in that path. An editable install of bagua_jax is therefore not visible.

    Args:
        folder: the folder in which the environment is created.
        only: if given, link only these requirements and their dependencies.

    Returns:
        The path of the environment's ``python``.
    """
    venv.create(folder, with_pip=False, symlinks=os.name != "nt")
    paths = {"base": str(folder), "platbase": str(folder)}
    site = Path(sysconfig.get_path("purelib", scheme="venv", vars=paths))
    if only is None:
        (site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    else:
        for name in needed(only):
            distribution = importlib.metadata.distribution(name)
            firsts = {file.parts[0] for file in distribution.files or ()}
            for first in firsts - {"..", "__pycache__"}:
                if not (site / first).exists():
                    (site / first).symlink_to(str(distribution.locate_file(first)))
    return Path(sysconfig.get_path("scripts", scheme="venv", vars=paths)) / "python"


def install(python: Path, *what: str | Path, cwd: Path) -> None:
    """Install into an environment, without dependencies and without the network."""
    options = ("--no-deps", "--no-index", "--no-build-isolation", "--quiet")
    pip = (sys.executable, "-m", "pip", "--python", python)
    run(*pip, "install", "--ignore-installed", *options, *what, cwd=cwd)


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copy the files that a build needs, as they are in a clean checkout."""
    copy = tmp_path_factory.mktemp("source")
    for name in FILES:
        shutil.copy(ROOT / name, copy)
    ignored = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "bagua_jax", copy / "bagua_jax", ignore=ignored)
    return copy


@pytest.fixture(scope="module")
def expected(source: Path) -> set[str]:
    """The names that a wheel must have: every shipped file, each once."""
    files = (source / "bagua_jax").rglob("*.*")
    return {f.relative_to(source).as_posix() for f in files if f.suffix in SHIPPED}


@pytest.fixture(scope="module")
def wheel(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the wheel of the sources."""
    return build("wheel", source, tmp_path_factory.mktemp("build") / "wheel")


@pytest.fixture(scope="module")
def sdist(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the source archive."""
    return build("sdist", source, tmp_path_factory.mktemp("build") / "sdist")


def wheel_names(wheel: Path) -> list[str]:
    """Return the names in a wheel, without its metadata."""
    with zipfile.ZipFile(wheel) as archive:
        return [n for n in archive.namelist() if ".dist-info/" not in n]


SEES_EVERYTHING = """
import importlib.resources, inspect, sys
import bagua_jax, bagua_jax.algorithms, bagua_jax.experiments.cli
for entry in bagua_jax.algorithms.REGISTRY.values():
    assert inspect.getmodule(entry.factory).__name__.startswith("bagua_jax.algorithms.")
configs = importlib.resources.files("bagua_jax.experiments.configs")
assert (configs / "demo.yaml").is_file()
assert not {"algorithms", "experiments"} & set(sys.modules)
print(bagua_jax.__file__)
print(bagua_jax.algorithms.__file__)
"""


def locations(python: Path, cwd: Path) -> list[Path]:
    """Import the package in a folder; return where it and its algorithms came from."""
    lines = run(python, "-c", SEES_EVERYTHING, cwd=cwd).splitlines()
    return [Path(line).resolve().parent for line in lines[-2:]]


# --- the wheel ---


@pytest.mark.release
def test_wheel_contains_every_module_and_config_once(wheel: Path, expected: set[str]):
    names = wheel_names(wheel)
    assert sorted(names) == sorted(expected)
    assert {name.split("/")[0] for name in names} == {"bagua_jax"}


def test_wheel_metadata_has_the_version_license_and_cuda_extras(
    wheel: Path, source: Path
):
    with zipfile.ZipFile(wheel) as archive:
        (metadata,) = [n for n in archive.namelist() if n.endswith("/METADATA")]
        text = archive.read(metadata).decode()
        assert any(n.endswith("/licenses/LICENSE") for n in archive.namelist())
    module = (source / "bagua_jax" / "_version.py").read_text()
    (version,) = re.findall(r'^__version__ = "(.+)"$', module, re.MULTILINE)
    assert f"\nVersion: {version}\n" in text
    assert "\nLicense-Expression: Apache-2.0\n" in text
    for jax, extra in (("cuda13", "cuda"), ("cuda12", "cuda12")):
        line = rf"^Requires-Dist: jax\[{jax}\].*extra == .{extra}.$"
        assert re.search(line, text, re.M)


@pytest.mark.release
def test_wheel_works_in_a_clean_environment(wheel: Path, tmp_path: Path):
    """The package works from any folder: imported, with ``-m``, and as a command."""
    python = make_environment(tmp_path / "env")
    install(python, wheel, cwd=tmp_path)
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    package, algorithms = locations(python, elsewhere)
    assert (tmp_path / "env").resolve() in package.parents
    assert algorithms == package / "algorithms"
    assert {p.name for p in package.parent.iterdir()}.isdisjoint(
        {"algorithms", "experiments", "tests", "benchmarks"}
    )
    as_module = run(python, "-m", "bagua_jax.experiments", "list", cwd=elsewhere)
    assert "low_precision_decentralized" in as_module
    assert "demo" in as_module
    command = python.with_name("bagua-jax")
    assert run(command, "list", cwd=elsewhere) == as_module


# --- the core package and the extras ---


def project() -> dict:
    """The project table of pyproject.toml."""
    with open(ROOT / "pyproject.toml", "rb") as file:
        return tomllib.load(file)["project"]


def refusal(*command: str | Path, cwd: Path) -> str:
    """Run a command that needs a missing extra; return its error message."""
    ran = subprocess.run(command, cwd=cwd, env=ENV, capture_output=True, text=True)
    assert ran.returncode == 2 and not ran.stdout, ran
    return ran.stderr


IN_THE_CORE = """
import importlib, importlib.util, pkgutil, sys, bagua_jax
for module in sys.argv[1:]:
    assert not importlib.util.find_spec(module), module
for module in pkgutil.walk_packages(bagua_jax.__path__, "bagua_jax."):
    if not module.name.startswith(("bagua_jax.experiments", "bagua_jax.testing")):
        importlib.import_module(module.name)
"""


@pytest.mark.release
def test_the_core_alone_runs_the_first_example(wheel: Path, tmp_path: Path):
    """Only jax, optax, numpy and their dependencies are installed.

    The command reports which extra it needs.
    """
    python = make_environment(tmp_path / "env", only=project()["dependencies"])
    install(python, wheel, cwd=tmp_path)
    absent = {m for modules in extras.EXTRAS.values() for m in modules}
    absent -= {"scipy", "chex"}  # jax and optax 0.2.6 require them
    run(python, "-c", IN_THE_CORE, *absent, cwd=tmp_path)
    readme = Page("README.md")
    (tmp_path / "first.py").write_text(readme.code("program"))
    said = run(python, "-W", "error", "first.py", cwd=tmp_path)
    assert said == readme.output("program")
    command = python.with_name("bagua-jax")
    version = run(command, "--version", cwd=tmp_path)
    assert version == f"bagua-jax {bagua_jax.__version__}\n"
    refused = refusal(command, "list", cwd=tmp_path)
    assert "Install the extra bagua-jax[experiments]: pip install" in refused
    for requirement in project()["optional-dependencies"]["experiments"]:
        assert f' "{requirement}"' in refused
    assert refused.count("\n") == 1


@pytest.mark.release
def test_the_experiments_extra_provides_the_command_line(wheel: Path, tmp_path: Path):
    own = project()
    only = own["dependencies"] + own["optional-dependencies"]["experiments"]
    python = make_environment(tmp_path / "env", only=only)
    install(python, wheel, cwd=tmp_path)
    command = python.with_name("bagua-jax")
    one = ("--algorithms", "bytegrad", "--steps", "20", "--output", "runs")
    assert "bytegrad" in run(command, "run", "quadratic", *one, cwd=tmp_path)
    refused = refusal(
        command, "async", "quadratic", "--exchange", "pairs", cwd=tmp_path
    )
    assert "PairGossip needs zmq, which is not installed" in refused
    assert 'bagua-jax[async]: pip install "pyzmq>=26"' in refused


def test_messages_name_the_extra_that_provides_a_module():
    """extras.EXTRAS lists modules of every package of an extra, and of no others."""
    optional, known = project()["optional-dependencies"], {}
    for module, names in importlib.metadata.packages_distributions().items():
        for name in map(canonicalize_name, names):
            known.setdefault(name, set()).add(module)
    for extra, modules in extras.EXTRAS.items():
        names = {canonicalize_name(Requirement(x).name) for x in optional[extra]}
        brought = {name: known.get(name, {name}) for name in names - {"jax"}}
        assert set().union(*brought.values()) >= set(modules), extra
        unnamed = [name for name, own in brought.items() if not own & {*modules}]
        assert not unnamed, f"{extra} brings {unnamed}, which extras.EXTRAS misses"


def test_no_extra_keeps_users_from_the_newest_jax():
    lists = project()["optional-dependencies"].values()
    needs = [Requirement(x) for own in lists for x in own]
    assert {x.operator for n in needs if n.name == "jax" for x in n.specifier} == {">="}


def test_a_clone_is_suggested_if_the_package_is_not_installed(monkeypatch):
    def requires(name):
        raise importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(importlib.metadata, "requires", requires)
    assert 'pip install ".[s3]" in a clone' in extras.install("s3")


def test_no_text_asks_pip_for_our_name():
    """The name is not ours on PyPI. With ``@ URL``, pip does not look there."""
    command = re.compile(r"pip install[\s\"'`]+(-[\w-]+[\s\"']+)*bagua.jax(?!\S* @)")
    assert command.search("pip install --upgrade bagua-jax")
    assert command.search('pip install "\n    "\'bagua-jax[mpi]')
    files = [*ROOT.glob("*.md")]
    for folder in ("bagua_jax", "benchmarks", "docs", "experiments"):
        files += [x for x in (ROOT / folder).rglob("*") if x.suffix in (".py", ".md")]
    assert [x for x in files if command.search(x.read_text("utf-8"))] == []


@pytest.mark.release
def test_every_package_that_a_module_needs_is_declared():
    """Every package that a module imports at top level is a declared dependency.

    Indirect dependencies can disappear: jax 0.12 does not install scipy.
    """
    declared = {m for modules in extras.EXTRAS.values() for m in modules}
    declared |= {Requirement(x).name for x in project()["dependencies"]}
    declared |= {"bagua_jax", "jaxlib", *sys.stdlib_module_names}
    for file in (ROOT / "bagua_jax").rglob("*.py"):
        body = ast.parse(file.read_text(encoding="utf-8")).body
        names = [x.module or "" for x in body if isinstance(x, ast.ImportFrom)]
        names += [a.name for x in body if isinstance(x, ast.Import) for a in x.names]
        assert not {name.partition(".")[0] for name in names} - declared, file


# --- the sdist ---


@pytest.mark.release
def test_sdist_contains_each_package_file_once_and_no_links(
    sdist: Path, expected: set[str]
):
    with tarfile.open(sdist) as archive:
        assert not any(m.issym() or m.islnk() for m in archive.getmembers())
        names = [name.partition("/")[2] for name in archive.getnames()]
    in_package = [n for n in names if n.startswith("bagua_jax/")]
    assert sorted(n for n in in_package if n.endswith(SHIPPED)) == sorted(expected)


@pytest.mark.release
def test_sdist_builds_the_same_wheel(sdist: Path, wheel: Path, tmp_path: Path):
    with tarfile.open(sdist) as archive:
        archive.extractall(tmp_path, filter="data")
    (unpacked,) = tmp_path.iterdir()
    again = build("wheel", unpacked, tmp_path / "wheel")
    assert again.name == wheel.name
    assert sorted(wheel_names(again)) == sorted(wheel_names(wheel))


# --- the editable install ---


@pytest.mark.release
def test_editable_install_works_from_the_root_and_elsewhere(
    source: Path, tmp_path: Path
):
    checkout = tmp_path / "checkout"
    shutil.copytree(source, checkout)
    python = make_environment(tmp_path / "env")
    install(python, "--editable", checkout, cwd=tmp_path)
    for folder in (checkout, tmp_path):
        package, algorithms = locations(python, folder)
        assert package == (checkout / "bagua_jax").resolve()
        assert algorithms == package / "algorithms"
    listed = run(python, "-m", "bagua_jax.experiments", "list", cwd=tmp_path)
    assert "low_precision_decentralized" in listed
    (tmp_path / "bagua_jax").mkdir()
    command = [python, "-c", "from bagua_jax.algorithms import bytegrad"]
    hidden = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "hides its editable install" in hidden.stderr


def test_pyproject_declares_the_bagua_jax_command():
    with open(ROOT / "pyproject.toml", "rb") as file:
        scripts = tomllib.load(file)["project"]["scripts"]
    assert scripts == {"bagua-jax": "bagua_jax.experiments.__main__:main"}
