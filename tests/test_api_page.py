"""Everything that a page tells users to import has an entry in the API reference."""

import ast
import importlib
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

ROOT = Path(__file__).parents[1]
IMPORT = re.compile(
    r"\bfrom bagua_jax[\w.]* import (?:\([\w\s,]*\)|\w+(?: as \w+|, \w+)*)"
)


def api_pages() -> Iterator[ModuleType]:
    """Yield the modules for which autosummary writes a page."""

    def below(module):
        yield module
        if not hasattr(module, "__all__"):
            for _, name, _ in pkgutil.iter_modules(getattr(module, "__path__", [])):
                if not name.startswith("_"):
                    yield importlib.import_module(f"{module.__name__}.{name}")
        for name in getattr(module, "__all__", ()):
            if isinstance(part := getattr(module, name), ModuleType):
                yield from below(part)

    text = (ROOT / "docs" / "api.md").read_text("utf-8")
    for block in text.split(".. autosummary::")[1:]:
        for name in re.findall(r"^   (bagua_jax[\w.]*)$", block, re.MULTILINE):
            module = importlib.import_module(name)
            yield from below(module) if ":recursive:" in block else [module]


def members(module: ModuleType) -> list[object]:
    """Return what automodule describes; it leaves out submodules."""
    own = (
        k
        for k, x in vars(module).items()
        if getattr(x, "__module__", 0) == module.__name__
    )
    names = getattr(module, "__all__", [k for k in own if not k.startswith("_")])
    found = (getattr(module, name) for name in names)
    return [x for x in found if not isinstance(x, ModuleType)]


def resolve(name: str) -> object:
    """Look a name up as ``from package import name`` does."""
    package, _, last = name.rpartition(".")
    return getattr(__import__(package, fromlist=[last]), last)


def imported(text: str) -> Iterator[str]:
    """Yield the imported names, and the functions that are called on such modules."""
    for statement in IMPORT.findall(text):
        (node,) = ast.parse(statement).body
        for alias in node.names:
            yield (name := f"{node.module}.{alias.name}")
            if isinstance(module := resolve(name), ModuleType):
                called = re.findall(
                    rf"(?<![\w.]){alias.asname or alias.name}\.(\w+)\(", text
                )
                yield from (f"{name}.{x}" for x in called if hasattr(module, x))


def test_everything_that_a_page_imports_has_an_api_entry():
    described = {id(x) for page in api_pages() for x in (page, *members(page))}
    patterns = "README.md", "docs/**/*.md", "docs/recipes/*.py", "experiments/*.md"
    pages = [page for pattern in patterns for page in ROOT.glob(pattern)]
    names = {name for page in pages for name in imported(page.read_text("utf-8"))}
    assert any(name.endswith(".from_model") for name in names)
    missing = [x for x in sorted(names) if id(resolve(x)) not in described]
    assert not missing, f"add the modules of {missing} to docs/api.md"
