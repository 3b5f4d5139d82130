"""Find the source of a module that was imported before a command began.

In a notebook its file may have been edited since, with or without a reload, and a cell
may have assigned to its names.
"""

import ast
import collections
import contextlib
import dataclasses
import dis
import importlib.machinery
import inspect
import os
import struct
import sys
import weakref
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType

from bagua_jax.experiments._digests.code.source import DEFINITIONS, Source, name_of

_CACHES = ("{}", "[]", "set()")  # what begins empty is there to be filled


@dataclasses.dataclass(frozen=True)
class _Seen:
    """A module at the end of a command; a reload gives it another ``spec``."""

    source: Source
    spec: object


_seen: "weakref.WeakKeyDictionary[ModuleType, _Seen]" = weakref.WeakKeyDictionary()
_edited: "weakref.WeakSet[ModuleType]" = weakref.WeakSet()


def remember(module: ModuleType, source: Source) -> None:
    """Note that a module, as it is now, comes from a source."""
    _seen[module] = _Seen(source, module.__spec__)


def source_of(module: ModuleType, file: Source) -> Source | None:
    """Return the version of its file that a module has; ``None`` if that is unknown."""
    seen = _seen.get(module)
    if seen and seen.spec is module.__spec__:
        # %autoreload may have patched its functions, but has not run it again.
        return seen.source if _agrees(module, seen.source) else None
    if _was_compiled_from_another_file(module, file.path):
        return None
    if seen and seen.source.content != file.content:
        _edited.add(module)
    return file if _agrees(module, file) else None


def was_reloaded_after(imported: str, importer: str) -> bool:
    """Return whether a module may hold values of an earlier version of another."""
    if sys.modules.get(imported) not in _edited or importer not in sys.modules:
        return False
    order = [*sys.modules]  # a module moves to the end when its code has run
    return order.index(imported) > order.index(importer)


def _was_compiled_from_another_file(module: ModuleType, path: str) -> bool:
    """Compare a file with the time and size in the header of its ``.pyc``."""
    cached = module.__spec__ and module.__spec__.cached
    if cached and _is_plain(module) and not sys.dont_write_bytecode:
        with contextlib.suppress(OSError, struct.error), open(cached, "rb") as file:
            _, is_hashed, *stamp = struct.unpack("<4I", file.read(16))
            facts = os.stat(path)
            return not is_hashed and stamp != [int(facts.st_mtime), facts.st_size]
    return False


def _is_plain(module: ModuleType) -> bool:
    """Return whether no import hook, such as pytest's, has rewritten a module."""
    return type(module.__loader__) is importlib.machinery.SourceFileLoader


def _definitions(
    owner: object, scope: ast.Module | ast.ClassDef, prefix: str = ""
) -> Iterator[tuple[str, ast.stmt, object]]:
    """Yield name, statement and value of what a module or its classes bind once."""
    bindings = collections.Counter(x for node in scope.body for x in _bound_in(node))
    for node in scope.body:
        name = name_of(node)
        if bindings[name] != 1:
            continue
        value = vars(owner).get(name)
        if isinstance(node, ast.ClassDef) and isinstance(value, type):
            yield from _definitions(value, node, f"{prefix}{name}.")
        elif isinstance(node, DEFINITIONS) and callable(value):
            yield prefix + name, node, inspect.unwrap(value)
        else:
            yield prefix + name, node, value


def _bound_in(statement: ast.stmt) -> Iterator[str]:
    is_definition = isinstance(statement, DEFINITIONS)
    for node in ast.walk(statement):
        match node:
            case ast.Global(names):
                yield from names
            case _ if is_definition and node is not statement:
                pass
            case ast.Name(name, ast.Store() | ast.Del()):
                yield name
            case ast.FunctionDef(name) | ast.ClassDef(name):
                yield name


def _defaults(function: FunctionType) -> list[object]:
    return [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]


def _literal(node: ast.expr | None) -> str | None:
    with contextlib.suppress(ValueError, TypeError):
        return node and repr(ast.literal_eval(node))


def _agrees(module: ModuleType, file: Source) -> bool:
    """Return whether a module has the functions and the constants of a file."""
    if file.tree is None or not _is_plain(module):
        return True
    try:
        compiled = compile(file.tree, file.path, "exec", dont_inherit=True)
    except SyntaxError:
        return False
    codes = {(code.co_name, code.co_firstlineno): code for code in _nested(compiled)}
    at_import = (name for x in file.statements if not x.defines for name in x.reads)
    may_be_filled = {name.partition(".")[0] for name in at_import}
    for name, node, value in _definitions(module, file.tree):
        constants = [(getattr(node, "value", None), value)]
        if isinstance(node, ast.FunctionDef):
            if isinstance(value, FunctionType) and value.__code__.co_name == node.name:
                line = min(x.lineno for x in (node, *node.decorator_list))
                if _operations(value.__code__) != _operations(codes[node.name, line]):
                    return False
                written = [*node.args.defaults, *filter(None, node.args.kw_defaults)]
                constants = [*zip(written, _defaults(value), strict=False)]
            elif not node.decorator_list and "." not in name:  # nothing has wrapped it
                return False
        for expression, constant in constants:
            # A class may wrap its constants, and the import may extend a container.
            is_fixed = type(constant) in (bool, int, float, str, tuple)
            is_fixed |= "." not in name and name not in may_be_filled
            literal = _literal(expression)
            if is_fixed and literal not in (None, *_CACHES):
                if literal != repr(constant) and not isinstance(constant, set):
                    return False
    return True


def _nested(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested(constant)


def _operations(code: CodeType) -> list[object]:
    """List what a function does, also if IPython has compiled it outside its module."""
    operations: list[object] = []
    for step in dis.get_instructions(code):
        if isinstance(step.argval, CodeType):
            operations.append(_operations(step.argval))
        elif step.opname not in ("NOP", "PUSH_NULL", "EXTENDED_ARG"):
            name = step.opname.replace("LOAD_METHOD", "LOAD_ATTR")
            argument = None if step.opcode in dis.hasjrel else step.argval
            operations.append((name, argument))
    return operations
