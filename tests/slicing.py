"""``--slice=COMMIT`` runs some of the cases that CI lacks, so that none goes stale.

The commit chooses one such case of each function, and the order of the functions. Cases
start until ``--slice-minutes`` have passed, so a faster machine gets further.
"""

import hashlib
import time

import pytest
import sets


class Slice:
    """A plugin that chooses and orders the cases, and leaves out the late ones."""

    def __init__(self, commit: str, minutes: float) -> None:
        self.commit = commit
        self.seconds = 60 * minutes
        self.deadline: float | None = None
        self.chosen = 0
        self.started = 0

    def _rank(self, name: str) -> bytes:
        return hashlib.sha256(f"{self.commit} {name}".encode()).digest()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list) -> None:
        waiting = [item for item in items if not sets.is_in_ci[item.nodeid]]
        waiting.sort(key=lambda item: self._rank(item.nodeid))
        by_function = {sets.function_of(item.nodeid): item for item in waiting}
        chosen = [by_function[name] for name in sorted(by_function, key=self._rank)]
        config.hook.pytest_deselected(items=list(set(items) - set(chosen)))
        items[:] = chosen
        self.chosen = len(chosen)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self) -> bool | None:
        """Return True, which ends the protocol, for a case that is too late."""
        now = time.monotonic()
        if self.deadline is None:
            self.deadline = now + self.seconds
        if now > self.deadline:
            return True
        self.started += 1
        return None

    def pytest_terminal_summary(self, terminalreporter) -> None:
        terminalreporter.write_line(
            f"The slice of {self.commit} had a case of {self.started} of the "
            f"{self.chosen} functions with cases for a release."
        )


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slice", metavar="COMMIT", help=__doc__.partition("\n")[0])
    parser.addoption(
        "--slice-minutes", type=float, default=10, help="after these, no case starts"
    )


def pytest_configure(config: pytest.Config) -> None:
    commit = config.getoption("slice")
    if commit is None:
        return
    if config.getoption("numprocesses", None):
        raise pytest.UsageError("--slice runs in one process. Leave out -n.")
    config.option.all = True
    config.pluginmanager.register(Slice(commit, config.getoption("slice_minutes")))
