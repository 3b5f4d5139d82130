"""Run the programs of the last release's manual with this code.

``python tests/compatibility/last_manual.py [PATTERN ...]`` takes that release from git.
Its programs are the README's Python blocks, the recipes, and the examples of each page
and public docstring. Patterns such as ``'recipes.*'`` choose among their names.

A program is broken if it fails with this code, and not with the release. Mend it, or
give the upgrade step in the changelog. Printed numbers are not compared.
"""

import argparse
import doctest
import fnmatch
import inspect
import json
import os
import re
import runpy
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import Any

import manual_names
import record

ROOT = record.HERE.parents[1]
Page = runpy.run_path(str(ROOT / "tests/pages.py"))["Page"]
ENVIRONMENT = {
    "JAX_PLATFORMS": "cpu",
    "JAX_NUM_CPU_DEVICES": "8",
    "NPROC": "16",
    "MPLBACKEND": "agg",
    "AWS_EC2_METADATA_DISABLED": "true",
    "NO_GCE_CHECK": "true",
}
SECONDS = 600


def script(examples: list[doctest.Example]) -> str:
    """Join the examples of a doctest, without those that are skipped or must raise."""
    kept = (x for x in examples if not (x.exc_msg or x.options.get(doctest.SKIP)))
    return "".join(example.source for example in kept)


def of_pages(checkout: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and the source of each program of the pages."""
    for number, block in enumerate(Page(checkout / "README.md").of("python"), 1):
        yield f"README.{number}", block.text
    for recipe in sorted(checkout.glob("docs/recipes/[a-z]*.py")):
        if recipe.stem != "two_processes":  # needs a launcher
            yield f"recipes.{recipe.stem}", recipe.read_text("utf-8")
    for page in map(Page, manual_names.pages(checkout)):
        if source := script(doctest.DocTestParser().get_examples(page.text)):
            yield f"pages.{page.path.stem}", source
        if page.path.name != "README.md":
            for name in page.programs():
                yield f"pages.{page.path.stem}.{name}", page.code(name)


def of_docstrings() -> Iterator[tuple[str, str]]:
    """Yield the examples of the imported version's API reference, with imports."""
    public: dict[int, tuple[str, Any]] = {}
    for name, thing in manual_names.reference().items():
        public.setdefault(id(thing), (name, thing))

    def imported(name: str, scope: dict[str, Any]) -> str:
        """Get a global of a module as a user would, because the module may move."""
        thing = scope[name]
        if inspect.ismodule(thing):
            return f"import {thing.__name__} as {name}\n"
        home, own = scope["__name__"], name
        if id(thing) in public:
            home, _, own = public[id(thing)][0].rpartition(".")
        elif (
            getattr(sys.modules.get(getattr(thing, "__module__", "")), name, 0) is thing
        ):
            home = thing.__module__
        return f"from {home} import {own} as {name}\n"

    documented = dict(public.values())
    for name, thing in public.values():
        members = vars(thing).items() if inspect.isclass(thing) else ()
        documented |= {
            f"{name}.{key}": getattr(thing, key)
            for key, member in members
            if isinstance(member, FunctionType | classmethod) and key[0] != "_"
        }
    for name, thing in documented.items():
        if not isinstance(thing, ModuleType | type | FunctionType | MethodType):
            continue
        for test in doctest.DocTestFinder(recurse=False).find(thing, name):
            if source := script(test.examples):
                words = re.findall(r"(?<![\w.])[^\W_]\w*", source)
                used = sorted(test.globs.keys() & words)
                yield name, "".join(imported(x, test.globs) for x in used) + source


def failure(source: str, checkout: Path) -> str:
    """Run a program with the package of a checkout; return its error, or ``""``."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "program.py").write_text(source, "utf-8")
        try:
            ran = subprocess.run(
                [sys.executable, "program.py"],
                cwd=folder,
                env=record.importing(checkout) | ENVIRONMENT,
                capture_output=True,
                text=True,
                timeout=SECONDS,
            )
        except subprocess.TimeoutExpired:
            return f"It has not ended after {SECONDS} s."
    return f"{ran.stderr[-1500:]}Status {ran.returncode}." if ran.returncode else ""


def verdict(source: str, release: Path) -> str:
    """Say whether a program runs with this code, and if not, whether it ever ran."""
    if not (error := failure(source, ROOT)):
        return "runs"
    return (
        "fails with the release too" if failure(source, release) else f"BROKEN\n{error}"
    )


def main() -> int:
    """Print a verdict for each program; the status is 1 if one is broken."""
    last = runpy.run_path(str(ROOT / "tests/releases.py"))["LAST_RELEASE"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("patterns", nargs="*", default=["*"])
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    flags = parser.parse_args()
    with record.checked_out(last) as release, ThreadPoolExecutor(flags.jobs) as pool:
        command = [sys.executable, __file__, "--docstrings"]
        env = record.importing(release, release / "tests")
        listed = subprocess.check_output(command, env=env)
        programs = dict(of_pages(release)) | json.loads(listed)
        names = [
            name
            for name in programs
            if any(fnmatch.fnmatch(name, pattern) for pattern in flags.patterns)
        ]
        verdicts = pool.map(lambda name: verdict(programs[name], release), names)
        broken = 0
        for name, found in zip(names, verdicts, strict=True):
            print(f"{name}: {found}", flush=True)
            broken += found.startswith("BROKEN")
    print(f"Ran {len(names)} of {len(programs)} programs of {last}; {broken} broken.")
    return int(broken > 0)


if __name__ == "__main__":
    if sys.argv[1:] == ["--docstrings"]:  # with the release on the path
        print(json.dumps(dict(of_docstrings())))
    else:
        sys.exit(main())
