"""Finished runs are loaded as they were written; altered files are rejected."""

import pytest

from bagua_jax import experiments
from bagua_jax.experiments.config.messages import RunError

TWO = {
    "steps": 6,
    "where": "simulate",
    "algorithms": ["gradient_allreduce", {"name": "bytegrad", "label": "byte"}],
}


@pytest.mark.release
def test_runs_are_read_back_as_they_were_written(lab):
    assert lab.run(**TWO)[0] == 0
    runs = experiments.load(lab.root / "runs")
    assert [run.label for run in runs] == ["byte", "gradient_allreduce"]
    byte = runs[0]
    assert byte.folder == lab.folder("byte")
    assert byte.summary == lab.summary("byte") and byte.metrics == lab.lines("byte")
    assert sum(stretch["steps"] for stretch in byte.timing) == 6
    assert byte.settings["algorithm.name"] == "bytegrad"
    assert byte.settings["optimizer.learning_rate"] == 0.1

    (moved,) = experiments.load(byte.folder.rename(lab.root / "elsewhere"))
    assert moved.metrics == byte.metrics

    table = pytest.importorskip("pandas") and experiments.frame(runs)
    assert table.shape[0] == 14 and set(table["label"]) == {
        "byte",
        *TWO["algorithms"][:1],
    }
    last = table[table.step == 6].set_index("label")["train/loss"]
    assert last["byte"] == byte.metrics[-1]["train/loss"]

    summary = moved.folder / "summary.json"
    summary.write_text(summary.read_text().replace('"steps": 6', '"steps": 7'))
    with pytest.raises(RunError, match=r"summary\.json was altered"):
        experiments.load(moved.folder)


def test_the_error_for_an_empty_folder_explains_how_to_create_runs(tmp_path):
    with pytest.raises(RunError, match="holds no finished run.*bagua-jax run CONFIG"):
        experiments.load(tmp_path)
