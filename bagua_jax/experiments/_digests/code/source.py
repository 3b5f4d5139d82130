"""Parse a module into statements, whose digests depend only on what they do.

Comments, layout, docstrings and the version of Python do not change a digest.
"""

import ast
import contextlib
import copy
import dataclasses
import functools
import hashlib
import importlib.util
import re
from collections.abc import Collection, Iterator

DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)

# Any other decorator may put its function into a registry, from which it is used.
_PLAIN_DECORATORS = (
    "bagua_jax",
    "contextlib",
    "dataclasses",
    "equinox",
    "flax",
    "functools",
    "jax",
)
# Code with one of these can use a definition without naming it.
_REFLECTION = re.compile(
    r"globals|locals|eval|exec|__import__|sys\.modules.*"
    r"|(importlib|pickle|cloudpickle|dill|joblib|hydra|pydoc|pkgutil)\..*"
)
_REFLECTIVE_WORDS = {"__subclasses__", "__init_subclass__", "__globals__", "metaclass"}


@dataclasses.dataclass(frozen=True, eq=False)
class Statement:
    """A statement at the top of a module.

    Attributes:
        text: its syntax tree, written out.
        defines: the name that it binds, if it does nothing else; otherwise empty.
        reads: the dotted names in it, such as ``helpers.scale``.
        imports: the full names that it imports, or has as a text ``module:name``.
        is_reflective: whether it may use definitions that it does not name.
    """

    text: str
    defines: str = ""
    reads: Collection[str] = ()
    imports: Collection[str] = ()
    is_reflective: bool = False


class Source:
    """One version of a module's file; make it with :func:`parse`.

    Attributes:
        path: path of the file.
        content: its bytes.
        tree: its syntax tree; ``None`` for a compiled extension, for example.
        aliases: for each name that an import binds, what it may stand for. The key
            ``*`` has the modules of which all names are imported.
        imports: the full names in the import statements at its top level.
        statements: those that run when it is imported.
    """

    def __init__(self, path: str, content: bytes, package: str):
        self.path = path
        self.content = content
        self._package = package
        self.aliases: dict[str, set[str]] = {}
        self.imports: list[str] = []
        try:
            self.tree = ast.parse(content)
            for bound, meaning, _ in self._imports_in(self.tree):
                self.aliases.setdefault(bound, set()).add(meaning)
            self.statements = [x for node in self.tree.body for x in self._split(node)]
        except (SyntaxError, ValueError, RecursionError):
            self.tree = None
            self.statements = [Statement(hashlib.sha256(content).hexdigest())]

    def digest(self, used: Collection[str]) -> str:
        """Digest all but the unused definitions, as ``hash:name,name``; or ``""``."""
        counted = [x for x in self.statements if not x.defines or x.defines in used]
        names = sorted({x.defines for x in counted} - {""})
        text = "\n".join(x.text for x in counted)
        return text and f"{_hash(text)}:{','.join(names)}"

    def has_digest(self, digest: str) -> bool:
        """Return whether this version has the code that a stored digest describes."""
        _, colon, names = digest.partition(":")
        if not colon:
            return digest == self._old_digest
        is_of_script = not names and digest == self.as_script.digest(())
        return is_of_script or digest == self.digest(names.split(","))

    @functools.cached_property
    def as_script(self) -> "Source":
        """The file as a running script, of which every statement counts."""
        script = copy.copy(self)
        if self.tree is not None:
            whole = Statement(
                _written_out(self.tree),
                reads={*_dotted_names(self.tree)},
                imports=self.all_imports(),
                is_reflective=any(x.is_reflective for x in self.statements),
            )
            script.statements = [whole]
        return script

    @functools.cached_property
    def _old_digest(self) -> str:
        """The digest in the runs of file format 5 and earlier."""
        if self.tree is not None:
            return _hash(ast.unparse(self.tree))
        sized = str(len(self.content)).encode() + self.content
        return hashlib.sha256(sized).hexdigest()[:16]

    def meanings(self, dotted: str) -> list[str]:
        """Spell out a name that begins with an imported one, such as ``np.sum``."""
        first, dot, rest = dotted.partition(".")
        return [meaning + dot + rest for meaning in self.aliases.get(first, ())]

    def all_imports(self) -> list[str]:
        """List the full names that it may import, also in code that never runs."""
        written = self._imports_in(self.tree) if self.tree else ()
        named = (name for statement in self.statements for name in statement.imports)
        return [*(name for _, _, name in written), *named]

    def _split(self, node: ast.stmt) -> Iterator[Statement]:
        """Yield a statement, or one for each name of an import, or none."""
        if isinstance(node, ast.Import | ast.ImportFrom):
            self.imports += [name for _, _, name in self._imports_in(node)]
            for alias in node.names:
                base = _base_of(node) if isinstance(node, ast.ImportFrom) else ""
                text = f"import {base} {alias.name} {alias.asname}"
                yield Statement(text, _bound_by(alias).strip("*"))
        elif not _is_idle(node) and not _is_main_block(node):
            reads = {*_dotted_names(node)}
            imports = [name for _, _, name in self._imports_in(node)]
            imports += _names_in_texts(node)
            text = _written_out(node)
            meanings = (x for name in reads for x in self.meanings(name) or [name])
            is_reflective = any(map(_REFLECTION.fullmatch, meanings))
            is_reflective |= any(repr(word) in text for word in _REFLECTIVE_WORDS)
            yield Statement(text, self._defined_by(node), reads, imports, is_reflective)

    def _imports_in(self, top: ast.AST) -> Iterator[tuple[str, str, str]]:
        """Yield each name that is bound, what it stands for, and what is imported."""
        for node in ast.walk(top):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    bound = _bound_by(alias)
                    yield bound, alias.name if alias.asname else bound, alias.name
            elif isinstance(node, ast.ImportFrom):
                with contextlib.suppress(ImportError):
                    base = importlib.util.resolve_name(_base_of(node), self._package)
                    for alias in node.names:
                        name = f"{base}.{alias.name}".removesuffix(".*")
                        yield _bound_by(alias), name, name

    def _defined_by(self, node: ast.stmt) -> str:
        name = name_of(node)
        if name == "__getattr__" or self._has_effects(node):
            return ""
        return name

    def _has_effects(self, node: ast.AST) -> bool:
        """Return whether a definition may do more than to bind its name."""
        if not isinstance(node, DEFINITIONS):
            return any(isinstance(x, ast.Call | ast.NamedExpr) for x in ast.walk(node))
        for name in (x for line in node.decorator_list for x in _dotted_names(line)):
            if name in ("property", "staticmethod", "classmethod"):
                continue
            packages = {x.partition(".")[0] for x in self.meanings(name) or [name]}
            if not packages.issubset(_PLAIN_DECORATORS):
                return True
        executed = node.body if isinstance(node, ast.ClassDef) else [node.args]
        return any(map(self._has_effects, executed))


