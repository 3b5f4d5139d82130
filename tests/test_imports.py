"""Test the package structure: imports, use of collectives, and public names."""

import ast
import functools
import importlib
import inspect
import math
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from bagua_jax._internal.system.extras import EXTRAS
from bagua_jax.algorithms import REGISTRY

pytestmark = [pytest.mark.quick, pytest.mark.fast]

ROOT = Path(__file__).parents[1]
# Functions that move data between workers in jax 0.11 and later: those of jax.lax,
# related ones elsewhere in jax, and their primitives. axis_index, axis_size and pcast
# move no data.
COLLECTIVE = re.compile(
    r"(p(sum|mean|max|min|argmax|argmin|permute|shuffle|swapaxes|broadcast|send|recv)"
    r"|psum_scatter|psum_invariant|all_gather(_invariant|_reduced)?|(ragged_)?all_to_all"
    r"|unreduced_p(sum|max|min|sum_scatter)|preduced)(_start|_p)?"
)


def _modules() -> dict[str, Path]:
    """Every module of the package by name."""
    found = {}
    for path in sorted((ROOT / "bagua_jax").rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        found[".".join(p for p in parts if p != "__init__")] = path
    return found


MODULES = _modules()
PUBLIC = [m for m in MODULES if not re.search(r"\._|\.notebooks\b", m)]


# --- imports between modules ---


def _dotted(node: ast.AST, names: dict[str, str]) -> str:
    """Spell out an expression such as ``lax.psum``; "" if it is not a dotted name."""
    if isinstance(node, ast.Name):
        return names.get(node.id, "")
    if isinstance(node, ast.Attribute) and (owner := _dotted(node.value, names)):
        return f"{owner}.{node.attr}"
    return ""


def _uses(source: str, module: str, is_package: bool) -> Iterator[tuple[int, str]]:
    """Yield the line and the full name of every imported name that a source uses.

    This includes imports inside functions, ``import_module("...")``, and attributes of
    imported modules under any alias.
    """
    tree = ast.parse(source)
    names: dict[str, str] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
                first = alias.name.split(".")[0]
                names[alias.asname or first] = alias.name if alias.asname else first
        elif isinstance(node, ast.ImportFrom):
            parents = module.split(".")[: -node.level + is_package or None]
            base = [node.module] if node.module else []
            base = ".".join([*parents, *base] if node.level else base)
            for alias in node.names:
                yield node.lineno, f"{base}.{alias.name}"
                names[alias.asname or alias.name] = f"{base}.{alias.name}"
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and (name := _dotted(node, names)):
            yield node.lineno, name
        elif isinstance(node, ast.Call) and node.args:
            function = node.func
            called = getattr(function, "attr", getattr(function, "id", ""))
            argument = node.args[0]
            if called in ("import_module", "__import__") and isinstance(
                argument, ast.Constant
            ):
                yield node.lineno, str(argument.value)


@functools.cache
def _uses_of(module: str) -> tuple[tuple[int, str], ...]:
    path = MODULES[module]
    text = path.read_text(encoding="utf-8")
    return tuple(_uses(text, module, is_package=path.name == "__init__.py"))


def _module_of(name: str) -> str | None:
    """Return the module that contains a dotted name; None if outside the package."""
    while name and name not in MODULES:
        name = name.rpartition(".")[0]
    return name or None


def _drawn(indent: int) -> dict[str, int]:
    """Return the line of each folder and module at one level of MAINTAINING's tree."""
    page = (ROOT / "MAINTAINING.md").read_text("utf-8")
    lines = page.partition("```text\nbagua_jax/\n")[2].partition("```")[0].splitlines()
    return {
        name: k
        for k, line in enumerate(lines)
        if len(line) - len(line.lstrip()) == indent
        for name in re.findall(r"(?<=  )(\w+)(?:/|\.py)(?= |$)", line)
    }


@pytest.mark.parametrize(
    ("package", "indent"), [("bagua_jax.", 2), ("bagua_jax.experiments.", 4)]
)
def test_imports_point_down_in_the_drawing_of_the_structure(package, indent):
    def folder(name):
        inside = name.removeprefix(package) if name.startswith(package) else ""
        return inside.partition(".")[0]

    depth = _drawn(indent)
    folders = {folder(module) for module in MODULES} - {"", "configs"}
    assert {x for x in folders if x[0] != "_"} <= depth.keys() <= folders
    upward = [
        f"{module}:{line} uses {name}"
        for module in MODULES
        for line, name in _uses_of(module)
        if depth.get(folder(_module_of(name) or ""), math.inf)
        < depth.get(folder(module), 0)
    ]
    assert upward == []


def test_no_module_imports_tests_benchmarks_or_subpackages_as_top_level():
    """No module imports top-level ``algorithms``, ``experiments`` or test code."""
    outside = ("algorithms", "experiments", "tests", "oracles", "benchmarks")
    faults = [
        f"{module}:{line} imports {name}"
        for module in MODULES
        for line, name in _uses_of(module)
        if name.split(".")[0] in outside
    ]
    assert faults == []


# --- modules that call collectives ---


def _collectives(uses: Iterable[tuple[int, str]]) -> list[str]:
    return [
        f"line {line}: {name}"
        for line, name in uses
        if name.split(".")[0] == "jax" and COLLECTIVE.fullmatch(name.rpartition(".")[2])
    ]


def _package(module: str) -> str:
    return f"{module}..".split(".")[1]


def test_only_primitives_call_collectives():
    callers = {m: calls for m in MODULES if (calls := _collectives(_uses_of(m)))}
    outside = {m: c for m, c in callers.items() if _package(m) != "primitives"}
    del outside["bagua_jax.experiments.studies.notebooks._template"]  # a user's code
    assert callers and outside == {}


# --- modules that use private APIs ---

# The internals that may change with any release of JAX or optax, and the modules that
# may use them. MAINTAINING.md names the tests that notice such a change.
INTERNALS = {
    r"\.(mat|manual_axis_type)": {"_internal.replication"},
    r"\.(eqns|get_bind_params|ctx|source_info|primitive)|jax\.extend\.core.*": {
        "_internal.briefings",
        "_internal.in_optax",
        "_internal.jaxprs",
        "_internal.workarounds.lookups",
        "experiments._step.evaluation",
        "experiments._step.memory",
        "experiments._step.rate_input",
        "experimental._grouping",
        "experimental._operations",
        "experimental.programs",
        "experiments._step.federated.adapter",
        "experiments._step.federated.field_flow",
        "experiments._step.federated.method",
        "experiments.tasks._broadcasts",
        "experiments.tasks._checks",
        "experiments.tasks._models",
        "primitives._packed",
        "theory._derived.step",
        "theory._derived.traffic",
        "theory._proofs",
        "training._checking.flows",
        "training._checking.origins",
        "training._checking.partitioning",
        "training._exchange",
        "training._global_batch.batch_axes",
        "training._global_batch.interpreter",
        "training._local.background.graph",
        "training._local.inner_maps",
        "training._local.analysis.own_rows",
        "training._local.analysis.marks",
        "training._local.analysis.noise",
        "training._local.analysis.sources",
        "training._local.analysis.uses",
        "training._local.worker",
        "training._per_worker.any_model",
        "training._per_worker.growth",
        "training._per_worker.home_mesh",
        "training._per_worker.mistakes",
        "training._per_worker.phases",
        "training._per_worker.reductions",
        "training._per_worker.sample_weights",
        "training._per_worker.simulating",
        "training._rows",
        "wire._counters",
        "wire._flow",
        "wire._links",
        "wire._timetable",
        "wire._work",
    },
    # The parameters of the primitives that hold a jaxpr.
    r"'((call|cond|body)_jaxpr|(cond|body)_nconsts|branches_platforms|prevent_cse"
    r"|newly_manual_axes|num_(consts|carry)|ft_in|_prim|pjit)": {
        "_internal.jaxprs.forms",
    },
    r"jax\.(extend\.mlir|interpreters).*": {
        "_internal.jaxprs",
        "_internal.workarounds.propagation",
        "_internal.patches.untyped",
        "wire.stablehlo",
        "planning.child",
        "primitives._two_workers",
        "theory._proofs",
        "training._exchange",
    },
    r"'.*(HloModule|op_name).*": {
        "wire._timetable",
        "wire.hlo",
        "planning.schedule",
        "experiments._step.counting",
    },
    r"'jax\._src\.(core|shard_map)": {
        "_internal.patches.nested_maps",
        "_internal.patches.uneven_types",
    },
    r"(jax\._src|jaxlib).*": {
        "_internal.jaxprs.forms",
        "_internal.workarounds.late_devices",
        "_internal.patches.cpu_backend",
        "_internal.patches.gloo_address",
        "_internal.patches.loaded_programs",
        "_internal.patches.numpy_constants",
        "_internal.patches.untyped",
        "processes.coordinator",
        "_internal.patches.shared_programs",
        "elastic._supervisor",
        "planning.child",
    },
    r"\.(co_qualname|_should_skip_update_fn)": {
        "_internal.checks",
        "_internal.patches.optax_frames",
    },
}


def _touches(module: str) -> set[str]:
    """Return the imported names, attributes and strings in a module's code.

    Attributes get the prefix ``.``, and strings get the prefix ``'``.
    """
    tree = ast.parse(MODULES[module].read_text(encoding="utf-8"))
    found = {name for _, name in _uses_of(module)}
    documented = (ast.Module, ast.FunctionDef, ast.ClassDef)
    for node in [*ast.walk(tree)]:
        if isinstance(node, documented) and ast.get_docstring(node):
            del node.body[0]
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            found.add(f".{node.attr}")
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            found.add(f"'{node.value}")
    return found


def test_private_apis_are_used_only_by_the_listed_modules():
    touched = {m: _touches(m) for m in MODULES}
    for internal, modules in INTERNALS.items():
        pattern = re.compile(internal, re.DOTALL)
        found = {
            m for m, names in touched.items() if any(map(pattern.fullmatch, names))
        }
        listed = {f"bagua_jax.{m}" for m in modules}  # a package includes its modules
        found = {
            next((x for x in listed if f"{m}.".startswith(f"{x}.")), m) for m in found
        }
        assert found == listed, internal


# --- patches ---

PATCHES = "bagua_jax._internal.patches"
_OF_JAX = re.compile(r"(jax|jaxlib|flax|optax)(\.|$)")
# Calls that change the process for good, and attributes that read a frame's variables.
_CHANGING = re.compile(
    r"register_(serialization_state|canonicalize_value_handler)|_check_vma|backends"
    r"|f_locals|getclosurevars|getargvalues"
)


def _patches(source: str) -> list[int]:
    """Return the lines that change a module of JAX, flax or optax, or read frames."""
    tree = ast.parse(source)
    names: dict[str, str] = {}
    for node in ast.walk(tree):
        match node:
            case ast.Import(aliases):
                names |= {x.asname or x.name.split(".")[0]: x.name for x in aliases}
            case ast.ImportFrom(str(base), aliases):
                names |= {x.asname or x.name: f"{base}.{x.name}" for x in aliases}
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(
                ast.Name(name), _, ast.expr() as value
            ):
                looked_up = r"(?:sys\.modules|importlib\.import_module)\W*\w*\W*'(.*?)'"
                if found := re.match(looked_up, ast.unparse(value)):
                    names[name] = found[1]

    def is_patch(node: ast.AST) -> bool:
        match node:
            case ast.Attribute(owner, _, ast.Store() | ast.Del()):
                return bool(_OF_JAX.match(_dotted(owner, names)))
            case ast.Call(ast.Name("setattr") | ast.Attribute(attr="object"), [x, *_]):
                return bool(_OF_JAX.match(_dotted(x, names)))
            case ast.Attribute(attr=name) | ast.alias(name=name):
                return bool(_CHANGING.fullmatch(name))
            case ast.Constant(str(text)) if text.startswith(("optax.", "optax:")):
                return "_getframe" in source or "currentframe" in source
            case ast.Constant("jax._src.core" | "jax._src.shard_map"):
                return True
        return False

    return sorted({node.lineno for node in ast.walk(tree) if is_patch(node)})


def test_all_patches_are_in_one_folder_that_says_when_each_can_go():
    found = {m for m, path in MODULES.items() if _patches(path.read_text("utf-8"))}
    assert found == {m for m in MODULES if m.startswith(f"{PATCHES}.")}
    text = MODULES[PATCHES].read_text("utf-8")
    entries = dict(re.findall(r"^- ``(\w+)``(.*(?:\n  .*)*)", text, re.M))
    assert {f"{PATCHES}.{name}" for name in entries} == found
    assert all(re.search(r"can\s+go", entry) for entry in entries.values())


# --- modules that check for non-finite values ---

# XLA may lose a NaN in a maximum; compressors.numerics has safe replacements.
# test_nothing_hidden checks in traced programs that floats are never reduced by max or
# min.
DECISION = re.compile(
    r"is(finite|nan|inf)|is_finite|nan_to_num|nan(max|min|argmax|argmin)"
    r"|top_k|approx_(max|min)_k|(arg)?(sort|partition)|reduce(_max|_min)?"
)


def _decisions(uses: Iterable[tuple[int, str]]) -> list[str]:
    return [
        f"line {line}: {name}"
        for line, name in uses
        if name.startswith("jax.") and DECISION.fullmatch(name.rpartition(".")[2])
    ]


def test_only_numerics_checks_for_non_finite_values():
    places = {m: found for m in MODULES if (found := _decisions(_uses_of(m)))}
    # Medians need a sort, which puts NaN last.
    ordered = places.pop("bagua_jax.aggregators")
    assert {found.rpartition(".")[2] for found in ordered} == {"sort"}
    del places["bagua_jax.theory._derived.probes"]  # it tests code, and sends nothing
    del places["bagua_jax.compressors._short_draws"]  # it orders random words, not data
    del places["bagua_jax.experiments._step.federated.at_once"]  # it sorts counters
    numbers = [f"bagua_jax.compressors.{name}" for name in ("numerics", "selection")]
    places.pop("bagua_jax._internal.debugging")  # it tests as the flags of JAX do
    assert list(places) == numbers, places


# --- side effects of importing ---


def _python(code: str) -> str:
    """Run code at the repository root, where a wrong import finds a second copy."""
    ran = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True
    )
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def test_importing_all_modules_duplicates_none_and_starts_no_jax_backend():
    """A user may still choose platform and devices after every import."""
    everything = [m for m in MODULES if ".notebooks" not in m]
    _python(
        "import importlib, sys\n"
        "from jax._src import xla_bridge\n"
        f"for name in {everything!r}:\n"
        "    importlib.import_module(name)\n"
        "    assert not xla_bridge.backends_are_initialized(), name\n"
        "twice = {'algorithms', 'experiments'} & set(sys.modules)\n"
        "assert not twice, twice\n"
    )


