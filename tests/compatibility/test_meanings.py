"""A stored run keeps the meaning of the version that trained it, and says so."""

import importlib
import json
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from compatibility import meanings, stored_runs
from compatibility.stored_runs import numbers

from bagua_jax import experiments
from bagua_jax._internal.old_versions.runs import checkpoints, old_defaults
from bagua_jax.algorithms import REGISTRY, frozen_variance, moments
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import cli
from bagua_jax.experiments._store import integrity

pytestmark = pytest.mark.filterwarnings("default::UserWarning")

RULE = "algorithm.revise_variance"


@pytest.fixture
def run(tmp_path, monkeypatch, capsys, devices):
    """Unpack the runs; give a function that runs a config and returns the output."""
    stored_runs.unpack(Path(__file__).parent / "b9aecef4", tmp_path, meanings.ARCHIVE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def run(name: str, output: str, *flags: str, command: str = "run", status=0) -> str:
        flags += ("--no-figures",) if command == "run" else ()
        found = cli.main([command, f"{name}.yaml", "--output", output, *flags])
        said = " ".join(" ".join(capsys.readouterr()).split())
        assert found == status, said
        return said

    known = {*REGISTRY}
    yield run
    sys.modules.pop("untyped", None)
    for name in REGISTRY.keys() - known:
        del REGISTRY[name]


@pytest.fixture
def without_bias_correction(monkeypatch):
    """Give one_bit_adam the rule of its records for the steps after the warm-up."""
    revised = frozen_variance.revised

    def revised_as_recorded(nu, mu, eps, *, bias):
        return revised(nu, mu, eps, limit=max(frozen_variance.BOUND, 3 / bias**0.5))

    monkeypatch.setattr(moments, "unbiased", lambda moment, decay, step: moment)
    monkeypatch.setattr(frozen_variance, "revised", revised_as_recorded)


@pytest.mark.release_except("continued-everyone")
@pytest.mark.parametrize(
    ("output", "name"),
    [
        ("untouched", "everyone"),
        ("untouched", "codec"),
        ("opened", "codec"),
        ("opened", "variance"),
        ("continued", "everyone"),
        ("continued", "variance"),
    ],
)
@pytest.mark.usefixtures("without_bias_correction")
def test_a_run_goes_on_as_its_last_version_did(run, output, name):
    (then,) = experiments.load(Path(output, name))
    if name == "codec":  # its argument got an object, although it has no type
        meanings.interrupt(then.folder, 12)
        assert "codec: Compressor" in run(name, output, "--reuse", status=1)
        code = Path("untyped.py").read_text()
        typed = code.replace("codec=None", "codec: compressors.Compressor = None")
        Path("untyped.py").write_text(typed)
        importlib.reload(sys.modules["untyped"])
        run(name, output, "--reuse")
    for stop in 8, 12:  # this version writes the second checkpoint
        meanings.interrupt(then.folder, stop)
        assert f"continues after step {stop}" in run(name, output, "--reuse")
        (now,) = experiments.load(Path(output, name))
        wanted = numbers(then)
        if (output, name) == ("continued", "everyone"):  # a server has one model
            wanted = {
                (step, key): value
                for (step, key), value in wanted.items()
                if step <= 8 or "_worker_" not in key
            }
        assert numbers(now) == pytest.approx(wanted, rel=1e-4, abs=1e-6)
        assert now.settings == then.settings


def test_a_server_that_a_later_version_gave_to_such_a_run_is_taken_out(tmp_path):
    seal = {"identity": {"participation": 1.0}, "seal": {"format": 6}}
    (tmp_path / "seal.json").write_text(json.dumps(seal))
    model = np.array([[1.0, 2.0]])
    stored = {".params": model, ".count": np.full(3, 7), ".server[0]": model[0]}
    like = {".params": np.zeros((3, 2)), ".count": np.int32(0)}
    found = checkpoints.in_layout_of(like, stored, tmp_path)
    np.testing.assert_equal(found, {".params": model.repeat(3, 0), ".count": 7})


@pytest.mark.parametrize(
    ("name", "stored", "meant"),
    [
        ("ef21", "blockwise", "blockwise(keep_zero=False)"),
        ("ef21", "blockwise(4,keep_zero=true)", "blockwise(4,keep_zero=true)"),
        ("ef21", "hadamard(blockwise(4))", "hadamard(blockwise(4, keep_zero=False))"),
        ("ef21", "chain(topk, sign)", "chain(topk, sign)"),
        ("ef21", "chain", "chain(quantizer=blockwise(keep_zero=False))"),
        (
            "ef21",
            'chain(topk, "blockwise")',
            'chain(topk, "blockwise(keep_zero=False)")',
        ),
        (
            "ef21",
            "hadamard({name: blockwise})",
            "hadamard({name: blockwise, keep_zero: False})",
        ),
        (
            "ef21",
            {"name": "chain"},
            {"name": "chain", "quantizer": "blockwise(keep_zero=False)"},
        ),
        ("diana", "randk(0.2)", "randk(0.2, mask=shared)"),
        ("diana", "randk(0.2, private)", "randk(0.2, private)"),
        ("ef21", "mine:blockwise(4)", "mine:blockwise(4)"),
    ],
)
def test_a_stored_compressor_keeps_its_defaults(tmp_path, name, stored, meant):
    fields = {"experiment": "e", "task": "quadratic"}
    text = json.dumps(fields | {"algorithms": [{"name": name, "compressor": stored}]})
    path = tmp_path / "config.yaml"
    (tmp_path / "metrics.jsonl").touch()
    for version, number, expected in ("0.16.0", 6, meant), ("0.17.0", 7, stored):
        path.write_text(f"{text}\n# bagua-jax {version}, format {number}, run a\n")
        assert config.load_run(path).algorithm.arguments["compressor"] == expected


def test_a_run_names_the_rule_that_trained_it(run):
    rules = {"untouched": False, "opened": False, "continued": True}
    for output, is_revised in rules.items():
        (found,) = experiments.load(Path(output, "variance"))
        assert found.settings[RULE] is is_revised


def test_a_config_that_names_a_rule_gets_that_rule(run):
    fields = config.read_yaml(Path("variance.yaml").read_text())
    for is_revised in False, True:
        fields["algorithms"][0]["revise_variance"] = is_revised
        Path("variance.yaml").write_text(json.dumps(fields))
        assert ("finished before" in run("variance", "opened", "--reuse")) != is_revised
    ends = {x.settings[RULE]: numbers(x) for x in experiments.load("opened/variance")}
    assert ends[True] != pytest.approx(ends[False], rel=0.1)


def test_a_sweep_that_overwrites_has_the_default_of_today(run):
    # The runs of a sweep have may_diverge.
    (path,) = Path("untouched/variance").glob("*/config.yaml")
    text = integrity.read_text(path).replace(
        "  label:", "  may_diverge: true\n  label:"
    )
    integrity.write_text(path, text)
    flags = "--experiment", "variance", "--grid", "seed=0", "--overwrite"
    run("variance", "untouched", *flags, command="sweep")
    (found,) = experiments.load("untouched/variance")
    assert found.settings[RULE] is True


@pytest.mark.release
def test_a_run_whose_code_has_changed_starts_with_the_meaning_of_today(run):
    code = Path("untyped.py")
    code.write_text(code.read_text().replace("gradient_allreduce", "bytegrad"))
    run("codec", "untouched")
    shutil.rmtree("opened")
    run("codec", "opened")
    (again,), (new,) = map(experiments.load, ("untouched/codec", "opened/codec"))
    assert numbers(again) == numbers(new)


@pytest.mark.parametrize("length", ["epochs", "rounds"])
def test_a_dumped_config_takes_another_length(length, tmp_path):
    fields = {"experiment": "e", "task": "quadratic", "algorithms": ["bytegrad"]}
    path = tmp_path / "config.yaml"
    path.write_text(f"{config.dump(config.parse_experiment(fields))}{length}: 3\n")
    with pytest.warns(UserWarning, match=f"{length} is the length"):
        assert config.load(path) == config.parse_experiment(fields | {length: 3})


@pytest.mark.parametrize(
    ("version", "meant"),
    [("0.16.0", 'table(path="t.csv", keep=["Id"])'), ("0.17.0", "t.csv")],
)
def test_a_stored_table_keeps_its_column_of_ids(tmp_path, version, meant):
    features = {"features": ["Id", "price index", "kind=grid_id"]}
    (tmp_path / "table.json").write_text(json.dumps(features))
    found = old_defaults.with_its_ids(version, {"task": "t.csv"}, tmp_path)
    assert found == {"task": meant}
