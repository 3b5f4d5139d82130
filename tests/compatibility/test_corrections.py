"""A stored run with a result that the changelog corrects is known by its files."""

import json
from pathlib import Path

import numpy as np
import pytest
from compatibility import own_runs, stored_runs

from bagua_jax import experiments
from bagua_jax.experiments._config import AlgorithmConfig, OptimizerConfig, Run
from bagua_jax.experiments._config.methods import WaitingAlgorithm
from bagua_jax.experiments._config.waiting import Buffer
from bagua_jax.experiments._reuse import decisions
from bagua_jax.processes import shard_files

OWN = "absent:method"
FILES = {
    "worlds.json": {"worlds": [{"went": []}, {"went": [{"worker": 1}]}]},
    "steps-0.jsonl": {"starts": 0},
}


def faults(run: Run, folder: Path) -> list[str]:
    return decisions.faults(run.stored_in(folder, run.key))


def faults_of(top: Path, version: str, name: str, arguments: dict, **fields) -> str:
    """Return the faults of an interrupted run that has lost a worker."""
    folder = top / version / fields.pop("folder", "run")
    folder.mkdir(parents=True)
    facts = {"versions": {"bagua-jax": version, "jax": "0.10.2"}, "devices": ["cpu"]}
    facts["format"] = 4
    for file, value in (FILES | {"environment.json": facts}).items():
        lines = 2 if file.endswith(".jsonl") else 1
        (folder / file).write_text(f"{json.dumps(value)}\n" * lines)
    algorithm = AlgorithmConfig(name, label="a", arguments=arguments)
    run = Run(**{"experiment": "a", "task": "digits"} | fields, algorithm=algorithm)
    said = faults(run, folder)
    return " ".join(said)


ISLANDS = {"folder": "async-islands-a-s0"}
FREE = {"folder": "async-a-s0", "optimizer": OptimizerConfig("schedule_free_sgd")}
PRODIGY = {"start_from": "a", "optimizer": OptimizerConfig("prodigy", "cosine(1)")}
ROUNDED = {"rounding": "stochastic", "name": "blockwise"}
FAULTS = {
    "outer model": (19, "streaming_diloco", {"local_steps": 4}, {}),
    "tolerated no": (19, "fedavg", {"aggregator": "trimmed_mean(0.1)"}, {"workers": 5}),
    "too few": (19, "fedavg", {"aggregator": "median"}, {"participation": 2}),
    "could hold": (19, "compressed_sgd", {"compressor": "blockwise(8, 128)"}, {}),
    "much larger": (19, "diloco", {"compressor": "blockwise(4, 64, stochastic)"}, {}),
    "whose blocks": (
        19,
        "compressed_mean",
        {"compressor": "blockwise", "error_feedback": "none"},
        {},
    ),
    "blockwise without": (19, "diana", {"compressor": {"name": "blockwise"}}, {}),
    "next to a much": (19, "compressed_mean", {"compressor": ROUNDED}, {}),
    "whatever compute": (
        19,
        "bytegrad",
        {},
        {"task": "language(width=24)", "compute": "bfloat16"},
    ),
    "a variable": (18, "ef_sgd", {"compressor": "${CODEC}"}, {}),
    "another value": (18, "decentralized", {"topology": "${GRAPH}"}, {}),
    "called name": (18, "bytegrad", {}, {"task": "mine:task(name=digits)"}),
    "of its function": (18, "ef21", {"compressor": "mine:f(1, name=sign)"}, {}),
    "On or Yes": (18, "bytegrad", {}, {"task": "table(path=a, ignore=[b, On])"}),
    "rate rose": (18, "one_bit_adam", {"learning_rate": 0.1}, {}),
    "doubly stochastic": (18, "decentralized", {"topology": "mine:graph"}, {}),
    "last axis": (18, "powersgd", {}, {}),
    "of all layers": (18, "ef_sgd", {"compressor": "powersgd(rank=4)"}, {}),
    "rare word": (17, "qadam", {"revise_variance": True}, {"task": "kjv"}),
    "float64 sweep": (
        12,
        "bytegrad",
        {},
        {"task": "a:b", "compute": "float64", "folder": "a-sweep/run"},
    ),
    "that run's arrays": (11, OWN, {}, {"where": "devices"}),
    "columns of data": (11, "bytegrad", {}, {"where": "processes", "task": "a:b"}),
    "could keep": (10, "bytegrad", {}, PRODIGY),
    "small array": (10, "bytegrad", {"block": 128}, {}),
    "model_copy stale": (10, OWN, {"warmup_steps": 4}, {}),
    "uplink": (9, OWN, {}, {"participation": 2}),
    "weighted twice": (9, OWN, {}, {"participation": 2}),
    "pushed away": (9, "powersgd", {}, {}),
    "momentum shrank": (9, "demo", {"compressor": "sign"}, {"per_node": 2}),
    "miscompile": (9, OWN, {}, {}),
    "scaled_by_rate": (9, OWN, {}, {"resume_from": "first"}),
    "too many steps": (9, "diloco", {}, ISLANDS),
    "large test set": (8, "bytegrad", {}, {"task": "mine:task"}),
    "instead of text": (8, OWN, {"graph": "ring"}, {}),
    "too short": (8, "scaffnew", {"probability": 0.1}, {"rounds": 5}),
    "include compiling": (8, "local_sgd", {}, {"rounds": 5, "local_epochs": 1}),
    "Nesterov": (8, "bytegrad", {}, {"experiment": "qg_cifar10"}),
    "channels first": (8, "bytegrad", {}, {"task": "images(path=a.npz)"}),
    "lost worker": (8, "d2", {}, {}),
    "worker's rate": (7, "local_sgd", {"local_steps": 2}, {"task": "verses"}),
    "second gradients": (7, "marina", {}, {"epochs": 2}),
    "wrong point": (7, "async_model_average", {}, FREE),
    "mixed up": (6, "local_sgd", {"local_steps": 2}, {"where": "devices"}),
    "rate jumped": (4, "slowmo", {"learning_rate": "cosine(0.1)"}, {}),
    "last moves": (4, "diloco", {}, ISLANDS),
}
"""Words of a warning: the minor version that corrects it, and such a run."""


