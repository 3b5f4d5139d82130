"""Every public name of a released version still works in this version.

The folders next to this file hold the names of each released version; ``record.py``
wrote them. ``differences.yaml`` lists the allowed differences, each with its reason.
"""

import ast
import enum
import fnmatch
import functools
import importlib
import importlib.util
import inspect
import json
import sys
import warnings
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml
from compatibility import record, tuples

from bagua_jax._internal import renamed
from bagua_jax.experiments import studies

pytestmark = [pytest.mark.quick, pytest.mark.fast]

FOLDER = Path(__file__).parent
VERSIONS = sorted(path.parent.name for path in FOLDER.glob("*/names.json"))
DIFFERENCES = yaml.safe_load((FOLDER / "differences.yaml").read_text("utf-8"))


class Argument(NamedTuple):
    """An argument of a recorded signature.

    Attributes:
        kind: ``/`` by position only, ``,`` by position or name, ``=`` by name only,
            ``*`` and ``**`` variadic.
        default: the default value as text, or None if there is no default.
    """

    kind: str
    default: str | None


def arguments(signature: str) -> dict[str, Argument]:
    """Read a signature such as ``(x, *, axis_name='workers')``."""
    (function,) = ast.parse(f"def f{signature}: 0").body
    args = function.args
    by_position = args.posonlyargs + args.args
    defaults = [None] * (len(by_position) - len(args.defaults)) + args.defaults
    found = {}
    for each, default in zip(by_position, defaults, strict=True):
        kind = "/" if each in args.posonlyargs else ","
        found[each.arg] = Argument(kind, default and ast.unparse(default))
    if args.vararg:
        found[f"*{args.vararg.arg}"] = Argument("*", None)
    for each, default in zip(args.kwonlyargs, args.kw_defaults, strict=True):
        found[each.arg] = Argument("=", default and ast.unparse(default))
    if args.kwarg:
        found[f"**{args.kwarg.arg}"] = Argument("**", None)
    return found


def misfits(then: str, today: str, former: dict[str, str]) -> dict[str, str]:
    """Return the arguments whose change breaks an old call, each with the reason.

    Args:
        then, today: the recorded signature and the current one.
        former: maps old argument names that are still accepted to the current names.
    """
    old, new = arguments(then), arguments(today)
    places = [name for name, each in new.items() if each.kind in "/,"]
    takes_more = {each.kind for each in new.values() if each.kind in ("*", "**")}
    found = {}
    for place, (name, each) in enumerate(old.items()):
        is_variable = each.kind in ("*", "**")
        current = new.get(former.get(name, name))
        if is_variable:
            if each.kind not in takes_more:
                found[name] = "is gone"
            continue
        if each.kind in "/," and "*" not in takes_more:
            if places[place : place + 1] != [former.get(name, name)]:
                found[name] = "is not in its place"
        if current is None:
            if "**" not in takes_more and each.kind != "/":
                found[name] = "is gone"
        elif each.default is not None and each.default != current.default:
            found[name] = f"was {each.default} by default, and is {current.default}"
    for name, each in new.items():
        is_needed = each.default is None and each.kind in "/,="
        if is_needed and name not in {former.get(k, k) for k in old}:
            found[name] = "is new, and needed"
    return found


def faults(modules: dict[str, dict[str, str | None]]) -> dict[str, str]:
    """Return the recorded names that this version breaks, each with the reason."""
    found = {}
    for module, names in modules.items():
        short = module.removeprefix("bagua_jax.")
        if record.SCRIPTS.search(f"{module}."):
            continue
        try:
            here = importlib.import_module(module)
        except ModuleNotFoundError:
            found[short] = "is gone"
            continue
        for name, then in names.items():
            if f"{short}.{name.partition('.')[0]}" not in found:
                found |= faults_of(f"{short}.{name}", then, here, name)
    return found


