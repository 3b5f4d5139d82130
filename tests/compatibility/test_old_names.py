"""Old names work with every kind of import, and warn with the current name."""

import fnmatch
import importlib
import json
import pickle
import pkgutil
import subprocess
import sys
import warnings
from pathlib import Path
from unittest import mock

import jax.numpy as jnp
import pytest
import yaml
from compatibility import imports, stubs
from table import ORACLES

import bagua_jax
from bagua_jax import branches, network
from bagua_jax._internal import renamed
from bagua_jax.algorithms import REGISTRY
from bagua_jax.experiments.config import catalog

pytestmark = [pytest.mark.quick, pytest.mark.fast]

FOLDER = Path(__file__).parent

ignored = pytest.mark.filterwarnings("ignore::DeprecationWarning")

IMPORTS = """
import warnings
warnings.simplefilter("always")
import bagua_jax.marks
import bagua_jax.experiments.reproduce.model as model
from bagua_jax import parts
from bagua_jax.schedules import every
from bagua_jax.experiments.studies.reproduce import model as same
assert model is same
assert bagua_jax.marks is bagua_jax._internal.workarounds.cut_marks
assert bagua_jax.parts is parts
"""


def python(*words: str) -> tuple[str, str]:
    """Run Python in a new process, and return its stdout and stderr."""
    ran = subprocess.run([sys.executable, *words], capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout, ran.stderr


def test_imports_of_old_paths_warn_at_the_importing_line():
    printed = python("-c", IMPORTS)[1].splitlines()
    warned = [line for line in printed if line[0] != " "]  # 3.13 adds the source line
    lines = dict.fromkeys(w.partition(": ")[0] for w in warned)
    assert list(lines) == [f"<string>:{number}" for number in (4, 5, 6, 7)]
    assert (
        "<string>:4: OldName: bagua_jax.marks is internal now; "
        "the old path still works."
    ) in warned
    assert (
        "<string>:7: OldName: bagua_jax.schedules is called bagua_jax.branches; "
        "the old name still works."
    ) in warned


@pytest.mark.parametrize("form", imports.FORMS)
def test_every_released_module_works_with_every_form_of_import(form):
    found = json.loads(python(imports.__file__, form)[0])
    allowed = yaml.safe_load((FOLDER / "differences.yaml").read_text("utf-8"))
    for pattern in allowed:  # these patterns allow single names, and no modules
        for name in fnmatch.filter(found, f"bagua_jax.{pattern}"):
            if found[name] == "is gone":
                del found[name]
    assert found == {}


@ignored
def test_a_star_import_of_an_old_path_has_its_old_and_its_unchanged_names():
    scope = {}
    exec("from bagua_jax.experiments.train import *", scope)
    assert {"Stopped", "TrainState", "evaluate"} <= scope.keys()


def test_a_star_import_has_old_names_without_a_warning_and_help_has_none():
    program = """
from bagua_jax import *
from bagua_jax.buckets import *
assert Plan is Layout and schedules.switch is branches.switch
assert "Plan" not in [*buckets.__all__, *buckets.__all__[:], *dir(buckets)]
"""
    python("-W", "error::DeprecationWarning", "-c", program)


def test_python_m_runs_a_module_by_its_old_path():
    shown, warned = python("-m", "bagua_jax.experiments.reproduce.counts", "--help")
    assert shown.startswith("usage:")
    assert "is called bagua_jax.experiments.studies.reproduce.counts;" in warned


@ignored
def test_an_old_module_with_its_own_names_forwards_all_other_names():
    old = importlib.import_module("bagua_jax.schedules")
    for module in (old, importlib.reload(old)):
        assert module.switch is branches.switch
        assert module.every is not branches.every
        with pytest.raises(AttributeError, match="nothing"):
            module.nothing  # noqa: B018


@ignored
def test_a_patch_through_any_old_path_reaches_the_module_that_has_the_name():
    for path, names in stubs.released().items():
        *earlier, new = renamed._paths(path)
        if not earlier or ".notebooks" in path:
            continue
        old, real = (importlib.import_module(f"bagua_jax.{x}") for x in (path, new))
        for name in names & vars(real).keys():
            before = getattr(real, name)
            with mock.patch.object(old, name) as patch:
                assert getattr(real, name) is getattr(old, name) is patch, (path, name)
            assert getattr(real, name) is getattr(old, name) is before, (path, name)


@ignored
@pytest.mark.parametrize(
    ("path", "name", "new"),
    [
        ("algorithms.weights", "at_times", "algorithms.weights:every_h_steps"),
        ("experiments.runs.program", "evaluate", "experiments.runs.train:evaluate"),
    ],
)
def test_a_patch_of_an_old_name_reaches_the_new_name(path, name, new):
    before = pkgutil.resolve_name(f"bagua_jax.{new}")
    with mock.patch(f"bagua_jax.{path}.{name}") as patch:
        assert pkgutil.resolve_name(f"bagua_jax.{new}") is patch
    assert pkgutil.resolve_name(f"bagua_jax.{new}") is before


@ignored
def test_a_submodule_of_an_old_package_stays_out_of_the_new_package():
    old = importlib.import_module("bagua_jax.experiments.tables.wire")
    assert bagua_jax.experiments.tables.wire is old
    assert "wire" not in vars(sys.modules["bagua_jax.experiments._reports"])


def test_every_moved_module_has_its_stub_for_editors():
    found = {x: x.read_text("utf-8") for x in stubs.ROOT.glob("bagua_jax/**/*.pyi")}
    assert found == stubs.stubs(), "Run python tests/compatibility/stubs.py."


@ignored
def test_a_module_imported_by_its_old_path_can_be_reloaded():
    old = importlib.import_module("bagua_jax.marks")
    assert (
        importlib.reload(old)
        is sys.modules["bagua_jax._internal.workarounds.cut_marks"]
    )


@ignored
@pytest.mark.parametrize("path", ["nothing", "marks.nothing", "experiments.models.no"])
def test_a_module_that_never_existed_is_not_found(path):
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"bagua_jax.{path}")