def test_importing_the_package_alone_imports_nothing_else():
    """Submodules, including algorithms, are imported lazily on first use."""
    _python(
        "import sys\n"
        "import bagua_jax\n"
        "loaded = {m for m in sys.modules if m.startswith(('bagua_jax.', 'jax'))}\n"
        "assert loaded == {'bagua_jax._version'}, loaded\n"
        "assert 'algorithms' in dir(bagua_jax)\n"
        "bagua_jax.Workers\n"
        "assert 'bagua_jax.algorithms' not in sys.modules\n"
        "name = bagua_jax.algorithms.bytegrad.__module__\n"
        "assert name == 'bagua_jax.algorithms.bytegrad'\n"
        "from bagua_jax import algorithms\n"
        "assert algorithms is bagua_jax.algorithms\n"
    )


def test_help_and_star_imports_work_without_optional_dependencies():
    """A new user may call help() in an installation without any extras."""
    extras = {m for modules in EXTRAS.values() for m in modules}
    _python(
        "import inspect, io, pydoc, sys\n"
        "import optax\n"  # 0.2.6 needs chex
        f"sys.modules.update(dict.fromkeys({sorted(extras)!r}))  # cannot be imported\n"
        "import bagua_jax\n"
        "text = pydoc.render_doc(bagua_jax, renderer=pydoc.plaintext)\n"
        "assert 'class Workers' in text and 'value_and_grad(' in text, text[:500]\n"
        "names = {}\n"
        "exec('from bagua_jax import *', names)\n"
        "assert set(bagua_jax.__all__) <= set(names)\n"
        "more = {'__version__', 'aggregators', 'entries', 'experiments', 'saving'}\n"
        "more.add('unreplicate')\n"
        "assert set(dir(bagua_jax)) ^ set(bagua_jax.__all__) == more\n"
        "public = [names[name] for name in bagua_jax.__all__]\n"
        "for each in [*public, bagua_jax.theory.mixing]:\n"
        "    assert not {'np', 'jax', 'Any', 'Callable'} & set(dir(each)), each\n"
        "pydoc.render_doc(bagua_jax.testing)\n"
        "from bagua_jax.compressors import identity\n"
        "try:\n"
        "    bagua_jax.testing.check_compressor(identity())\n"
        "except ImportError as error:\n"
        "    assert 'bagua-jax[testing]' in str(error), error\n"
        "else:\n"
        "    raise AssertionError('checks ran without chex')\n"
    )


