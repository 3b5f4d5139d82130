"""A name means the config or the argument that the user has in mind."""

from pathlib import Path

import pytest

from bagua_jax.experiments import _config as configs
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._reports.results import earlier
from bagua_jax.experiments._setup import sweep

pytestmark = pytest.mark.quick

SPARSE = {"name": "ef_sgd", "compressor": "topk(0.1)"}
SPARSE |= {"optimizer": {"name": "adam", "learning_rate": 0.1}}
FIELDS = {"algorithms": [{"name": "diloco", "label": "d", "local_steps": 2}, SPARSE]}
CONFIG = {"experiment": "e", "task": "quadratic"} | FIELDS


@pytest.mark.parametrize(
    ("name", "path"),
    [
        ("local_steps", "algorithms.d.local_steps"),
        ("local-step", "algorithms.d.local_steps"),
        ("algorithms.local_steps", "algorithms.d.local_steps"),
        ("diloco.outer_momentum", "algorithms.d.outer_momentum"),
        ("ratio", "algorithms.ef_sgd.compressor.ratio"),
        ("b1", "algorithms.ef_sgd.optimizer.b1"),
        ("momentum", "optimizer.momentum"),
        ("wd", "optimizer.weight_decay"),
        ("lr", "optimizer.learning_rate"),
        ("local_epoch", "local_epochs"),
    ],
)
def test_an_argument_gets_its_full_path(name, path):
    config = configs.parse_experiment(CONFIG)
    with pytest.raises(ConfigError, match=f"did you mean '{path}'"):
        sweep.expand(
            config, sweep.for_algorithm(config, config.algorithms[0], {name: 1})
        )


@pytest.mark.parametrize(
    "words",
    [
        "sweep --grid local_steps=2,4",
        "sweep --grid optimizer.local_steps=2,4",
        "run --local-steps 2",
    ],
)
def test_commands_give_the_full_path(words, lab):
    command, *flags = words.split()
    status, _, err = lab.main(command, lab.config(**FIELDS), *flags, "--check")
    assert status == 2 and "algorithms.d.local_steps" in err


def test_a_folder_hides_no_shipped_config(tmp_path, monkeypatch):
    due = configs.load("digits")
    monkeypatch.chdir(tmp_path)
    for name in "digits", "mine":
        Path(name).mkdir()
    assert configs.load("digits") == configs.load("digits/") == due
    with pytest.raises(ConfigError, match="mine: cannot be read: it is a folder"):
        configs.load("mine")
    assert earlier.is_config(Path("digits"))  # compare also takes folders of runs
    Path("digits/summary.json").touch()
    assert not earlier.is_config(Path("digits"))


def test_an_argument_that_is_written_as_a_field_gets_its_path():
    with pytest.raises(ConfigError, match=r"'algorithms\.d\.local_steps'\? Write"):
        configs.parse_experiment(CONFIG | {"local_steps": 4})
