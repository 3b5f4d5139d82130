"""Record the public names and the stored data of a version of the package.

``python tests/compatibility/record.py COMMIT`` writes a folder next to this file:
``names.json`` holds the public names of that version, ``exports.txt`` the ``__all__``
of its modules, ``tuples.txt`` the lengths of its tuples,
``objects.pickle`` objects that programs may have stored,
``states.msgpack.xz`` and ``bfloat16.msgpack.xz`` the states of its algorithms,
``structures.json.xz`` their structures and bytes in three dtypes, ``doors.msgpack.xz``
the states of ``exchange_state`` and ``local_training``, ``folders.json`` the names of
its configs' folders,
``runs.tar.xz`` its run folders, ``defaults.tar.xz`` runs whose defaults have changed
since, ``sampled.tar.xz`` runs that sample clients, ``own.tar.xz`` users' own tasks and
algorithms with their runs, ``places.tar.xz`` runs on devices and in several processes,
``copies.tar.xz`` the copies of an elastic program's state, and ``pages/`` the programs
that it showed to users. The dependencies of that version must be installed, or on
``PYTHONPATH``.

With ``--new`` instead of a commit, the folder ``new`` gets the states of this
checkout's algorithms that the last release lacks.
"""

import ast
import contextlib
import dataclasses
import enum
import importlib
import importlib.util
import inspect
import io
import json
import os
import pickle
import pkgutil
import re
import shutil
import subprocess
import sys
import tempfile
import types
import warnings
from collections.abc import Container, Iterable, Iterator
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

import numpy as np

HERE = Path(__file__).resolve().parent
PACKAGE = "bagua_jax"
PAGES = (
    "README.md",
    "docs/own_algorithm.md",
    # The guide to custom algorithms names these files as examples to follow.
    "algorithms/bytegrad.py",
    "algorithms/decentralized.py",
    "algorithms/low_precision_decentralized.py",
    "algorithms/qadam.py",
)
"""The example programs of a version, and the pages that contain such programs."""

SCRIPTS = re.compile(r"\.notebooks\.")
"""Modules that compute when they are imported: only their path is recorded."""


def surface() -> dict[str, dict[str, str | None]]:
    """Return the signature of every public name of every public module.

    A name is public if it has no leading underscore. Members of classes are listed as
    ``Class.member``. The signature of an object that is not callable is None.
    """
    found = {}
    for name in module_names():
        found[name] = {}
        if not SCRIPTS.search(f"{name}."):
            module = importlib.import_module(name)
            for each in public_names(module):
                found[name] |= dict(describe(each, getattr(module, each)))
    return found


def exports() -> str:
    """Return a line for each public module with an ``__all__``: its path, and names."""
    paths = (name for name in module_names() if not SCRIPTS.search(f"{name}."))
    return "".join(
        " ".join([module.__name__, *sorted(module.__all__)]) + "\n"
        for module in map(importlib.import_module, sorted(paths))
        if hasattr(module, "__all__")
    )


def module_names() -> Iterator[str]:
    """Yield every module with a public path, the package first."""
    package = importlib.import_module(PACKAGE)
    yield PACKAGE
    for found in pkgutil.walk_packages(package.__path__, f"{PACKAGE}."):
        if not re.search(r"\._", found.name):
            yield found.name


def public_names(module: types.ModuleType) -> list[str]:
    """Return the names that a module defines or exports, without its plain imports."""
    names = {*getattr(module, "__all__", ())}
    if source := getattr(module, "__file__", None):
        tree = ast.parse(Path(source).read_text("utf-8"))
        names |= {name for node in tree.body for name in bound(node)}
    return sorted(
        name
        for name in names
        if not name.startswith("_")
        and hasattr(module, name)
        and not isinstance(getattr(module, name), TypeVar | ParamSpec)
    )


