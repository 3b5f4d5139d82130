"""``language`` reads files of tokens of any size, and a run has a budget of tokens."""

import os
import tracemalloc

import numpy as np
import pytest

from bagua_jax import experiments
from bagua_jax.experiments import tasks
from bagua_jax.experiments._digests import files
from bagua_jax.experiments._store import checkpoint
from bagua_jax.experiments.config.messages import ConfigError
from bagua_jax.experiments.tasks import Shards, _streams

TOKENS = np.random.default_rng(0).integers(1, 100, 4_000)
MODEL = "window=7, width=8, heads=2, layers=1"
FIELDS = {"where": "simulate", "sharding": "iid", "batch_size": 2}


def with_header(path, tokens, numbers=(20240520, 1), dtype="<u2"):
    header = np.zeros(256, "<i4")
    header[:3] = *numbers, len(tokens)
    path.write_bytes(header.tobytes() + tokens.astype(dtype).tobytes())


WRITERS = {
    "nanogpt.bin": lambda path, x: x.astype("<u2").tofile(path),
    "llm_c.bin": with_header,
    "llama.BIN": lambda path, x: with_header(path, x, (20240801, 7), "<u4"),
    "int64.npy": np.save,
    "uint8.npy": lambda path, x: np.save(path, x.astype(np.uint8)),
    "big_endian.npy": lambda path, x: np.save(path, x.astype(">i4")),
}


def name_of(pattern, more=""):
    return f"language(token_files={pattern}, vocabulary=100, {MODEL}{more})"


def data_of(pattern, more=""):
    return tasks.with_data(name_of(pattern, more), 0, 4)[1]


@pytest.mark.quick
@pytest.mark.parametrize("name", WRITERS)
def test_every_format_gives_the_same_windows_and_holds_out_its_end(tmp_path, name):
    WRITERS[name](tmp_path / name, TOKENS)
    data = data_of(tmp_path)
    np.testing.assert_array_equal(data.train["text"][:], TOKENS[:3800].reshape(-1, 8))
    np.testing.assert_array_equal(data.test["text"], TOKENS[3800:].reshape(-1, 8))


def test_shards_are_read_in_order_and_test_files_are_never_trained_on(tmp_path):
    for name, part in zip(("a_10", "a_9", "val"), np.split(TOKENS, [1001, 3000])):  # noqa: B905
        with_header(tmp_path / f"{name}.bin", part)
    data = data_of(f"{tmp_path}/*.bin", f", test_files={tmp_path}/val.bin")
    expected = np.r_[TOKENS[1001:2993], TOKENS[:1000]].reshape(-1, 8)
    np.testing.assert_array_equal(data.train["text"][:], expected)
    np.testing.assert_array_equal(data.test["text"], TOKENS[3000:].reshape(-1, 8))
    assert np.bincount(data.labels).tolist() == [249, 125]


def shortened(path, size):
    os.truncate(path, path.stat().st_size - size)


FAULTS = {
    "states 4,000 tokens, and has 3,999": ("llm_c.bin", lambda x: shortened(x, 2)),
    "states 4,000 tokens, and has 0": ("llm_c.bin", lambda x: shortened(x, 8_500)),
    "states 4,000 tokens, and has 3,990": ("int64.npy", lambda x: shortened(x, 80)),
    "its header cannot be read": ("int64.npy", lambda x: os.truncate(x, 40)),
    "each token has two": ("nanogpt.bin", lambda x: shortened(x, 1)),
    "it has no tokens": ("nanogpt.bin", lambda x: os.truncate(x, 0)),
    "were joined": ("llm_c.bin", lambda x: x.write_bytes(2 * x.read_bytes())),
    "unknown version 2": ("llm_c.bin", lambda x: with_header(x, TOKENS, (20240520, 2))),
    "as if they were wider": ("nanogpt.bin", lambda x: TOKENS.astype("<u4").tofile(x)),
    "float64 of shape": ("int64.npy", lambda x: np.save(x, 1.0 * TOKENS)),
    r"of shape \(40, 100\)": (
        "int64.npy",
        lambda x: np.save(x, TOKENS.reshape(40, -1)),
    ),
    "has 100 at position 3,999": (
        "int64.npy",
        lambda x: np.save(x, [*TOKENS[1:], 100]),
    ),
    "has -1 at position 0": ("int64.npy", lambda x: np.save(x, [-1, *TOKENS])),
    "which is held out, has at most 5": (
        "int64.npy",
        lambda x: np.save(x, TOKENS[:100]),
    ),
    "Nothing in": ("int64.npy", os.remove),
}