# --- public names ---


@pytest.mark.parametrize("name", PUBLIC)
def test_public_names_exist_and_are_documented(name: str):
    tree = ast.parse(MODULES[name].read_text(encoding="utf-8"))
    module = importlib.import_module(name)
    assert module.__doc__
    if name == "bagua_jax.algorithms":  # exports its factories by ``import x as x``
        assert {k for k in REGISTRY if getattr(module, k) is REGISTRY[k].factory} == (
            set(REGISTRY)
        )
        return
    if not hasattr(module, "__all__"):
        kinds = (ast.FunctionDef, ast.ClassDef, ast.Assign, ast.AnnAssign)
        own = [node for node in tree.body if isinstance(node, kinds)]
        assert all(getattr(x, "name", "") == "__getattr__" for x in own), "no __all__"
        return
    assert len(set(module.__all__)) == len(module.__all__)
    for public in module.__all__:
        thing = getattr(module, public)
        if inspect.isfunction(thing) or inspect.isclass(thing):
            doc = thing.__doc__ if inspect.isfunction(thing) else vars(thing)["__doc__"]
            generated = doc is None or doc.startswith(f"{public}(")
            assert not generated, f"{name}.{public} has no docstring"


SECTIONS = (
    r"^Placement: (gradient side|weight side|(local )?optimizer)",
    r"^\.\. math::",
    r"^Args:",
    r"^Returns:",
    r"^Raises:",
    r"^Communication:",
    r"^State:",
    r"^Differences from|^References:",
    r"^Example:(.|\n)*^ +>>> ",
)


