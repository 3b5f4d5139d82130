"""Stores of islands that a release wrote open, and continue with the same numbers."""

import tarfile
from pathlib import Path

import numpy as np
import pytest
from compatibility import island_stores as program

from bagua_jax import compressors
from bagua_jax.asynchrony import Island, read_model, read_records, rewind

HERE = Path(__file__).parent
RELEASES = sorted(path.parent.name for path in HERE.glob("*/islands.tar.xz"))


def unpack(release, folder):
    with tarfile.open(HERE / release / "islands.tar.xz") as archive:
        archive.extraction_filter = tarfile.data_filter
        archive.extractall(folder)
    with np.load(folder / "models.npz") as models:
        return dict(models)


def assert_close(found, expected):
    np.testing.assert_allclose(program.flat(found), expected, rtol=1e-5, atol=1e-6)


@pytest.mark.release_except("b940e6ae-*", "7a456a10-*", "*-default")
@pytest.mark.parametrize("name", program.RUNS)
@pytest.mark.parametrize("release", RELEASES)
def test_a_store_opens_and_continues(tmp_path, release, name):
    models, store = unpack(release, tmp_path), tmp_path / name
    like, options, steps = program.RUNS[name]
    assert len(read_records(store)) == steps // 2
    if "outer_optimizer" in options:
        with pytest.raises(ValueError, match="only a learner can compute"):
            read_model(store, like)
    else:
        assert_close(read_model(store, like), models[name])
        assert_close(list(read_model(store).values()), models[name])
    stored, continued = program.train(store, name, 4, learners=1)
    assert_close(stored, models[name])
    assert_close(continued, models[f"{name} continued"])


def test_a_store_without_names_checks_the_shapes_and_can_be_rewound(tmp_path):
    models, store = unpack("b940e6ae", tmp_path), tmp_path / "default"
    with pytest.raises(ValueError, match="the model is .* in like"):
        read_model(store, program.STATISTICS)
    program.train(store, "default", 2, learners=1)
    assert_close(read_model(store, program.WEIGHTS, version=7), models["default"])
    rewind(store, 7)
    assert_close(read_model(store, program.WEIGHTS), models["default"])


def test_a_new_default_does_not_join_a_store_with_the_old_one(tmp_path):
    unpack("7a456a10", tmp_path)
    options = program.USUAL | {"compressor": compressors.blockwise(4)}
    with pytest.raises(ValueError, match=r"keep_zero=False\)' in the run"):
        Island(tmp_path / "four_bits", program.WEIGHTS, **options)


@pytest.mark.parametrize("first", ["none", "worker"])
def test_a_run_keeps_its_blocks_whatever_feedback_a_later_learner_has(tmp_path, first):
    """With feedback, a run has the messages of all runs up to 0.18."""
    params = [np.zeros(100, "f4"), np.zeros(20, "f4")]
    move = np.linspace(-1, 1, 100, dtype="f4"), np.linspace(0, 1e-4, 20, dtype="f4")
    options = {"compressor": compressors.blockwise(8, 128), "local_steps": 1}

    def moved(feedback):
        with Island(tmp_path, params, error_feedback=feedback, **options) as island:
            pairs = zip(island.params, move, strict=True)
            return island.step([x + step for x, step in pairs])

    large, small = moved(first)
    assert np.any(small) == (first == "none")
    later, _ = moved("worker" if first == "none" else "none")
    assert read_model(tmp_path, params)[0][-1] >= later[-1] > large[-1]


def test_a_store_that_knows_no_statistics_refuses_to_select_some(tmp_path):
    models, store = unpack("b940e6ae", tmp_path), tmp_path / "statistics"
    like, options = program.STATISTICS, {"statistics": lambda x: x["batch_stats"]}
    with pytest.raises(ValueError, match="a run keeps its statistics. Leave out"):
        Island(store, like, **program.USUAL, **options)
    with Island(
        tmp_path / "new", read_model(store, like), local_steps=2, **options
    ) as x:
        assert_close(x.params, models["statistics"])