@pytest.mark.quick
@pytest.mark.parametrize("words", FAULTS)
def test_a_faulty_file_is_refused_with_its_cause(tmp_path, words):
    name, damage = FAULTS[words]
    WRITERS[name](tmp_path / name, TOKENS)
    damage(tmp_path / name)
    with pytest.raises(ConfigError, match=words):
        tasks.load(name_of(tmp_path / name))


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("token_files=a.bin, text=a.txt", "text: cannot be combined with token_files"),
        ("test_files=a.bin", "test_files: belongs to token_files"),
        ("vocabulary=100", "vocabulary: belongs to token_files"),
    ],
)
def test_arguments_that_would_be_dropped_are_refused(arguments, words):
    with pytest.raises(ConfigError, match=words):
        tasks.load(f"language({arguments})")


def test_a_token_beyond_the_vocabulary_stops_the_step_that_reads_it(lab):
    np.save(lab.root / "a.npy", np.where(np.arange(4000) == 2000, 5000, TOKENS))
    status, _, said = lab.run(task=name_of(lab.root / "a.npy"), epochs=2, **FIELDS)
    assert status and "has 5,000 at position 2,000. Set vocabulary" in said


@pytest.mark.parametrize("sharding", ["iid", "label"])
@pytest.mark.parametrize(("samples", "n"), [(7, 1), (64, 2), (1_001, 3), (5_003, 8)])
def test_an_epoch_has_each_sample_of_a_worker_once(samples, n, sharding):
    labels = _streams.Labels(np.array([samples]))
    data = tasks.Data(np.arange(samples), labels, None)
    size = samples // n

    def epoch(number, seed=0):
        shards = Shards.deal(data, n, sharding, 1, seed)
        return shards.order(number)[:, 0:size]

    owned = tasks.data.shard(labels, n, sharding, 0)
    assert len(np.unique(owned)) == n * size
    np.testing.assert_array_equal(np.sort(epoch(0)), owned)
    assert (epoch(0) != epoch(1)).any() and (epoch(0) != epoch(0, seed=1)).any()
    if size > 100:  # the order tells nothing of the place in the stream
        assert abs(np.corrcoef(epoch(0)[0], np.arange(size))[0, 1]) < 4 / size**0.5


def test_ten_billion_tokens_cost_no_memory_and_no_reading(tmp_path, monkeypatch):
    for shard in range(4):  # holes take no room on the disk
        with open(tmp_path / f"{shard}.bin", "wb") as file:
            file.seek(5 * 10**9 - 16)
            file.write(np.full(8, shard + 1, "<u2").tobytes())
    monkeypatch.setattr(files, "_hash_file", None)
    tracemalloc.start()
    _, data = tasks.with_data(name_of(tmp_path).replace("=7", "=1"), 0, 8)
    shards = Shards.deal(data, 8, "iid", 4, seed=0)
    indices = shards.indices(10**8)
    assert shards.batch(10**8)["text"].shape == (8, 4, 2)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 10**7 and indices.max() > 2**31
    assert data.train["text"][np.array([3 * 1_250_000_000 - 1])].tolist() == [[3, 3]]