@pytest.mark.parametrize("name", REGISTRY)
def test_every_algorithm_docstring_has_the_required_sections_and_arguments(name: str):
    doc = inspect.getdoc(REGISTRY[name].factory) or ""
    assert [s for s in SECTIONS if not re.search(s, doc, re.MULTILINE)] == []
    for argument in inspect.signature(REGISTRY[name].factory).parameters:
        assert re.search(
            rf"^    {argument}(, \w+)*: |^    (\w+, )+{argument}", doc, re.M
        ), f"{argument} is not under Args"


# The private names that an algorithm's file may use. All else is in the public kit.
CHECKS_OF_ARGUMENTS = (
    "_internal.arguments",
    "_internal.checks",
    "_internal.in_optax.effects",  # whether a given optimizer has a learning rate
    "_internal.in_optax.place",  # whether the optimizer in the chain is plain SGD
    "_internal.outer_sgd",
    "_internal.warning",
    "algorithms._kernel_layouts",
    "compressors._sparse.require_indexable",
    "primitives._excess",
    "stacking._unnamed_stack",
)
FOR_ALGORITHMS = *CHECKS_OF_ARGUMENTS, "_internal.workarounds"
ALGORITHM_FILES = sorted({entry.factory.__module__ for entry in REGISTRY.values()})


def _private_uses(module: str) -> set[str]:
    names = {name for _, name in _uses_of(module) if name.startswith("bagua_jax.")}
    return {name.removeprefix("bagua_jax.") for name in names if "._" in name}


def test_algorithms_use_private_names_only_for_checks_and_workarounds():
    files = [module for module in ALGORITHM_FILES if module in MODULES]
    assert len(files) > 50
    used = {name: module for module in files for name in _private_uses(module)}
    assert {k: x for k, x in used.items() if not k.startswith(FOR_ALGORITHMS)} == {}