@functools.lru_cache(1024)
def parse(path: str, content: bytes, package: str = "") -> Source:
    r"""Parse a module, which is in ``package``.

    >>> short = parse("a.py", b"def f(): return 1")
    >>> long = parse("a.py", b"def g(): return 2\ndef f(): 'One.'; return 1")
    >>> long.has_digest(short.digest({"f"}))
    True
    """
    return Source(path, content, package)


def name_of(node: ast.stmt) -> str:
    """Return the name that a definition or a plain assignment binds, or ``""``."""
    match node:
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
            return name
    return node.name if isinstance(node, DEFINITIONS) else ""


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]


def _base_of(node: ast.ImportFrom) -> str:
    return "." * node.level + (node.module or "")


def _bound_by(alias: ast.alias) -> str:
    return alias.asname or alias.name.partition(".")[0]


def _is_idle(node: object) -> bool:
    """Return whether a statement is a docstring, ``...`` or ``pass``."""
    is_constant = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_constant or isinstance(node, ast.Pass)


def _is_main_block(node: ast.stmt) -> bool:
    if not isinstance(node, ast.If) or node.orelse:
        return False
    return ast.unparse(node.test) == "__name__ == '__main__'"


def _dotted_names(node: ast.AST) -> Iterator[str]:
    attributes = []
    while isinstance(node, ast.Attribute):
        attributes.insert(0, node.attr)
        node = node.value
    if isinstance(node, ast.Name):
        yield ".".join([node.id, *attributes])
    for child in ast.iter_child_nodes(node):
        yield from _dotted_names(child)


def _names_in_texts(top: ast.AST) -> Iterator[str]:
    for node in ast.walk(top):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            for module, name in re.findall(r"(?:^|=)(\w[\w.]*):(\w+)", node.value):
                yield f"{module}.{name}"


def _written_out(node: object) -> str:
    """Write a tree like ``ast.dump``, but in the same way in all versions of Python."""
    if isinstance(node, list):
        return ",".join(_written_out(x) for x in node if not _is_idle(x))
    if isinstance(node, ast.Constant):
        return f"<{node.value!a}>"
    if isinstance(node, ast.JoinedStr):  # some versions split its texts, or add ''
        parts = (
            x.value if isinstance(x, ast.Constant) else f"{{{_written_out(x)}}}"
            for x in node.values
        )
        return f"f<{''.join(map(str, parts))}>"
    if not isinstance(node, ast.AST):
        return ascii(node)
    fields = sorted((k, x) for k, x in ast.iter_fields(node) if x not in (None, []))
    inner = " ".join(f"{name}=[{_written_out(value)}]" for name, value in fields)
    return f"{type(node).__name__}({inner})"
