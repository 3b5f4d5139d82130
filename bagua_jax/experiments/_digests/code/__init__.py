"""Digests of the user's own code, as it is loaded in this process."""

import ast
import contextlib
import importlib.machinery
import importlib.util
import sys
import weakref
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import ModuleType

from bagua_jax._internal.system.own_code import is_installed, is_own_file
from bagua_jax.experiments._digests import caches
from bagua_jax.experiments._digests.code import loaded, usage
from bagua_jax.experiments._digests.code.source import Source, parse

with_x64 = weakref.WeakSet[ModuleType]()
"""The modules that turned ``jax_enable_x64`` on when a config imported them."""

_LIBRARIES = ("bagua_jax", "jax", "optax")  # configs name them, but they are not yours


_scripts = weakref.WeakKeyDictionary[ModuleType, Source]()


@contextlib.contextmanager
def command(words: Sequence[str] = ()) -> Iterator[None]:
    """Begin a command, which looks at the modules again and takes them as fixed."""
    with caches.for_a_command(words) as begun:
        try:
            yield
        finally:
            seen = begun.modules
            sources = {k: x for own in seen.sources.values() for k, x in own.items()}
            for name in (sources.keys() & sys.modules.keys()) - seen.changed:
                loaded.remember(sys.modules[name], sources[name])


def digests(names: Iterable[str]) -> dict[str, str]:
    """Digest the code that some ``module:name`` can use.

    Returns:
        Digests by the path of a file; for code without a file, by its name.
    """
    current = caches.command().modules
    names = [*map(_in_its_module, names)]
    result = {name: current.unknown_digest for name in names if _has_no_file(name)}
    sources = modules(names)
    roots = [name.replace(":", ".") for name in names]
    for module, used in usage.used_names(sources, roots).items():
        source = sources[module]
        imported = usage.imported_by(source, sources)
        is_behind = any(loaded.was_reloaded_after(x, module) for x in imported)
        if is_behind or module in current.changed:
            result[source.path] = current.unknown_digest
        elif digest := source.digest(used):
            result[source.path] = digest
    return dict(sorted(result.items()))


def modules(names: Iterable[str]) -> dict[str, Source]:
    """Return the modules of some ``module:name``, and the user's that they import."""
    roots = (_in_its_module(name).partition(":")[0] for name in names)
    return {name: source for root in roots for name, source in sources_of(root).items()}


def arguments() -> list[str]:
    """Return the arguments of the script that has called the current command."""
    return caches.command().modules.arguments


def variables(names: Iterable[str]) -> list[tuple[str, str]]:
    """List the environment variables that the code of some ``module:name`` quotes."""
    trees = (source.tree for source in modules(names).values() if source.tree)
    nodes = (node for tree in trees for node in ast.walk(tree))
    quoted = {node.value for node in nodes if isinstance(node, ast.Constant)}
    return sorted(
        x for x in caches.command().modules.environment.items() if x[0] in quoted
    )


def was_loaded_earlier(module: str) -> bool:
    """Return whether a module was imported before the current command."""
    return module in caches.command().modules.earlier


def sources_of(root: str) -> dict[str, Source]:
    """Read a module and the user's own modules that it imports, directly or not.

    The result is kept, because later edits of the files do not change what runs.
    """
    known = caches.command().modules.sources
    module = sys.modules.get(root)
    if module is not None and module in known:
        return known[module]
    sources = {}
    pending = [root]
    seen = {"", "__main__"}
    if root == "__main__" and (script := _script()):
        sources[root] = script
        pending += script.all_imports()
    while pending:
        name = pending.pop()
        if name in seen or name.partition(".")[0] in _LIBRARIES:
            continue
        seen.add(name)
        pending.append(name.rpartition(".")[0])
        if source := _read(name, is_named=name == root):
            sources[name] = source
            pending += source.all_imports()
    if module is not None:
        known[module] = sources
    return sources


def _script() -> Source | None:
    """Return the running script as it was first read; ``None`` in a notebook."""
    main = sys.modules.get("__main__")
    path = getattr(main, "__file__", None) or ""
    loader = getattr(main, "__loader__", None)
    is_run = isinstance(loader, importlib.machinery.SourceFileLoader)
    if main is None or not is_run or hasattr(sys, "ps1"):
        return None
    if main not in _scripts and is_own_file(path):
        file = parse(path, Path(path).read_bytes(), main.__package__ or "")
        _scripts[main] = file.as_script
    return _scripts.get(main)


def _in_its_module(name: str) -> str:
    """Count an object without a name as code of the running script, if there is one."""
    module, _, attribute = name.partition(":")
    return f"__main__:{attribute}" if module == "__objects__" and _script() else name


def _has_no_file(name: str) -> bool:
    """Return whether no file describes an object."""
    module = name.partition(":")[0]
    if module in ("__main__", "__objects__"):
        return _script() is None
    return module in sys.modules and not getattr(sys.modules[module], "__file__", None)


def _read(name: str, *, is_named: bool) -> Source | None:
    spec = _find_spec(name)
    if not (spec and spec.has_location and spec.origin):
        return None
    if not is_named and is_installed(spec.origin):
        return None
    try:
        read = getattr(spec.loader, "get_data", lambda path: Path(path).read_bytes())
        content = read(spec.origin)
    except OSError:
        content = b""
    file = parse(spec.origin, content, spec.parent or "")
    if not was_loaded_earlier(name) or name not in sys.modules:
        return file
    source = loaded.source_of(sys.modules[name], file)
    if source is None:
        caches.command().modules.changed.add(name)
    return source or file


def _find_spec(name: str) -> importlib.machinery.ModuleSpec | None:
    """Find a module without importing it or its parents."""
    parent = name.rpartition(".")[0]
    if spec := getattr(sys.modules.get(name), "__spec__", None):
        return spec
    with contextlib.suppress(ImportError, ValueError, KeyError):
        if not parent:
            return importlib.util.find_spec(name)
        if (spec := _find_spec(parent)) and spec.submodule_search_locations:
            folders = [*spec.submodule_search_locations]
            finders = (x for x in sys.meta_path if hasattr(x, "find_spec"))
            specs = (finder.find_spec(name, folders) for finder in finders)
            return next(filter(None, specs), None)
    return None