@pytest.mark.parametrize("words", FAULTS)
def test_only_runs_from_before_a_correction_are_named(tmp_path, words):
    corrected, name, arguments, fields = FAULTS[words]
    for minor in {corrected - 1, corrected, 10}:
        said = faults_of(tmp_path, f"0.{minor}.0", name, arguments, **fields)
        assert (words in said) == (minor < corrected)


@pytest.mark.parametrize(
    ("file", "touched", "untouched"),
    [
        ("task.py", b"from_model(m, x, y, loss=masked)", b"from_model(m, x, y)"),
        ("table.json", b'{"label_scale": 2.5}', b'{"classes": ["a", "b"]}'),
        ("table.json", b'{"features": ["Id", "a"]}', b'{"features": ["paid"]}'),
        ("table.json", b'{"features": ["index"]}', b'{"features": ["price index"]}'),
        ("table.json", b'{"classes": ["a", "."]}', b'{"classes": ["a", "none"]}'),
        (
            "table.json",
            b'{"features": ["a=1%", "a=2%", "a=5%"]}',
            b'{"features": ["a=1st", "a=2nd", "a=3rd"], "classes": ["0", "1", "2"]}',
        ),
        ("a.txt", "ένα δύο".encode()[:-1], "ένα δύο".encode()),
        ("a.txt", "ένα".encode() + b"\xe9", b"caf\xe9"),
        (
            "log.txt",
            b"diverged: the evaluation gives {'f1': nan}",
            b"diverged: the loss",
        ),
    ],
    ids=[
        "labels",
        "regression",
        "ids",
        "row numbers",
        "gaps",
        "percent",
        "cut letter",
        "stray byte",
        "metric",
    ],
)
def test_faults_that_show_in_the_files_of_a_run(tmp_path, file, touched, untouched):
    run = Run(experiment="a", task="language", algorithm=AlgorithmConfig("bytegrad"))
    for count, content in enumerate([untouched, touched]):
        folder = tmp_path / str(count)
        folder.mkdir()
        (folder / file).write_bytes(content)
        for name, value in (
            ("environment", {"versions": {"bagua-jax": "0.9.0"}}),
            ("sources", {"digests": {str(folder / file): ""}}),
            ("summary", {"diverged": True}),
        ):
            (folder / f"{name}.json").write_text(json.dumps(value))
        said = faults(run, folder)
        assert len(said) == count