def bound(node: ast.stmt) -> Iterator[str]:
    """Yield the names that a statement of a module defines or exports."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        yield node.name
    elif isinstance(node, ast.Assign | ast.AnnAssign):
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            yield from (n.id for n in ast.walk(target) if isinstance(n, ast.Name))
    elif isinstance(node, ast.ImportFrom):  # `import x as x` exports x
        yield from (a.name for a in node.names if a.asname == a.name)


def describe(name: str, thing: Any) -> Iterator[tuple[str, str | None]]:
    """Yield a name with its signature, and those of its members if it is a class."""
    is_alias = type(thing).__module__ == "typing"
    yield name, signature(thing) if callable(thing) and not is_alias else None
    if not inspect.isclass(thing) or issubclass(thing, BaseException):
        return
    members = {k for c in thing.__mro__ if is_ours(c) for k in vars(c)}
    members |= {f.name for f in fields(thing)}
    for member in sorted(m for m in members if not m.startswith("_")):
        value = getattr(thing, member, None)
        is_method = inspect.isroutine(value)
        yield f"{name}.{member}", signature(value) if is_method else None


def is_ours(thing: Any) -> bool:
    """Return whether a class or function is defined in the package."""
    return str(getattr(thing, "__module__", "")).split(".")[0] == PACKAGE


def fields(thing: Any) -> tuple[dataclasses.Field, ...]:
    """Return the fields of a dataclass, or () for any other object."""
    return dataclasses.fields(thing) if dataclasses.is_dataclass(thing) else ()


def signature(thing: Any) -> str | None:
    """Return the arguments of a callable with their defaults, without types."""
    try:
        found = inspect.signature(thing)
    except (TypeError, ValueError):  # a callable written in C has no signature
        return None
    factories = {
        f.name: f.default_factory()
        for f in fields(thing)
        if f.default_factory is not dataclasses.MISSING
    }
    parameters = []
    for each in found.parameters.values():
        default = factories.get(each.name, each.default)
        if default is not each.empty:
            default = Text(text(default))
        parameters.append(each.replace(annotation=each.empty, default=default))
    return str(inspect.Signature(parameters))


class Text(str):
    """A string whose repr has no quotes."""

    __repr__ = str.__str__


def text(value: Any) -> str:
    """Write a default as an expression that is the same in every process.

    Functions and classes appear by their names without their modules, which may move.
    """
    if value is None or isinstance(value, bool | int | float | complex | str | bytes):
        return repr(value)
    if facts := getattr(value, "facts", None):  # a compressor is known by its name
        return f"{type(value).__name__}({facts.name!r})"
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if isinstance(value, dict):
        return enclose("{}", (f"{text(k)}: {text(v)}" for k, v in value.items()))
    if isinstance(value, set | frozenset):
        return enclose("{}", sorted(map(text, value)))
    if isinstance(value, Path):
        return f"Path({str(value)!r})"
    if isinstance(value, np.ndarray | np.generic):
        return f"array({value.tolist()!r})"
    if not inspect.isclass(value) and (hasattr(value, "_fields") or fields(value)):
        found = inspect.signature(type(value)).parameters.values()
        parts = ((each, getattr(value, each.name)) for each in found)
        set_here = (f"{e.name}={text(x)}" for e, x in parts if not is_default(e, x))
        return f"{type(value).__name__}({', '.join(set_here)})"
    if isinstance(value, list | tuple):
        return enclose("[]", map(text, value))
    name = getattr(value, "__qualname__", None) or getattr(value, "__name__", None)
    name = (name or f"{type(value).__name__}()").replace("<locals>.", "")
    return name.replace("<lambda>", "function")


def is_default(parameter: inspect.Parameter, value: Any) -> bool:
    """Return whether a field has its default value.

    Such fields are omitted, so that adding a field does not change a recorded default.
    """
    default = parameter.default
    return default is value or repr(default) == "<factory>" and not value


def enclose(brackets: str, parts: Iterable[str]) -> str:
    """Join parts with commas between two brackets."""
    return f"{brackets[0]}{', '.join(parts)}{brackets[1]}"


def commands() -> dict[str, list[str]]:
    """Return the flags of every subcommand, as its help shows them."""
    cli = importlib.import_module(f"{PACKAGE}.experiments.cli")
    flags = {}
    for command in cli.COMMANDS:
        shown = io.StringIO()
        with contextlib.redirect_stdout(shown):
            cli.main([command, "--help"])
        found = re.findall(r"(?<![\w-])--?[a-z][\w.-]*", shown.getvalue())
        flags[command] = sorted(set(found))
    return flags


def runnable() -> list[str]:
    """Return the public modules that ``python -m`` runs."""
    package = importlib.import_module(PACKAGE)
    found = []
    for each in pkgutil.walk_packages(package.__path__, f"{PACKAGE}."):
        name = each.name.removesuffix(".__main__")
        source = Path(importlib.util.find_spec(each.name).origin).read_text("utf-8")
        if '__name__ == "__main__"' in source and "._" not in name:
            found.append(name)
    return found


def names() -> dict[str, Any]:
    """Return the version, public names, runnable modules and flags of the package."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return {
            "version": importlib.import_module(PACKAGE).__version__,
            "modules": surface(),
            "runnable": runnable(),
            "commands": commands(),
        }


