"""Keep the cases of a release out of other runs; CONTRIBUTING.md explains the sets.

Only marks in the source decide:

- ``release``: the file, function or case runs only with ``--all``.
- ``release_except("id", ...)``: so do all cases of the function but those with these
  ids, which pytest shows in brackets. In an id, ``*`` stands for any text.
- ``quick``: ``make test`` runs those of its cases that CI has.

A test that the command line names with ``::`` runs whatever its marks are.
"""

import collections
import re

import pytest

is_in_ci: dict[str, bool] = {}
"""Every case that pytest has found, and whether CI runs it."""

_STALE_IDS = pytest.StashKey[list[str]]()


def function_of(case: str) -> str:
    return case.partition("[")[0]


def _has_id(item: pytest.Item, pattern: str) -> bool:
    expression = ".*".join(map(re.escape, pattern.split("*")))
    return bool(re.fullmatch(rf"\w+\[{expression}\]", item.name))


def _exceptions(item: pytest.Item) -> tuple[str, ...]:
    mark = item.get_closest_marker("release_except")
    return mark.args if mark else ()


def _is_in_ci(item: pytest.Item) -> bool:
    if item.get_closest_marker("release"):
        return False
    patterns = _exceptions(item)
    return not patterns or any(_has_id(item, pattern) for pattern in patterns)


def _note_stale_ids(items: list[pytest.Item]) -> None:
    """Let a function fail if its mark names no case: it would leave CI in silence."""
    functions = collections.defaultdict(list)
    for item in items:
        functions[function_of(item.nodeid)].append(item)
    for cases in functions.values():
        patterns = _exceptions(cases[0])
        if stale := [p for p in patterns if not any(_has_id(x, p) for x in cases)]:
            cases[0].stash[_STALE_IDS] = stale


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="also the cases of a release")


@pytest.hookimpl(tryfirst=True)  # before -k and -m drop cases
def pytest_collection_modifyitems(config: pytest.Config, items: list) -> None:
    is_in_ci.update({item.nodeid: _is_in_ci(item) for item in items})
    named_files = {
        config.invocation_params.dir / word.partition("::")[0]
        for word in config.args
        if "::" in word
    }
    unnamed = [item for item in items if item.path not in named_files]
    _note_stale_ids(unnamed)
    if not config.getoption("all"):
        waiting = {
            x for x in unnamed if not is_in_ci[x.nodeid] and _STALE_IDS not in x.stash
        }
        config.hook.pytest_deselected(items=list(waiting))
        items[:] = [item for item in items if item not in waiting]


def pytest_runtest_setup(item: pytest.Item) -> None:
    if stale := item.stash.get(_STALE_IDS, None):
        pytest.fail(
            f"release_except: no case has the id {stale[0]!r}. List the ids with "
            f"pytest -q --collect-only {function_of(item.nodeid)}",
            pytrace=False,
        )