def faults_of(path: str, then: str | None, module: Any, name: str) -> dict[str, str]:
    """Compare a recorded name with the module's current attribute of that name."""
    thing = module
    for part in name.split("."):
        fields = {field.name for field in record.fields(thing)}
        if not hasattr(thing, part) and part not in fields:
            return {path: "is gone"}
        thing = getattr(thing, part, None)
    # The records have Python 3.11's signature of enums, which Python 3.12 changed.
    is_newer_enum = isinstance(thing, enum.EnumType) and sys.version_info >= (3, 12)
    if then is None or is_newer_enum:
        return {}
    today = record.signature(thing) if callable(thing) else None
    if today is None:
        return {path: "cannot be called"}
    function = thing.__init__ if inspect.isclass(thing) else thing
    former = {}
    if hasattr(function, "__wrapped__"):  # wrapped by renamed.takes_old_names
        former = renamed.ARGUMENTS.get(thing.__name__, {})
    found = misfits(then, today, former)
    return {f"{path}({argument})": fault for argument, fault in found.items()}


RECORDED = {
    version: json.loads((FOLDER / version / "names.json").read_text("utf-8"))
    for version in VERSIONS
}


@functools.cache
def differences(version: str) -> dict[str, str]:
    """Compare this version with a released one."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return faults(RECORDED[version]["modules"])


@pytest.mark.parametrize("version", VERSIONS)
def test_released_names_and_arguments_still_work(version):
    found = differences(version)
    for pattern in DIFFERENCES:
        found = {k: v for k, v in found.items() if not fnmatch.fnmatchcase(k, pattern)}
    assert found == {}


def test_every_entry_of_differences_yaml_matches_an_actual_api_difference():
    """Every entry of ``differences.yaml`` matches an actual difference.

    An unneeded entry would hide a future difference.
    """
    found = [name for version in VERSIONS for name in differences(version)]
    assert [line for line in DIFFERENCES if not fnmatch.filter(found, line)] == []


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    "version", sorted(path.parent.name for path in FOLDER.glob(f"*/{tuples.FILE}"))
)
def test_released_tuples_have_the_same_length(version):
    """A new result goes into an attribute, because programs unpack tuples."""
    lines = (FOLDER / version / tuples.FILE).read_text("utf-8").splitlines()
    then = {path: int(length) for path, length in map(str.split, lines)}
    assert then["bagua_jax.audit()"] == 9 and then["bagua_jax.audit().largest[]"] == 8
    today = tuples.lengths(RECORDED[version]["modules"])
    assert {path: today.get(path) for path in then} == then


def test_released_flags_still_exist():
    flags = record.commands()
    for recorded in RECORDED.values():
        for command, then in recorded["commands"].items():
            today = {renamed.FLAGS.get(flag, flag) for flag in then}
            assert today <= set(flags[command]), command


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("version", VERSIONS)
def test_released_scripts_are_still_found(version, monkeypatch):
    """Find modules as ``python -m`` does, and notebook scripts as Jupyter does."""
    monkeypatch.setattr(sys, "warnoptions", ["ignore"])  # like python -W ignore
    # Importing the subpackage `notebooks` hides the function of that name, so have
    # monkeypatch restore the function.
    monkeypatch.setattr(studies, "notebooks", studies.notebooks)
    scripts = filter(record.SCRIPTS.search, RECORDED[version]["modules"])
    for name in [*RECORDED[version]["runnable"], *scripts]:
        spec = importlib.util.find_spec(name)
        if spec and spec.submodule_search_locations is not None:
            name += ".__main__"
            spec = importlib.util.find_spec(name)
        assert spec and spec.loader, name
        code = spec.loader.get_code(spec.name)
        assert "__main__" in code.co_consts or record.SCRIPTS.search(name), name


@pytest.mark.parametrize(
    ("then", "today", "found"),
    [
        ("(a, b=1)", "(a, b=1, c=2, *, d=3)", {}),
        ("(a, *, b=1)", "(a, b=1)", {}),
        ("(*, old, b=1)", "(*, b=1, new)", {}),
        ("(a, b)", "(b, a)", {"a": "is not in its place", "b": "is not in its place"}),
        ("(a, b)", "(a, *, b)", {"b": "is not in its place"}),
        ("(*, a=1)", "()", {"a": "is gone"}),
        ("(*, a=1)", "(**more)", {}),
        ("(*a, **b)", "(*c)", {"**b": "is gone"}),
        ("(a=1)", "(a=2)", {"a": "was 1 by default, and is 2"}),
        ("(a=1)", "(a)", {"a": "was 1 by default, and is None"}),
        ("(a)", "(a, b)", {"b": "is new, and needed"}),
    ],
)
def test_signature_changes_that_would_break_calls_are_detected(then, today, found):
    assert misfits(then, today, {"old": "new"}) == found