@pytest.mark.parametrize(
    ("task", "compressor", "words", "last"),
    [
        ("digits", "cast(bfloat16)", "a cast", 10),
        ("libsvm(l2=1)", "topk", "TF32", 10),
        ("digits", "minmax_uint8", "become 255", 18),
        ("digits", None, "become 255", 18),
    ],
)
def test_faults_of_gpus_name_only_their_runs(tmp_path, task, compressor, words, last):
    algorithm = AlgorithmConfig("bytegrad")
    if compressor:
        algorithm = AlgorithmConfig("ef21", arguments={"compressor": compressor})
    run = Run(experiment="a", task=task, algorithm=algorithm)
    for minor, kind, count in (
        (last, "cpu", 0),
        (last + 1, "H100", 0),
        (last, "H100", 1),
    ):
        folder = tmp_path / f"{kind}{minor}"
        folder.mkdir()
        facts = {"versions": {"bagua-jax": f"0.{minor}.0"}, "devices": [kind]}
        (folder / "environment.json").write_text(json.dumps(facts))
        said = faults(run, folder)
        assert [words in x for x in said] == [True] * count


@pytest.mark.parametrize(
    ("words", "call", "rows"),
    [
        ("began with #", "", ["a,1,x", "#b,2,y"]),
        ("", "", ["a,1,x", "# checked", "b,2,y"]),
        ("lost a client", "clients=site", ["01,1,x", "1,2,y", "2,3,y"]),
        ("lost a client", "clients=1, missing=drop", ["a,1,x", "b,2,y", "c,,y"]),
        ("", "clients=site, missing=drop", ["a,1,x", "b,2,y", "B,,y", ",1,NA"]),
        ("or a class", "missing=drop", ["a,1,x", "b,2,y", "b,,z"]),
        ("", 'label="On", ignore=[Only]', ["a,1,x"]),
    ],
)
def test_only_tables_that_lost_rows_are_named(tmp_path, words, call, rows):
    path = tmp_path / "t.csv"
    path.write_text("\n".join(["# made, in, May", "site,age,ill", *rows * 3]))
    for name, value in (
        ("environment", {"versions": {"bagua-jax": "0.17.0"}}),
        ("sources", {"digests": {str(path): ""}}),
        ("clients", {"clients": [0, 1]}),
        ("table", {"label": "ill", "classes": ["x", "y"]}),
    ):
        (tmp_path / f"{name}.json").write_text(json.dumps(value))
    task = f"table(path=t.csv, {call})"
    run = Run(experiment="a", task=task, algorithm=AlgorithmConfig("bytegrad"))
    assert [words in x for x in faults(run, tmp_path)] == [True] * bool(words)


def test_a_variable_in_a_path_is_no_fault(tmp_path):
    graph = {"topology": "${DATA}/graph.csv"}
    assert not faults_of(tmp_path, "0.17.0", "decentralized", graph, task="$DATA/a.csv")


def sends(*pairs):
    return {"wire": {"collectives": [{"kind": "collective-permute", "groups": pairs}]}}


RING = sends([0, 1], [1, 2], [2, 3], [3, 0])
MEAN = {"wire": {"collectives": [{"kind": "all-reduce", "groups": [[0, 1, 2, 3]]}]}}
GOSSIP = AlgorithmConfig("decentralized", arguments={"topology": "any"})
SGD = AlgorithmConfig("gradient_allreduce")
BACKUP = WaitingAlgorithm("signum", _wait=Buffer(3, max_staleness=0))
DOWNLINK = {"downlink": {"the model": 256}}
CLOCKS = [
    ("one worker", SGD, {"workers": 1}, {}),
    ("one worker", SGD, {"workers": 1, "link": "", "slowdown": "lognormal(1)"}, {}),
    ("", SGD, {"workers": 1, "link": ""}, {}),
    ("busiest link", GOSSIP, {}, sends([0, 1], [3, 0])),
    ("busiest link", GOSSIP, {}, MEAN),
    ("", GOSSIP, {}, RING),
    ("", GOSSIP, {"link": ""}, sends([0, 1], [3, 0])),
    ("their neighbours", AlgorithmConfig(OWN), {"link": ""}, RING),
    ("latency only once", SGD, {}, {"steps": 5, "rounds": 10}),
    ("latency only once", SGD, {}, {"timetable": {"rounds": [0, 2]}}),
    ("", SGD, {}, MEAN | {"steps": 5, "rounds": 5}),
    ("different links", SGD, {"link": "geo"}, {}),
    ("", SGD, {"link": "geo", "workers": 2}, {}),
    ("whole models", BACKUP, {}, {"link_parts": DOWNLINK | {"uplink": {"": 12}}}),
    ("", BACKUP, {}, {"link_parts": DOWNLINK | {"uplink": {"": 256}}}),
]


