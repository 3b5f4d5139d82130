"""Copy the user's modules, and later import them from that copy.

A module keeps its ``__file__``, so it finds the data next to it, and its runs name the
user's own file. Only its source comes from the copy.
"""

import contextlib
import importlib.abc
import importlib.machinery
import importlib.util
import linecache
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import CodeType
from typing import TypedDict

from bagua_jax._internal.system.own_code import is_own_file
from bagua_jax._internal.system.paths import relative
from bagua_jax.experiments._digests import code


class Module(TypedDict):
    """A module's path from the working directory, and its bytes as text."""

    path: str
    source: str


Copy = dict[str, Module]
"""Modules by name; it can be stored as JSON."""

_CODEC = "utf-8", "surrogateescape"  # keeps any bytes


def take(paths: Mapping[str, str]) -> Copy:
    """Copy modules by name and path, and the user's that this command has loaded.

    Inside of :func:`imported`, the modules of that copy keep their source.
    """
    loaded = {}
    for name, module in [*sys.modules.items()]:
        if code.was_loaded_earlier(name):
            continue
        spec = getattr(module, "__dict__", {}).get("__spec__")
        if spec and spec.name == name and spec.origin and is_own_file(spec.origin):
            loaded[name] = spec.origin
    copy: Copy = {}
    for name, path in (loaded | dict(paths)).items():
        if path.endswith(".py") and (source := _on_disk(path)) is not None:
            copy[name] = Module(path=relative(path), source=source)
    for finder in sys.meta_path:
        if isinstance(finder, _Finder):
            copy |= finder.copy
    return dict(sorted(copy.items()))


def edited(copy: Copy) -> list[str]:
    """List the files that are no longer as in a copy."""
    return [x["path"] for x in copy.values() if _on_disk(x["path"]) != x["source"]]


def permissions(copy: Copy) -> int:
    """Return a file mode that shows a copy only to the readers of all its files."""
    mode = 0o666
    for module in copy.values():
        with contextlib.suppress(OSError):
            mode &= os.stat(module["path"]).st_mode
    return mode | 0o600


def _on_disk(path: str) -> str | None:
    try:
        return Path(path).read_bytes().decode(*_CODEC)
    except OSError:
        return None


@contextlib.contextmanager
def imported(copy: Copy) -> Iterator[None]:
    """Let imports in a block use a copy; its modules are unloaded at the end."""
    finder = _Finder(copy)
    new = copy.keys() - sys.modules.keys()
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        for name in new:
            sys.modules.pop(name, None)


class _Finder(importlib.abc.MetaPathFinder):
    def __init__(self, copy: Copy):
        self.copy = copy
        self._top = os.getcwd()

    def find_spec(self, fullname, path=None, target=None):
        if (module := self.copy.get(fullname)) is None:
            return None
        place = os.path.normpath(os.path.join(self._top, module["path"]))
        loader = _Loader(fullname, place, module["source"].encode(*_CODEC))
        return importlib.util.spec_from_file_location(fullname, place, loader=loader)


class _Loader(importlib.machinery.SourceFileLoader):
    def __init__(self, name: str, path: str, source: bytes):
        super().__init__(name, path)
        self._source = source

    def get_data(self, path: str) -> bytes:
        return self._source if path == self.path else super().get_data(path)

    def get_code(self, fullname: str) -> CodeType:
        """Compile the copy, past ``__pycache__``; tracebacks show its lines."""
        lines = importlib.util.decode_source(self._source).splitlines(keepends=True)
        linecache.cache[self.path] = len(self._source), None, lines, self.path
        return self.source_to_code(self._source, self.path)
