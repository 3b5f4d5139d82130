"""Run the examples of the last release against this code.

``python tests/compatibility/examples.py [OPTIONS OF PYTEST]`` takes that release from
git, and replaces its package with this one. Its own tests then run its README, manual
and recipes. The examples of its public docstrings run as doctests. An example may warn,
and a doctest may print further lines, but each line that it printed must stay.
"""

import argparse
import doctest
import importlib
import inspect
import re
import runpy
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import record

ROOT = record.HERE.parents[1]
TESTS = (
    "tests/test_readme.py::test_each_python_block_runs_as_a_standalone_script",
    "tests/test_readme.py::test_the_table_is_what_the_command_prints",
    "tests/test_readme.py::test_shell_blocks_run_in_order",
    "tests/test_docs.py::test_doctest_examples_in_the_docs_pass",
    "tests/test_docs.py::test_the_first_example_of_a_page_runs_in_a_fresh_python",
    "tests/test_docs.py::test_a_tutorial_prints_its_documented_output",
    "tests/test_docs.py::test_the_own_task_guide_runs_and_trains_an_accurate_model",
    "tests/test_docs.py::test_commands_mentioned_in_the_docs_exist",
    "tests/test_come_from.py",
    "tests/test_recipes.py",
    "tests/testing/test_own_algorithm.py",
    "tests/experiments/test_own_methods.py::test_the_page_shows_the_table_of_its_method",
)
"""The tests of a release that run the examples of its pages."""
CHOSEN = "chosen_tests.txt"
ALGORITHMS = "released_algorithms.txt"


def public_objects() -> Iterator[tuple[str, Any]]:
    """Yield the public modules, and their names as ``module:name``, with the values."""
    for path in record.module_names():
        if not record.SCRIPTS.search(f"{path}."):
            yield path, (module := importlib.import_module(path))
            for name in record.public_names(module):
                yield f"{path}:{name}", getattr(module, name)


def write_docstrings(folder: Path) -> None:
    """Write a doctest file for each public docstring of the imported version."""
    public: dict[int, tuple[str, Any]] = {}
    for path, thing in public_objects():
        public.setdefault(id(thing), (path, thing))

    def path_of(name: str, scope: dict[str, Any]) -> str:
        """Say where a user gets a global of a module, which itself may move."""
        thing = scope[name]
        if id(thing) in public:
            return public[id(thing)][0]
        if inspect.ismodule(thing):
            return thing.__name__
        home = getattr(thing, "__module__", "")
        own = getattr(thing, "__name__", name)
        is_there = getattr(sys.modules.get(home), own, None) is thing
        return f"{home}:{own}" if is_there else f"{scope['__name__']}:{name}"

    folder.mkdir()
    for path, thing in public.values():
        is_code = inspect.isroutine(thing) or inspect.isclass(thing)
        if ":" in path and not (is_code and record.is_ours(thing)):
            continue
        finder = doctest.DocTestFinder(recurse=inspect.isclass(thing))
        for test in finder.find(thing, path.replace(":", ".")):
            if not test.examples or "._" in test.name:
                continue
            source = "".join(example.source for example in test.examples)
            names = test.globs.keys() & re.findall(r"(?<![\w.])\w+", source)
            lines = [">>> from pkgutil import resolve_name"]
            lines += [
                f">>> {x} = resolve_name({path_of(x, test.globs)!r})"
                for x in sorted(names)
            ]
            text = "\n".join([*lines, "", test.docstring])
            (folder / f"{test.name}.txt").write_text(text, "utf-8")


def pytest_configure() -> None:
    """Let doctests print further lines; :func:`main` loads this file as a plugin."""
    is_equal = doctest.OutputChecker.check_output

    def check_output(self, want: str, got: str, flags: int) -> bool:
        lines = iter(got.splitlines())
        has_all = bool(want) and all(line in lines for line in want.splitlines())
        return has_all or is_equal(self, want, got, flags)

    doctest.OutputChecker.check_output = check_output


def later_algorithms(config: pytest.Config) -> list[str]:
    """Name the algorithms that the release did not have."""
    from bagua_jax.algorithms import REGISTRY

    released = (config.rootpath / ALGORITHMS).read_text("utf-8").split()
    return [name for name in REGISTRY if name not in released]


def pytest_sessionstart(session: pytest.Session) -> None:
    """Load the release's table, which needs an oracle for each algorithm it sees."""
    from bagua_jax.algorithms import REGISTRY

    with mock.patch.dict(REGISTRY):
        for name in later_algorithms(session.config):
            del REGISTRY[name]
        if (session.config.rootpath / "tests/table.py").exists():
            importlib.import_module("table")


def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> None:
    """Keep the chosen tests. As arguments, one broken import would stop them all."""
    chosen = (config.rootpath / CHOSEN).read_text("utf-8").split()
    starts = tuple(f"{name}{end}" for name in chosen for end in ("[", "::", "/"))
    items[:] = [item for item in items if f"{item.nodeid}::".startswith(starts)]
    later = tuple(f"[{name}]" for name in later_algorithms(config))
    items[:] = [item for item in items if not item.name.endswith(later)]
    for item in items:  # tests catch this warning, which comes before a deadlock
        item.add_marker(pytest.mark.filterwarnings("error:.*the step stops forever"))


def main(words: list[str]) -> int:
    """Run the examples, and return pytest's status."""
    last = runpy.run_path(str(ROOT / "tests/releases.py"))["LAST_RELEASE"]
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", default=last, help="a commit; by default the last")
    flags, options = parser.parse_known_args(words)
    with record.checked_out(flags.release) as checkout:
        docstrings = "tests/docstrings"
        command = [sys.executable, __file__, "--docstrings", checkout / docstrings]
        subprocess.run(command, env=record.importing(checkout), check=True)
        return run_with_this_package(checkout, [docstrings, *TESTS], options)


def run_with_this_package(checkout: Path, chosen: list[str], options: list[str]) -> int:
    """Run folders, files and functions of a release's tests."""
    listing = "from bagua_jax.algorithms import REGISTRY; print(*REGISTRY)"
    names = subprocess.check_output([sys.executable, "-c", listing], cwd=checkout)
    (checkout / ALGORITHMS).write_bytes(names)
    shutil.rmtree(checkout / record.PACKAGE)
    shutil.copytree(ROOT / record.PACKAGE, checkout / record.PACKAGE)
    for name in "examples.py", "record.py":
        shutil.copy(record.HERE / name, checkout)
    (checkout / CHOSEN).write_text("\n".join(chosen), "utf-8")
    command = [sys.executable, "-m", "pytest", "-q", "--all", "-W", "default"]
    command += ["-p", "examples", "--doctest-glob=*.txt"]
    command += ["--continue-on-collection-errors", *options]
    command += sorted({name.partition("::")[0] for name in chosen})
    return subprocess.run(command, cwd=checkout).returncode


if __name__ == "__main__":
    if sys.argv[1:2] == ["--docstrings"]:  # with the release on the path
        write_docstrings(Path(sys.argv[2]))
    else:
        sys.exit(main(sys.argv[1:]))
