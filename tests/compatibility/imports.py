"""Import every recorded module in one way, and print the failures as JSON.

``python imports.py FORM`` needs a process of its own, because an import that has been
done once makes other forms of it work.
"""

import json
import pickle
import sys
import types
import warnings
from pathlib import Path

FORMS = {
    "import": "import {parent}.{child}; found = {parent}.{child}",
    "from": "from {parent} import {child} as found",
    "attribute": "import {parent} as parent; forget(parent); found = parent.{child}",
}


def recorded() -> dict[str, set[str]]:
    """Return the names in every module of any release, without the notebooks."""
    modules: dict[str, set[str]] = {}
    for path in Path(__file__).parent.glob("*/names.json"):
        for name, own in json.loads(path.read_text("utf-8"))["modules"].items():
            if ".notebooks." not in f"{name}.":
                modules.setdefault(name, set()).update(x for x in own if "." not in x)
    return dict(sorted(modules.items()))


def starred() -> dict[str, set[str]]:
    """Return the names that ``import *`` of each module gave in any release."""
    modules: dict[str, set[str]] = {}
    for path in Path(__file__).parent.glob("*/names.json"):
        lines = path.with_name("exports.txt").read_text("utf-8").splitlines()
        listed = {name: own for name, *own in map(str.split, lines)}
        for name, own in json.loads(path.read_text("utf-8"))["modules"].items():
            names = (x for x in listed.get(name, own) if "." not in x)
            modules.setdefault(name, set()).update(names)
    return modules


def failures(form: str) -> dict[str, str]:
    """Import each module, then its names with ``*`` and as pickle does."""
    modules, found = recorded(), {}
    for name, names in modules.items():
        parent, _, child = name.rpartition(".")
        if not parent:
            continue

        def forget(package, child=child):
            """Behave as if no other module had imported this one."""
            if isinstance(vars(package).get(child), types.ModuleType):
                delattr(package, child)

        scope = {"forget": forget}
        # A function can have the name of its module, as bagua_jax.algorithms.diloco.
        if child in modules[parent] and child in names:
            continue
        try:
            exec(FORMS[form].format(parent=parent, child=child), scope)
            module = scope["found"]
            assert isinstance(module, types.ModuleType), module
            for each in names:
                if not hasattr(module, each):
                    found[f"{name}.{each}"] = "is gone"
                elif form == "import":
                    pickle.loads(f"c{name}\n{each}\n.".encode())
        except Exception as error:
            found[name] = repr(error)
    for name, names in starred().items():
        if name in modules:
            exec(f"from {name} import *", scope := {})
            for each in names - scope.keys():
                found.setdefault(f"{name}.{each}", "is not imported by *")
    return found


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    print(json.dumps(failures(sys.argv[1])))