@pytest.mark.release
def test_an_edit_of_large_files_is_noticed_without_reading_them(lab, monkeypatch):
    monkeypatch.setattr(files, "_MAX_UNSKIMMED_BYTES", 0)
    monkeypatch.setattr(files, "_hash_file", lambda path, *_: pytest.fail(path))
    path = lab.root / "a.npy"
    np.save(path, np.tile(TOKENS, 10))
    fields = FIELDS | {"task": name_of(path), "steps": 2}
    assert lab.run(**fields)[0] == 0
    assert "finished before" in lab.run(**fields)[1]
    np.save(path, np.where(np.arange(40_000) == 1_001, 0, np.tile(TOKENS, 10)))
    status, _, said = lab.run(**fields)
    assert status and "another time of change" in said


@pytest.mark.release
@pytest.mark.parametrize(
    "fields",
    [{"sharding": "dirichlet(0.5)"}, {"sharding": "shards(2)"}, {"where": "devices"}]
    + [{"participation": 2}, {"batch_size": "full", "workers": 5}, {"accumulate": 2}]
    + [{"local_epochs": 1, "rounds": 1, "algorithms": ["fedavg"]}],
    ids=lambda fields: "-".join(map(str, fields.values())),
)
def test_other_settings_train_on_files_of_tokens(lab, fields):
    np.save(lab.root / "a.npy", TOKENS % 3)
    length = {} if "rounds" in fields else {"steps": 12}
    config = FIELDS | {"workers": 4, "algorithms": ["gradient_allreduce"]} | length
    config |= {"task": name_of(lab.root / "a.npy"), "optimizer": "adam(0.03)"} | fields
    (run,) = experiments.run(config, output=lab.root)
    assert run.summary["eval/loss"] < run.metrics[0]["eval/loss"] - 1


@pytest.mark.release
def test_a_stopped_run_reads_the_same_windows(lab, monkeypatch):
    np.save(lab.root / "a.npy", TOKENS)
    fields = FIELDS | {"task": name_of(lab.root / "a.npy")}
    assert lab.run(output="whole", **fields)[0] == 0
    save = checkpoint.save

    def save_and_stop(*args, **options):
        save(*args, **options)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "save", save_and_stop)
        assert lab.run(**fields)[0] != 0
    assert "continues after step 4" in lab.run(**fields)[1]
    assert lab.lines() == lab.lines(output="whole")


@pytest.mark.release
def test_runs_with_different_batches_train_on_equal_tokens(lab):
    np.save(lab.root / "a.npy", TOKENS)
    name = "gradient_allreduce"
    entries = [{"name": name, "label": f"b{x}", "batch_size": x} for x in (2, 5)]
    fields = FIELDS | {"task": name_of(lab.root / "a.npy"), "algorithms": entries}
    status, out, _ = lab.run(tokens="5.6e2", **fields)
    assert status == 0 and "2,392 parameters" in out and "tokens" in out
    runs = experiments.load(lab.root / "runs")
    assert [run.summary["steps"] for run in runs] == [10, 4]
    table = experiments.frame(runs).groupby("label").last()
    assert table["samples"].tolist() == [560, 560]
    assert table["parameters"].tolist() == [2392, 2392]
    speeds = [run.summary["time/steps_per_s"] for run in runs]
    np.testing.assert_allclose(table["tokens_per_s"], np.multiply(speeds, [56, 140]))


def test_tokens_are_refused_for_a_task_without_any(lab):
    status, _, said = lab.run(tokens=1000)
    assert status == 2 and "quadratic counts no tokens. Use steps or epochs" in said
    status, _, said = lab.run(tokens=1000, steps=5)
    assert status == 2 and "tokens: is the length of the run, and so is steps" in said


@pytest.mark.release
@pytest.mark.parametrize(
    ("tokens", "words"),
    [
        (840, "25.4 % of its 3,304 tokens, and repeats none"),
        (8260, "tokens 2.51 times"),
    ],
)
def test_check_says_how_often_the_data_are_repeated(lab, tokens, words):
    np.save(lab.root / "a.npy", TOKENS)
    fields = FIELDS | {"task": name_of(lab.root / "a.npy"), "tokens": tokens}
    status, out, _ = lab.run("--check", **fields)
    assert status == 0 and words in out