@pytest.mark.parametrize(("words", "algorithm", "fields", "summary"), CLOCKS)
def test_faults_of_the_clock_name_only_their_runs(
    tmp_path, words, algorithm, fields, summary
):
    fields = {"workers": 4, "step_seconds": 1, "link": "1mbit"} | fields
    run = Run(experiment="a", task="digits", algorithm=algorithm, **fields)
    for minor, count in (13, bool(words)), (14, 0):
        folder = tmp_path / str(minor)
        folder.mkdir()
        facts = {"versions": {"bagua-jax": f"0.{minor}.0"}}
        (folder / "environment.json").write_text(json.dumps(facts))
        (folder / "summary.json").write_text(json.dumps(summary))
        said = faults(run, folder)
        assert [words in x for x in said] == [True] * count


@pytest.mark.parametrize(
    ("is_named", "wait", "fields", "times"),
    [
        (True, Buffer(1), {}, [1, 1, 2]),
        (True, Buffer(2), {"participation": 3}, [1, 2, 3]),
        (False, Buffer(1), {"slowdown": "lognormal(1)"}, [1, 2, 3]),
        (False, Buffer(2), {"participation": 3, "step_seconds": "1+0.01"}, [1, 2, 3]),
        (False, Buffer(2, max_staleness=0), {"participation": 3}, [1, 2, 3]),
    ],
)
def test_only_runs_with_ties_on_the_clock_are_named(
    tmp_path, is_named, wait, fields, times
):
    algorithm = WaitingAlgorithm("gradient_allreduce", _wait=wait)
    fields = {"workers": 4, "step_seconds": 1} | fields
    run = Run(experiment="a", task="digits", algorithm=algorithm, **fields)
    facts = {"versions": {"bagua-jax": "0.16.0"}}
    (tmp_path / "environment.json").write_text(json.dumps(facts))
    (tmp_path / "summary.json").write_text(json.dumps({"rounds": 3}))
    lines = (json.dumps({"clock/seconds": x}) + "\n" for x in [0, *times])
    (tmp_path / "metrics.jsonl").write_text("".join(lines))
    found = decisions.faults(run.stored_in(tmp_path, run.key))
    assert ["ties on the clock" in x for x in found] == [True] * is_named


def test_an_ordinary_run_of_any_version_is_not_named(tmp_path):
    for minor in range(1, 11):
        assert not faults_of(tmp_path, f"0.{minor}.0", "diloco", {"local_steps": 2})


def test_reading_a_custom_method_of_0_8_warns_of_its_uplink(tmp_path):
    release = Path(__file__).parent / "bf07944a"
    runs = stored_runs.unpack(release, tmp_path, own_runs.ARCHIVE)
    with pytest.warns(UserWarning) as said:
        experiments.load(runs / "sampled")
    assert any("0.8.0" in str(x.message) and "uplink" in str(x.message) for x in said)


@pytest.mark.parametrize(
    ("dtype", "field", "is_named"),
    [("float16", "x", True), ("float16", "remainder", False), ("float32", "x", False)],
)
def test_a_checkpoint_tells_whether_updates_were_lost(tmp_path, dtype, field, is_named):
    (tmp_path / "environment.json").write_text('{"versions": {"bagua-jax": "0.9.0"}}')
    arrays = {".params": np.ones(2, dtype), f".opt_state.{field}": np.ones(2)}
    shard_files.write(tmp_path / "checkpoints" / "5" / "default", arrays)
    run = Run(experiment="a", task="digits", algorithm=AlgorithmConfig(OWN, label="a"))
    said = faults(run, tmp_path)
    assert any("16-bit" in x for x in said) == is_named


