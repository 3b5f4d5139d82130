"""List the tests of a release that have since been edited or deleted.

A test has changed if its code or its cases have, or a fixture, helper or constant of
its file that it uses. Marks, docstrings, comments and imports do not count.
"""

import ast
from collections.abc import Iterator
from pathlib import Path


def between(release: Path, today: Path) -> list[str]:
    """Return ``file::function`` of each such test, given two checkouts."""
    tests = []
    for old in sorted(release.glob("tests/**/test_*.py")):
        file = old.relative_to(release)
        new = (today / file).read_text("utf-8") if (today / file).exists() else ""
        names = in_file(old.read_text("utf-8"), new)
        tests += [f"{file.as_posix()}::{name}" for name in names]
    return tests


def in_file(old: str, new: str) -> list[str]:
    """Return the tests of the old text that differ in the new one."""
    if old == new:
        return []
    then = _definitions(old)
    now = _definitions(new)
    changed = {name for name in then if _code(then[name]) != _code(now.get(name, []))}
    uses = {name: set(_names_in(nodes)) for name, nodes in then.items()}
    while users := {name for name in then.keys() - changed if uses[name] & changed}:
        changed |= users
    return [x for x in then if x in changed and x.startswith(("test", "Test"))]


def _definitions(text: str) -> dict[str, list[ast.stmt]]:
    """Return the statements that define each name of a module."""
    definitions: dict[str, list[ast.stmt]] = {}
    for node in _WithoutMarks().visit(ast.parse(text)).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names = [node.name]
        else:
            variables = (x for x in ast.walk(node) if isinstance(x, ast.Name))
            names = [x.id for x in variables if isinstance(x.ctx, ast.Store)]
            if isinstance(node, ast.Assign):  # not the variables of comprehensions
                names = list(_names_in(node.targets))
        for name in names:
            definitions.setdefault(name, []).append(node)
    return definitions


def _code(nodes: list[ast.stmt]) -> list[str]:
    return list(map(ast.dump, nodes))


def _names_in(nodes: list[ast.stmt] | list[ast.expr]) -> Iterator[str]:
    for node in nodes:
        for part in ast.walk(node):
            if isinstance(part, ast.Name):
                yield part.id
            elif isinstance(part, ast.arg):  # a fixture
                yield part.arg


class _WithoutMarks(ast.NodeTransformer):
    """Removes docstrings, and all marks but ``parametrize``."""

    def __init__(self):
        self._aliases: set[str] = set()  # such as `slow = pytest.mark.release`

    def _is_mark(self, node: ast.expr) -> bool:
        name = ast.unparse(node).partition("(")[0]
        is_mark = name.startswith("pytest.mark.") or name in self._aliases
        return is_mark and name != "pytest.mark.parametrize"

    def visit_Assign(self, node):
        if self._is_mark(node.value):
            self._aliases.update(_names_in(node.targets))
        return self.generic_visit(node)

    def visit_FunctionDef(self, node):
        node.decorator_list = [x for x in node.decorator_list if not self._is_mark(x)]
        if ast.get_docstring(node):
            del node.body[0]
        return self.generic_visit(node)

    def visit_ClassDef(self, node):
        return self.visit_FunctionDef(node)

    def visit_Call(self, node):
        self.generic_visit(node)
        if ast.unparse(node.func) != "pytest.param":
            return node
        return node.args[0] if len(node.args) == 1 else ast.Tuple(node.args, ast.Load())