def objects() -> dict[str, Any]:
    """Return objects of the kinds that programs store as pickles."""
    import jax.numpy as jnp

    from bagua_jax import buckets, network, theory, topologies
    from bagua_jax.experiments import cli

    return {
        "config": cli.configs.load("demo"),
        "layout": buckets.plan({"a": jnp.zeros(3), "b": jnp.zeros((2, 2))}),
        "network": network.Network(np.zeros((2, 2)), np.ones((2, 2)), np.arange(2)),
        "problem": theory.quadratic(4, [1.0]),
        "topology": topologies.ring(4),
    }


@contextlib.contextmanager
def checked_out(commit: str) -> Iterator[Path]:
    """Yield a temporary folder with the files of a commit of this repository."""
    archive = subprocess.check_output(["git", "archive", commit], cwd=HERE.parents[1])
    with tempfile.TemporaryDirectory() as checkout:
        subprocess.run(["tar", "-x", "-C", checkout], input=archive, check=True)
        yield Path(checkout)


def importing(*folders: Path) -> dict[str, str]:
    """Return an environment in which Python imports from these folders first."""
    paths = [*map(str, folders), os.environ.get("PYTHONPATH", "")]
    return os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}


def record_states(folder: Path, without: Container[str] = ()) -> None:
    """Record the states of the imported version's algorithms, but for some names."""
    states = importlib.import_module("states")
    states.record(folder / "states.msgpack.xz", without)
    states.record_narrow(folder / "bfloat16.msgpack.xz", without)
    for module in map(importlib.import_module, ("structures", "doors")):
        module.record(folder / module.FILE, without)


def record_new() -> None:
    """Record the algorithms that the last release lacks."""
    sys.path.append(str(HERE.parent))
    last = HERE / importlib.import_module("releases").LAST_RELEASE
    released = importlib.import_module("states").read(last / "states.msgpack.xz")
    record_states(HERE / "new", without=released)
    print(f"Recorded in {HERE / 'new'}")


def main(commit: str) -> None:
    """Record a commit of this repository in a folder with its short name."""
    folder = HERE / commit
    (folder / "pages").mkdir(parents=True, exist_ok=True)
    with checked_out(commit) as checkout:
        own = importing(checkout, checkout / "tests")
        command = [sys.executable, __file__, "--into", folder]
        subprocess.run(command, cwd=checkout, env=own, check=True)
        for page in filter(Path.exists, (Path(checkout, page) for page in PAGES)):
            shutil.copy(page, folder / "pages")
    print(f"Recorded in {folder}")


if __name__ == "__main__":
    if sys.argv[1] == "--into":  # in a checkout of the version to record
        folder = Path(sys.argv[2])
        recorded, tuples = names(), importlib.import_module("tuples")
        (folder / "names.json").write_text(json.dumps(recorded, indent=1), "utf-8")
        (folder / tuples.FILE).write_text(tuples.text(recorded["modules"]), "utf-8")
        (folder / "exports.txt").write_text(exports(), "utf-8")
        (folder / "objects.pickle").write_bytes(pickle.dumps(objects()))
        record_states(folder)
        folder_names = importlib.import_module("folder_names")
        folder_names.record(folder / folder_names.FILE)
        importlib.import_module("stored_runs").record(folder)
        importlib.import_module("stored_runs").record_defaults(folder)
        # In a new process, because commands make their devices before JAX starts.
        for name in ("sampled_runs.py", "own_runs.py", "places.py"):
            script = Path(__file__).with_name(name)
            subprocess.run([sys.executable, script, folder], check=True)
        launch = [sys.executable, "-m", f"{PACKAGE}.experiments", "launch"]
        script = Path(__file__).with_name("elastic_copies.py")
        program = [sys.executable, script, folder / "copies.tar.xz"]
        subprocess.run([*launch, "--elastic", "2:2", "--", *program], check=True)
    elif sys.argv[1] == "--new":
        record_new()
    else:
        main(sys.argv[1])
