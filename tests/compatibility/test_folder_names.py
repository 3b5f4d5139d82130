"""Scripts name the folders of their runs, so these names stay."""

import dataclasses
import json
from pathlib import Path

import pytest
from compatibility import folder_names
from releases import LAST_RELEASE

from bagua_jax import experiments
from bagua_jax.experiments import cli
from bagua_jax.experiments.config._hashing import folder_name

LAST, OF_0_8 = (
    json.loads((Path(__file__).parent / release / folder_names.FILE).read_bytes())
    for release in (LAST_RELEASE, "bf07944a")
)


@pytest.mark.filterwarnings("ignore::UserWarning")  # advice on some of the settings
@pytest.mark.parametrize("source", LAST)
def test_shipped_configs_and_all_algorithms_keep_their_folders(source):
    runs = folder_names.runs_of(source)
    assert {*LAST[source].split()} <= {run.folder.name for run in runs}
    earlier = {folder_name(run.label, run.identity, of_0_8=True) for run in runs}
    assert {*OF_0_8.get(source, "").split()} <= earlier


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
    assert cli.main([*run, "bytegrad"]) == 0
    for stored, named in (of_0_9, of_0_8), (of_0_8, of_0_9):
        assert [x.folder for x in experiments.load(named)] == [stored]
        assert cli.main([*run, "gradient_allreduce", "--start-from", str(named)]) == 0
        assert cli.main(["compare", str(named)]) == 0
        assert cli.main(["run", str(named / "config.yaml"), "--check"]) == 0
        stored.rename(named)
    assert cli.main(["compare", "runs/quadratic/bytegrad-00000000-s0"]) != 0
