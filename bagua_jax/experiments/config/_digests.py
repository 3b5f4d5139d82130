"""Digests of the user's own code, and of the files that it reads."""

import ast
import contextlib
import functools
import hashlib
import importlib.machinery
import importlib.util
import os
import sys
import weakref
from collections.abc import Iterator
from typing import Any

from bagua_jax._internal.system.own_code import is_own_file

Digests = dict[str, str]
"""Digests by the path of a file."""

_LIBRARIES = ("bagua_jax", "jax", "optax")  # configs name them, but they are not yours
_MAX_HASHED_BYTES = 2**30
_BLOCK_BYTES = 2**20

_code_of_module: "weakref.WeakKeyDictionary[Any, Digests]" = weakref.WeakKeyDictionary()
_watches: list[set[str]] = []


# --- code ---


def of_code(name: str) -> Digests:
    """Digest a module and the user's own modules that it imports, directly or not.

    Comments and layout do not count. The result is kept for as long as the module is
    loaded, because later edits of its file do not change what runs.
    """
    module = sys.modules.get(name)
    if module is not None and module in _code_of_module:
        return _code_of_module[module]
    found: Digests = {}
    left, seen = [name], set()
    while left:
        current = left.pop()
        if current in seen or current.partition(".")[0] in _LIBRARIES:
            continue
        seen.add(current)
        spec = _find_spec(current)
        path = spec.origin if spec and spec.has_location else None
        if spec and path and (current == name or is_own_file(path)):
            found[path], imported = _read_module(path, spec.parent or "")
            left += [*imported, current.rpartition(".")[0]]
    if module is not None:
        _code_of_module[module] = found
    return found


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
            return importlib.machinery.PathFinder.find_spec(name, folders)
    return None


def _read_module(path: str, package: str) -> tuple[str, list[str]]:
    """Return the digest of a module's file, and the names that it may import."""
    try:
        with open(path, "rb") as file:
            tree = ast.parse(file.read())
    except (SyntaxError, ValueError, OSError):  # a compiled extension, for example
        return of_file(path), []
    names = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            with contextlib.suppress(ImportError):
                relative = "." * node.level + (node.module or "")
                base = importlib.util.resolve_name(relative, package)
                names += [base, *(f"{base}.{alias.name}" for alias in node.names)]
    text = ast.unparse(tree).encode(errors="backslashreplace")
    return hashlib.sha256(text).hexdigest()[:16], names


# --- data ---


def of_path(path: str) -> set[str]:
    """Return the digests of a file as data and as a module; none if it is missing."""
    if not os.path.isfile(path):
        return set()
    as_module = {_read_module(path, "")[0]} if path.endswith(".py") else set()
    return as_module | {of_file(os.path.abspath(path))}


def of_file(path: str) -> str:
    """Digest a file; above 1 GiB, its size and 1,024 evenly spaced blocks of 1 MiB."""
    try:
        facts = os.stat(path)
        return _hash_file(path, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns)
    except OSError:
        return "unreadable"


@functools.cache
def _hash_file(path: str, size: int, *times: int) -> str:
    del times  # part of the cache's key
    digest = hashlib.sha256(str(size).encode())
    stride = max(_BLOCK_BYTES, size // (_MAX_HASHED_BYTES // _BLOCK_BYTES))
    with open(path, "rb") as file:
        for start in range(0, size, stride):
            file.seek(start)
            digest.update(file.read(_BLOCK_BYTES))
    return digest.hexdigest()[:16]


@contextlib.contextmanager
def of_files_read() -> Iterator[Digests]:
    """Yield a dict that is filled, at the end, with the user's files that were read.

    Python reports the files that it opens. Libraries that open files in C, such as
    h5py, are not seen.
    """
    _install_hook()
    paths: set[str] = set()
    found: Digests = {}
    _watches.append(paths)
    try:
        yield found
    finally:
        _watches.pop()
    found.update((path, of_file(path)) for path in sorted(paths) if is_own_file(path))


@functools.cache
def _install_hook() -> None:
    sys.addaudithook(_note_open)


def _note_open(event: str, args: tuple[Any, ...]) -> None:
    if event != "open" or not _watches or isinstance(args[0], int):
        return
    path, flags = os.path.abspath(os.fsdecode(args[0])), args[2]
    is_system = path.startswith(("/proc/", "/sys/", "/etc/"))
    is_written = flags & (os.O_WRONLY | os.O_CREAT)
    if not (is_system or is_written or path.endswith(".py") or _is_library_at_work()):
        _watches[-1].add(path)


def _is_library_at_work() -> bool:
    """Return whether an import or JAX opens a file, without the user's code asking."""
    frame = sys._getframe(2)
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in ("importlib", "jax") or frame.f_globals is globals():
            return True
        if package == "bagua_jax" or _is_own_source(frame.f_code.co_filename):
            return False
        frame = frame.f_back
    return False


_is_own_source = functools.cache(is_own_file)
