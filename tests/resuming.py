"""``--resume`` leaves out the cases that have passed on the same files and packages.

Each pass is written down at once, so a run may be killed at any time. Pages count as
code, because tests run their examples. The passes are in the folder ``.passed``, which
git does not ignore: commit it to go on elsewhere, or delete it to start again.
"""

import hashlib
import os
import platform
import subprocess
from importlib import metadata
from pathlib import Path

import pytest

VARIABLES = ("XLA_FLAGS", "LIVES", "SEEDS")  # these change what a case does
RECORD = ".passed"


def fingerprint(root: Path) -> str | None:
    """Return a digest of what results depend on; ``None`` outside a git checkout."""
    command = "git ls-files -z --cached --others --exclude-standard".split()
    command.append(f":!{RECORD}")
    listing = subprocess.run(command, cwd=root, capture_output=True, text=True)
    if listing.returncode or not listing.stdout:
        return None
    files = [
        (name, hashlib.sha256((root / name).read_bytes()).hexdigest())
        for name in sorted(listing.stdout.split("\0"))
        if (root / name).is_file()
    ]
    packages = sorted({f"{x.name} {x.version}" for x in metadata.distributions()})
    python = platform.python_version()
    facts = files, packages, python, [os.environ.get(x) for x in VARIABLES]
    return hashlib.sha256(repr(facts).encode()).hexdigest()


class Passes:
    """A plugin that reads and extends a file with the name of each passed case."""

    def __init__(self, path: Path, writes: bool) -> None:
        path.parent.mkdir(exist_ok=True)
        path.touch()
        self.path = path
        self.writes = writes
        self.before = set(path.read_text("utf-8").split("\n")[:-1])
        self.unfinished: set[str] = set()  # passed, but for their teardown

    def pytest_configure_node(self, node) -> None:
        node.workerinput["passes"] = str(self.path)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list) -> None:
        # A skip, unlike a deselection, is counted under xdist and gives status 0.
        for item in items:
            if item.nodeid in self.before:
                item.add_marker(pytest.mark.skip("passed before"), append=False)
                item.user_properties.append(("passed before", True))

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report) -> tuple[str, str, str] | None:
        if report.skipped and "passed before" in dict(report.user_properties):
            return "passed before", "", "PASSED BEFORE"
        return None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and (report.passed or hasattr(report, "wasxfail")):
            self.unfinished.add(report.nodeid)
        elif report.passed and report.nodeid in self.unfinished and self.writes:
            with self.path.open("a", encoding="utf-8") as file:
                print(report.nodeid, file=file)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--resume", action="store_true", help=__doc__.partition("\n")[0])


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        if path := config.workerinput.get("passes"):
            config.pluginmanager.register(Passes(Path(path), writes=False))
    elif config.getoption("resume"):
        if digest := fingerprint(config.rootpath):
            path = config.rootpath / RECORD / digest
            config.pluginmanager.register(Passes(path, writes=True))
        else:
            print("--resume: this is no git checkout, so all cases run.")
