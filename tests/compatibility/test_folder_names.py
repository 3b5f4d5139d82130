"""Stored configs and scripts name the folders of runs, so these names resolve."""

import dataclasses
import json
from pathlib import Path

import pytest
from compatibility import folder_names
from releases import LAST_RELEASE, VERSIONS

from bagua_jax import experiments
from bagua_jax._internal.old_versions.runs import files, names
from bagua_jax._internal.old_versions.runs.old_defaults import DEFAULTS
from bagua_jax.experiments import cli

LAST, OF_0_8 = (
    json.loads((Path(__file__).parent / release / folder_names.FILE).read_bytes())
    for release in (LAST_RELEASE, "bf07944a")
)


def has_another_default(name: str, since: str) -> bool:
    return any(
        x.function == name and files.is_before(since, x.changed_in) for x in DEFAULTS
    )


@pytest.mark.filterwarnings("ignore::UserWarning")  # advice on some of the settings
@pytest.mark.parametrize("source", [x for x in LAST if x.startswith("{")])
def test_an_algorithm_with_the_same_defaults_keeps_its_folder(source):
    (run,) = folder_names.runs_of(source)
    if not has_another_default(run.algorithm.name, VERSIONS[LAST_RELEASE]):
        assert run.folder.name == LAST[source]
    if not has_another_default(run.algorithm.name, "0.8.0"):
        found = names.of_all_versions(run.label, run.identity)
        assert OF_0_8.get(source, run.folder.name) in found


@pytest.mark.parametrize("value", [None, 0])
def test_a_new_argument_enters_the_name_only_if_it_is_set(value):
    (run,) = folder_names.runs_of("{'name': 'gradient_allreduce'}")
    arguments = {**run.algorithm.arguments, "memory": value}
    algorithm = dataclasses.replace(run.algorithm, arguments=arguments)
    later = dataclasses.replace(run, algorithm=algorithm)
    assert (later.folder == run.folder) == (value is None)


@pytest.mark.usefixtures("without_figures", "devices")
def test_commands_find_a_run_by_the_names_of_both_versions(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = "run quadratic --workers 2 --steps 20 --no-figures --algorithms".split()
    of_0_8 = Path("runs/quadratic/bytegrad-55f9797e-s0")
    of_0_9 = Path("runs/quadratic/bytegrad-e199fcd0-s0")
    assert cli.main([*run, "{name: bytegrad, block: null}"]) == 0
    for stored, named in (of_0_9, of_0_8), (of_0_8, of_0_9):
        assert [x.folder for x in experiments.load(named)] == [stored]
        assert cli.main([*run, "gradient_allreduce", "--start-from", str(named)]) == 0
        assert cli.main(["compare", str(named)]) == 0
        assert cli.main(["run", str(named / "config.yaml"), "--check"]) == 0
        stored.rename(named)
    assert cli.main(["compare", "runs/quadratic/bytegrad-00000000-s0"]) != 0