def test_a_reused_program_is_suspected_only_with_own_code_on_devices(tmp_path):
    assert not faults_of(tmp_path / "a", "0.10.0", OWN, {})
    assert not faults_of(tmp_path / "b", "0.10.0", "bytegrad", {}, where="devices")


@pytest.mark.parametrize(("metric", "count"), [("loss", 0), ("accuracy", 1)])
def test_negative_labels_matter_only_for_an_accuracy(tmp_path, metric, count):
    (task := tmp_path / "task.py").write_text("from_model(m, x, y, loss=huber)")
    for name, value in (
        ("environment.json", {"versions": {"bagua-jax": "0.9.0"}}),
        ("sources.json", {"digests": {str(task): ""}}),
        ("metrics.jsonl", {"step": 0, f"eval/{metric}": 0.5}),
    ):
        (tmp_path / name).write_text(json.dumps(value))
    run = Run(experiment="a", task="task:task", algorithm=AlgorithmConfig("bytegrad"))
    said = faults(run, tmp_path)
    assert len(said) == count


PHASES = {"wire": {"bytes_per_worker": 1, "warmup_bytes_per_worker": 4}}


@pytest.mark.parametrize(
    ("name", "arguments", "summary", "is_named"),
    [
        ("zero_one_adam", {}, PHASES, True),
        ("zero_one_adam", {}, PHASES | {"timetable": {}}, False),  # finished later
        (OWN, {"first": 4}, PHASES, True),
        (OWN, {"warmup_steps": 4}, PHASES, False),
        (OWN, {}, {"wire": None}, False),
    ],
)
def test_runs_whose_costs_lack_a_phase_are_named(
    tmp_path, monkeypatch, name, arguments, summary, is_named
):
    monkeypatch.setitem(FILES, "summary.json", summary | {"steps": 5})
    said = faults_of(tmp_path, "0.10.0", name, arguments)
    assert ("left out its first steps" in said) == is_named


def test_only_the_later_seeds_of_tune_are_named(tmp_path):
    for seed in 3, 4:
        trial = {"folder": f"a-trials/a-s{seed}", "seed": seed}
        said = faults_of(tmp_path, "0.11.0", "bytegrad", {}, **trial)
        assert ("the first seed" in said) == (seed == 4)


@pytest.mark.parametrize(
    ("seed", "sharding", "rows", "is_named"),
    [
        (1, "label", 8, True),
        (0, "iid", 8, True),
        (0, "label", 8, False),
        (1, "label", 3, False),
    ],
)
def test_resumed_states_with_other_samples_are_named(
    tmp_path, monkeypatch, seed, sharding, rows, is_named
):
    ancestor = tmp_path / f"a-s{seed}"
    ancestor.mkdir()
    (ancestor / "config.yaml").write_text(f"sharding: {sharding}\n")
    record = {"ancestors": [{"run": str(ancestor), "workers": 8}], "counter": 2}
    monkeypatch.setitem(FILES, "ancestry.json", record)
    fields = {"resume_from": str(ancestor), "sharding": "label", "workers": 8}
    said = faults_with_arrays(tmp_path, {".opt_state.control": np.ones(rows)}, fields)
    assert ("samples of another" in said) == is_named


@pytest.mark.parametrize("name", [".task.model['var']", ".task.key"])
def test_an_aggregator_is_named_only_with_statistics(tmp_path, name):
    said = faults_with_arrays(tmp_path, {name: np.ones(8)}, {}, aggregator="median")
    assert ("model's statistics" in said) == ("model" in name)


def faults_with_arrays(top: Path, arrays: dict, fields: dict, **arguments) -> str:
    faults_of(top, "0.18.0", "fedavg", arguments, **fields)
    folder = top / "0.18.0" / "run"
    shard_files.write(folder / "checkpoints" / "5" / "default", arrays)
    algorithm = AlgorithmConfig("fedavg", label="a", arguments=arguments)
    run = Run(experiment="a", task="digits", algorithm=algorithm, **fields)
    return " ".join(faults(run, folder))
