"""Test reading custom text from files, folders and patterns, as bytes or tokens."""

import json

import numpy as np
import pytest

from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import _corpus

pytestmark = pytest.mark.quick

LINES = [f"Zeile {i}: viele Grüße aus Köln, wie jeden Tag.\n" for i in range(400)]


@pytest.fixture
def books(tmp_path):
    for number, name in enumerate(("b2.txt", "b10.txt", "deeper/b1.txt")):
        path = tmp_path / "books" / name
        path.parent.mkdir(exist_ok=True, parents=True)
        path.write_text(f"{number}".join(LINES), encoding="utf-8")
    return tmp_path / "books"


def test_files_are_read_as_bytes_in_the_order_of_their_names(books):
    found = _corpus.read_corpus(str(books), "", 33)
    stream = np.concatenate(found.sections).tobytes()
    files = [books / "b2.txt", books / "b10.txt", books / "deeper" / "b1.txt"]
    whole = b"".join(path.read_bytes() + b"\n" for path in files)
    assert stream == whole[: len(stream)] and len(whole) - len(stream) < 33
    assert found.vocabulary == 256 and found.bytes_per_token == 1
    assert sorted({*found.labels}) == [0, 1, 2]
    assert [*found.labels] == sorted(found.labels)
    one = _corpus.read_corpus(str(books / "b2.txt"), "", 33)
    assert one.labels == [*range(len(one.sections))]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_encoding_and_line_endings_do_not_change_the_text(books, encoding):
    clean = _corpus.read_corpus(str(books / "b2.txt"), "", 33)
    text = (books / "b2.txt").read_text("utf-8").replace("\n", "\r\n")
    (books / "b2.txt").write_bytes(text.encode(encoding))
    again = _corpus.read_corpus(str(books / "b*2.txt"), "", 33)
    for one, other in zip(clean.sections, again.sections, strict=True):
        np.testing.assert_array_equal(one, other)


def test_text_is_tokenized_with_a_tokenizer_file(books, tmp_path):
    pytest.importorskip("tokenizers")
    words = ["?", "Zeile", "Tag", "aus"]
    spec = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [],
        "normalizer": None,
        "pre_tokenizer": {"type": "Whitespace"},
        "post_processor": None,
        "decoder": None,
        "model": {
            "type": "WordLevel",
            "vocab": {word: i for i, word in enumerate(words)},
            "unk_token": "?",
        },
    }
    (tmp_path / "tokenizer.json").write_text(json.dumps(spec))
    path = books / "b2.txt"
    found = _corpus.read_corpus(str(path), str(tmp_path / "tokenizer.json"), 12)
    stream = np.concatenate(found.sections)
    # The tokens are: Zeile 0 : viele Grüße aus Köln , wie jeden Tag .
    assert stream[:12].tolist() == [1, 0, 0, 0, 0, 3, 0, 0, 0, 0, 2, 0]
    assert found.vocabulary == 4
    size = len(path.read_bytes()) + 1
    assert found.bytes_per_token == pytest.approx(size / len(stream), rel=0.01)
    with pytest.raises(ConfigError, match=r"must be a tokenizer\.json or the name"):
        _corpus.read_corpus(str(path), str(path), 12)


def test_a_config_sets_the_text_and_the_model_size(books):
    text = str(books / "b2, old.txt")
    (books / "b2.txt").rename(text)
    raw = {"experiment": "x", "algorithms": ["bytegrad"]}
    small = "language(layers=1, width=16, heads=2, window=32)"
    mine = config.parse_experiment({**raw, "task": small, "text": text})
    assert config.parse_experiment(config.read_yaml(config.dump(mine))) == mine
    task = tasks.load(mine.task)
    data = task.data(0, 4)
    assert data.train["text"].shape[1] == 33 and data.test["text"].shape == (512, 33)
    other = config.parse_experiment({**raw, "task": small, "text": "other.txt"})
    assert other.task != mine.task  # so their runs get separate folders
    plain = config.parse_experiment({**raw, "task": "kjv"})
    assert plain.task == "kjv"


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("language(text=nothing.txt)", "must be a file, a folder with .txt files"),
        ("language(tokenizer=gpt2)", "needs custom text"),
        ("language(width=7)", "width must be a multiple of twice heads"),
        ("language(txt=a)", "did you mean 'text'"),
        ("quadratic(text=a)", "unknown parameter of quadratic 'text'"),
        ("kjv(text=short.txt)", "has 6 tokens, and 20 samples of 65 need 1,300"),
        ("kjv(text=image.txt)", "is not a text file"),
    ],
)
def test_invalid_text_tasks_are_refused(name, words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "short.txt").write_text("short")
    (tmp_path / "image.txt").write_bytes(b"\x89PNG\0\0\0")
    with pytest.raises(ConfigError) as refused:
        tasks.load(name)
    assert words in str(refused.value)


def test_a_text_beyond_the_limit_is_refused(books, monkeypatch):
    monkeypatch.setattr(_corpus, "MAX_BYTES", 30_000)
    with pytest.raises(ConfigError, match="more than 30,000 bytes"):
        _corpus.read_corpus(str(books), "", 33)
