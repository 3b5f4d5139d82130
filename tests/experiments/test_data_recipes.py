"""The recipes of docs/tasks.md for data that have no reader in the package."""

import json
import runpy
import types

import numpy as np
import pytest
from pages import Page

from bagua_jax.experiments import tasks

PAGE = Page("docs/tasks.md")


@pytest.fixture
def accuracy(lab, monkeypatch):
    def train(name, arguments, **fields):
        (lab.root / f"{name}.py").write_text(PAGE.code(f"{name}.py"))
        monkeypatch.syspath_prepend(lab.root)
        fields |= {"task": f"{name}:task({arguments})", "optimizer": "adam(0.03)"}
        status, _, err = lab.run(where="simulate", **fields)
        assert status == 0, err
        return lab.summary()["eval/accuracy"]

    return train


@pytest.mark.release
def test_a_mapped_file_of_tokens_trains_without_a_copy(lab, accuracy):
    (np.arange(5000) % 11).astype(np.uint16).tofile(lab.root / "train.bin")
    arguments = f"path={lab.root}/train.bin, vocabulary=11, window=8"
    assert accuracy("tokens", arguments) == 1
    data = tasks.load(f"tokens:task({arguments})").data(0, 4)
    assert all(x.filename for x in data.train.values())


def test_a_text_becomes_files_of_tokens(tmp_path, monkeypatch):
    tokenizers = pytest.importorskip("tokenizers")
    model = {"type": "BPE", "vocab": {"a": 0, "b": 1, "ab": 50_256}, "merges": ["a b"]}
    tokenizer = tokenizers.Tokenizer.from_str(json.dumps({"model": model}))
    without_download = types.SimpleNamespace(from_pretrained=lambda name: tokenizer)
    monkeypatch.setattr(tokenizers, "Tokenizer", without_download)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tokenize_text.py").write_text(PAGE.code("tokenize_text.py"))
    (tmp_path / "text.txt").write_text("baaba")
    runpy.run_path("tokenize_text.py")["main"]("text.txt", shard=3)
    files = sorted(tmp_path.glob("tokens/train_*.bin"))
    assert [np.fromfile(x, np.uint16).tolist() for x in files] == [[1, 0, 50_256], [0]]


def test_a_data_set_of_hugging_face_trains_on_its_writers(lab, accuracy, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(lab.root / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    datasets = pytest.importorskip("datasets")
    import pyarrow.parquet
    from PIL import Image

    labels = np.arange(120) % 3
    images = 255 * np.eye(16, dtype=np.uint8)[labels].reshape(-1, 4, 4)
    kinds = {"label": datasets.Value("int64"), "writer": datasets.Value("string")}
    features = datasets.Features(image=datasets.Image(), **kinds)
    rows = {"image": [*map(Image.fromarray, images)], "label": labels}
    rows = features.encode_batch(rows | {"writer": [*"abcd"] * 30})
    table = pyarrow.table(rows, features.arrow_schema)
    (lab.root / "set").mkdir()
    pyarrow.parquet.write_table(table, lab.root / "set/train.parquet")
    datasets.load_dataset(str(lab.root / "set")).save_to_disk(lab.root / "saved")
    arguments = f"path={lab.root}/saved, client=writer"
    assert accuracy("hub", arguments, sharding="natural") == 1