def test_an_unknown_attribute_is_an_error_without_a_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with pytest.raises(AttributeError, match="'bagua_jax.buckets' has no"):
            bagua_jax.buckets.nothing  # noqa: B018


@ignored
@pytest.mark.parametrize("path", sorted(FOLDER.glob("*/objects.pickle")), ids=str)
def test_objects_pickled_by_released_versions_can_be_used(path):
    found = pickle.loads(path.read_bytes())
    tree = {"a": jnp.ones(3), "b": jnp.ones((2, 2))}
    assert found["layout"].pack(tree)[0].tolist() == [1] * 7
    assert network.all_reduce(found["network"], 8.0).seconds > 0
    assert found["topology"].mixing_matrix(0).sum() == pytest.approx(4)
    assert found["problem"].n == 4
    labels = [run.label for run in catalog.resolve(found["config"])]
    assert "bytegrad" in labels


def test_registry_entries_keep_their_old_fields():
    with pytest.warns(renamed.OldName, match="Entry.examples is internal now"):
        assert REGISTRY["bytegrad"].examples[1].options == {"error_feedback": "both"}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # also ignores warnings about risky compressors
        assert REGISTRY["diloco"].invariant == "replicas equal after each exchange"
        for name, entry in REGISTRY.items():
            module, _, function = entry.oracle.partition(".")
            assert callable(getattr(ORACLES[module], function)), name
            for contract in entry.contracts:
                assert entry.factory(**contract.options, axis_name="workers"), name
        (exact,) = REGISTRY["gradient_allreduce"].contracts
        assert exact.sends(8, (100, 20)) == (2 * 7 / 8 * 480, 1)


def test_every_renamed_module_and_name_has_an_existing_target():
    for module in renamed.MODULES.values():
        assert importlib.util.find_spec(f"bagua_jax.{module}"), module
    for new in renamed.NAMES.values():
        module, _, name = new.partition(":")
        assert hasattr(importlib.import_module(f"bagua_jax.{module}"), name), new


def test_warnings_name_replacements_that_exist():
    former = {new.partition(":")[0] for new in renamed.NAMES.values()}
    modules = (importlib.import_module(f"bagua_jax.{name}") for name in former)
    things = [x for module in modules for x in vars(module).values()]
    texts = {x.replaced_by for x in things if hasattr(x, "replaced_by")}
    names = {x for text in texts for x in text.split() if x.startswith("bagua_jax.")}
    assert len(names) > 30
    for name in names:
        assert pkgutil.resolve_name(name), name


def test_moved_private_modules_serve_pickles_without_a_warning():
    for old in renamed.MODULES:
        if "._" in old:
            new = importlib.import_module(f"bagua_jax.{renamed._paths(old)[-1]}")
            assert pickle.loads(f"cbagua_jax.{old}\n__doc__\n.".encode()) is new.__doc__


def test_moved_internal_modules_serve_copies_and_pickles_without_a_warning():
    for old, new in renamed.MODULES.items():
        if old.startswith("_internal."):
            name = old.partition(".")[2]
            exec(f"from bagua_jax._internal import {name}", scope := {})
            assert scope[name] is importlib.import_module(f"bagua_jax.{new}")
            assert importlib.import_module(f"bagua_jax.{old}") is scope[name]
